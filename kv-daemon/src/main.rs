//! The server's executable. Its code is in the library, so that `kv serve` can use it too.

fn main() {
    kv_daemon::version::set_build(kv_build_id::build_id!());
    let exit_code = kv_daemon::program::serve(std::env::args_os(), std::future::pending());
    // Exit without waiting for other threads, because one of them might be blocked by a disk that
    // hangs.
    std::process::exit(i32::from(exit_code));
}
