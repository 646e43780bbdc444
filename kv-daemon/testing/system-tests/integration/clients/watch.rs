//! Watches: every change is delivered exactly once and in order, even if the client reconnects or
//! nodes are killed.
//!
//! `RECONNECTS=1000 KILLS=30 cargo test --release -p system-tests watch --
//! --nocapture` runs a longer version.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use kv_api::key_range::KeyRange;
use kv_api::keys::{Event, EventId};
use kv_client::{Client, Error, Precondition, Settings, WatchOptions};
use tokio::runtime::Runtime;

use crate::support::cluster::Cluster;
use crate::support::{SetOnDrop, TIMEOUT, number_from_env, wait_until};

fn client(ports: &[u16]) -> Client {
    let url = |port: &u16| format!("127.0.0.1:{port}").parse().unwrap();
    let mut settings = Settings::new(ports.iter().map(url).collect());
    settings.timeout = Duration::from_secs(10);
    Client::new(settings)
}

/// Opens a watch at `from` and returns its first `count` events.
async fn next_events(client: &Client, from: EventId, count: usize) -> Vec<Event> {
    let options = WatchOptions {
        range: KeyRange::with_prefix(b"w/"),
        from: Some(from),
        with_previous: false,
    };
    let mut watcher = client.watch(options).await;
    let (mut events, deadline) = (Vec::new(), tokio::time::Instant::now() + TIMEOUT);
    while events.len() < count {
        let next = tokio::time::timeout_at(deadline, watcher.next()).await;
        match next.expect("the events arrive in time").expect("the watch continues") {
            Ok(event) => events.push(event),
            Err(Error::Unavailable(_)) => {}
            Err(error) => panic!("{error}"),
        }
    }
    events
}

/// The client reopens its watch again and again while nodes are killed. Each revision is one write
/// here, so the revisions reveal any missing, duplicate or out-of-order event.
#[test]
fn a_reconnecting_client_misses_no_event_while_nodes_are_killed() {
    let mut cluster = Cluster::start(3, &[]);
    let runtime = Runtime::new().unwrap();
    let client = client(&cluster.ports());
    let (stop, acknowledged_revision) = (AtomicBool::new(false), AtomicU64::new(0));
    let kills_are_over = AtomicBool::new(false);
    let reconnects_min = number_from_env("RECONNECTS", 60);
    thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        let (client, handle) = (&client, runtime.handle());
        scope.spawn(|| {
            handle.block_on(async {
                let mut number = 0;
                while !stop.load(Ordering::Relaxed) {
                    number += 1;
                    let key = format!("w/{}", number % 7);
                    // The outcome may be unknown while a node is killed.
                    let put = client.put(key.as_bytes(), number.to_string(), Precondition::Always);
                    if let Ok(put) = put.await {
                        acknowledged_revision.fetch_max(put.revision, Ordering::Relaxed);
                    }
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            });
        });
        let watcher = scope.spawn(|| {
            handle.block_on(async {
                let mut next_id = EventId { revision: 2, number: 0 };
                let mut round = 0;
                while round < reconnects_min || !kills_are_over.load(Ordering::Relaxed) {
                    round += 1;
                    for event in next_events(client, next_id, 1 + round % 5).await {
                        assert_eq!(event.id, next_id, "missing, duplicate or out-of-order event");
                        next_id.revision += 1;
                    }
                }
                println!("the client came back {round} times");
                next_id
            })
        });
        for _ in 0..number_from_env("KILLS", 2) {
            let goal = acknowledged_revision.load(Ordering::Relaxed) + 10;
            wait_until("writes flow", || goal <= acknowledged_revision.load(Ordering::Relaxed));
            let leader = cluster.wait_leader();
            cluster.kill(leader);
            cluster.wait_leader();
            cluster.start_node(leader);
            cluster.wait_caught_up(leader);
        }
        kills_are_over.store(true, Ordering::Relaxed);
        let next_id = watcher.join().expect("every event came once and in order");
        stop.store(true, Ordering::Relaxed);
        let last_revision = acknowledged_revision.load(Ordering::Relaxed);
        println!(
            "{} events were seen, {last_revision} revisions were acknowledged",
            next_id.revision - 2
        );
        // Writes that were acknowledged after the watcher's last event must be delivered too.
        let unseen_count = (last_revision + 1).saturating_sub(next_id.revision) as usize;
        let events = handle.block_on(next_events(client, next_id, unseen_count));
        assert!(events.iter().map(|event| event.id.revision).eq(next_id.revision..=last_revision));
    });
}
