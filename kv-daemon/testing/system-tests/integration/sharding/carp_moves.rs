//! Slots (groups of keys) move between real clusters while clients use those keys through the
//! client library, and no client notices. `ShardedClusters` runs several clusters that share a
//! shard map. The clusters are called a, b, c and so on; a spare is one that is not yet in the map.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use carp::{Change, ShardMap, SlotBits};
use futures_util::future::join_all;
use kv_api::headers::CLUSTER;
use kv_api::key_range::KeyRange;
use kv_api::keys::{Event, EventId, Expiry, ReadLevel};
use kv_client::{
    Client, Error, ListOptions, MapChange, Observer, Precondition, PutOptions, Settings,
    WatchOptions, Watcher,
};
use tokio::time::timeout;

use crate::support::http::{Request, send_once};
use crate::support::load::{self, ClientLoad};
use crate::support::sharded_clusters::{
    ShardedClusters, ShardingLayout, find_moving_key, is_moving, to_cluster_name,
};
use crate::support::{SetOnDrop, TIMEOUT, budget, wait_for, wait_until};

/// The number of keys whose values never change. They are listed, counted and overwritten.
const FIXED_KEY_COUNT: usize = 300;

#[test]
fn three_clusters_become_four_and_three_again_under_load() {
    budget::run_alone();
    let layout =
        ShardingLayout { member_count: 3, spare_count: 1, nodes_per_cluster: 3, slot_bits: 12 };
    let mut sharded = ShardedClusters::start(layout);
    let add = Change::Add(sharded.member(3));
    let planned_map = sharded.map_after(add.clone());
    let fixed_keys: Vec<String> =
        (0..FIXED_KEY_COUNT).map(|number| format!("fixed/{number:04}")).collect();
    sharded.write_keys(&fixed_keys, fixed_keys[0].len());
    let leased_key = LeasedKey::create(&sharded, find_moving_key(&planned_map, "leased/"));
    let repeated_write =
        RepeatedWrite::create(&sharded, find_moving_key(&planned_map, "repeated/"));
    let moving_key_numbers =
        (0..ClientLoad::KEY_COUNT).filter(|it| is_moving(&planned_map, &load::key_name(*it)));
    let watch_key = |number| {
        (number, Watch::start(&sharded, KeyRange::of_key(load::key_name(number).as_bytes())))
    };
    let key_watches: Vec<(usize, Watch)> = moving_key_numbers.take(4).map(watch_key).collect();
    assert_eq!(key_watches.len(), 4, "some keys of the load move");
    let range_watch = Watch::start(&sharded, KeyRange::with_prefix(load::KEY_PREFIX.as_bytes()));

    let load = ClientLoad::start(&sharded, 8);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        scope.spawn(|| list_until_stopped(&sharded, &fixed_keys, &stop));
        scope.spawn(|| overwrite_until_stopped(&sharded, &fixed_keys, &stop));
        for (change, slot_counts) in [
            (add, vec![1024; 4]),
            (Change::Weight(to_cluster_name("d"), 2), vec![819, 819, 819, 1639]),
            (Change::Drain(to_cluster_name("d")), vec![1366, 1365, 1365, 0]),
            (Change::Remove(to_cluster_name("d")), vec![1366, 1365, 1365]),
        ] {
            sharded.change_and_wait(change);
            assert_eq!(sharded.shard_map().slot_counts(), slot_counts);
            load.wait_for_more_answers();
            leased_key.renew_and_check(&sharded);
            repeated_write.resend_and_check(&sharded);
        }
    });
    // The clients do not need the removed cluster any more.
    range_watch.wait_for_removal();
    sharded.clusters[3].stop_all();
    load.wait_for_more_answers();
    let final_versions = load.stop_and_check(&sharded);

    for (number, watch) in key_watches {
        let seen_versions: Vec<u64> =
            watch.wait_for_events(final_versions[number]).iter().map(version_of).collect();
        assert_eq!(
            seen_versions,
            Vec::from_iter(1..=final_versions[number]),
            "the watch of key {number}"
        );
    }
    let events = range_watch.wait_for_events(final_versions.iter().sum());
    for (number, final_version) in final_versions.iter().enumerate() {
        let events_of_key = events.iter().filter(|event| event.key == load::key_name(number));
        let seen_versions: Vec<u64> = events_of_key.map(version_of).collect();
        assert_eq!(
            seen_versions,
            Vec::from_iter(1..=*final_version),
            "key {number} in the watch of the range"
        );
    }
    leased_key.revoke(&sharded);
    let written_key_count = final_versions.iter().filter(|version| **version != 0).count();
    // The one additional key is that of the repeated write.
    sharded.wait_key_count((FIXED_KEY_COUNT + written_key_count + 1) as u64);
}

