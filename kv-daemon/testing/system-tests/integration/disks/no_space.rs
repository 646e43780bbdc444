//! Small and full disks: a full disk refuses writes with 507 and the outcome `not_applied`, serves
//! reads and deletes, and accepts writes again without a restart.
//!
//! Each disk is a small tmpfs in a mount namespace of its own. The tests are skipped if the system
//! does not allow such mounts.

use std::fs;

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::etcd::post_json;
use crate::support::http::{Connection, Request, send_once};
use crate::support::kv::kv;
use crate::support::small_disk::SmallDisk;
use crate::support::{wait_for, wait_until};

/// Equal values would be stored once.
fn value(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(8 << 10)
}

/// Starts a cluster with one encrypted node, and the others plain, on disks of these sizes in MiB.
fn start_on_disks(sizes: &[u32]) -> Option<(Vec<SmallDisk>, Cluster)> {
    let (mut cluster, mut disks) = (Cluster::prepare(sizes.len(), &[]), Vec::new());
    for (i, megabytes) in sizes.iter().enumerate() {
        let disk = SmallDisk::mount(&cluster.sandbox.path(&format!("disk{i}")), *megabytes)?;
        std::os::unix::fs::symlink(&disk.root, &cluster.node_setup_mut(i).data_dir).unwrap();
        cluster.node_setup_mut(i).flags.push("--disk-quota=1GiB".to_owned());
        disks.push(disk);
    }
    let key_file = cluster.sandbox.path("key");
    fs::write(&key_file, [7; 32]).unwrap();
    let flags = &mut cluster.node_setup_mut(sizes.len() - 1).flags;
    flags.push(format!("--encryption-key-file={}", key_file.display()));
    cluster.start_all();
    Some((disks, cluster))
}

fn metric(cluster: &Cluster, i: usize, name: &str) -> u64 {
    cluster.call(i, &Request::get("/metrics")).metric(name)
}

/// Repeats a request until it succeeds.
fn insist(cluster: &Cluster, request: &Request<'_>) {
    wait_until(request.target, || cluster.call(0, request).status < 300);
}

/// Adds keys until the data is too large for the disk of node `i`, and writes are refused.
fn add_keys_until_refused(cluster: &Cluster, i: usize) {
    // A further call goes on with new keys, because overwrites would not fill the disk.
    let mut key_count = metric(cluster, 0, "kv_store_keys");
    wait_until("writes are refused", || {
        let response =
            cluster.call(0, &Request::put(&format!("/kv/big/{key_count}"), &value(key_count)));
        key_count += 1;
        if response.status != 507 {
            return false;
        }
        assert_eq!(response.json()["outcome"], "not_applied");
        let [needed, capacity] =
            ["kv_disk_needed_bytes", "kv_disk_capacity_bytes"].map(|name| metric(cluster, i, name));
        capacity * 9 < needed * 10 && metric(cluster, i, "kv_wal_has_room") == 0
    });
}

