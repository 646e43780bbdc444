//! Builds command lines. It starts nothing.

use std::ffi::OsStr;
use std::process::Command;

/// A command that does not inherit the environment variables whose names begin with a prefix.
pub fn without_variables(program: impl AsRef<OsStr>, prefixes: &[&str]) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if prefixes.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command
}

/// Adds the flags that give a member of an etcd cluster its name and its addresses.
pub fn add_etcd_member_flags(etcd: &mut Command, name: &str, client_url: &str, peer_url: &str) {
    etcd.args(["--name", name]);
    etcd.args(["--listen-client-urls", client_url, "--advertise-client-urls", client_url]);
    etcd.args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]);
}
