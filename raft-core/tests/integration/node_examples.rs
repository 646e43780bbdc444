//! Runs the examples and checks their output.

use std::path::Path;
use std::process::{Command, Output};

/// Runs an example with cargo, with `folder` as the working directory, and returns its output.
fn run(example: &str, folder: &Path) -> String {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args([
        "run",
        "--quiet",
        "--manifest-path",
        concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml"),
    ]);
    cargo.args(["--example", example]).current_dir(folder);
    let Output { status, stdout, stderr } = cargo.output().expect("cargo can be run");
    let stderr = String::from_utf8_lossy(&stderr);
    assert!(status.success(), "{example} failed: {stderr}");
    String::from_utf8(stdout).expect("examples print text")
}

#[test]
fn the_single_node_keeps_its_data_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    for runs in 1..=3 {
        let output = run("single_node", folder.path());
        assert!(output.contains(&format!("words: Ok({runs})")), "{output}");
    }
}

/// The example shows how little code a durable state machine needs.
#[test]
fn the_single_node_is_at_most_30_lines_of_code() {
    let text = include_str!("../../examples/single_node.rs");
    let code = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with("//") && !line.starts_with("#!["));
    assert!(code.count() <= 30);
}

#[test]
fn three_nodes_continue_without_their_leader() {
    let output = run("three_in_memory", Path::new("."));
    assert_eq!(output.matches(r#"reads [b"one", b"two", b"three"]"#).count(), 2, "{output}");
}
