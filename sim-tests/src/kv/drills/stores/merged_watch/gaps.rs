//! The members change in a way that hides changes from a watch. It ends with an error, and a new one works.

use std::rc::Rc;
use std::time::Duration;

use carp::Change;
use kv_api::key_range::KeyRange;
use kv_api::keys::EventId;
use kv_service::watch::{Interruption, Watch};

use super::reader::{Reader, Scene};
use super::{Checked, Store, TAG_COUNT, copy_of, key_of, members, write};
use crate::kv::drills::stores::expect_failure;

/// What happens to the cluster `x`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    ComesAndGoes,
    Returns,
    IsForgotten,
}

pub(super) async fn story(store: Rc<Store>) -> Checked {
    use Fate::*;
    let fates = [ComesAndGoes, Returns, IsForgotten];
    let fate = fates[store.world.below(3) as usize];
    story_of(store, fate).await.map_err(|why| format!("{fate:?}: {why}"))
}

async fn story_of(store: Rc<Store>, fate: Fate) -> Checked {
    let (world, scene) = (&store.world, Rc::new(Scene::new(Rc::clone(&store), false)));
    let change = async |change| {
        store.must(members(change)).await?;
        store.settle().await
    };
    let [a, b, x] = ["a", "b", "x"].map(|it| scene.start_cluster(it));
    world.executor.spawn(write(Rc::clone(&store)));
    change(Change::Add(b.member())).await?;
    let reader = Reader::spawn(&scene);
    let catch_up = || store.expect("the watch is current", || reader.borrow().has_passed_moves());
    catch_up().await?;
    reader.borrow_mut().is_away = fate == Fate::ComesAndGoes;
    change(Change::Add(x.member())).await?;
    if fate != Fate::ComesAndGoes {
        catch_up().await?;
        reader.borrow_mut().is_away = fate == Fate::IsForgotten || world.below(2) == 0;
    }
    world.sleep(Duration::from_millis(300)).await;
    let mut keys = (0..TAG_COUNT).map(|tag| key_of(tag, 0));
    let key = keys.find(|key| x.store.ownership().is_some_and(|it| it.serves(key)));
    let from = EventId { revision: x.store.revision(), number: 0 };

    scene.has_leaving_cluster.set(true);
    if fate == Fate::IsForgotten {
        x.is_cut_off.set(true);
        store.forget_at(&a, std::slice::from_ref(&x.name)).await?;
        x.is_cut_off.set(false);
        store.expect("the forgotten cluster has stopped", || !x.speaks()).await?;
        store.settle().await?;
    } else {
        change(Change::Drain(x.name.clone())).await?;
        if fate == Fate::ComesAndGoes {
            scene
                .replicas
                .borrow_mut()
                .extend([&a, &b].map(|it| (it.name.clone(), copy_of(&it.store))));
        }
        change(Change::Remove(x.name.clone())).await?;
    }
    // A watch of one key stops at the boundary of its slot.
    if let Some(key) = key {
        let owner = if a.store.ownership().is_some_and(|it| it.serves(&key)) { &a } else { &b };
        let read = Watch::starting_at(KeyRange::with_prefix(&key), from).read(&owner.store);
        ensure!(
            matches!(read, Err(Interruption::Compacted(_))),
            "a watch of {key:?} gets {read:?}"
        );
    }
    if !reader.borrow().is_away {
        store
            .expect("the position has dropped the cluster", || !reader.borrow().names("x"))
            .await?;
    }
    reader.borrow_mut().may_end = true;
    if fate == Fate::Returns {
        expect_failure(store.change(members(Change::Add(x.member()))).await, "has had keys")?;
        store.retire([x].iter());
        change(Change::Add(scene.start_cluster("x").member())).await?;
    }
    reader.borrow_mut().is_away = false;
    if world.below(2) == 0 {
        reader.borrow_mut().resume()?;
    }
    // A node that lags may still lead the watch to the cluster that has left.
    let has_all = || fate == Fate::ComesAndGoes && reader.borrow().has_all();
    store.expect("the watch ends", || reader.borrow().has_ended || has_all()).await?;
    reader.borrow_mut().is_away = true;

    scene.replicas.borrow_mut().clear();
    scene.has_leaving_cluster.set(false);
    let reader = Reader::spawn(&scene);
    store.expect("a new watch has begun", || reader.borrow().has_passed_moves()).await?;
    world.sleep(Duration::from_millis(500)).await;
    store.quieten().await;
    store.expect("the new watch has all changes", || reader.borrow().has_all()).await?;
    store.check_snapshots()
}