#[test]
fn a_full_disk_restarts_serves_deletes_and_then_writes() {
    let Some((disks, mut cluster)) = start_on_disks(&[16]) else { return };
    let port = cluster.ports()[0];
    cluster.put(0, "/kv/color", b"blue");
    cluster.put(0, "/kv/a", b"");
    insist(&cluster, &Request::post("/leases", br#"{"ttl":"1h","id":7}"#));
    // A disk can also be full just until the snapshot that is being written is done.
    let (problems, doctor) = wait_for("the disk stays full", || {
        add_keys_until_refused(&cluster, 0);
        let problems_if_full = || {
            let problems =
                send_once(port, &Request::get("/health")).ok()?.json()["problems"].take();
            let has = |code| problems.as_array().unwrap().iter().any(|it| it["code"] == code);
            let has_reserve = 1 << 20 <= metric(&cluster, 0, "kv_disk_bytes{part=\"reserve\"}");
            (has("disk") && has("storage") && has_reserve).then(|| problems.to_string())
        };
        let doctor = problems_if_full().map(|_| kv(&["-p", &port.to_string(), "doctor"]))?;
        Some((problems_if_full()?, doctor))
    });
    assert!(problems.contains("the disk is full"), "{problems}");
    assert!(doctor.text().contains("of its disk"), "{doctor:?}");
    cluster.kill(0);
    disks[0].fill();
    cluster.spawn_node(0);
    cluster.daemon(0).wait_alive();
    assert_eq!(cluster.get(0, "/kv/color"), b"blue");
    let put = |number| cluster.call(0, &Request::put(&format!("/kv/big/{number}"), &value(number)));
    assert!((1000..2000).any(|number| put(number).status == 507));

    // A delete is refused while a snapshot needs the last room.
    insist(&cluster, &Request::new("DELETE", "/leases/7"));
    wait_until("a key is deleted", || {
        post_json(port, "kv/deleterange", json!({ "key": "YQ==" }))["deleted"] == "1"
    });
    insist(&cluster, &Request::new("DELETE", "/kv?prefix=big/"));
    for number in 0..20 {
        insist(&cluster, &Request::put(&format!("/kv/new/{number}"), &value(number)));
    }
    assert_eq!(cluster.get(0, "/kv/color"), b"blue");
}

/// Each reader keeps a fifth of the disk from being freed.
#[test]
fn stalled_readers_of_overwritten_files_are_cancelled_before_writes_are_refused() {
    let Some((_disks, cluster)) = start_on_disks(&[80]) else { return };
    let range = json!({ "key": "AA==", "range_end": "AA==" }).to_string();
    let backup = "GET /backup HTTP/1.1\r\nhost: test\r\n\r\n".to_owned();
    let range = format!(
        "POST /v3/kv/range HTTP/1.1\r\nhost: test\r\ncontent-length: {}\r\n\r\n{range}",
        range.len()
    );
    let (mut readers, mut pinned_bytes) = (Vec::new(), 0);
    for (round, request) in (0..5).zip([backup, range].iter().cycle()) {
        for key in 0..256 {
            let (target, value) = (format!("/kv/{key}"), value(256 * round + key));
            // A write may have to wait for a snapshot, but never for a reader.
            wait_until("the write is accepted", || {
                let [needed, capacity] = ["kv_disk_needed_bytes", "kv_disk_capacity_bytes"];
                let is_accepted = cluster.call(0, &Request::put(&target, &value)).status < 300;
                assert!(
                    is_accepted
                        || metric(&cluster, 0, needed) < metric(&cluster, 0, capacity) / 10 * 9
                        || 0 < metric(&cluster, 0, "kv_memory_cancelled_readers_total"),
                    "the disk is full in round {round}"
                );
                is_accepted
            });
            if key % 64 == 0 && 0 < round {
                pinned_bytes = pinned_bytes.max(metric(&cluster, 0, "kv_values_pinned_bytes"));
            }
        }
        let mut reader = Connection::to_port(cluster.ports()[0]);
        reader.send(request.as_bytes()).unwrap();
        assert!(reader.read_head().unwrap().0.contains("200"));
        readers.push(reader);
    }
    assert!(0 < metric(&cluster, 0, "kv_memory_cancelled_readers_total"));
    assert!(1 << 20 < pinned_bytes);
}

/// The smallest disk falls behind, and the second one ends the writes, whoever leads.
#[test]
fn the_disks_of_all_members_limit_history_and_data() {
    let Some((_disks, mut cluster)) = start_on_disks(&[1000, 16, 10]) else { return };
    let (port, name) = (cluster.ports()[0].to_string(), cluster.name(0).to_owned());
    wait_until("the largest disk leads", || {
        kv(&["-p", &port, "leader", "transfer", &name]);
        cluster.wait_leader() == 0
    });
    (0..60).for_each(|number| insist(&cluster, &Request::put("/kv/same", &value(number))));
    wait_until("the history shrinks", || metric(&cluster, 0, "kv_store_history_bytes") < 2 << 20);

    add_keys_until_refused(&cluster, 1);
    insist(&cluster, &Request::new("DELETE", "/kv?prefix=big/"));
    insist(&cluster, &Request::put("/kv/color", b"green"));
    for i in 0..3 {
        assert_eq!(cluster.get(i, "/kv/color"), b"green");
        wait_until("the node has room, and has caught up", || {
            metric(&cluster, i, "kv_wal_has_room") == 1 && metric(&cluster, i, "kv_store_keys") == 2
        });
    }
}
