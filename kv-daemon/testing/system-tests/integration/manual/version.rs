//! The programs say which build they come from.

use std::process::Command;

use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::http::Request;
use crate::support::kv::kv;
use crate::support::paths::daemon_program;
use crate::support::skip;

fn git_succeeds(arguments: &[&str]) -> bool {
    let git = Command::new("git").args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).output();
    git.is_ok_and(|output| output.status.success())
}

#[test]
fn the_programs_and_the_server_name_the_same_commit() {
    let cluster = Cluster::start(1, &[]);
    let answer: Value = cluster.call(0, &Request::get("/version")).json();
    let build = answer["build"].as_str().unwrap();
    if let Some(name) = option_env!("RAFT_KV_BUILD").filter(|name| !name.is_empty()) {
        assert_eq!(build, name);
    } else if git_succeeds(&["ls-files", "--error-unmatch", "Cargo.toml"]) {
        let commit = build.trim_end_matches("-modified");
        assert!(git_succeeds(&["cat-file", "-e", commit]), "{build} is no commit");
    } else {
        skip("git does not know these sources, so the build is not compared with a commit");
    }

    let version = format!("{} (build {build})", env!("CARGO_PKG_VERSION"));
    let daemon = Command::new(daemon_program()).arg("--version").output().unwrap();
    assert_eq!(String::from_utf8(daemon.stdout).unwrap(), format!("kv-daemon {version}\n"));
    // If the programs were built one by one, an edit in between shows only in the later one.
    let version = version.replace("-modified", "");
    for (arguments, name) in [(&["--version"][..], "kv"), (&["serve", "--version"], "kv-daemon")] {
        let line = kv(arguments).text().trim_end().replace("-modified", "");
        assert_eq!(line, format!("{name} {version}"));
    }
}
