//! Slots (groups of keys) move between real clusters while clients use those keys through the
//! client library, and no client notices.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use carp::{Change, ShardMap, SlotBits};
use kv_client::headers::CLUSTER;
use kv_client::{
    Client, Error, ListOptions, MapChange, Observer, PutOptions, Settings, WatchOptions,
};
use kv_service::key_range::KeyRange;
use kv_service::request::{Event, EventId, Expiry, ReadLevel};
use tokio::time::timeout;

use crate::support::array::{Array, Shape, id, is_moving, moving_key};
use crate::support::client_load::{self, ClientLoad};
use crate::support::http::{Request, send_once};
use crate::support::{SetOnDrop, TIMEOUT, wait_for, wait_until};

/// The number of keys that are written once, and then only listed and counted.
const FIXED_KEYS: usize = 300;

#[test]
fn three_clusters_become_four_and_three_again_under_load() {
    let shape = Shape { members: 3, spares: 1, nodes_per_cluster: 3, slot_bits: 12 };
    let mut array = Array::start(shape);
    let add = Change::Add(array.member(3));
    let planned = array.map_after(add.clone());
    let fixed_keys: Vec<String> =
        (0..FIXED_KEYS).map(|number| format!("fixed/{number:04}")).collect();
    array.write_keys(&fixed_keys, fixed_keys[0].len());
    let lease = LeasedKey::create(&array, moving_key(&planned, "leased/"));
    let repeated = RepeatedWrite::create(&array, moving_key(&planned, "repeated/"));
    let moving = (0..client_load::KEYS).filter(|it| is_moving(&planned, &client_load::key(*it)));
    let watch_key = |number| {
        (number, Watch::start(&array, KeyRange::of_key(client_load::key(number).as_bytes())))
    };
    let key_watches: Vec<(usize, Watch)> = moving.take(4).map(watch_key).collect();
    assert_eq!(key_watches.len(), 4, "some keys of the load move");
    let range_watch = Watch::start(&array, KeyRange::with_prefix(client_load::PREFIX.as_bytes()));

    let load = ClientLoad::start(&array, 8);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        scope.spawn(|| list_until_stopped(&array, &fixed_keys, &stop));
        for (change, slots) in [
            (add, vec![1024; 4]),
            (Change::Drain(id("d")), vec![1366, 1365, 1365, 0]),
            (Change::Remove(id("d")), vec![1366, 1365, 1365]),
        ] {
            array.change(change);
            assert_eq!(array.shard_map().slot_counts(), slots);
            load.wait_answers();
            lease.check(&array);
            repeated.check(&array);
        }
    });
    // The clients do not need the removed cluster any more.
    range_watch.wait_for_removal();
    array.clusters[3].stop_all();
    load.wait_answers();
    let versions = load.check(&array);

    for (number, watch) in key_watches {
        let seen: Vec<u64> = watch.wait(versions[number]).iter().map(version).collect();
        assert_eq!(seen, Vec::from_iter(1..=versions[number]), "the watch of key {number}");
    }
    // The events of different clusters arrive in any order. Sorting by id restores the order of
    // each key, because a key's revisions keep growing after a move.
    let mut events = range_watch.wait(versions.iter().sum());
    events.sort_by_key(|event| event.id);
    for (number, last) in versions.iter().enumerate() {
        let of_key = events.iter().filter(|event| event.key == client_load::key(number));
        let seen: Vec<u64> = of_key.map(version).collect();
        assert_eq!(seen, Vec::from_iter(1..=*last), "key {number} in the watch of the range");
    }
    lease.revoke(&array);
    let written = versions.iter().filter(|version| **version != 0).count();
    array.wait_key_count((FIXED_KEYS + written + 1) as u64);
}

