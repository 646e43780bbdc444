//! The command-line client `kv`. It is implemented in the crate `kv-cli`.

fn main() -> std::process::ExitCode {
    kv_daemon::program::command_line(8001)
}
