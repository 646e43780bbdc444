//! The rules for clusters that are restored, replaced or forgotten, on a map of `a`, `b` and `c` with 16 slots.

mod attach;
mod attach_mistakes;
mod changes;
mod claims;
mod forks;
mod places;
mod polls;
mod revisions;
mod rights;
mod serving;
mod slots;

use std::fmt::Debug;
use std::sync::Arc;

use carp::{Ownership, Pace, ShardMap, Slot};
use raft_core::state_machine::StateMachine;
use serde_json::Value;

use super::call::ms;
use super::map_sync::{reporting, silent};
use super::ownership::{map_of, set_map_command, to_cluster_name as name};
use super::snapshot::position_at;
use super::{encode_as_command, put};
use crate::sharding::Report;
use crate::sharding::gate::REVISION_BUMP;
use crate::sharding::steps::Finding;
use crate::store::Store;
use crate::store::shared::SharedStore;

fn first_map() -> ShardMap {
    map_of(&["a", "b", "c"])
}

/// A key that `cluster` owns in the first map.
fn key_of(cluster: &str) -> String {
    super::ownership::key_owned_by(&first_map(), cluster, 0)
}

fn slot_of(cluster: &str) -> Slot {
    first_map().slot(key_of(cluster).as_bytes())
}

fn edited(map: &ShardMap, edit: impl FnOnce(&mut ShardMap)) -> ShardMap {
    let mut map = map.clone();
    edit(&mut map);
    map
}

/// The second map, in which the [`slot_of`] `from` belongs to `to`.
fn moved(from: &str, to: &str, slot_epoch: u32) -> ShardMap {
    edited(&first_map(), |it| {
        assert!(it.record_gained_slots(&name(to), &[(slot_of(from), slot_epoch)]))
    })
}

/// The next map, with the same owners.
fn paced(map: &ShardMap, limit_bytes_per_s: u64) -> ShardMap {
    edited(map, |it| it.set_pace(Pace { limit_bytes_per_s, ..it.pace() }))
}

fn without(cluster: &str) -> ShardMap {
    edited(&first_map(), |it| it.forget_member(&name(cluster)).unwrap())
}

fn cluster(own: &str, map: &ShardMap) -> SharedStore {
    let mut store = SharedStore::new();
    store.apply(position_at(1), &set_map_command(own, map));
    store
}

fn restored(own: &str, map: &ShardMap) -> SharedStore {
    let mut store = cluster(own, map);
    store.raise_revisions(REVISION_BUMP);
    store
}

/// Sets one of the records that a cluster has about its moves.
fn with_moves(store: &SharedStore, field: &str, value: Value) -> Store {
    let mut json: Value = serde_json::from_str(&store.ownership().unwrap().to_json()).unwrap();
    json["moves"][field] = value;
    let mut store = store.view();
    store.ownership = Some(Arc::new(Ownership::from_json(json.to_string().as_bytes()).unwrap()));
    store
}

fn reporting_with(cluster: &str, map: &ShardMap, edit: impl FnOnce(&mut Report)) -> Finding {
    let mut finding = reporting(cluster, map);
    edit(finding.report.as_mut().unwrap().as_mut().unwrap());
    finding
}

/// The cluster has got the [`slot_of`] `from`, which its map does not say yet.
fn gaining(cluster: &str, map: &ShardMap, from: &str) -> Finding {
    reporting_with(cluster, map, |it| it.gained_slots.push((slot_of(from), 2)))
}

fn emptied() -> Finding {
    Finding { report: Ok(None), ..silent() }
}

#[track_caller]
fn assert_refused(result: Result<impl Debug, impl Debug>, why: &str) {
    let error = format!("{:?}", result.unwrap_err());
    assert!(error.contains(why), "{error}");
}