/// Clients and watches that began before there was a shard map find the cluster that is added. The
/// first cluster can then leave, although the clients were configured with only that cluster's
/// addresses.
#[test]
fn clients_of_a_single_cluster_follow_its_keys_to_another_one() {
    let shape = Shape { members: 0, spares: 2, nodes_per_cluster: 1, slot_bits: 9 };
    let mut array = Array::start(shape);
    let range_watch = Watch::start(&array, KeyRange::with_prefix(client_load::PREFIX.as_bytes()));
    let key_watch = Watch::start(&array, KeyRange::of_key(client_load::key(0).as_bytes()));
    let load = ClientLoad::start(&array, 2);
    // Use a small map: the default one would have 32 times as many slots to move.
    let slots = SlotBits::new(9).unwrap();
    let first_map = ShardMap::with_members("kv", slots, 0, vec![array.member(0)]).unwrap();
    array.runtime.block_on(array.client.set_shard_map(&first_map)).unwrap();
    array.change(Change::Add(array.member(1)));
    array.change(Change::Drain(id("a")));
    array.change(Change::Remove(id("a")));
    load.wait_answers();
    assert_eq!(array.shard_map().slot_counts(), [512]);
    range_watch.wait_for_removal();
    array.clusters[0].stop_all();
    load.wait_answers();

    let versions = load.check(&array);
    let seen: Vec<u64> = key_watch.wait(versions[0]).iter().map(version).collect();
    assert_eq!(seen, Vec::from_iter(1..=versions[0]));
    let mut seen = BTreeMap::new();
    for event in range_watch.wait(versions.iter().sum()) {
        let earlier = seen.insert((event.key.clone(), version(&event)), event);
        assert_eq!(earlier, None, "an event was repeated");
    }
}

