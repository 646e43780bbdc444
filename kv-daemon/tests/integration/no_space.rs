//! A full disk: writes are refused with 507 and the outcome `not_applied`, reads are still
//! answered, and writes work again without a restart when there is free space.
//!
//! The data directory is a small tmpfs, mounted in the node's own mount namespace. The test is
//! skipped if the system does not allow such mounts.

use std::fs::{self, File};
use std::io::Write as _;
use std::process::{Command, Stdio};

use crate::support::daemon::{Daemon, Setup};
use crate::support::http::{Request, Response};
use crate::support::sandbox::Sandbox;
use crate::support::wait_for;

/// Whether this system allows mounts in a new namespace.
fn can_mount() -> bool {
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--mount", "mount", "-t", "tmpfs", "none", "/mnt"]);
    let silent_command = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    silent_command.status().is_ok_and(|status| status.success())
}

/// Starts a node whose data directory is a file system with a size of `megabytes` MiB.
fn start_on_small_disk(setup: &Setup, megabytes: u32) -> Daemon {
    fs::create_dir_all(&setup.data_dir).expect("the data directory can be created");
    let script = format!("mount -t tmpfs -o size={megabytes}m none \"$0\" && exec \"$@\"");
    let mut unshare = Command::new("unshare");
    unshare.args(["--user", "--map-root-user", "--mount", "sh", "-c", &script]);
    unshare.arg(&setup.data_dir);
    setup.start_with_wrapper(unshare)
}

#[test]
fn a_full_disk_refuses_writes_and_serves_reads_until_there_is_room() {
    if !can_mount() {
        eprintln!("SKIPPED: this system allows no mount namespace, so no small disk can be made");
        return;
    }
    let sandbox = Sandbox::new();
    let mut setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    setup.flags = ["--segment-bytes", "1MiB"].map(str::to_owned).to_vec();
    let mut daemon = start_on_small_disk(&setup, 24);
    daemon.wait_alive();
    let put = |key: &str, value: &[u8]| -> Response {
        let target = format!("/kv/{key}");
        daemon.call(&Request::put(&target, value)).expect("the node responds")
    };
    wait_for("writes succeed", || (put("color", b"blue").status == 201).then_some(()));

    // Fill the disk with another file. `/proc` gives access to the mounts of the node.
    let data_in_namespace = format!("/proc/{}/root{}", daemon.pid(), setup.data_dir.display());
    let filler_path = format!("{data_in_namespace}/filler");
    let mut file = File::create(&filler_path).expect("the node's disk is accessible");
    while file.write_all(&[1; 4096]).is_ok() {}
    drop(file);
    let value = vec![b'x'; 64 << 10];
    let refusal = wait_for("writes are refused", || {
        let response = put("fill", &value);
        assert!(matches!(response.status, 200 | 201 | 507), "{}", response.text());
        (response.status == 507).then_some(response)
    });
    assert_eq!(refusal.json()["outcome"], "not_applied", "{}", refusal.text());
    let read_response = daemon.get("/kv/fill").expect("the node responds");
    assert_eq!(read_response.status, 200, "reads must still work: {}", read_response.text());
    assert_eq!(daemon.get("/kv/color").expect("the node responds").text(), "blue");
    assert_eq!(put("color", b"red").status, 507, "small writes must be refused too");
    assert_eq!(
        daemon.get("/livez").expect("a response").status,
        200,
        "`/livez` must still succeed"
    );

    fs::remove_file(&filler_path).expect("the file can be removed");
    wait_for("writes resume", || (put("color", b"green").status == 200).then_some(()));
    assert_eq!(daemon.get("/kv/color").expect("the node responds").text(), "green");
}
