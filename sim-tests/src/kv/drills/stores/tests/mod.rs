//! Fixed examples of limits and failures, on the drill's clusters and on simulated disks. Each arranges the
//! order of events that it needs.

/// Ends the test unless the value matches the pattern. The text says what has led to the value.
macro_rules! ensure_matches {
    ($what:expr, $value:expr, $pattern:pat $(if $guard:expr)?) => {
        match &$value {
            $pattern $(if $guard)? => {}
            other => return Err(format!("{} gives {other:?}", $what)),
        }
    };
}

mod calls;
mod contenders;
mod credentials;
mod edges;
mod failed_changes;
mod first_move;
mod history;
mod identity;
mod late_move;
mod lone;
mod polls;
mod ranges;
mod refusals;
mod undo_leases;
mod wakeups;

use std::rc::Rc;

use carp::Change;
use kv_api::transaction::{Command, Operation};
use kv_service::request::Request;
use kv_service::sharding::steps::ClientAccess;
use kv_service::store::command::CommandRules;
use kv_service::store::files::{FileCommand, Layout};
use kv_service::store::level::LEVEL_MAX;

use super::client::{self, KEY_COUNT, key, put};
use super::cluster::{self, Cluster};
use super::executor::{self, Checked};
use super::operator::{self, members, name};
use super::{Store, World, attach, expect_failure, expect_no_member, restore, text};

fn in_world(test: impl AsyncFnOnce(&Rc<World>) -> Checked + 'static) -> Checked {
    run(World::new(0, false), test)
}

fn with_certificates(test: impl AsyncFnOnce(&Rc<World>) -> Checked + 'static) -> Checked {
    run(World::new(0, true), test)
}

/// Runs the test on stores with and without tokens, whose delays and sizes of moves differ.
fn with_store(has_file: bool, test: impl AsyncFn(&Store) -> Checked + Copy + 'static) -> Checked {
    for (seed, access) in (0..).zip([ClientAccess::Tokens, ClientAccess::Open].repeat(4)) {
        run(World::new(seed, false), async move |world| {
            test(&Store::with_access(world, 0, has_file, access)).await
        })
        .map_err(|why| format!("with {access:?} in world {seed}: {why}"))?;
    }
    Ok(())
}

/// The test gets the coordinator and the other member. Both have keys, and nothing moves.
fn with_two_clusters(
    test: impl AsyncFn(&Store, &Rc<Cluster>, &Rc<Cluster>) -> Checked + Copy + 'static,
) -> Checked {
    with_store(false, async move |store| {
        let [a, b] = start_clusters(store, ["a", "b"], false);
        for key in (0..KEY_COUNT).map(key) {
            a.must(put(key, "v".into())).await?;
        }
        store.must(members(Change::Add(b.member()))).await?;
        store.settle().await?;
        store.await_ids().await?;
        test(store, &a, &b).await
    })
}

fn run(world: Rc<World>, test: impl AsyncFnOnce(&Rc<World>) -> Checked + 'static) -> Checked {
    Rc::clone(&world).run(async move { test(&world).await })
}

fn start_clusters<const N: usize>(
    store: &Store,
    names: [&str; N],
    has_file: bool,
) -> [Rc<Cluster>; N] {
    names.map(|it| {
        store.start_cluster(name(it), format!("{}{it}:1", store.domain), LEVEL_MAX, has_file)
    })
}

fn with_files(world: &Rc<World>) -> Rc<Cluster> {
    let cluster = Cluster::alone(world, LEVEL_MAX);
    cluster.apply(&FileCommand::Start(Layout::STANDARD).encode());
    cluster
}

fn transaction(then: impl Into<Vec<Operation>>) -> Request {
    Command { then: then.into(), ..Command::default() }.into_request()
}

fn set_map(cluster: &Cluster, json: String) -> Request {
    Request::SetMap { cluster: cluster.name.clone(), map_json: json.into() }
}
