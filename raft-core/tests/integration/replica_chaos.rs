//! Random runs of a small cluster with crashes, cut links, blocked disks, snapshots and leadership
//! transfers. At the end, all answers to clients must be true: a command reported as applied is in
//! the state exactly once, a command refused or reported as not applied is not in the state, and
//! each read saw all commands that were acknowledged before it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::node::{Hold, SNAPSHOT_WORK};
use crate::support::script::new_cluster_with;
use crate::support::words::n;
use raft_core::config::Config;
use raft_core::proposals::Outcome;
use raft_core::replica::Input;
use raft_core::storage::simulated_disk::rng::Rng;
use raft_core::types::{NodeId, Time};

/// The number of runs.
const SEEDS: u64 = 300;
/// The number of random actions in each run.
const ACTIONS: usize = 250;

struct Run {
    cluster: Cluster,
    random: Rng,
    size: u64,
    /// The command of each proposal, by request number.
    commands: BTreeMap<u64, String>,
    /// For each read, by request number: how many commands it must see at least. These are all
    /// commands up to the latest one that was acknowledged before the read began.
    reads: BTreeMap<u64, usize>,
}

fn use_frequent_snapshots(config: &mut Config) {
    config.snapshot_entries = 7;
    config.retained_bytes_min = 0;
    config.chunk_bytes = 50;
}

fn use_rare_snapshots_and_keep_log(config: &mut Config) {
    config.snapshot_entries = 20;
    config.retained_bytes_min = 500;
    config.inflight_bytes_max = 100;
}

#[test]
fn all_answers_to_clients_are_true() {
    let mut outcomes = [0; 4];
    for seed in 0..SEEDS {
        let mut run = Run::new(seed);
        for _ in 0..ACTIONS {
            run.act();
        }
        run.heal_and_wait();
        for (sum, count) in outcomes.iter_mut().zip(run.check(seed)) {
            *sum += count;
        }
    }
    // Every outcome must occur, or the runs would test too little.
    assert!(
        outcomes.iter().all(|count| 20 <= *count),
        "applied, refused, not applied, unknown: {outcomes:?}"
    );
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut random = Rng::new(seed);
        let size = [1, 3, 3, 5][random.below(4) as usize];
        let config =
            [use_frequent_snapshots, use_rare_snapshots_and_keep_log][random.below(2) as usize];
        let cluster = new_cluster_with(size, config);
        Run { cluster, random, size, commands: BTreeMap::new(), reads: BTreeMap::new() }
    }

    fn random_node(&mut self) -> NodeId {
        n(1 + self.random.below(self.size))
    }

    fn is_up(&self, id: NodeId) -> bool {
        self.cluster.is_up(id)
    }

    fn act(&mut self) {
        let (target, other) = (self.random_node(), self.random_node());
        match self.random.below(100) {
            0..35 if self.is_up(target) => self.propose(target),
            35..45 if self.is_up(target) => self.read(target),
            45..49 => {
                self.cluster.cut.insert((target, other));
            }
            49..51 => self.cluster.isolate(target),
            51..56 => self.cluster.cut.clear(),
            56..58 if self.is_up(target) => self.cluster.crash(target),
            58..64 if !self.is_up(target) => self.cluster.start(target),
            64..67 => self.toggle_hold(target, &[Hold::Sync]),
            67..69 => self.toggle_hold(target, &SNAPSHOT_WORK),
            69..70 if self.is_up(target) => {
                self.cluster.admin_request(target, |id| Input::SnapshotNow { id });
            }
            70..72 if self.is_up(target) => {
                self.cluster.admin_request(target, |id| Input::Transfer { id, to: Some(other) });
            }
            72..74 if self.is_up(target) => self.cluster.step(target, Input::PeerDown(other)),
            74..80 => self.cluster.settle(),
            _ => {
                let time = Duration::from_millis(10 * (1 + self.random.below(20)));
                self.cluster.run(time);
            }
        }
    }

    /// Postpones these kinds of work on the node, or lets them run again if they were postponed.
    fn toggle_hold(&mut self, target: NodeId, what: &[Hold]) {
        let node = self.cluster.node(target);
        let held = node.holds.contains(&what[0]);
        node.set_held(what, !held);
    }

    fn propose(&mut self, target: NodeId) {
        let command = format!("c{}", self.commands.len());
        let deadline = match self.random.below(3) {
            0 | 1 => Time::NEVER,
            _ => self.cluster.now + Duration::from_millis(self.random.below(1000)),
        };
        let id = self.cluster.propose(target, command.clone(), deadline);
        self.commands.insert(id, command);
    }

    fn read(&mut self, target: NodeId) {
        let acknowledged = self.cluster.outcomes.values().filter_map(|outcome| match outcome {
            Outcome::Applied { reply, .. } => Some(*reply),
            _ => None,
        });
        let acknowledged = acknowledged.max().unwrap_or(0);
        let deadline = self.cluster.now + Duration::from_millis(self.random.below(1000));
        let id = self.cluster.read(target, deadline);
        self.reads.insert(id, acknowledged);
    }

    /// Heals all faults and waits until the cluster works.
    fn heal_and_wait(&mut self) {
        self.cluster.cut.clear();
        for id in (1..=self.size).map(n) {
            self.cluster.node(id).set_held(&[Hold::Sync], false);
            self.cluster.node(id).set_held(&SNAPSHOT_WORK, false);
            if !self.is_up(id) {
                self.cluster.start(id);
            }
        }
        self.cluster.run(Duration::from_secs(4));
        let leader = self.cluster.wait_for_leader();
        let last = self.cluster.propose(leader, "last", Time::NEVER);
        self.cluster.run(Duration::from_secs(1));
        assert!(
            matches!(self.cluster.outcomes[&last], Outcome::Applied { .. }),
            "the cluster must work again"
        );
        self.commands.insert(last, "last".to_owned());
    }

    /// Checks all answers. Returns how many proposals had each outcome: applied, refused, not
    /// applied, unknown.
    fn check(&self, seed: u64) -> [u64; 4] {
        let ledger = self.cluster.applied(n(1));
        for id in (2..=self.size).map(n) {
            assert_eq!(self.cluster.applied(id), ledger, "seed {seed}: {id} has a different state");
        }
        let words: Vec<&str> = ledger.split(' ').collect();
        let positions: BTreeMap<&str, usize> =
            words.iter().zip(1..).map(|(w, at)| (*w, at)).collect();
        assert_eq!(words.len(), positions.len(), "seed {seed}: something was applied twice");
        let mut outcomes = [0; 4];
        for (id, command) in &self.commands {
            let position = positions.get(&command[..]);
            // A proposal without an answer, because its node crashed, counts as unknown.
            let (kind, is_true) = match self.cluster.outcomes.get(id) {
                Some(Outcome::Applied { reply, .. }) => (0, position == Some(reply)),
                Some(Outcome::Refused(_)) => (1, position.is_none()),
                Some(Outcome::NotApplied) => (2, position.is_none()),
                Some(Outcome::Unknown(_)) | None => (3, true),
            };
            assert!(
                is_true,
                "seed {seed}: {command} is at {position:?}, but its outcome is {:?}",
                self.cluster.outcomes.get(id)
            );
            outcomes[kind] += 1;
        }
        for (id, acknowledged) in &self.reads {
            if let Some(Ok(_)) = self.cluster.reads.get(id) {
                let seen = self.cluster.commands_seen[id];
                assert!(
                    *acknowledged <= seen,
                    "seed {seed}: a read saw {seen} commands after {acknowledged} were acknowledged"
                );
            }
        }
        outcomes
    }
}
