//! The server and `kv`, for a test or an example of another package.

use std::path::PathBuf;
use std::{env, io};

use super::command::without_variables;

/// The directory of the running program's profile, such as `target/debug`.
pub fn dir() -> io::Result<PathBuf> {
    // Cargo puts tests and examples at different depths below it.
    let program = env::current_exe()?;
    let dir = program.ancestors().find(|it| it.join(".cargo-lock").exists()).map(PathBuf::from);
    dir.ok_or_else(|| io::Error::other("this program is not in cargo's directory"))
}

/// Brings both programs in [`dir`] up to date.
pub fn build() -> io::Result<()> {
    let dir = dir()?;
    let cargo = env::var_os("CARGO").unwrap_or("cargo".into());
    // Cargo describes the running package in variables. Build scripts that watch them would run again.
    let mut cargo = without_variables(cargo, &["CARGO_PKG_", "CARGO_MANIFEST_"]);
    cargo.args(["build", "--workspace", "--bin", "kv-daemon", "--bin", "kv"]);
    cargo.arg("--target-dir").args(dir.parent());
    if !dir.ends_with("debug") {
        cargo.arg("--profile").args(dir.file_name());
    }
    match cargo.status()?.success() {
        true => Ok(()),
        false => Err(io::Error::other("`cargo build` has failed")),
    }
}
