//! Where the programs and the sources are.

use std::env;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use crate::programs;

/// Cargo builds the programs only for the tests of their own package. Any other would run old ones.
static PROGRAM_DIR: LazyLock<PathBuf> = LazyLock::new(|| {
    let is_other_package = env::var("CARGO_PKG_NAME").is_ok_and(|name| name != "kv-daemon");
    // A tool for coverage has built the whole workspace, with flags that are not known here.
    if is_other_package && env::var_os("LLVM_PROFILE_FILE").is_none() {
        programs::build().expect("the programs compile");
    }
    programs::dir().expect("the test is in cargo's directory")
});

pub fn daemon_program() -> &'static str {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| PROGRAM_DIR.join("kv-daemon"));
    PATH.to_str().expect("a path in UTF-8")
}

pub fn kv_program() -> &'static str {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| PROGRAM_DIR.join("kv"));
    PATH.to_str().expect("a path in UTF-8")
}

pub fn workspace_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(3)
        .expect("this is kv-daemon/testing/support")
}
