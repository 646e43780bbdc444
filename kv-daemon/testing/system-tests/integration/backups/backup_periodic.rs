//! Regular backups while clusters are added, nodes hang or are replaced, and other files lie in
//! their directory.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use carp::Change;

use crate::support::backups::{files, key_count};
use crate::support::cluster::{Cluster, SHORT_ELECTION_TIMEOUT};
use crate::support::daemon::{Daemon, Setup};
use crate::support::kv::{kv, kv_command};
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
    let mut seen = BTreeSet::from_iter(files(&dir, ".backup"));
    let count_before = seen.len();
    wait_until("it has made more backups than it keeps", || {
        seen.extend(files(&dir, ".backup"));
        count_before + 4 <= seen.len()
    });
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
