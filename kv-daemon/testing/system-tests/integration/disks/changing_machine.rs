//! The world changes under a running program: files vanish, disks and memory are resized, certificates
//! are renewed.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use super::value_files::{metric, restart, start, value};
use crate::support::certificates::peer_flags;
use crate::support::cgroup::MemoryLimit;
use crate::support::cluster::Cluster;
use crate::support::daemon::{Exit, Setup};
use crate::support::http::Request;
use crate::support::kv::{kv, kv_output, spawn_kv};
use crate::support::sandbox::Sandbox;
use crate::support::small_disk::SmallDisk;
use crate::support::wait_until;

const MIB: u64 = 1 << 20;

fn shell(dir: &Path, script: &str) {
    assert!(
        Command::new("sh").args(["-c", script]).current_dir(dir).status().unwrap().success(),
        "{script}"
    );
}

#[test]
fn a_single_node_makes_its_files_again_from_memory() {
    for is_encrypted in [false, true] {
        let mut cluster = Cluster::prepare(1, &[]);
        let (key, dir) = (cluster.sandbox.path("key"), cluster.node_setup_mut(0).data_dir.clone());
        fs::write(&key, [7; 32]).unwrap();
        cluster
            .node_setup_mut(0)
            .flags
            .extend(is_encrypted.then(|| format!("--encryption-key-file={}", key.display())));
        restart(&mut cluster, 0);
        let scripts = [
            "rm wal/*.log",
            "rm -r wal",
            "rm -r snap",
            "rm -f META LOCK KEY",
            "mv wal old && cp -r old wal; rm -r old",
            "for log in wal/*.log; do : > $log; done",
            "rm -r ../node1",
        ];
        for (number, script) in scripts.into_iter().enumerate() {
            cluster.put(0, &format!("/kv/before{number}"), b"1");
            cluster.take_snapshot(0);
            // Otherwise the node may fill a folder again before `rm` has removed it.
            cluster.pause(0);
            shell(&dir, script);
            cluster.resume(0);
            cluster.put(0, &format!("/kv/after{number}"), b"2");
            // A stop waits for the healing. A crash must come after it.
            if number % 2 == usize::from(is_encrypted) {
                cluster.stop(0);
            } else {
                wait_until(script, || 0 < metric(&cluster, 0, "kv_damage_found_total"));
                // One check may report several files, and the next comes a second later.
                let uptime = cluster.daemon(0).health().unwrap()["uptime_s"].as_u64().unwrap();
                wait_until(script, || {
                    Some(uptime + 2) <= cluster.daemon(0).health().unwrap()["uptime_s"].as_u64()
                });
                cluster.daemon(0).wait_no_problem("damage");
                assert!(dir.join("LOCK").exists() && dir.join("KEY").exists() == is_encrypted);
                cluster.kill(0);
            }
            restart(&mut cluster, 0);
            let count =
                cluster.call(0, &Request::get("/kv?keys")).text().matches("\"key\"").count();
            assert_eq!(count, 2 * (number + 1), "{script}");
        }
    }
}

#[test]
fn a_moved_node_that_can_leave_no_note_ends_with_a_code_that_prevents_restarts() {
    let mut cluster = start(1, &[]);
    shell(cluster.sandbox.root(), "mkdir node1.missing && mv node1 moved");
    assert_eq!(cluster.daemon(0).wait(), Exit::Code(12));
    assert!(cluster.daemon(0).stderr().contains("moved or unmounted"));
}

#[test]
fn a_node_that_is_stopped_right_after_a_move_stays_down() {
    let mut cluster = start(1, &[]);
    fs::rename(cluster.sandbox.path("node1"), cluster.sandbox.path("moved")).unwrap();
    assert!(matches!(cluster.daemon(0).terminate(), Exit::Code(0 | 15)));
    cluster.kill(0);
    assert!(cluster.sandbox.path("node1.missing").exists());
}

