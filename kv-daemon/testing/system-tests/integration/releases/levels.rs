//! The levels of clusters and directories, without the program of a release.

use std::sync::Arc;

use kv_service::store::level::LEVEL_MAX;
use raft_core::storage::disk::FileDisk;
use raft_core::storage::meta::DataDir;
use raft_core::storage::{Storage, StorageOptions};
use raft_core::types::{Entry, LogPosition, Payload, WriteId};
use raft_core::write::Write;

use super::upgrade::{STAND_IN, check_start_is_refused, check_upgrade, prepared_level, wait_level};
use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::daemon::{Exit, Setup};

#[test]
fn a_new_cluster_is_at_the_highest_level_when_it_is_ready() {
    budget::reserve(3);
    for node_count in [1, 3] {
        let mut cluster = Cluster::prepare(node_count, &[]);
        cluster.start_all();
        wait_level(&cluster, LEVEL_MAX);
        for i in 0..node_count {
            assert_eq!(prepared_level(cluster.node_setup_mut(i)), LEVEL_MAX);
        }
    }
}

#[test]
fn finish_is_refused_while_all_members_are_held_by_the_flag() {
    let mut cluster = Cluster::start(1, &[STAND_IN]);
    cluster.daemon(0).wait_ready();
    check_upgrade(&cluster, 0, "finish", 8, "node1 runs with --max-level");
}

/// The setup of a single node that has stored a key, and has stopped.
fn stopped_node(cluster: &mut Cluster) -> Setup {
    cluster.daemon(0).wait_ready();
    cluster.put(0, "/kv/color", b"blue");
    cluster.stop(0);
    cluster.node_setup_mut(0).clone()
}

fn open_at_any_level(setup: &Setup) -> DataDir {
    let disk = Arc::new(FileDisk::open(&setup.data_dir).unwrap());
    DataDir::open_up_to_level(disk, None, 0, u32::MAX).unwrap()
}

#[test]
fn a_directory_of_a_later_level_is_refused_unchanged() {
    let mut cluster = Cluster::start(1, &[]);
    let setup = stopped_node(&mut cluster);
    open_at_any_level(&setup).level_mark().prepare(LEVEL_MAX + 1).unwrap();
    check_start_is_refused(&setup, "Start the newer program");
}

#[test]
fn an_entry_with_an_unknown_operation_stops_the_node() {
    let mut cluster = Cluster::start(1, &[]);
    let setup = stopped_node(&mut cluster);
    let dir = open_at_any_level(&setup);
    let (mut storage, log) =
        Storage::open(dir.disk().clone(), dir.meta(), StorageOptions::new(1)).unwrap();
    let position = LogPosition::new(log.last_position().index.next(), log.hard_state.term);
    let entry = Entry { position, payload: Payload::Command(b"\x0a\0\x01\0\x63"[..].into()) };
    let (snapshots, entries) = (Vec::new(), vec![entry]);
    let write = Write { id: WriteId(1), snapshots, hard_state: None, truncate_from: None, entries };
    storage.write(&[write]).unwrap();
    drop((storage, dir));

    let (exit, daemon) = setup.run_until_exit();
    let log = daemon.stderr();
    assert_eq!(exit, Exit::Code(14), "{log}");
    assert!(log.contains(&format!("entry {position}")) && log.contains("A newer program"), "{log}");
    assert!(!log.contains("panick") && !log.contains("damage"), "{log}");
}
