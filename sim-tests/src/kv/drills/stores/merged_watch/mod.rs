//! Clients watch a range of a store that grows, shrinks and moves its slots, while their connections lag
//! and break, and they resume. Each gets every change once, those of a key in order, and revisions whole.

mod gaps;
mod link;
mod reader;

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use carp::Change;
use kv_api::key_range::KeyRange;
use kv_api::transaction::{Command, Operation};
use kv_service::request::{Condition, Request};
use kv_service::store::command::CommandRules;
use kv_service::store::level::LEVEL_MAX;

use self::reader::{Reader, Scene};
use super::client::put;
use super::cluster::Cluster;
use super::executor::Checked;
use super::operator::{members, name};
use super::ranges::delete_range;
use super::restore::copy_of;
use super::{Store, World};

const TAG_COUNT: u64 = 16;
const TURN_COUNT: u64 = 6;

pub(super) fn run(seed: u64) -> Checked {
    run_story(seed, story)?;
    run_story(seed, gaps::story)
}

fn run_story<F: Future<Output = Checked> + 'static>(
    seed: u64,
    story: fn(Rc<Store>) -> F,
) -> Checked {
    let world = World::new(seed, false);
    // No watch here may end because its changes are gone.
    world.history_bytes_max.set(u64::MAX);
    world.run(story(Store::new(&world, 0, false))).map_err(|why| format!("merged watch: {why}"))
}

async fn story(store: Rc<Store>) -> Checked {
    let world = &store.world;
    let scene = Rc::new(Scene::new(Rc::clone(&store), world.below(4) == 0));
    scene.start_cluster("a");
    let mut readers = vec![Reader::spawn(&scene)];
    world.executor.spawn(write(Rc::clone(&store)));
    world.sleep(Duration::from_millis(200)).await;
    for name in ["b", "c"] {
        store.must(members(Change::Add(scene.start_cluster(name).member()))).await?;
        // Nodes of 0.7.0 tell of a new cluster only when they end their streams.
        if scene.has_old_nodes {
            store.expect("the watch has the cluster", || readers[0].borrow().names(name)).await?;
        }
    }
    for turn in 0..TURN_COUNT {
        let member = store.any_member();
        scene.replicas.borrow_mut().insert(member.name.clone(), copy_of(&member.store));
        match world.below(if scene.has_old_nodes { 3 } else { 5 }) {
            3 => {
                let spare = scene.start_cluster(&format!("new{turn}"));
                store.must(members(Change::Add(spare.member()))).await?;
            }
            4 if 2 < store.members().len() && member.name != store.coordinator().name => {
                // A watch ends if a cluster has both joined and left while it was away.
                let is_known = || readers.iter().all(|it| it.borrow().names(member.name.as_str()));
                store.expect("the watches have the cluster", is_known).await?;
                store.must(members(Change::Drain(member.name.clone()))).await?;
                store.settle().await?;
                scene.has_leaving_cluster.set(true);
                store.must(members(Change::Remove(member.name.clone()))).await?;
                store.settle().await?;
                let is_dropped =
                    || !readers.iter().any(|it| it.borrow().names(member.name.as_str()));
                store.expect("the positions have dropped the cluster", is_dropped).await?;
                store.retire([member].iter());
                let have_passed = || readers.iter().all(|it| it.borrow().has_passed_moves());
                store.expect("the positions are after the removal", have_passed).await?;
                scene.has_leaving_cluster.set(false);
                // A watch that began at such a node would begin before the removal.
                scene.replicas.borrow_mut().clear();
            }
            _ => {
                let weight = [10, 100, 1000][world.below(3) as usize];
                store.must(members(Change::Weight(member.name.clone(), weight))).await?;
            }
        }
        world.sleep(Duration::from_millis(world.below(600))).await;
        if turn == 1 {
            readers.push(Reader::spawn(&scene));
        }
        let (victim, time) = (store.any_member(), Duration::from_millis(world.below(800)));
        victim.elects_until.set(world.now() + time);
        victim.is_cut_off.set(world.below(2) == 0);
        world.sleep(time).await;
        victim.is_cut_off.set(false);
    }
    store.settle().await?;
    store.quieten().await;
    scene.is_calm.set(true);
    world.sleep(Duration::from_secs(5)).await;
    let have_all = || readers.iter().all(|it| it.borrow().has_all());
    store.expect("the watches have all changes", have_all).await?;
    if scene.has_old_nodes {
        return Ok(());
    }

    // Between moves, a cluster needs no other one for its events.
    let key = key_of(0, 0);
    let owns_key = |it: &Rc<Cluster>| it.store.ownership().is_some_and(|it| it.serves(&key));
    let (owners, others): (Vec<_>, Vec<_>) = store.members().into_iter().partition(owns_key);
    others.iter().for_each(|it| it.is_cut_off.set(true));
    owners[0].must(put(key, Bytes::new())).await?;
    store.expect("an event arrives while the other clusters are silent", have_all).await
}

impl Scene {
    fn start_cluster(&self, text: &str) -> Rc<Cluster> {
        let url = format!("{}{text}:1", self.store.domain);
        self.store.start_cluster(name(text), url, LEVEL_MAX, false)
    }
}

fn watched_range() -> KeyRange {
    KeyRange::with_prefix(b"w/")
}

fn key_of(tag: u64, number: u64) -> Bytes {
    format!("w/{{{tag}}}/{number}").into()
}

/// Some writes change several keys, and some of those keys are not watched.
async fn write(store: Rc<Store>) -> Checked {
    let world = &store.world;
    while !store.wants_quiet.get() {
        let tag = world.below(TAG_COUNT);
        let any_key = || match world.below(4) {
            3 => format!("x/{{{tag}}}").into(),
            number => key_of(tag, number),
        };
        let request = match world.below(8) {
            0 => Request::Delete { key: any_key(), condition: Condition::default() },
            1 => delete_range(KeyRange::with_prefix(format!("w/{{{tag}}}/").as_bytes())),
            2..5 => {
                let put = |_| Operation::Put { key: any_key(), value: Bytes::new() };
                Command { then: (0..3).map(put).collect(), ..Command::default() }.into_request()
            }
            _ => put(any_key(), Bytes::new()),
        };
        store.is_client_busy.set(true);
        drop(store.any_member().serve(request, 0).await);
        store.is_client_busy.set(false);
        world.sleep(Duration::from_millis(world.below(15))).await;
    }
    Ok(())
}

#[test]
fn a_merged_watch_has_each_change_once_and_in_order() -> Checked {
    (0..24).try_for_each(|seed| run_story(seed, story).map_err(|why| format!("seed {seed}: {why}")))
}
