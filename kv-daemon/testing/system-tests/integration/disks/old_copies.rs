//! Old copies of a directory that act, and what `kv recover` takes from them.

use std::fs;
use std::path::{Path, PathBuf};

use raft_core::internal::trust::load_acknowledged;
use raft_core::storage::disk::FileDisk;
use raft_core::types::{Index, NodeId, Term};

use super::healing::{assert_all_have, dir_of, flip, recover_from, reported, write};
use crate::support::cluster::Cluster;
use crate::support::files::{FilePosition, copy_dir};
use crate::support::kv::kv;
use crate::support::wait_until;

fn copy_first_node(cluster: &mut Cluster) {
    copy_dir(&dir_of(cluster, 0), &cluster.sandbox.path("copy"));
}

/// Node 0 runs alone and is copied. Then two nodes join, and 40 keys are written. A copy of the stopped
/// node will lead the term of those writes.
fn grown_cluster(is_copied_while_stopped: bool) -> Cluster {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.node_setup_mut(0).peers.clear();
    cluster.start_node(0);
    if is_copied_while_stopped {
        cluster.stop(0);
        copy_first_node(&mut cluster);
    } else {
        cluster.pause(0);
        copy_first_node(&mut cluster);
        cluster.resume(0);
    }
    [1, 2].into_iter().for_each(|i| cluster.join_through(i, 0));
    cluster.start_all();
    cluster.wait_voters(&[0, 1, 2]);
    write(&cluster, 0..40);
    [1, 2].into_iter().for_each(|i| wait_for_evidence(&mut cluster, i));
    cluster
}

fn node_id(cluster: &mut Cluster, i: usize) -> NodeId {
    NodeId(u64::from_str_radix(&reported(cluster, i, "node_id", ""), 16).unwrap())
}

fn wait_for_evidence(cluster: &mut Cluster, witness: usize) {
    let id = node_id(cluster, 0);
    let index = cluster.health(0).unwrap().commit_index;
    let disk = FileDisk::read_only(dir_of(cluster, witness));
    wait_until("the witness has the evidence", || {
        load_acknowledged(&disk).unwrap().is_some_and(|it| index <= it.of(id).0.0)
    });
}

/// Waits until the running nodes have stored that both have acknowledged everything. From then on,
/// their leader has no news to send.
fn wait_for_final_table(cluster: &mut Cluster, running: [usize; 2]) {
    let ids = running.map(|i| node_id(cluster, i));
    let disks = running.map(|i| FileDisk::read_only(dir_of(cluster, i)));
    wait_until("the table no longer changes", || {
        let leader = cluster.wait_leader();
        let health = cluster.health(leader).unwrap();
        let last = (Index(health.commit_index), Term(health.term));
        let mut tables = disks.iter().map(|it| load_acknowledged(it).unwrap().unwrap_or_default());
        tables.all(|table| ids.iter().all(|id| table.of(*id) == last))
    });
}

/// Keeps the true directory as `original`.
fn start_on_copy(cluster: &mut Cluster) {
    let dir = dir_of(cluster, 0);
    fs::rename(&dir, cluster.sandbox.path("original")).unwrap();
    fs::rename(cluster.sandbox.path("copy"), dir).unwrap();
    // How long a node without peers waits for the cluster that replaces it.
    let setup = cluster.node_setup_mut(0);
    setup.flags.extend(setup.peers.is_empty().then(|| "--form-after=2m".to_owned()));
    cluster.spawn_node(0);
}

/// The others are down, and the copy has taken this many writes.
fn forked_cluster(write_count: usize) -> Cluster {
    let mut cluster = grown_cluster(true);
    cluster.kill_all();
    start_on_copy(&mut cluster);
    cluster.daemon(0).wait_ready();
    (0..write_count).for_each(|key| cluster.put(0, &format!("/kv/{key}"), b"made up"));
    cluster
}

fn assert_only_the_copy_is_replaced(cluster: &mut Cluster) {
    reported(cluster, 0, "damage", "it is an old copy");
    assert_all_have(cluster, 40);
    cluster.wait_voters(&[0, 1, 2]);
    let names = fs::read_dir(cluster.sandbox.root()).unwrap().map(|it| it.unwrap().path());
    let kept = Vec::from_iter(names.filter(|it| it.to_string_lossy().contains(".damaged-")));
    assert!(kept.len() == 1 && kept[0].join("DISTRUSTED").exists(), "{kept:?}");
}

fn distrust(dir: &Path) {
    fs::write(dir.join("DISTRUSTED"), "it is an old copy").unwrap();
}

#[test]
fn a_copy_that_leads_alone_ends_at_the_first_contact_of_an_idle_cluster() {
    let mut cluster = grown_cluster(false);
    cluster.kill(0);
    wait_for_final_table(&mut cluster, [1, 2]);
    start_on_copy(&mut cluster);
    assert_only_the_copy_is_replaced(&mut cluster);
}

#[test]
fn recover_leaves_out_an_old_copy_wherever_it_is_named() {
    let mut cluster = forked_cluster(60);
    cluster.kill(0);
    let [copy, second, third] = [0, 1, 2].map(|i| dir_of(&mut cluster, i));
    let mut dirs: Vec<PathBuf> =
        vec![copy.clone(), cluster.sandbox.path("original"), second, third];
    for (number, why) in
        ["as an old copy", "as an old copy", "DISTRUSTED", "DISTRUSTED"].iter().enumerate()
    {
        (number == 2).then(|| distrust(&copy));
        dirs.reverse();
        let (output, lost) = recover_from(&cluster, &dirs, &format!("new{number}"), &[]);
        assert!(output.code == Some(0) && lost.is_empty(), "{output:?} {lost:?}");
        for text in [why, "is not used without --use-distrusted", "--id node1 "] {
            assert!(output.stderr.contains(text), "{output:?}");
        }
    }

    let refusal = kv(&["recover", "--yes", copy.to_str().unwrap()]);
    assert!(refusal.code == Some(1) && refusal.stderr.contains("--use-distrusted"), "{refusal:?}");
    let (output, lost) = recover_from(&cluster, &[copy], "own", &["--use-distrusted"]);
    assert!(output.stderr.contains("check the data") && lost.len() == 40, "{output:?}");
}

#[test]
fn on_request_a_distrusted_directory_fills_a_gap() {
    let mut cluster = Cluster::start(3, &[]);
    write(&cluster, 0..40);
    cluster.kill_all();
    let dirs = [0, 1, 2].map(|i| dir_of(&mut cluster, i));
    distrust(&dirs[0]);
    dirs[1..].iter().for_each(|dir| flip(dir, "wal", 20));
    assert_eq!(recover_from(&cluster, &dirs, "without", &[]).1, [20]);
    let (output, lost) = recover_from(&cluster, &dirs, "with", &["--use-distrusted"]);
    assert!(output.stderr.contains("check the data") && lost.is_empty(), "{output:?}");
}

#[test]
fn damaged_tables_are_reported_and_written_anew() {
    let mut cluster = grown_cluster(false);
    cluster.kill_all();
    let dirs = [0, 1, 2].map(|i| dir_of(&mut cluster, i));
    dirs.iter().for_each(|dir| FilePosition { file: dir.join("ACKED"), offset: 3 }.flip_bit());
    cluster.start_all();
    assert_all_have(&mut cluster, 40);
    for (i, dir) in dirs.iter().enumerate() {
        reported(&mut cluster, i, "damage", "ACKED");
        wait_until("the table is whole", || load_acknowledged(&FileDisk::read_only(dir)).is_ok());
    }
}
