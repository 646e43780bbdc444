//! Some pairs of nodes cannot reach each other, but one node reaches all. The cluster serves again
//! after a few election timeouts. The scenarios are from the OmniPaxos paper (EuroSys 2023). In
//! these scenarios, some Raft implementations make no progress until the partition ends.
//!
//! `PARTITION_ROUNDS=20 cargo test -p kv-daemon --test integration partial_partition -- --nocapture
//! --test-threads=1` prints how long the recovery takes.
use std::time::{Duration, Instant};

use crate::support::host_cluster::HostCluster;
use crate::support::http::Request;
use crate::support::{number_from_env, wait_until};

/// The default of `--election-timeout`.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(400);

/// Only the links to one follower, the hub, still work. So the leader has no majority.
#[test]
fn quorum_loss() {
    measure("quorum loss", 5, |leader, others| {
        let hub = others[0];
        let spokes: Vec<usize> = others[1..].iter().copied().chain([leader]).collect();
        let links_from =
            |(i, a): (usize, &usize)| spokes[i + 1..].iter().map(|b| (*a, *b)).collect();
        (hub, spokes.iter().enumerate().flat_map::<Vec<_>, _>(links_from).collect())
    });
}

/// Three nodes form a chain: the leader reaches only one follower, and that follower reaches both
/// other nodes.
#[test]
fn chained() {
    measure("chained", 3, |leader, others| (others[0], vec![(leader, others[1])]));
}

/// Given the leader and the other nodes, `plan` returns the hub (the node that still reaches all
/// others) and the links to cut. Each round cuts those links, writes through the hub for a few
/// seconds, prints the longest time without a successful write, and restores the links.
fn measure(
    name: &str,
    nodes: usize,
    plan: impl Fn(usize, &[usize]) -> (usize, Vec<(usize, usize)>),
) {
    let cluster = match HostCluster::start(nodes) {
        Ok(cluster) => cluster,
        Err(why) => return println!("{why}"),
    };
    let can_write = |i: usize| {
        let answer = cluster.ask(i, &Request::put("/kv/color?timeout=200ms", b"blue"));
        answer.is_some_and(|answer| answer.status < 300)
    };
    let mut gaps = Vec::new();
    for _ in 0..number_from_env("PARTITION_ROUNDS", 1) {
        let leader = cluster.wait_leader();
        let (hub, links) = plan(leader, &cluster.others(leader));
        wait_until("writes succeed", || can_write(hub));
        links.iter().for_each(|(a, b)| cluster.hosts.cut_between(*a, *b));
        let cut_at = Instant::now();
        let (mut last_write_at, mut longest) = (cut_at, Duration::ZERO);
        // Keep writing for ten election timeouts, which is long enough to notice a leader that is
        // replaced again and again.
        while last_write_at < cut_at + ELECTION_TIMEOUT * 10 {
            wait_until("writes succeed again", || can_write(hub));
            longest = longest.max(last_write_at.elapsed());
            last_write_at = Instant::now();
        }
        let serving = (0..nodes).filter(|i| can_write(*i)).count();
        println!(
            "{name}: {longest:.1?} without a write, then {serving} of {nodes} nodes take writes"
        );
        gaps.push(longest.div_duration_f64(ELECTION_TIMEOUT));
        links.iter().for_each(|(a, b)| cluster.hosts.heal_between(*a, *b));
    }
    gaps.sort_by(f64::total_cmp);
    let (median, longest) = (gaps[gaps.len() / 2], gaps[gaps.len() - 1]);
    println!("{name}: median {median:.1} election timeouts without a write, at most {longest:.1}");
}