/// When a lost cluster is forgotten (removed from the map), its keys disappear without delete
/// events. So a watch has to report an error.
#[test]
fn a_watch_reports_a_cluster_that_is_forgotten_and_goes_on() {
    let shape = Shape { members: 2, spares: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let mut array = Array::start(shape);
    let key = moving_key(&array.map_after(Change::Drain(id("b"))), "key/");
    let from = Some(EventId { revision: 1, number: 0 });
    let options = WatchOptions { from, ..WatchOptions::default() };
    let mut watcher = array.runtime.block_on(array.new_client().watch(options));
    array.clusters[1].kill(0);
    array.wait_moved(array.begin(MapChange::Forget(id("b"))));
    let mut next = || array.runtime.block_on(async { timeout(TIMEOUT, watcher.next()).await });
    assert_eq!(next(), Ok(Some(Err(Error::Compacted))));
    array.write_keys(std::slice::from_ref(&key), 1);
    assert_eq!(next().unwrap().unwrap().unwrap().key, key);
}

/// Lists and counts the fixed keys of all clusters again and again. Each key must appear exactly
/// once.
fn list_until_stopped(array: &Array, fixed_keys: &[String], stop: &AtomicBool) {
    let client = array.new_client();
    let mut lists = 0;
    while !stop.load(Ordering::SeqCst) {
        let mut listing =
            client.list(ListOptions { prefix: "fixed/".into(), ..Default::default() });
        let (mut listed, mut more) = (Vec::new(), true);
        while more {
            let page = array.runtime.block_on(listing.next(128)).unwrap();
            assert!(page.items.iter().all(|item| item.key == item.record.value));
            listed.extend(page.items.into_iter().map(|item| item.key));
            more = page.more;
        }
        assert_eq!(listed, fixed_keys);
        // A busy machine can cause an election at any time.
        let count = wait_for("the keys are counted", || {
            let request = Request::get("/kv?prefix=fixed/&count&scatter");
            Some(send_once(array.port(lists % 3), &request).unwrap()).filter(|it| it.status != 503)
        });
        assert_eq!(count.json()["count"], fixed_keys.len(), "{}", count.text());
        lists += 1;
    }
    println!("{lists} lists and counts were exact");
}

/// A watch from the first revision, which collects its events in the background.
struct Watch {
    received: Arc<Mutex<Vec<Result<Event, Error>>>>,
    /// Whether a cluster has told the watch that the cluster was removed from the shard map.
    has_seen_removal: Arc<AtomicBool>,
}

impl Watch {
    fn start(array: &Array, range: KeyRange) -> Watch {
        let from = Some(EventId { revision: 1, number: 0 });
        let options = WatchOptions { range, from, with_previous: false };
        let has_seen_removal = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&has_seen_removal);
        let observer: Observer = Arc::new(move |exchange| {
            if let Ok(reply) = exchange.result
                && let Ok(map) = ShardMap::from_json(&reply.body)
                && reply.header(&CLUSTER).is_some_and(|name| map.member(&id(name)).is_none())
            {
                flag.store(true, Ordering::SeqCst);
            }
        });
        let settings = Settings { observer: Some(observer), ..array.client.settings().clone() };
        let mut watcher = array.runtime.block_on(Client::new(settings).watch(options));
        let received = Arc::new(Mutex::new(Vec::new()));
        let list = Arc::clone(&received);
        array.runtime.spawn(async move {
            while let Some(event) = watcher.next().await {
                list.lock().unwrap().push(event);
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

    /// Waits for this many events, and returns all. The watch must not have reported an error.
    fn wait(&self, events: u64) -> Vec<Event> {
        wait_until("the watch has all events", || {
            let received = self.received.lock().unwrap();
            events as usize <= received.len() || received.iter().any(Result::is_err)
        });
        self.received.lock().unwrap().drain(..).map(Result::unwrap).collect()
    }
}

fn version(event: &Event) -> u64 {
    event.record.as_ref().expect("the load deletes nothing").version
}

/// A key that is attached to a lease of its own.
struct LeasedKey {
    key: String,
    lease: u64,
}

impl LeasedKey {
    fn create(array: &Array, key: String) -> LeasedKey {
        let (client, ttl) = (&array.client, Duration::from_secs(3600));
        let lease = array.runtime.block_on(client.grant_lease(key.as_bytes(), ttl)).unwrap();
        let options = PutOptions { expiry: Expiry::WithLease { id: lease }, ..Default::default() };
        array.runtime.block_on(client.put(key.as_bytes(), "held", options)).unwrap();
        LeasedKey { key, lease }
    }

    fn check(&self, array: &Array) {
        let renewed = array.client.renew_lease(self.key.as_bytes(), self.lease);
        assert_eq!(array.runtime.block_on(renewed).unwrap().key_count, 1);
    }

    fn revoke(&self, array: &Array) {
        let (client, key) = (&array.client, self.key.as_bytes());
        assert_eq!(
            array.runtime.block_on(client.revoke_lease(key, self.lease)).unwrap().deleted,
            1
        );
        assert_eq!(array.runtime.block_on(client.get(key, ReadLevel::Linearizable)), Ok(None));
    }
}

/// A write with an `Idempotency-Key`, and the answer to its first attempt.
struct RepeatedWrite {
    key: String,
    answer: String,
}

impl RepeatedWrite {
    fn create(array: &Array, key: String) -> RepeatedWrite {
        RepeatedWrite { answer: RepeatedWrite::send(array, &key), key }
    }

    /// Sends the write again. It must get the same answer, and change nothing.
    fn check(&self, array: &Array) {
        assert_eq!(RepeatedWrite::send(array, &self.key), self.answer);
        let read = array.client.get(self.key.as_bytes(), ReadLevel::Linearizable);
        assert_eq!(array.runtime.block_on(read).unwrap().unwrap().version, 1);
    }

    fn send(array: &Array, key: &str) -> String {
        let target = format!("/kv/{key}");
        let request = Request::put(&target, b"once").with(&["Idempotency-Key: only-once"]);
        let response = wait_for("the write is answered", || {
            Some(send_once(array.port(0), &request).unwrap()).filter(|it| it.status != 503)
        });
        assert_eq!(response.status, 201, "{}", response.text());
        response.text().to_owned()
    }
}
