//! The command-line client `kv` under another name. Unless `--server` or `KV_SERVER` is given, it
//! connects to the local server on port 8081.

fn main() -> std::process::ExitCode {
    kv_daemon::version::set_build(kv_build_id::build_id!());
    kv_daemon::program::run_cli(8081)
}
