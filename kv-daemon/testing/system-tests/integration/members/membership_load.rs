//! The members of a cluster change while clients read and write, and some processes are killed with
//! `kill -9`. No acknowledged write may be lost, no read may be stale, and writes must continue.
//!
//! `MEMBERSHIP_ROUNDS=50` in the environment makes the test longer.

use std::fs;

use crate::support::cluster::Cluster;
use crate::support::load::Load;
use crate::support::number_from_env;
use crate::support::random::Random;

/// Three of four nodes are members. Each round adds the fourth node and removes one of the three.
#[test]
fn members_are_replaced_under_load() {
    let mut cluster = Cluster::start_only_first(4);
    cluster.start_nodes([1, 2]);
    cluster.wait_voters(&[0, 1, 2]);
    let load = Load::start(&cluster.ports());
    let mut random = Random::new(1);
    let mut non_member = 3;
    for round in 1..=number_from_env("MEMBERSHIP_ROUNDS", 3) {
        let members = cluster.others(non_member);
        let how_added = match cluster.node_setup_mut(non_member).data_dir.exists() {
            true if random.below(2) == 0 => {
                add_again_with_its_data(&mut cluster, non_member, members[0]);
                "with its data"
            }
            _ => {
                join_with_an_empty_directory(&mut cluster, non_member, members[0]);
                "with an empty directory"
            }
        };
        let killed_node = (round % 3 == 0).then(|| members[random.below(members.len())]);
        if let Some(killed) = killed_node {
            cluster.kill(killed);
            cluster.spawn_node(killed);
        }
        cluster.wait_voters(&[0, 1, 2, 3]);
        let leader = cluster.wait_leader();
        let removed_node = if random.below(3) == 0 { members[random.below(3)] } else { leader };
        let remaining_node = cluster.others(removed_node)[0];
        remove_through(&mut cluster, removed_node, remaining_node);
        load.wait_for_acknowledged_write();

        let name = |i: usize| cluster.name(i);
        let leader_note = if removed_node == leader { ", the leader" } else { "" };
        let killed_note = killed_node.map(|i| format!(", {} killed", name(i))).unwrap_or_default();
        let (added_name, removed_name) = (name(non_member), name(removed_node));
        println!(
            "round {round}: {added_name} added {how_added}{killed_note}, {removed_name} removed{leader_note}"
        );
        non_member = removed_node;
    }
    let member = cluster.others(non_member)[0];
    join_with_an_empty_directory(&mut cluster, non_member, member);
    cluster.wait_voters(&[0, 1, 2, 3]);
    load.stop_and_check();
}

fn join_with_an_empty_directory(cluster: &mut Cluster, i: usize, via_member: usize) {
    let data = cluster.node_setup_mut(i).data_dir.clone();
    if data.exists() {
        fs::remove_dir_all(data).expect("the stopped node's data can be deleted");
    }
    cluster.join_through(i, via_member);
    cluster.spawn_node(i);
}

/// Restarts the removed node `i`, checks that it starts no election, and adds it to the cluster
/// again through `via_member`.
fn add_again_with_its_data(cluster: &mut Cluster, i: usize, via_member: usize) {
    cluster.spawn_node(i);
    cluster.daemon(i).wait_alive();
    cluster.wait_health(i, "learns that it was removed", |health| {
        health.status.contains("removed from its cluster")
    });
    let log = cluster.daemon(i).stderr();
    assert!(!log.contains("campaigns"), "a removed node has started an election:\n{log}");
    let (name, address) = (cluster.name(i).to_owned(), cluster.node_setup_mut(i).address());
    cluster.retry_kv_member(via_member, &["add", &name, &address]);
}

/// Removes member `i` with a request to node `via_member`, then kills `i`.
fn remove_through(cluster: &mut Cluster, i: usize, via_member: usize) {
    cluster.retry_kv_member(via_member, &["remove", cluster.name(i)]);
    cluster.kill(i);
}