/// Clients and watches start with a single cluster that has no shard map. When a second cluster is
/// added, they discover it. The first cluster can then leave, although the clients were configured
/// with only the first cluster's addresses.
#[test]
fn clients_of_a_single_cluster_follow_its_keys_to_another_one() {
    let layout =
        ShardingLayout { member_count: 0, spare_count: 2, nodes_per_cluster: 1, slot_bits: 9 };
    let mut sharded = ShardedClusters::start(layout);
    let range_watch = Watch::start(&sharded, KeyRange::with_prefix(load::KEY_PREFIX.as_bytes()));
    let key_watch = Watch::start(&sharded, KeyRange::of_key(load::key_name(0).as_bytes()));
    let load = ClientLoad::start(&sharded, 2);
    // Use a small map: the default one would have 32 times as many slots to move.
    let slot_bits = SlotBits::new(9).unwrap();
    let first_map = ShardMap::with_members("kv", slot_bits, 0, vec![sharded.member(0)]).unwrap();
    sharded.runtime.block_on(sharded.client.set_shard_map(&first_map)).unwrap();
    sharded.change_and_wait(Change::Add(sharded.member(1)));
    sharded.change_and_wait(Change::Drain(to_cluster_name("a")));
    sharded.change_and_wait(Change::Remove(to_cluster_name("a")));
    load.wait_for_more_answers();
    assert_eq!(sharded.shard_map().slot_counts(), [512]);
    range_watch.wait_for_removal();
    sharded.clusters[0].stop_all();
    load.wait_for_more_answers();

    let final_versions = load.stop_and_check(&sharded);
    let seen_versions: Vec<u64> =
        key_watch.wait_for_events(final_versions[0]).iter().map(version_of).collect();
    assert_eq!(seen_versions, Vec::from_iter(1..=final_versions[0]));
    let mut seen_events = BTreeMap::new();
    for event in range_watch.wait_for_events(final_versions.iter().sum()) {
        let earlier = seen_events.insert((event.key.clone(), version_of(&event)), event);
        assert_eq!(earlier, None, "an event was repeated");
    }
}

/// Regression: the changes of a key at its new owner overtook those that a watch had yet to read at the old one.
#[test]
fn a_watch_that_is_behind_gets_the_changes_of_a_moved_key_in_order() {
    const VERSION_COUNT: u64 = 60;
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let sharded = ShardedClusters::start(layout);
    let drain = Change::Drain(to_cluster_name("b"));
    let key = find_moving_key(&sharded.map_after(drain.clone()), "key/");
    let write = |value_bytes| sharded.write_keys(std::slice::from_ref(&key), value_bytes);
    (1..VERSION_COUNT).for_each(|_| write(100_000));
    sharded.change_and_wait(drain);
    write(1);

    let (client, options) = (sharded.new_client(), WatchOptions::default());
    let mut position = "a=0".parse().unwrap();
    let mut versions = Vec::new();
    for count in [VERSION_COUNT / 3, VERSION_COUNT - VERSION_COUNT / 3] {
        sharded.runtime.block_on(async {
            let mut watcher = client.resume_watch(options.clone(), &position).await;
            for _ in 0..count {
                let event = timeout(TIMEOUT, watcher.next()).await.unwrap().unwrap().unwrap();
                versions.push(version_of(&event));
            }
            position = watcher.position().unwrap();
        });
    }
    assert_eq!(versions, Vec::from_iter(1..=VERSION_COUNT));

    let client = Client::new(Settings { use_shard_map: false, ..client.settings().clone() });
    let first = async { timeout(TIMEOUT, client.watch(options).await.next()).await };
    let error = sharded.runtime.block_on(first).unwrap().unwrap().unwrap_err();
    assert!(error.to_string().contains("use_shard_map"), "{error}");
}

