//! A follower behind a slow link gets each entry about once.

use std::time::Duration;

use raft_core::config::Config;
use raft_core::message::Body;
use raft_core::types::{NodeId, Time};

use crate::support::story::new_cluster_with;
use crate::support::wire::{InTransit, MessagePattern};

const TICK: Duration = Duration::from_millis(10);

fn bytes_of(sent: &InTransit) -> u64 {
    let Body::Append { entries, .. } = &sent.message.body else { return 0 };
    entries.iter().map(|entry| entry.size()).sum()
}

/// How many times the entries are sent to a follower that catches up on 4 MiB.
fn copies_sent(entry_bytes: usize, bytes_per_second: u64) -> f64 {
    const BYTES: usize = 4 << 20;
    let mut cluster = new_cluster_with(3, |config| *config = Config::new(NodeId(1)));
    let leader = cluster.wait_for_leader();
    let follower = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    cluster.crash(follower);
    cluster.run(Duration::from_secs(1));
    for _ in 0..BYTES / entry_bytes {
        cluster.propose(leader, "x".repeat(entry_bytes), Time::NEVER);
        cluster.run(TICK);
    }
    cluster.run(Duration::from_secs(1));
    // Heartbeats have a connection of their own, so only appends queue.
    let appends =
        MessagePattern { from: None, to: Some(follower), kind: Some("append-entries".into()) };
    cluster.held_patterns.push(appends);
    cluster.start(follower);
    let (mut credit, mut delivered) = (0, 0);
    for _ in 0..6000 {
        cluster.run(TICK);
        credit = if cluster.in_transit.is_empty() { 0 } else { credit + bytes_per_second / 100 };
        while let Some(bytes) = cluster.in_transit.first().map(bytes_of).filter(|it| *it <= credit)
        {
            (credit, delivered) = (credit - bytes, delivered + bytes);
            let message = cluster.in_transit.remove(0).message;
            cluster.receive(message);
        }
        let is_caught_up = cluster.replica(follower).applied() == cluster.replica(leader).applied();
        if is_caught_up && cluster.in_transit.is_empty() {
            return delivered as f64 / BYTES as f64;
        }
    }
    panic!("the follower has not caught up in a minute");
}

#[test]
fn a_follower_behind_a_slow_link_gets_each_entry_about_once() {
    for (entry_bytes, speed) in [(128 << 10, 1_000_000), (1 << 20, 600_000), (16 << 10, 4_000_000)]
    {
        let copies = copies_sent(entry_bytes, speed);
        assert!(
            (1.0..=1.2).contains(&copies),
            "entries of {entry_bytes} B at {speed} B/s: {copies} times"
        );
    }
}
