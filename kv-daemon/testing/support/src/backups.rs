//! The files that `kv backup` has written, and starts from them.

use std::fs;
use std::path::Path;

use super::daemon::{Exit, Setup};
use super::kv::kv;

/// The paths in `dir` that end with `suffix`.
pub fn files(dir: &Path, suffix: &str) -> Vec<String> {
    let paths = fs::read_dir(dir).into_iter().flatten().map(|it| it.unwrap().path());
    paths.map(|it| it.display().to_string()).filter(|it| it.ends_with(suffix)).collect()
}

/// The number of keys in a backup or a set.
pub fn key_count(backup: &str) -> u64 {
    let output = kv(&["backup", "verify", backup, "--format", "json"]);
    let files = serde_json::Deserializer::from_str(output.text()).into_iter::<serde_json::Value>();
    files.map(|file| file.unwrap()["backup"]["keys"].as_u64().unwrap()).sum()
}

/// The message with which a node refuses to restore, before it has made its directory.
pub fn refusal_of(setup: &Setup) -> String {
    let (exit, daemon) = setup.run_until_exit();
    assert_eq!(exit, Exit::Code(2), "{}", daemon.stderr());
    assert!(!setup.data_dir.exists(), "{}", daemon.stderr());
    daemon.stderr()
}