/// When a lost cluster is forgotten (removed from the map), its keys disappear without delete
/// events. So a watch has to report an error.
#[test]
fn a_watch_ends_when_a_cluster_is_forgotten_and_a_new_one_has_its_keys() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let mut sharded = ShardedClusters::start(layout);
    let key = find_moving_key(&sharded.map_after(Change::Drain(to_cluster_name("b"))), "key/");
    let from = Some(EventId { revision: 1, number: 0 });
    let options = WatchOptions { from, ..WatchOptions::default() };
    let mut watcher = sharded.runtime.block_on(sharded.new_client().watch(options));
    sharded.clusters[1].kill(0);
    sharded.wait_for_moves(sharded.start_change(MapChange::Forget(to_cluster_name("b"))));
    let next_event = |watcher: &mut Watcher| {
        sharded.runtime.block_on(async { timeout(TIMEOUT, watcher.next()).await })
    };
    assert_eq!(next_event(&mut watcher), Ok(Some(Err(Error::Compacted))));
    let mut watcher = sharded.runtime.block_on(sharded.new_client().watch(WatchOptions::default()));
    sharded.write_keys(std::slice::from_ref(&key), 1);
    assert_eq!(next_event(&mut watcher).unwrap().unwrap().unwrap().key, key);
}

/// Lists and counts the fixed keys of all clusters again and again. Each key must appear exactly
/// once.
fn list_until_stopped(sharded: &ShardedClusters, fixed_keys: &[String], stop: &AtomicBool) {
    let client = sharded.new_client();
    let mut list_count = 0;
    while !stop.load(Ordering::SeqCst) {
        let mut listing =
            client.list(ListOptions { prefix: "fixed/".into(), ..Default::default() });
        let (mut listed_keys, mut has_more) = (Vec::new(), true);
        while has_more {
            let page = sharded.runtime.block_on(listing.next_page(128)).unwrap();
            assert!(page.items.iter().all(|item| item.key == item.record.value));
            listed_keys.extend(page.items.into_iter().map(|item| item.key));
            has_more = page.has_more;
        }
        assert_eq!(listed_keys, fixed_keys);
        // Retry after a 503, because a busy machine can cause an election at any time.
        let count_response = wait_for("the keys are counted", || {
            let request = Request::get("/kv?prefix=fixed/&count&scatter");
            Some(send_once(sharded.port(list_count % 3), &request).unwrap())
                .filter(|it| it.status != 503)
        });
        assert_eq!(count_response.json()["count"], fixed_keys.len(), "{}", count_response.text());
        list_count += 1;
    }
    assert!(0 < list_count, "nothing was listed during the moves");
}

/// Writes the fixed keys again and again, with a client that cannot repeat a write whose outcome is
/// unknown. No write may fail, or find its key missing.
fn overwrite_until_stopped(sharded: &ShardedClusters, fixed_keys: &[String], stop: &AtomicBool) {
    let client =
        Client::new(Settings { idempotent_writes: false, ..sharded.client.settings().clone() });
    let overwrite = async |key: &String| {
        let put = client.put(key.as_bytes(), key.clone(), Precondition::Always).await;
        assert!(put.as_ref().is_ok_and(|it| !it.created), "{key}: {put:?}");
    };
    let mut write_count = 0;
    for batch in fixed_keys.chunks(4).cycle().take_while(|_| !stop.load(Ordering::SeqCst)) {
        write_count += sharded.runtime.block_on(join_all(batch.iter().map(&overwrite))).len();
    }
    assert!(0 < write_count, "nothing was written during the moves");
}

/// A watch from the first revision, which collects its events in the background.
struct Watch {
    received: Arc<Mutex<Vec<Result<Event, Error>>>>,
    /// Whether the watch has learned that a cluster was removed from the shard map. It learns this
    /// from the removed cluster, which sends the new map.
    has_seen_removal: Arc<AtomicBool>,
}

