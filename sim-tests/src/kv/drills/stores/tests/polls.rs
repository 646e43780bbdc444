//! In a store of 40 clusters, only the coordinator asks all. What relies on being asked keeps its bound.

use std::rc::Rc;
use std::time::Duration;

use carp::{Member, ShardMap, SlotBits};
use kv_api::store_id::StoreId;
use kv_service::rights::{Change, Principal, RightsCommand};
use kv_service::sharding::serving::State;
use kv_service::sharding::steps::ClientAccess;
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::map_order::MapOrder;
use kv_service::store::ownership::SetMap;
use kv_service::store::prefix_usage::prefix_quotas;
use kv_service::store::rights::{awaits_rights, with_rights};

use super::cluster::Cluster;
use super::executor::Checked;
use super::restore::copy_of;
use super::{Store, World, name, run, set_map, text};

const CLUSTER_COUNT: usize = 40;

/// No cluster is left unasked for longer.
const INTERVAL: Duration = Duration::from_secs(1);
/// One interval of the polls, and the time of a round.
const ROUND: Duration = Duration::from_millis(1500);

fn with_forty(test: impl AsyncFnOnce(&Store, &[Rc<Cluster>]) -> Checked + 'static) -> Checked {
    with_forty_in(World::new(0, true), false, test)
}

/// The test gets the clusters, the coordinator first, once they are idle.
fn with_forty_in(
    world: Rc<World>,
    has_file: bool,
    test: impl AsyncFnOnce(&Store, &[Rc<Cluster>]) -> Checked + 'static,
) -> Checked {
    run(world, async move |world| {
        let mut store = Store::with_access(world, 0, true, ClientAccess::Open);
        let new = Rc::get_mut(&mut store).ok_or("the store is shared")?;
        let member = |it| Member::new(name(&format!("c{it:02}")), vec![format!("http://c{it}:1")]);
        let (members, bits) = ((0..CLUSTER_COUNT).map(member).collect(), SlotBits::new(7));
        new.first_map =
            ShardMap::with_members("kv", bits.ok_or("no bits")?, 0, members).map_err(text)?;
        let start = |it: &Member| {
            store.start_cluster(it.id.clone(), it.urls[0].clone(), LEVEL_MAX, has_file)
        };
        let clusters = Vec::from_iter(store.first_map.members().iter().map(start));
        if !has_file {
            give_map(&store, &clusters);
        }
        let is_ready = |it: &Rc<Cluster>| {
            it.store.ownership().is_some() && !awaits_rights(&it.store, world.has_certificates)
        };
        store.expect("all have the map and the rights", || clusters.iter().all(is_ready)).await?;
        store.await_ids().await?;
        world.sleep(3 * ROUND).await;
        test(&store, &clusters).await
    })
}

/// Spares the clusters the rounds in which they all ask each other for their first map and their ids.
fn give_map(store: &Store, clusters: &[Rc<Cluster>]) {
    let mut map = store.first_map.clone();
    clusters.iter().for_each(|it| map.set_cluster_id(&it.name, it.id));
    let map_json = MapOrder::follow(&map, Some(StoreId::new(1))).encode();
    for cluster in clusters {
        cluster
            .apply(&SetMap { cluster: cluster.name.clone(), map_json: map_json.clone() }.encode());
    }
}

/// How many requests reach a cluster in a second, on average over all.
async fn requests_per_second(store: &Store, clusters: &[Rc<Cluster>]) -> u64 {
    clusters.iter().for_each(|it| it.asked_count.set(0));
    store.world.sleep(Duration::from_secs(4)).await;
    clusters.iter().map(|it| it.asked_count.get()).sum::<u64>() / (4 * CLUSTER_COUNT as u64)
}