#[test]
fn a_directory_that_is_moved_stays_whole() {
    let mut cluster = start(1, &[]);
    cluster.put(0, "/kv/a", &value(1, 5000));
    cluster.take_snapshot(0);
    shell(cluster.sandbox.root(), "mv node1 moved");
    let put = cluster.daemon(0).call(&Request::put("/kv/b", b"2"));
    assert_eq!(cluster.daemon(0).wait(), Exit::Code(15));
    assert!(cluster.daemon(0).stderr().contains("moved or unmounted"));
    cluster.kill(0);
    // As a service manager does.
    let (exit, again) = cluster.node_setup_mut(0).run_until_exit();
    assert!(exit == Exit::Code(15) && again.stderr().contains("node1.missing"), "{exit:?}");
    shell(cluster.sandbox.root(), "test ! -e node1 && mv moved node1");
    restart(&mut cluster, 0);
    assert!(!cluster.sandbox.path("node1.missing").exists());
    assert!(cluster.get(0, "/kv/a") == value(1, 5000));
    assert!(!put.is_ok_and(|it| it.status == 201) || cluster.get(0, "/kv/b") == b"2");
}

#[test]
fn a_member_fetches_deleted_values_without_being_asked_for_them() {
    let mut cluster = start(3, &["--scrub-interval=0s"]);
    cluster.put(0, "/kv/a", &value(1, 5000));
    cluster.get(1, "/kv/a");
    cluster.take_snapshot(1);
    let dir = cluster.node_setup_mut(1).data_dir.clone();
    wait_until("the acknowledgements are stored", || dir.join("ACKED").exists());
    cluster.pause(1);
    shell(&dir, "rm -r values ACKED");
    cluster.resume(1);
    wait_until("both are back", || {
        let packs = fs::read_dir(dir.join("values")).into_iter().flatten().flatten();
        packs.filter(|it| it.path().extension().unwrap() == "pack").count() == 1
            && dir.join("ACKED").exists()
    });
    assert_ne!(metric(&cluster, 1, "kv_damage_found_total"), 0);
}

#[test]
fn the_disk_quota_follows_the_volume_of_the_values() {
    let mut cluster = Cluster::prepare(1, &[]);
    let Some(mut disk) = SmallDisk::mount(&cluster.sandbox.path("disk"), 30) else { return };
    let dir = cluster.node_setup_mut(0).data_dir.clone();
    fs::create_dir(&dir).and_then(|()| symlink(&disk.root, dir.join("values"))).unwrap();
    restart(&mut cluster, 0);
    assert_eq!(metric(&cluster, 0, "kv_values_quota_bytes"), 10 * MIB);
    let put =
        |number| cluster.call(0, &Request::put(&format!("/kv/{number}"), &value(number, 500_000)));
    let refused = (0..30).find(|it| put(*it).status == 507).unwrap();
    disk.resize(120);
    wait_until("the quota has grown", || metric(&cluster, 0, "kv_values_quota_bytes") == 40 * MIB);
    (refused..refused + 20).for_each(|it| wait_until("a write succeeds", || put(it).status < 300));
}

#[test]
fn a_small_volume_for_values_takes_only_what_fits() {
    let mut cluster = Cluster::prepare(1, &["--disk-quota=1GiB"]);
    let Some(disk) = SmallDisk::mount(&cluster.sandbox.path("disk"), 20) else { return };
    let dir = cluster.node_setup_mut(0).data_dir.clone();
    fs::create_dir(&dir).and_then(|()| symlink(&disk.root, dir.join("values"))).unwrap();
    restart(&mut cluster, 0);
    let mut count = 0;
    wait_until("the volume is full", || {
        let response =
            cluster.call(0, &Request::put(&format!("/kv/{count}"), &value(count, 200_000)));
        count += u64::from(response.status < 300);
        assert!(count * 200_000 < 20 * MIB, "more was accepted than fits");
        let problems = cluster.daemon(0).health().unwrap()["problems"].take();
        response.status == 507 && problems.as_array().unwrap().iter().any(|it| it["code"] == "disk")
    });
    cluster.daemon(0).wait_problem("disk", "of its disk");
    cluster.take_snapshot(0);
    assert!(5 * MIB < count * 200_000, "{count} values");
}

#[test]
fn a_replaced_node_keeps_its_folders_on_their_volumes() {
    let mut cluster = Cluster::prepare(3, &[]);
    let dir = cluster.node_setup_mut(2).data_dir.clone();
    // Links stand in for mount points.
    let script = "mkdir node3 wal values && ln -s ../wal ../values node3";
    shell(cluster.sandbox.root(), script);
    cluster.start_all();
    cluster.put(2, "/kv/a", &value(1, 5000));
    cluster.get(2, "/kv/a");
    cluster.take_snapshot(2);
    cluster.kill(2);
    fs::remove_file(dir.join("META")).unwrap();
    for _ in ["replaced", "restarted"] {
        cluster.spawn_node(2);
        wait_until("the node is back", || {
            cluster.health(2).is_some_and(|it| it.http_status == 200)
        });
        assert!(cluster.get(2, "/kv/a") == value(1, 5000));
        cluster.kill(2);
    }
    assert!(dir.join("wal").is_symlink() && dir.join("values").is_symlink());
    shell(&dir, "ls damaged-*/wal/*.log damaged-*/values/*.pack wal/*.log > /dev/null");
}

