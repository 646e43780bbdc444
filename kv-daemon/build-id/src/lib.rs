//! Tells a program which commit it is built from.
//!
//! This is a macro and not a build script, because a build script belongs to a whole package: each
//! commit would rebuild the package's library and its tests. Only `main` functions use the macro,
//! so a commit rebuilds nothing else.

mod checkout;
// As a dependency of a macro's tests, `kv-test-support` and its crates would be compiled a second time.
#[cfg(test)]
#[path = "../../testing/support/src/skip.rs"]
mod skip;

use std::path::PathBuf;

use proc_macro::TokenStream;
// Only its features are needed (see `Cargo.toml`).
use syn as _;

use checkout::{Checkout, DIGITS};

/// Names the build where git cannot, for example in a container that is given only the sources.
const VARIABLE: &str = "RAFT_KV_BUILD";

/// `git archive` replaces this text by the commit (see `.gitattributes`).
const ARCHIVED_COMMIT: &str = "$Format:%H$";

/// Expands to a `&'static str`, the first of these that exists:
///
/// 1. the value of `RAFT_KV_BUILD` at compile time, unless it is empty;
/// 2. the commit from which `git archive` made these sources;
/// 3. the commit that is checked out, followed by `-modified` if a tracked file differs from it;
/// 4. `unknown`.
#[proc_macro]
pub fn build_id(_: TokenStream) -> TokenStream {
    let package_dir = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let named = std::env::var(VARIABLE).ok().filter(|id| !id.is_empty());
    let archived = ARCHIVED_COMMIT.get(..DIGITS).filter(|id| !id.starts_with('$'));
    let (id, head_files) = match named.or(archived.map(str::to_owned)) {
        Some(id) => (id, Vec::new()),
        None => match Checkout::of_package(&package_dir) {
            Some(Checkout { id, head_files }) => (id, head_files),
            None => ("unknown".to_owned(), Vec::new()),
        },
    };
    // Cargo compiles a program again when a variable or a file changes that the compiler has read.
    // An edit of the sources needs no such help: the program depends on them anyway.
    let mut inputs = format!("const _: Option<&str> = option_env!({VARIABLE:?});");
    for file in head_files {
        inputs += &format!("const _: &[u8] = include_bytes!({file:?});");
    }
    format!("{{ {inputs} {id:?} }}").parse().expect("all texts are quoted")
}