async fn within(
    store: &Store,
    bound: Duration,
    goal: &str,
    is_reached: impl Fn() -> bool,
) -> Checked {
    let began_at = store.world.now();
    store.expect(goal, is_reached).await?;
    let time = store.world.now().since(began_at);
    ensure!(time <= bound, "it takes {time:?} until {goal}");
    Ok(())
}

/// Makes a map and a change of the rights, of which only `source` learns. Returns whether a cluster has both.
async fn news_for(
    store: &Store,
    coordinator: &Cluster,
    source: &Cluster,
) -> Checked<impl Fn(&Rc<Cluster>) -> bool + use<>> {
    let mut json: serde_json::Value = serde_json::from_str(&store.map().to_json()).map_err(text)?;
    let epoch = store.map().epoch().0 + 1;
    json["epoch"] = epoch.into();
    coordinator.must(set_map(coordinator, json.to_string())).await?;
    let change = RightsCommand::Change(vec![Change::AddRole(format!("r{epoch}"))]).into_request();
    coordinator.serve_for(&Principal::Trusted, change).await?;
    let rights = with_rights(&coordinator.store, Clone::clone);
    let version = rights.version();
    source.must(set_map(source, json.to_string())).await?;
    source
        .must(RightsCommand::Adopt { rights: Some(rights), ends_wait: false }.into_request())
        .await?;
    Ok(move |it: &Rc<Cluster>| {
        it.store.map_epoch() == Some(epoch) && with_rights(&it.store, |it| it.version()) == version
    })
}

/// Puts a cluster without data in the place of one.
fn empty(store: &Store, cluster: &Cluster) -> Rc<Cluster> {
    let url = cluster.url.take().expect("it runs");
    store.start_cluster(cluster.name.clone(), url, LEVEL_MAX, false)
}

#[test]
fn an_idle_cluster_asks_only_the_coordinator_unless_that_misses_somebody() -> Checked {
    with_forty_in(World::new(0, true), true, async |store, clusters| {
        // The map and the rights, to the coordinator and from it.
        let idle = requests_per_second(store, clusters).await;
        ensure!(idle <= 6, "{idle} requests a second in an idle store");
        for absent in [&clusters[7], &clusters[0]] {
            absent.is_cut_off.set(true);
            store.world.sleep(2 * ROUND).await;
            let busy = requests_per_second(store, clusters).await;
            ensure!(
                CLUSTER_COUNT as u64 <= busy,
                "{busy} requests a second without {}",
                absent.name
            );
            absent.is_cut_off.set(false);
            store.world.sleep(3 * ROUND).await;
            let idle = requests_per_second(store, clusters).await;
            ensure!(idle <= 6, "{idle} requests a second after {} has returned", absent.name);
        }
        Ok(())
    })
}

#[test]
fn a_map_and_rights_reach_all_in_one_round_also_if_the_coordinator_dies_with_them() -> Checked {
    with_forty(async |store, clusters| {
        let has_news = news_for(store, &clusters[0], &clusters[0]).await?;
        within(store, ROUND, "all have the news", || clusters.iter().all(&has_news)).await?;
        store.world.sleep(3 * ROUND).await;
        clusters[0].is_cut_off.set(true);
        let has_news = news_for(store, &clusters[0], &clusters[20]).await?;
        within(store, ROUND, "all have them from another", || clusters.iter().all(&has_news)).await
    })
}

/// What happens to the coordinator while the others rely on it.
#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    /// It loses its link to one cluster.
    LosesLink,
    /// It goes on to vouch for a moment, and then vanishes.
    LosesLinkAndVanishes,
    Vanishes,
}

