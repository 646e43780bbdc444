//! Calls are stepped one input at a time, so that they meet in an order that chance does not bring.

use std::time::Duration;

use bytes::Bytes;
use carp::{Change, Member, ShardMap, SlotBits};
use kv_api::failure::{Failure, Reason};
use kv_api::transaction::{Command, Compare, KeyOrRange, Operation, Predicate, Relation};
use kv_service::call::admission::Admission;
use kv_service::call::{Call, Input, Limits, LocalView, Phase, Step};
use kv_service::request::{Answer, Request};
use kv_service::store::command::{CommandEncoding, CommandRules};
use kv_service::store::files::{FileCommand, Layout};
use raft_core::proposals::Outcome;
use raft_core::types::{NodeId, Term, Time};

use super::client::{get, key, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::operator::name;
use super::{in_world, set_map, text, with_files};

/// Node 1 of a cluster.
pub(super) struct Driver<'a> {
    cluster: &'a Cluster,
    leader: NodeId,
    now: Time,
    comes_from_ac9c422: bool,
}

/// A transaction never ranks its value, and each attempt outlasts its claim.
#[test]
fn a_transaction_gives_up_after_its_fourth_unprepared_entry() -> Checked {
    in_world(async |world| {
        let cluster = &with_files(world);
        let (mut node, write) =
            (Driver::new(cluster, NodeId(1)), put(key(0), vec![1; 2000].into()));
        cluster.must(write.clone()).await?;
        let predicate = Predicate::Value(Relation::Greater, "0".into());
        let compares = vec![Compare { keys: KeyOrRange::One(key(0)), predicate }];
        let then = vec![Operation::Put { key: key(0), value: Bytes::new() }];
        let command = Command { compares, then, ..Command::default() };
        let unprepared = || {
            let (at, reply) = cluster.apply(&command.encode());
            Input::Proposed(Outcome::Applied { at, reply })
        };
        let [mut first, mut second] =
            [(); 2].map(|()| node.begin(command.clone().into_request()).0);
        for _ in 0..3 {
            ensure_matches!(
                "an unprepared entry",
                node.step(&mut first, unprepared()),
                Step::Propose(_)
            );
            ensure_matches!("a claimed key", node.begin(write.clone()).1, Step::WaitToRetry { .. });
            node.now = node.now + Duration::from_secs(1);
            ensure_matches!("the end of a claim", node.begin(write.clone()).1, Step::Propose(_));
        }
        node.step(&mut second, unprepared());
        let step = node.step(&mut first, Input::Proposed(Outcome::NotApplied));
        ensure_matches!("a retry before a later claim", step, Step::Propose(_));
        ensure_matches!(
            "the fourth unprepared entry",
            node.step(&mut first, unprepared()),
            Step::Answer(Err(Failure { reason: Reason::Busy, .. }))
        );
        Ok(())
    })
}

/// Two uploads have staged all that the quota allows.
#[test]
fn only_the_largest_upload_stages_beyond_the_quota() -> Checked {
    in_world(async |world| {
        let cluster = &with_files(world);
        let chunk = Bytes::from(vec![1; Layout::STANDARD.threshold_bytes + 1]);
        let stage =
            |upload, first| FileCommand::Stage { upload, first, chunks: vec![chunk.clone()] };
        for (upload, first) in [(1, 0), (1, 1), (2, 0)] {
            cluster.apply(&stage(upload, first).encode());
        }
        cluster.quota.set_limit(chunk.len() as u64);
        let steps = [stage(1, 2), stage(2, 1)]
            .map(|command| Driver::new(cluster, NodeId(1)).begin(command.into_request()).1);
        ensure_matches!(
            "staging beyond the quota",
            steps,
            [Step::Propose(_), Step::WaitToRetry { .. }]
        );
        Ok(())
    })
}

/// Release ac9c422 has written a key, and has ignored a map that gives it away without a move.
#[test]
fn no_map_gives_away_a_key_of_release_ac9c422() -> Checked {
    in_world(async |world| {
        let cluster = &Cluster::alone(world, 0);
        cluster.apply(&Bytes::from_static(b"\x01\0\x01\0\x01\x01\0\0\0\x01\0kv"));
        let answer = cluster.must(get("k".into())).await?;
        ensure_matches!("a put of ac9c422", answer, Answer::Got { record: Some(it), .. } if it.value == "v");

        let slot_bits = SlotBits::new(4).expect("a map may have 16 slots");
        let mut map =
            ShardMap::with_members("kv", slot_bits, 0, vec![cluster.member()]).map_err(text)?;
        cluster.must(set_map(cluster, map.to_json())).await?;
        for change in
            [Change::Add(Member::new(name("b"), Vec::new())), Change::Drain(cluster.name.clone())]
        {
            map.plan(change).and_then(|it| map.apply_plan_at_once(&it)).map_err(text)?;
        }
        let steps = [false, true].map(|comes_from_ac9c422| {
            let node = Driver { comes_from_ac9c422, ..Driver::new(cluster, NodeId(1)) };
            node.begin(set_map(cluster, map.to_json())).1
        });
        ensure_matches!(
            "a map that loses a key",
            steps,
            [
                Step::Propose(_),
                Step::Answer(Err(Failure { reason: Reason::MapRefused { .. }, .. }))
            ]
        );
        Ok(())
    })
}

impl Driver<'_> {
    pub fn new(cluster: &Cluster, leader: NodeId) -> Driver<'_> {
        Driver { cluster, leader, now: Time(0), comes_from_ac9c422: false }
    }

    pub fn begin(&self, request: Request) -> (Call, Step) {
        let mut call = Call::new(request, Time::NEVER, 0, Limits::default());
        let step = self.step(&mut call, Input::Begin);
        (call, step)
    }

    pub fn step(&self, call: &mut Call, input: Input) -> Step {
        let (me, ownership) = (NodeId(1), self.cluster.store.ownership());
        let view = LocalView {
            me,
            leader: Some(self.leader),
            leader_term: (self.leader == me).then_some(Term(1)),
            last_leader_contact: Some(self.now),
            phase: Phase::Serving,
            ownership: ownership.as_deref(),
        };
        Admission { comes_from_ac9c422: self.comes_from_ac9c422, ..self.cluster.admission() }
            .step(call, self.now, &view, input)
    }
}
