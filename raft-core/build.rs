//! Stops the build for a system that is not supported. After a `compile_error!`, the compiler would
//! go on, and bury the message under errors about missing functions.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_CFG_UNIX").is_none() {
        println!(
            "cargo::error=raft-kv needs Linux or macOS (on Windows, use WSL), and a C compiler."
        );
    }
}
