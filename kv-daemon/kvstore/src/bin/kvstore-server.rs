//! The server `kv-daemon` under the name `kvstore-server`, for scripts that use that name.

fn main() {
    kv_daemon::version::set_build(kv_build_id::build_id!());
    let code = kv_daemon::program::serve(std::env::args_os(), std::future::pending());
    std::process::exit(i32::from(code));
}