#[test]
fn the_quota_follows_the_limit_of_the_cgroup() {
    let limit = MemoryLimit::new(1 << 30);
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_node_with_wrapper(0, limit.wrapper());
    cluster.daemon(0).wait_ready();
    for mib in [400, 800] {
        if limit.change(mib << 20) {
            let expected = mib as u64 / 2 * MIB;
            wait_until("the quota follows", || {
                metric(&cluster, 0, "kv_store_quota_bytes") == expected
            });
        }
    }
}

#[test]
fn repeated_backups_go_on_with_new_certificates_and_a_new_authority() {
    let sandbox = Sandbox::new();
    let path = |name: &str| sandbox.path(name).display().to_string();
    peer_flags(&sandbox.path("certs"));
    let mut setup = Setup::new(sandbox.root(), "a", sandbox.reserve_port());
    setup.flags.push(format!("--env-file={}", path("certs/node.env")));
    let mut node = setup.start();
    let tls = [("ca", "ca"), ("cert", "client"), ("cert-key", "client-key")]
        .map(|(flag, file)| format!("--{flag}={}", path(&format!("certs/{file}.pem"))));
    let (server, dir) = (format!("--server=https://127.0.0.1:{}", setup.port), path("backups"));
    let _backups = spawn_kv(&[
        &server,
        &tls[0],
        &tls[1],
        &tls[2],
        "--timeout",
        "2s",
        "backup",
        &dir,
        "--every",
        "1s",
    ]);
    let has_backup = || {
        let names = fs::read_dir(&dir).into_iter().flatten().flatten();
        names.filter(|it| it.path().extension().is_some_and(|it| it == "backup")).count() != 0
    };
    wait_until("there is a backup", has_backup);
    node.kill();
    shell(sandbox.root(), "rm certs/*ca-key.pem");
    peer_flags(&sandbox.path("certs"));
    shell(sandbox.root(), "rm backups/*.backup");
    let _node = setup.start();
    wait_until("there is a new backup", has_backup);
}

#[test]
fn a_check_fails_where_the_start_would() {
    let mut cluster = start(1, &[]);
    (0..6).for_each(|it| cluster.put(0, &format!("/kv/{it}"), &value(it, 500_000)));
    let (file, key) =
        (cluster.sandbox.path("backup").display().to_string(), cluster.sandbox.path("key"));
    assert_eq!(kv(&["-p", &cluster.ports()[0].to_string(), "backup", &file]).code, Some(0));
    fs::write(&key, [7; 32]).unwrap();
    let old = cluster.node_setup_mut(0).clone();
    let new = Setup::new(cluster.sandbox.root(), "new", old.port);
    let check = |setup: &Setup, flags: &[&str]| {
        kv_output(setup.command().arg("--check").args(flags).output().unwrap())
    };
    for flag in ["--quota", "--disk-quota"] {
        let output = check(&new, &["--restore", &file, flag, "2MiB"]);
        assert!(
            output.code == Some(2) && output.stderr.contains(&format!("({flag} 2097152)")),
            "{output:?}"
        );
    }
    assert!(
        check(&new, &["--restore", &file, "--quota=8MiB"]).text().contains("to restore: 6 keys")
    );
    shell(cluster.sandbox.root(), "! ls -a | grep -q -e kv-check -e new");

    let below_file = Setup { data_dir: key.join("node"), ..new };
    assert_eq!(check(&below_file, &[]).code, Some(1));

    assert_eq!(check(&old, &[]).code, Some(0), "the node may be running");
    cluster.stop(0);
    assert_eq!(check(&old, &[]).code, Some(0));
    assert_eq!(check(&old, &["--encryption-key-file", key.to_str().unwrap()]).code, Some(12));
    assert_eq!(check(&Setup { name: "other".to_owned(), ..old }, &[]).code, Some(12));
}