#[test]
fn a_merged_watch_ends_if_a_change_of_the_members_hides_changes() -> Checked {
    (0..32).try_for_each(|seed| {
        super::run_story(seed, story).map_err(|why| format!("seed {seed}: {why}"))
    })
}

/// In the story, the error of another cluster nearly always comes first.
#[test]
fn a_merged_watch_takes_no_old_changes_of_a_cluster_that_has_not_heard_of_its_return() {
    use carp::{ClusterName, Epoch};
    use kv_api::watch::merger::{BadStart, Merger, Start};
    use kv_api::watch::notice::{Members, ShardNotice};

    let map = |epoch, names: &[&str]| Members {
        epoch: Epoch(epoch),
        urls: names.iter().map(|it| (ClusterName::new(*it).unwrap(), Vec::new())).collect(),
    };
    for (position, moved_at, expected) in [
        ("a=90", 60, Err(BadStart::ClusterHasLeft)),
        ("a=90,x=60", 60, Ok(())),
        // It joins for the first time.
        ("a=90", 0, Ok(())),
    ] {
        let start = Start::After(position.parse().unwrap());
        let mut merger = Merger::<(), ()>::new(start, Some(Some(map(9, &["a", "x"])))).unwrap();
        let part = merger.take_new_part().unwrap();
        let name = merger.name_of(part).unwrap().clone();
        assert_eq!(name.as_str(), "x");
        let (map, former_members) = (Some((name, map(7, &["a"]))), Default::default());
        let notice = ShardNotice { moved_at, map, former_members };
        assert_eq!(merger.on_notice(part, notice), expected, "{position}");
    }
}

/// Regression: the cluster counted as drained, so the events of another one cut into its revision.
#[test]
fn a_merged_watch_finishes_the_revision_of_a_cluster_that_is_forgotten() {
    use carp::{ClusterName, Epoch};
    use kv_api::keys::Event;
    use kv_api::watch::merger::{Merger, Start};
    use kv_api::watch::notice::{Members, ShardNotice};

    let name = |text: &str| ClusterName::new(text).unwrap();
    let map = |epoch, names: &[&'static str]| Members {
        epoch: Epoch(epoch),
        urls: names.iter().map(|it| (name(it), Vec::new())).collect(),
    };
    let start = Start::After("a=90,x=70".parse().unwrap());
    let mut merger = Merger::<&str, ()>::new(start, Some(Some(map(9, &["a", "x"])))).unwrap();
    let [x, a] = [(); 2].map(|()| merger.take_new_part().unwrap());
    let (map, former_members) = (Some((name("x"), map(10, &["a"]))), Default::default());
    merger.on_notice(x, ShardNotice { moved_at: 60, map, former_members }).unwrap();
    let mut receive = |part, cluster, (revision, number), more| {
        let (id, key) = (EventId { revision, number }, "key".into());
        merger.on_event(part, Event { id, key, record: None, previous: None }, cluster, Some(more));
        Vec::from_iter(std::iter::from_fn(|| merger.deliver()).map(|it| it.unwrap().extra))
    };
    assert_eq!(receive(x, "x", (71, 0), true), ["x"]);
    assert_eq!(receive(a, "a", (91, 0), false), [""; 0]);
    assert_eq!(receive(x, "x", (71, 1), false), ["x", "a"]);
}
