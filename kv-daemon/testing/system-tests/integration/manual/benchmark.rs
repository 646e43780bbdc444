//! Runs the tiny form of `cargo benchmark`, and checks the shape of its results, never their values.

use std::fs;
use std::path::Path;

use clap::Parser;
use kv_benchmark::Options;

use crate::support::budget;
use crate::support::etcd::is_installed;
use crate::support::paths::daemon_program;
use crate::support::sandbox::Sandbox;
use crate::support::skip;

const PAGE: &str = include_str!("../../../../../docs/performance.md");

/// Measures the programs under test. Returns the output, or the error.
fn benchmark(sandbox: &Sandbox, arguments: &[&str]) -> Result<String, String> {
    let programs = Path::new(daemon_program()).parent().unwrap().to_str().unwrap();
    let data_dir = sandbox.path("data");
    let common = ["--form=tiny", "--programs", programs, "--data-dir", data_dir.to_str().unwrap()];
    let options = Options::parse_from([&["benchmark"], &common[..], arguments].concat());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut output = Vec::new();
    let result = runtime.block_on(kv_benchmark::run(&options, &mut output));
    assert_eq!(fs::read_dir(data_dir).into_iter().flatten().count(), 0, "data was left behind");
    result.map(|()| String::from_utf8(output).unwrap()).map_err(|error| error.to_string())
}

fn section<'a>(page: &'a str, name: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("<!-- begin {name} -->")).unwrap();
    rest.split_once("<!-- end").unwrap().0.trim()
}

/// The rows of all tables in `text`, without their headers.
fn rows(text: &str) -> Vec<&str> {
    let bodies = text.split("---|\n").skip(1);
    bodies.flat_map(|body| body.lines().take_while(|line| line.starts_with('|'))).collect()
}

#[test]
fn all_parts_run_and_rewrite_the_page_and_the_charts() {
    budget::reserve(8);
    let sandbox = Sandbox::new();
    let etcd = usize::from(is_installed("etcd", &["--version"]));
    fs::write(sandbox.path("performance.md"), PAGE).unwrap();
    // `.ci/check-operator` has Kubernetes, and runs that part.
    let arguments = ["--update", sandbox.root().to_str().unwrap(), "--kube-apiserver=/missing"];
    let output = benchmark(&sandbox, &arguments).unwrap();
    let page = fs::read_to_string(sandbox.path("performance.md")).unwrap();

    let setup = section(&page, "setup");
    assert!(output.starts_with(setup) && setup.contains("--form tiny"), "{setup}");
    assert!(setup.contains(concat!("raft-kv ", env!("CARGO_PKG_VERSION"))), "{setup}");
    let has_slow_links = !output.contains("Skipped: slow links");
    if !has_slow_links {
        skip("the system does not tell who owns a socket, so no leader has slow links");
    }
    for (part, row_count) in [
        ("throughput", 2 * 4 * (2 + etcd)),
        ("distance", 2 * 4),
        ("sizes", 2 * 5 * (1 + etcd)),
        ("shapes", 8 + 7 + 3),
        ("failover", 2 * (1 + 2 * etcd)),
        ("slow-leader", 2 + usize::from(has_slow_links)),
        ("restart", 1 + etcd),
        ("footprint", 4 + 2 + 1),
        ("memory", 4),
        ("watches", 1 + etcd),
        ("maintenance", 5),
        ("moves", 3),
        ("idle", 2 * 2),
        ("values", 2 + 2 + 1 + 8),
    ] {
        let text = section(&page, part);
        assert!(output.contains(&format!("## {part}\n\n{text}\n")), "{output}");
        assert_eq!(rows(text).len(), row_count, "{text}");
        let has_figure =
            |row: &&str| row.split(" | ").skip(2).any(|it| it.starts_with(char::is_numeric));
        assert!(rows(text).iter().any(has_figure), "{text}");
    }
    assert!(section(&page, "kubernetes").contains("Skipped: kube-apiserver is not installed"));
    if !section(&page, "failover").contains("| its machine vanishes |") {
        skip("no network namespace can be made, so the leader's machine does not vanish");
    }
    // These are wrong results, which a busy machine does not excuse.
    for wrong in ["key was lost", "is missing", "does not serve"] {
        assert!(!output.contains(wrong), "{output}");
    }
    for chart in ["flow", "slots", "timeline", "pauses", "moved"] {
        let svg = fs::read_to_string(sandbox.path(&format!("carp-{chart}.svg"))).unwrap();
        assert!(svg.starts_with("<svg"), "{chart}");
        assert!(!["flow", "slots"].contains(&chart) || svg.contains("<path class=\"owner-"));
    }
}

#[test]
fn one_part_runs_without_etcd_and_says_so() {
    budget::reserve(3);
    let sandbox = Sandbox::new();
    let missing = sandbox.path("etcd");
    let output = benchmark(&sandbox, &["watches", "--etcd", missing.to_str().unwrap()]).unwrap();
    assert!(output.contains("skipped: all measurements of etcd"), "{output}");
    assert!(matches!(rows(&output)[..], [row] if row.starts_with("| raft-kv |")), "{output}");
}

#[test]
fn one_part_is_not_written_among_the_tables_of_another_setup() {
    let sandbox = Sandbox::new();
    let page = PAGE.replace("- Machine: ", "- Machine: another one, ");
    fs::write(sandbox.path("performance.md"), &page).unwrap();
    let result = benchmark(&sandbox, &["watches", "--update", sandbox.root().to_str().unwrap()]);
    assert!(result.unwrap_err().contains("--update needs all parts"));
    assert_eq!(fs::read_to_string(sandbox.path("performance.md")).unwrap(), page);
}
