//! Builds command lines. It starts nothing.

use std::ffi::{OsStr, OsString};
use std::process::Command;

/// A command that does not inherit the environment variables whose names begin with a prefix.
pub fn without_variables(program: impl AsRef<OsStr>, prefixes: &[&str]) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if prefixes.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command.envs(coverage_variable());
    command
}

/// Under `cargo tarpaulin`, the variable that tells a child process where to count its lines.
///
/// Tarpaulin asks for a file for each process (`%p`), written at its exit. Thousands of those would
/// fill the disk, and a killed server would write none. With `%c`, all processes of a program count
/// directly in one mapped file.
pub fn coverage_variable() -> Option<(OsString, OsString)> {
    const NAME: &str = "LLVM_PROFILE_FILE";
    let pattern = std::env::var(NAME).ok()?;
    let prefix = pattern.strip_suffix("_%m-%p.profraw")?;
    Some((NAME.into(), format!("{prefix}_%m%c.profraw").into()))
}

/// Adds the flags that give a member of an etcd cluster its name and its addresses.
pub fn add_etcd_member_flags(etcd: &mut Command, name: &str, client_url: &str, peer_url: &str) {
    etcd.args(["--name", name]);
    etcd.args(["--listen-client-urls", client_url, "--advertise-client-urls", client_url]);
    etcd.args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]);
}
