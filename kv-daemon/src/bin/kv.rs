//! The command-line client `kv`. It is implemented in the crate `kv-cli`.

fn main() -> std::process::ExitCode {
    const DEFAULT_PORT: u16 = 8001;
    kv_daemon::version::set_build(kv_build_id::build_id!());
    kv_daemon::program::run_cli(DEFAULT_PORT)
}