/// Runs the test for each fault, at several moments of the coordinator's interval. The test lets it strike
/// with the given function.
fn with_each_fault(
    test: impl AsyncFn(&Store, &[Rc<Cluster>], &dyn Fn(&Cluster)) -> Checked + Copy + 'static,
) -> Checked {
    for fault in [Fault::None, Fault::LosesLink, Fault::LosesLinkAndVanishes, Fault::Vanishes] {
        for delay in [0, 250, 500, 750].map(Duration::from_millis) {
            with_forty(async move |store, clusters| {
                store.world.sleep(delay).await;
                store.world.drops_packets.set(true);
                let strike = |missed: &Cluster| {
                    let (world, coordinator) = (Rc::clone(&store.world), Rc::clone(&clusters[0]));
                    match fault {
                        Fault::None => return,
                        Fault::Vanishes => return coordinator.is_cut_off.set(true),
                        _ => coordinator.unreachable.borrow_mut().extend(missed.member().urls),
                    }
                    store.world.executor.spawn(async move {
                        world.sleep(Duration::from_millis(500)).await;
                        coordinator.is_cut_off.set(matches!(fault, Fault::LosesLinkAndVanishes));
                        Ok(())
                    });
                };
                test(store, clusters, &strike).await
            })
            .map_err(|why| format!("{fault:?} after {delay:?}: {why}"))?;
        }
    }
    Ok(())
}

#[test]
fn an_emptied_cluster_is_contacted_within_a_second_whatever_happens_to_the_coordinator() -> Checked
{
    with_forty(async |store, clusters| {
        let emptied = empty(store, &clusters[0]);
        within(store, INTERVAL, "it knows", || emptied.state() == State::NotTheMember).await
    })?;
    with_each_fault(async |store, clusters, strike| {
        let emptied = empty(store, &clusters[9]);
        strike(&emptied);
        within(store, INTERVAL, "it knows", || emptied.state() == State::NotTheMember).await
    })
}

#[test]
fn a_restored_cluster_is_contacted_within_a_second_whatever_happens_to_the_coordinator() -> Checked
{
    with_each_fault(async |store, clusters, strike| {
        let backup = copy_of(&clusters[9].store);
        let restored = Cluster::restored(&store.world, &backup, ClientAccess::Open, None);
        restored.start_at(clusters[9].url.take().ok_or("it runs")?);
        strike(&restored);
        within(store, INTERVAL, "it is asked", || 0 < restored.asked_count.get()).await
    })
}

#[test]
fn a_map_and_rights_reach_all_in_one_round_whatever_happens_to_the_coordinator() -> Checked {
    with_each_fault(async |store, clusters, strike| {
        strike(&clusters[9]);
        let has_news = news_for(store, &clusters[0], &clusters[20]).await?;
        within(store, ROUND, "all have the news", || clusters[1..].iter().all(&has_news)).await
    })
}

#[test]
fn without_certificates_a_first_quota_arrives_although_the_coordinator_only_vouches() -> Checked {
    with_forty_in(World::new(0, false), true, async |store, clusters| {
        let (coordinator, absent) = (&clusters[0], &clusters[9]);
        let has_quota = |it: &Cluster| !prefix_quotas(&it.store).is_empty();
        let change = Change::SetQuota { prefix: "a/".into(), limit: 1000 };
        coordinator.misses_rights.set(true);
        coordinator.must(RightsCommand::Change(vec![change]).into_request()).await?;
        let rights = Some(with_rights(&coordinator.store, Clone::clone));
        clusters[20].must(RightsCommand::Adopt { rights, ends_wait: false }.into_request()).await?;
        ensure!(!has_quota(absent), "it has the quota at once");
        within(store, ROUND, "it has the quota", || has_quota(absent)).await
    })
}

#[test]
fn a_coordinator_whose_rounds_hang_vouches_no_longer() -> Checked {
    with_forty(async |store, clusters| {
        // A round waits for each cluster without a leader.
        let until = store.world.now() + Duration::from_secs(60);
        clusters[1..20].iter().for_each(|it| it.elects_until.set(until));
        store.world.sleep(2 * ROUND).await;
        let relying = clusters[20..].iter().filter(|it| it.relies_on_coordinator.get()).count();
        ensure!(relying == 0, "{relying} clusters rely on it");
        Ok(())
    })
}
