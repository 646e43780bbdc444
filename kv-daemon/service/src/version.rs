//! The version of the running program, and the build that it comes from.
//!
//! The build is not compiled into a library, because every commit would then rebuild that library
//! and all that depends on it. Each `main` function passes it to [`set_build`] instead.

use std::sync::OnceLock;

static BUILD: OnceLock<&str> = OnceLock::new();

/// Names the build of this program. Call it first in `main`; later calls change nothing.
pub fn set_build(id: &'static str) {
    BUILD.get_or_init(|| id);
}

/// The commit, such as `21019b6fb291` or `21019b6fb291-modified`, or else `unknown`.
pub fn build() -> &'static str {
    BUILD.get_or_init(|| "unknown")
}

/// The version and the build, as `--version` shows them: `0.2.0 (build 21019b6fb291)`.
pub fn with_build() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| format!("{} (build {})", env!("CARGO_PKG_VERSION"), build()))
}
