//! Regular backups while clusters are added, nodes hang or are replaced, and other files lie in
//! their directory.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::UNIX_EPOCH;

use carp::Change;
use kv_service::backup::{BackupEncoder, restore};

use crate::support::cluster::{Cluster, SHORT_ELECTION_TIMEOUT};
use crate::support::daemon::{Daemon, Setup};
use crate::support::kv::{kv, kv_at, kv_command, kv_ok};
use crate::support::one_node::OneNode;
use crate::support::random::Random;
use crate::support::sandbox::Sandbox;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::{wait_for, wait_until};

fn start_job(dir: &Path, port: u16) -> Daemon {
    let (port_text, path) = (port.to_string(), dir.to_str().unwrap());
    let args = ["-p", &port_text, "backup", path, "--every=1s", "--keep=2", "--timeout", "2s"];
    Setup::new(dir.parent().unwrap(), "job", port).start_with_command(kv_command(&args))
}

fn files(dir: &Path, suffix: &str) -> Vec<String> {
    let paths = fs::read_dir(dir).into_iter().flatten().map(|it| it.unwrap().path());
    paths.map(|it| it.display().to_string()).filter(|it| it.ends_with(suffix)).collect()
}

fn key_count(backup: &str) -> u64 {
    let output = kv(&["backup", "verify", backup, "--format", "json"]);
    let files = serde_json::Deserializer::from_str(output.text()).into_iter::<serde_json::Value>();
    files.map(|file| file.unwrap()["backup"]["keys"].as_u64().unwrap()).sum()
}

fn wait_for_backup(dir: &Path, suffix: &str, keys: u64) -> String {
    wait_for("a backup has all keys", || {
        thread::sleep(std::time::Duration::from_millis(100));
        files(dir, suffix).into_iter().find(|it| key_count(it) == keys)
    })
}

#[test]
fn an_added_cluster_is_backed_up_and_only_good_backups_count() {
    let layout =
        ShardingLayout { member_count: 0, spare_count: 2, nodes_per_cluster: 1, slot_bits: 14 };
    let mut clusters = ShardedClusters::start(layout);
    clusters.write_keys(&Vec::from_iter((0..50).map(|it| format!("k{it}"))), 1);
    let dir = clusters.path("backups");
    fs::create_dir(&dir).unwrap();
    let [junk, foreign, misnamed] =
        [1, 2, 3].map(|it| format!("{}/9999999999-{it}.backup", dir.display()));
    fs::write(&junk, "junk").unwrap();
    assert_eq!(kv(&["-p", &clusters.port(1).to_string(), "backup", &foreign]).code, Some(0));
    assert_eq!(clusters.kv(&["backup", &misnamed]).code, Some(0));

    let job = start_job(&dir, clusters.port(0));
    job.wait_for_log_text("it is left alone");
    wait_until("the oldest backup is removed", || !Path::new(&misnamed).exists());
    assert!(Path::new(&foreign).exists());
    clusters.change_and_wait(Change::Add(clusters.member(1)));
    let set = wait_for_backup(&dir, ".set", 50);
    let second_dir = dir.join(clusters.member(1).id.as_str());
    wait_until("sets are removed as a whole", || {
        // A round that has failed, as during the moves, leaves a partial backup.
        let of_sets =
            files(&second_dir, ".backup").into_iter().filter(|it| !it.ends_with("partial.backup"));
        !Path::new(&set).exists() && of_sets.count() == 2
    });
    assert!(Path::new(&junk).exists());

    clusters.clusters[1].kill(0);
    let partial_count =
        || job.stderr().matches("partial.backup: saved without the other clusters").count();
    let count_before = partial_count();
    wait_until("the first cluster is saved alone", || count_before < partial_count());
    let (port, path) = (clusters.port(0).to_string(), dir.to_str().unwrap());
    let one_round = kv(&["-p", &port, "backup", path, "--keep=1", "--timeout", "2s"]);
    assert!(matches!(one_round.code, Some(1 | 3 | 6)), "{one_round:?}");
    assert_eq!(files(&dir, ".set").len(), 2);
}

#[test]
fn backups_go_on_when_the_given_node_hangs_and_survive_an_emptied_cluster() {
    let mut cluster = Cluster::start(3, SHORT_ELECTION_TIMEOUT);
    let dir = cluster.sandbox.path("backups");
    cluster.put(0, "/kv/a", b"1");
    let job = start_job(&dir, cluster.ports()[0]);
    wait_for_backup(&dir, ".backup", 1);
    cluster.pause(0);
    cluster.put(1, "/kv/b", b"1");
    wait_for_backup(&dir, ".backup", 2);

    cluster.kill_all();
    let _empty = Setup::new(cluster.sandbox.root(), "empty", cluster.ports()[0]).start();
    job.wait_for_log_text("belongs to another cluster now");
    wait_until("it has pruned", || 4 <= job.stderr().matches(" 0 keys").count());
    assert!(files(&dir, ".backup").iter().any(|it| key_count(it) == 2));
}

