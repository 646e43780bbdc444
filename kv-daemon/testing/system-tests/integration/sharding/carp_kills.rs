//! Kills a leader at each step of a slot move, while clients send requests. A move transfers slots
//! (groups of keys) from a source cluster to a destination cluster. The victim is the leader of the
//! source, of the destination, or of the coordinator (the cluster that decides on changes of the
//! shard map). The move must finish while the victim is still down, and no request may fail.
//!
//! By default each of the 3 victims is killed once, and with `ALL_CASES=1` each of the 8 steps is tried.
//! All 24 combinations run with `KILLS=24 cargo test -p system-tests carp_kills`.
//!
//! A [`MoveGate`] holds the move at the step until the victim is dead.

use std::time::Instant;

use carp::{Member, ShardMap, SlotBits};
use serde_json::json;

use super::move_gate::{MoveGate, Step};
use crate::support::budget;
use crate::support::load::{self, ClientLoad};
use crate::support::sharded_clusters::{
    NAMES, ShardedClusters, ShardingLayout, is_moving, shard_map_at,
};
use crate::support::{round_count, wait_for};

const STEPS: [Step; 8] = [
    Step::Import,
    Step::Export,
    Step::Copy,
    Step::Freeze,
    Step::Stage,
    Step::Release,
    Step::Activate,
    Step::Publish,
];

/// The index of the coordinator, the cluster that orders all map changes. Slots move back and forth
/// between the other two clusters.
const COORDINATOR: usize = 0;

#[derive(Clone, Copy, Debug)]
enum Victim {
    Source,
    Destination,
    Coordinator,
}

const VICTIMS: [Victim; 3] = [Victim::Source, Victim::Destination, Victim::Coordinator];

#[test]
fn a_move_completes_if_any_leader_is_killed_at_any_step() {
    budget::run_alone();
    let (mut sharded, gate) = start_behind_gate();
    let load = ClientLoad::start(&sharded, 4);
    let mut destination = 1;
    // A cluster's weight sets its share of the slots. Double the weight of cluster 1 first. Each
    // later change then swaps the weights of clusters 1 and 2, which moves slots between them.
    sharded.wait_for_moves(begin_move(&sharded, &map_with_double_weight(&sharded, destination)));
    let kill_count = round_count("KILLS", VICTIMS.len(), STEPS.len());
    for kill_number in 0..kill_count {
        // 8 and 3 have no common divisor, so 24 kills cover all combinations.
        let (step, victim) =
            (STEPS[kill_number * 3 % STEPS.len()], VICTIMS[kill_number % VICTIMS.len()]);
        // Alternate between clusters 1 and 2.
        destination = 3 - destination;
        move_and_kill(&mut sharded, &gate, destination, step, victim);
        load.wait_for_more_answers();
    }
    let versions = load.stop_and_check(&sharded);
    sharded.wait_key_count(versions.iter().filter(|version| **version != 0).count() as u64);
}

/// Starts three clusters that reach each other only through the gate.
fn start_behind_gate() -> (ShardedClusters, MoveGate) {
    let layout =
        ShardingLayout { member_count: 3, spare_count: 0, nodes_per_cluster: 3, slot_bits: 9 };
    let (mut sharded, mut gate) = (ShardedClusters::prepare(&layout), MoveGate::default());
    let members = sharded.clusters.iter().enumerate().map(|(i, cluster)| {
        let add_proxy = |port| gate.add_proxy(cluster.sandbox.reserve_port(), port);
        Member::new(sharded.member(i).id, cluster.ports().into_iter().map(add_proxy).collect())
    });
    let slot_bits = SlotBits::new(layout.slot_bits).unwrap();
    let map = ShardMap::with_members("kv", slot_bits, 0, members.collect()).unwrap();
    std::fs::write(sharded.path("carp.json"), map.to_json()).unwrap();
    sharded.start_all(layout.member_count);
    sharded.settle();
    (sharded, gate)
}

/// Moves slots to `destination`, and kills the victim at `step`.
fn move_and_kill(
    sharded: &mut ShardedClusters,
    gate: &MoveGate,
    destination: usize,
    step: Step,
    victim: Victim,
) {
    let source = 3 - destination;
    let map = map_with_double_weight(sharded, destination);
    assert!(map.moves().iter().all(|it| it.from.as_str() == NAMES[source]), "{:?}", map.moves());
    assert!((0..ClientLoad::KEY_COUNT).any(|key| is_moving(&map, &load::key_name(key))));
    gate.close_at(step);
    let set_map_task = sharded.runtime.spawn({
        let (client, map) = (sharded.client.clone(), map.clone());
        async move { client.set_shard_map(&map).await }
    });

    gate.wait_until_holding();
    let cluster = match victim {
        Victim::Source => source,
        Victim::Destination => destination,
        Victim::Coordinator => COORDINATOR,
    };
    let leader_of = |cluster: usize| {
        let leads = |node: &usize| {
            sharded.clusters[cluster].health(*node).is_some_and(|it| it.role == "leader")
        };
        wait_for("a leader", || (0..3).find(leads))
    };
    let held_map = shard_map_at(sharded.clusters[destination].ports()[leader_of(destination)]);
    assert!(!held_map.moves().is_empty(), "the move has got past {step:?}");
    let node = leader_of(cluster);
    sharded.clusters[cluster].kill(node);
    let killed_at = Instant::now();
    gate.open();

    // The request that sets the map may fail because of the kill. That is harmless: the move has
    // begun, so the map was installed.
    let _ = sharded.runtime.block_on(set_map_task).unwrap();
    sharded.wait_for_moves(map.epoch().0);
    println!("{victim:?} at {step:?}: the move ended after {:.1?}", killed_at.elapsed());
    let final_map = sharded.shard_map();
    assert!(map.slot_bits().all_slots().all(|slot| final_map.owner(slot) == map.target(slot)));
    sharded.clusters[cluster].spawn_node(node);
    sharded.clusters[cluster].wait_leader();
    sharded.clusters[cluster].wait_caught_up(node);
}

/// The next shard map, in which the cluster at index `heavy_cluster` has weight 2, and the other
/// clusters have weight 1.
fn map_with_double_weight(sharded: &ShardedClusters, heavy_cluster: usize) -> ShardMap {
    let map = sharded.shard_map();
    let members = map.members().iter().enumerate().map(|(i, member)| {
        json!({ "id": member.id, "urls": member.urls, "weight": if i == heavy_cluster { 2 } else { 1 } })
    });
    let (epoch, members) = (map.epoch().0 + 1, Vec::from_iter(members));
    let text = json!({ "carp": 2, "name": map.name(), "epoch": epoch, "members": members });
    map.update_from_json(text.to_string().as_bytes()).unwrap()
}

/// Installs `map`, which starts a move. Returns the epoch (version) of the installed map.
fn begin_move(sharded: &ShardedClusters, map: &ShardMap) -> u64 {
    sharded.runtime.block_on(sharded.client.set_shard_map(map)).unwrap().epoch
}
