//! Another program uses up the inodes of a disk that has much free space. The node names that cause,
//! restarts after a crash, serves reads, and accepts writes again once inodes are free.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use crate::support::cluster::Cluster;
use crate::support::http::Request;
use crate::support::paths::daemon_program;
use crate::support::small_disk::SmallDisk;
use crate::support::{wait_for, wait_until};

const CAUSE: &str = "no free inodes";

/// Equal values would be stored once.
fn value(number: u64, bytes: usize) -> Vec<u8> {
    number.to_le_bytes().repeat(bytes / 8)
}

fn mount(cluster: &Cluster) -> Option<SmallDisk> {
    SmallDisk::mount(&cluster.sandbox.path("disk"), 128)
}

/// Starts one node on a disk that also has a folder for the other program.
fn start(is_encrypted: bool) -> Option<(SmallDisk, Cluster, PathBuf)> {
    let mut cluster = Cluster::prepare(1, &[]);
    let disk = mount(&cluster)?;
    let [data, other] = ["data", "other"].map(|name| disk.root.join(name));
    [&data, &other].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
    std::os::unix::fs::symlink(data, &cluster.node_setup_mut(0).data_dir).unwrap();
    if is_encrypted {
        let key_file = cluster.sandbox.path("key");
        fs::write(&key_file, [7; 32]).unwrap();
        cluster
            .node_setup_mut(0)
            .flags
            .push(format!("--encryption-key-file={}", key_file.display()));
    }
    cluster.start_all();
    cluster.put(0, "/kv/color", b"blue");
    Some((disk, cluster, other))
}

fn take_inodes(dir: &Path) {
    let mut names = fs::read_dir(dir).unwrap().count()..;
    while File::create(dir.join(names.next().unwrap().to_string())).is_ok() {}
}

/// Takes each inode that becomes free, until the returned `Arc` is dropped.
fn keep_taking_inodes(dir: &Path) -> (Arc<()>, JoinHandle<()>) {
    take_inodes(dir);
    let (guard, dir) = (Arc::new(()), dir.to_owned());
    let (running, mut number) = (Arc::downgrade(&guard), 0);
    let thread = thread::spawn(move || {
        while running.strong_count() != 0 {
            number += u64::from(File::create(dir.join(format!("more{number}"))).is_ok());
            thread::sleep(std::time::Duration::from_micros(50));
        }
    });
    (guard, thread)
}

/// Writes until the node refuses and reports that. Returns the acknowledged values, and the refusal.
fn write_until_refused(cluster: &mut Cluster, bytes: usize) -> (Vec<u64>, String) {
    let (mut written, mut numbers) = (Vec::new(), 0..);
    let refusal = wait_for("writes are refused", || {
        let response = numbers.by_ref().take(1000).find_map(|number| {
            let (target, value) = (format!("/kv/{number}"), value(number, bytes));
            let response = cluster.call(0, &Request::put(&target, &value));
            written.extend((response.status < 300).then_some(number));
            (300 <= response.status).then_some(response)
        })?;
        (response.status == 507 && cluster.health(0)?.http_status != 200).then_some(response)
    });
    (written, refusal.json()["detail"].to_string())
}

fn problems(cluster: &Cluster) -> String {
    cluster.call(0, &Request::get("/health")).json()["problems"].to_string()
}

fn assert_reports_cause(cluster: &mut Cluster) {
    cluster.daemon(0).wait_problem("storage", CAUSE);
    cluster.daemon(0).wait_for_log_text(&format!("{CAUSE}: refusing writes"));
    let said = problems(cluster) + &cluster.daemon(0).stderr();
    assert!(!said.contains("free 0 MiB") && !said.contains("the disk is full:"), "{said}");
    let free_bytes = cluster.call(0, &Request::get("/metrics")).metric("kv_disk_free_bytes");
    assert!(64 << 20 < free_bytes, "{free_bytes}");
}

fn read_and_crash(cluster: &mut Cluster, written: &[u64], bytes: usize) {
    cluster.spawn_node(0);
    cluster.daemon(0).wait_alive();
    assert_eq!(cluster.get(0, "/kv/color"), b"blue");
    for number in written.iter().rev().take(20) {
        assert!(cluster.get(0, &format!("/kv/{number}")) == value(*number, bytes), "{number}");
    }
    cluster.kill(0);
}

fn free_inodes_and_write(cluster: &mut Cluster, other: &Path) {
    cluster.spawn_node(0);
    cluster.daemon(0).wait_alive();
    cluster.daemon(0).wait_problem("disk", CAUSE);
    fs::remove_dir_all(other).unwrap();
    for number in 0..20 {
        let value = value(1 << 32 | number, 500_000);
        wait_until("a write is accepted", || {
            cluster.call(0, &Request::put("/kv/new", &value)).status < 300
        });
    }
    ["storage", "disk"].into_iter().for_each(|code| cluster.daemon(0).wait_no_problem(code));
}

/// The files that a start removes yield no inode, because they are gone or the other program is faster.
#[test]
fn a_node_without_inodes_names_the_cause_and_starts_after_each_crash() {
    for (is_encrypted, bytes) in [(false, 500_000), (true, 20_000)] {
        let Some((disk, mut cluster, other)) = start(is_encrypted) else { return };
        let (guard, filler) = keep_taking_inodes(&other);
        let (written, refusal) = write_until_refused(&mut cluster, bytes);
        assert!(refusal.contains(CAUSE), "{refusal}");
        assert_reports_cause(&mut cluster);
        cluster.kill(0);
        for _ in 0..3 {
            for entry in fs::read_dir(disk.root.join("data/wal")).unwrap() {
                let path = entry.unwrap().path();
                if path.extension().is_some_and(|it| it == "tmp") {
                    fs::remove_file(path).unwrap();
                }
            }
            take_inodes(&other);
            read_and_crash(&mut cluster, &written, bytes);
        }
        drop(guard);
        filler.join().unwrap();
        free_inodes_and_write(&mut cluster, &other);
    }
}

#[test]
fn a_new_node_without_inodes_says_so() {
    let cluster = Cluster::prepare(1, &[]);
    let Some(disk) = mount(&cluster) else { return };
    fs::create_dir(disk.root.join("empty")).unwrap();
    take_inodes(&disk.root);
    for name in ["empty", "missing"] {
        let mut command = std::process::Command::new(daemon_program());
        command.args(["--port", &cluster.ports()[0].to_string(), "--data-dir"]);
        let output = command.arg(disk.root.join(name)).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && stderr.contains(CAUSE), "{stderr}");
    }
}