#[test]
fn another_node_takes_over_from_one_that_falls_silent_in_the_middle() {
    let (sandbox, node) = (Sandbox::new(), OneNode::start(""));
    node.put("/kv/a", &Random::new(1).bytes(2 << 20));
    let [first, second] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let servers = format!("{},{}", first.local_addr().unwrap(), second.local_addr().unwrap());
    let port = node.port();
    static IS_SILENT: AtomicBool = AtomicBool::new(false);
    // Passes on the first bytes of each connection, and keeps the connection open.
    let relay = move |proxy: TcpListener, bytes_max: u64| {
        for mut client in proxy.incoming().flatten().take(20) {
            let server = TcpStream::connect(("127.0.0.1", port)).unwrap();
            let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            thread::spawn(move || std::io::copy(&mut from, &mut to));
            thread::spawn(move || {
                let copied = std::io::copy(&mut server.take(bytes_max), &mut client);
                IS_SILENT.fetch_or(copied.is_ok_and(|it| it == bytes_max), Ordering::SeqCst);
            });
        }
    };
    thread::spawn(move || relay(first, 1 << 20));
    // The backup begins at the server that answers first.
    thread::spawn(move || {
        wait_until("the first server falls silent", || IS_SILENT.load(Ordering::SeqCst));
        relay(second, u64::MAX);
    });
    let file = sandbox.path("all").display().to_string();
    let output = kv(&["--server", &servers, "--timeout", "5s", "backup", &file]);
    assert_eq!((output.code, key_count(&file)), (Some(0), 1), "{output:?}");
    assert!(IS_SILENT.load(Ordering::SeqCst), "no download was cut off");
}

#[test]
fn a_backup_removes_the_file_of_a_killed_one_but_not_that_of_a_running_one() {
    let cluster = Cluster::start(1, &[]);
    let paths =
        [".kv-backup-killed", ".kv-backup-running", "new"].map(|it| cluster.sandbox.path(it));
    paths[..2].iter().for_each(|path| fs::write(path, "a part").unwrap());
    let running = fs::File::open(&paths[1]).unwrap();
    running.lock().unwrap();
    kv_ok(cluster.ports()[0], &format!("backup {}", paths[2].display()), "");
    assert_eq!(paths.map(|it| it.exists()), [false, true, true]);
}

#[test]
fn one_round_adds_a_backup_and_keeps_the_newest() {
    let (sandbox, node) = (Sandbox::new(), OneNode::start(""));
    let dir = sandbox.path("new/backups");
    for key in ["/kv/a", "/kv/b", "/kv/c"] {
        node.put(key, b"1");
        kv_ok(node.port(), &format!("backup {} --keep 2", dir.display()), "");
    }
    let kept = files(&dir, "");
    for wrong in [
        "- --keep 2".to_owned(),
        format!("{} --keep 2", kept[0]),
        format!("{} --keep 0", dir.display()),
    ] {
        assert_eq!(kv_at(node.port(), &format!("backup {wrong}")).code, Some(2), "{wrong}");
    }
    let mut key_counts = Vec::from_iter(kept.iter().map(|it| key_count(it)));
    key_counts.sort_unstable();
    assert_eq!(key_counts, [2, 3]);
}

/// A file with a later time stands for the backup of a round that has overtaken this one.
#[test]
fn a_round_spares_a_backup_that_is_later_than_its_own() {
    let (sandbox, node) = (Sandbox::new(), OneNode::start(""));
    let (mut info, store) = restore(&node.get("/backup").body[..]).unwrap();
    info.created = 9_999_999_999;
    let mut encoder = BackupEncoder::new(&store.view(), info);
    let later = sandbox.path("9999999999-1.backup");
    fs::write(&later, Vec::from_iter(std::iter::from_fn(|| encoder.next_piece()).flatten()))
        .unwrap();
    let round = format!("backup {} --keep 1", sandbox.root().display());
    kv_ok(node.port(), &round, "");
    assert_eq!(files(sandbox.root(), ".backup").len(), 2);
    node.put("/kv/a", b"1");
    kv_ok(node.port(), &round, "");
    assert!(!later.exists(), "the revision counts before the time");
}

#[test]
fn the_metric_has_the_time_of_a_backup_that_was_sent_whole() {
    let (sandbox, node) = (Sandbox::new(), OneNode::start(""));
    let sent_at = || node.get("/metrics").metric("kv_backup_last_sent_timestamp_seconds");
    let back_up =
        |name: &str| kv_at(node.port(), &format!("backup {}", sandbox.path(name).display())).code;
    assert_eq!((back_up("missing/file"), sent_at()), (Some(1), 0));

    // This is more than the buffers of a connection hold.
    let value = Random::new(1).bytes(2 << 20);
    for key in 0..12 {
        assert!(node.put(&format!("/kv/{key}"), &value).status < 300);
    }
    let mut reader = TcpStream::connect(("127.0.0.1", node.port())).unwrap();
    reader.write_all(b"GET /backup HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    reader.read_exact(&mut [0; 4096]).unwrap();
    drop(reader);
    assert_eq!(sent_at(), 0);

    let now = || UNIX_EPOCH.elapsed().unwrap().as_secs();
    let before = now();
    assert_eq!(back_up("file"), Some(0));
    let time = sent_at();
    assert!((before..=now()).contains(&time), "{time}");
}