impl Watch {
    fn start(sharded: &ShardedClusters, range: KeyRange) -> Watch {
        let from = Some(EventId { revision: 1, number: 0 });
        let options = WatchOptions { range, from, with_previous: false };
        let has_seen_removal = Arc::new(AtomicBool::new(false));
        let removal_flag = Arc::clone(&has_seen_removal);
        let observer: Observer = Arc::new(move |exchange| {
            if let Ok(reply) = exchange.result
                && let Ok(map) = ShardMap::from_json(&reply.body)
                && reply
                    .header(&CLUSTER)
                    .is_some_and(|name| map.member(&to_cluster_name(name)).is_none())
            {
                removal_flag.store(true, Ordering::SeqCst);
            }
        });
        let settings = Settings { observer: Some(observer), ..sharded.client.settings().clone() };
        let mut watcher = sharded.runtime.block_on(Client::new(settings).watch(options));
        let received = Arc::new(Mutex::new(Vec::new()));
        let received_in_task = Arc::clone(&received);
        sharded.runtime.spawn(async move {
            while let Some(event) = watcher.next().await {
                received_in_task.lock().unwrap().push(event);
            }
        });
        Watch { received, has_seen_removal }
    }

    /// Waits until the removed cluster has told the watch about its removal. The watch then has all
    /// events of that cluster.
    fn wait_for_removal(&self) {
        wait_until("the watch has seen the removal", || {
            self.has_seen_removal.load(Ordering::SeqCst)
        });
    }

    /// Waits for at least this many events, and returns all that have arrived. Panics if the watch
    /// has reported an error.
    fn wait_for_events(&self, event_count: u64) -> Vec<Event> {
        wait_until("the watch has all events", || {
            let received = self.received.lock().unwrap();
            event_count as usize <= received.len() || received.iter().any(Result::is_err)
        });
        self.received.lock().unwrap().drain(..).map(Result::unwrap).collect()
    }
}

fn version_of(event: &Event) -> u64 {
    event.record.as_ref().expect("the load deletes nothing").version
}

/// A key that is attached to a lease of its own.
struct LeasedKey {
    key: String,
    lease_id: u64,
}

impl LeasedKey {
    fn create(sharded: &ShardedClusters, key: String) -> LeasedKey {
        let (client, ttl) = (&sharded.client, Duration::from_secs(3600));
        let lease_id = sharded.runtime.block_on(client.grant_lease(key.as_bytes(), ttl)).unwrap();
        let options =
            PutOptions { expiry: Expiry::WithLease { id: lease_id }, ..Default::default() };
        sharded.runtime.block_on(client.put(key.as_bytes(), "held", options)).unwrap();
        LeasedKey { key, lease_id }
    }

    fn renew_and_check(&self, sharded: &ShardedClusters) {
        let renewal = sharded.client.renew_lease(self.key.as_bytes(), self.lease_id);
        assert_eq!(sharded.runtime.block_on(renewal).unwrap().key_count, 1);
    }

    fn revoke(&self, sharded: &ShardedClusters) {
        let (client, key) = (&sharded.client, self.key.as_bytes());
        assert_eq!(
            sharded.runtime.block_on(client.revoke_lease(key, self.lease_id)).unwrap().deleted,
            1
        );
        assert_eq!(sharded.runtime.block_on(client.get(key, ReadLevel::Linearizable)), Ok(None));
    }
}

/// A write with an `Idempotency-Key`, and the answer to its first attempt.
struct RepeatedWrite {
    key: String,
    first_answer: String,
}

impl RepeatedWrite {
    fn create(sharded: &ShardedClusters, key: String) -> RepeatedWrite {
        RepeatedWrite { first_answer: RepeatedWrite::send(sharded, &key), key }
    }

    /// Sends the write again. It must get the same answer, and change nothing.
    fn resend_and_check(&self, sharded: &ShardedClusters) {
        assert_eq!(RepeatedWrite::send(sharded, &self.key), self.first_answer);
        let read = sharded.client.get(self.key.as_bytes(), ReadLevel::Linearizable);
        assert_eq!(sharded.runtime.block_on(read).unwrap().unwrap().version, 1);
    }

    fn send(sharded: &ShardedClusters, key: &str) -> String {
        let target = format!("/kv/{key}");
        let request = Request::put(&target, b"once").with_headers(&["Idempotency-Key: only-once"]);
        let response = wait_for("the write is answered", || {
            Some(send_once(sharded.port(0), &request).unwrap()).filter(|it| it.status != 503)
        });
        assert_eq!(response.status, 201, "{}", response.text());
        response.text().to_owned()
    }
}
