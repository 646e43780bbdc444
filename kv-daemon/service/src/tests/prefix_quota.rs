//! Which writes the quota of a prefix refuses, and how quotas are changed and spread.

use kv_api::failure::{Denial, Failure, OverQuota, Reason};
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_api::transaction::{KeyOrRange, Operation};
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, Time};

use super::files::{LAYOUT, store_with};
use super::quota::step_as_leader;
use super::*;
use crate::call::{Call, Input, Limits, Step};
use crate::quota::Meter;
use crate::quota::holds::release_abandoned_room;
use crate::rights::{Change, Rights, RightsCommand};
use crate::store::command::CommandRules;
use crate::store::level::encode_raise;
use crate::store::ordered_map::VISITS;
use crate::store::prefix_usage::prefix_quotas;
use crate::store::shared::SharedStore;
use crate::upload::StreamedPut;

/// That of `pay/a` with a value of three bytes.
const KEY_BYTES: u64 = 208;

fn quota(prefix: &str, limit: u64) -> Change {
    Change::SetQuota { prefix: bytes(prefix), limit }
}

fn change(change: Change) -> Request {
    RightsCommand::Change(vec![change]).into_request()
}

fn set(key: &str, value: &str) -> Operation {
    Operation::Put { key: bytes(key), value: bytes(value) }
}

fn remove(key: &str) -> Operation {
    Operation::Delete(KeyOrRange::One(bytes(key)))
}

fn either(then: &[Operation], otherwise: &[Operation]) -> Command {
    Command { then: then.to_vec(), otherwise: otherwise.to_vec(), ..Command::default() }
}

fn all(then: &[Operation]) -> Request {
    either(then, &[]).into_request()
}

struct Leader(SharedStore, Meter);

impl Leader {
    fn at_level(mut store: SharedStore, level: u32) -> Leader {
        store.apply(Default::default(), &encode_raise(level));
        Leader(store, Meter::new(1 << 30))
    }

    /// Has the key `pay/a`, and a quota for `pay/`.
    fn with_limit(limit: u64) -> Leader {
        let mut leader = Leader::at_level(store_with(Some(LAYOUT)), LEVEL_FLOOR);
        leader.write(&put("pay/a", "123")).unwrap();
        leader.write(&change(quota("pay/", limit))).unwrap();
        leader
    }

    fn begin(&self, request: &Request) -> (Step, Call) {
        let mut call = Call::new(request.clone(), Time::NEVER, 0, Limits::default());
        (step_as_leader(&self.0, &self.1, &mut call, Input::Begin), call)
    }

    /// A refusal has to follow a barrier.
    fn write(&mut self, request: &Request) -> Result<(), Denial> {
        match self.begin(request) {
            (Step::Propose(command), mut call) => {
                let (at, reply) = (Default::default(), self.0.apply(Default::default(), &command));
                let outcome = raft_core::proposals::Outcome::Applied { at, reply };
                step_as_leader(&self.0, &self.1, &mut call, Input::Proposed(outcome));
                Ok(())
            }
            (Step::ReadBarrier, mut call) => {
                match step_as_leader(&self.0, &self.1, &mut call, Input::ReadBarrier(Ok(Index(1))))
                {
                    Step::Answer(Err(Failure { reason: Reason::Denied(denial), .. })) => {
                        Err(denial)
                    }
                    step => panic!("{step:?}"),
                }
            }
            (step, _) => panic!("{step:?}"),
        }
    }

    fn used(&self) -> Vec<u64> {
        prefix_quotas(&self.0).iter().map(|it| it.used).collect()
    }
}

#[test]
fn a_full_prefix_takes_exactly_the_writes_that_cannot_grow_it() {
    let nested = |it| Operation::Transaction(Box::new(either(&[], &[it])));
    let clear = Operation::Delete(KeyOrRange::Range(KeyRange::with_prefix(b"pay/a")));
    let keeping = Operation::PutKeepingExpiry { key: bytes("pay/a"), value: Some(bytes("1234")) };
    for (request, passes) in [
        (put("pay/a", "456"), true),
        (put("pay/a", "1234"), false),
        (put("pay/", ""), false),
        (put("pay", "1"), true),
        (put("pay0", "1"), true),
        (delete("pay/a"), true),
        (all(&[keeping]), false),
        (all(&[remove("pay/a"), set("pay/b", "123")]), true),
        (all(&[clear, set("pay/b", "123")]), true),
        (all(&[remove("pay/a"), remove("pay/a"), set("pay/b", "1234")]), false),
        (all(&[set("pay/a", "1"), set("web/a", "12345")]), true),
        (all(&[remove("web/a"), set("pay/b", "")]), false),
        (either(&[remove("pay/a")], &[set("pay/b", "")]).into_request(), false),
        (all(&[nested(set("pay/a", "456"))]), true),
        (all(&[nested(set("pay/b", ""))]), false),
        (all(&[nested(remove("pay/a")), set("pay/b", "")]), false),
    ] {
        for limit in [1, KEY_BYTES] {
            let mut leader = Leader::with_limit(limit);
            leader.write(&put("web/a", "123")).unwrap();
            assert_eq!(leader.write(&request).is_ok(), passes, "{request:?}");
            assert!(leader.used()[0] <= KEY_BYTES && !leader.1.is_full(&leader.0), "{request:?}");
        }
    }
}

#[test]
fn a_streamed_value_counts_and_a_repeated_request_passes() {
    let mut leader = Leader::with_limit(KEY_BYTES + 205 + 64);
    let stream = |leader: &mut Leader, part_count: u64| {
        let mut put = StreamedPut::begin(put("pay/b", ""), None, LAYOUT, part_count).unwrap();
        (0..part_count).for_each(|_| leader.write(&put.stage(&vec![1; 16].into())).unwrap());
        leader.write(&put.finish())
    };
    let repeated = put("pay/c", "1").with_idempotency_key(Some(bytes("once")));
    leader.write(&repeated).unwrap();
    leader.write(&delete("pay/c")).unwrap();
    let refusal = Denial::OverQuota(Box::new(OverQuota {
        prefix: "pay/".into(),
        used: KEY_BYTES,
        limit: 477,
        needed: 285,
        never_fits: false,
    }));
    assert_eq!(stream(&mut leader, 5), Err(refusal));
    assert_eq!((stream(&mut leader, 4), leader.write(&repeated)), (Ok(()), Ok(())));
    assert_eq!(leader.used(), [477]);
}

#[test]
fn two_writes_never_count_on_the_same_room() {
    let keys = ["pay/b", "pay/c"];
    for (limit, [first, second]) in [
        (2 * KEY_BYTES, keys.map(|it| put(it, "123"))),
        (KEY_BYTES, keys.map(|it| all(&[remove("pay/a"), set(it, "123")]))),
    ] {
        let mut leader = Leader::with_limit(limit);
        let under_way = leader.begin(&first);
        leader.write(&change(quota("other/", 1))).unwrap();
        assert!(matches!(leader.begin(&second).0, Step::WaitToRetry { .. }));
        // Its client goes away while its entry is in the log, which a new leader then shortens.
        drop(under_way);
        for (applied, last) in [(5, 5), (5, 9), (7, 12), (7, 8)] {
            release_abandoned_room(&leader.1, &leader.0, Index(applied), Index(last));
            assert!(matches!(leader.begin(&second).0, Step::WaitToRetry { .. }));
        }
        release_abandoned_room(&leader.1, &leader.0, Index(8), Index(20));
        assert!(leader.write(&second).is_ok() && leader.write(&first).is_err());
    }
}

#[test]
fn the_check_looks_up_no_other_keys() {
    let mut leader = Leader::with_limit(1 << 30);
    (0..2000).for_each(|it| leader.write(&put(&format!("pay/{it}"), "")).unwrap());
    for (limit, visits_max) in [(1 << 30, 0), (1, 4)] {
        leader.write(&change(quota("pay/", limit))).unwrap();
        VISITS.set(0);
        leader.begin(&put("pay/new", ""));
        assert!(VISITS.get() <= visits_max, "{}", VISITS.get());
    }
}

#[test]
fn quotas_are_not_nested_and_are_no_role() {
    let rights =
        Rights::default().after([quota("pay/", 1), quota("pay/", 2), quota("pay0", 3)]).unwrap();
    assert_eq!(Vec::from_iter(rights.quotas().map(|it| it.1)), [2, 3]);
    assert_eq!(rights.role_names().count(), 0);
    let removal = |prefix| Change::RemoveQuota(bytes(prefix));
    for mistake in
        [quota("pa", 1), quota("pay/a", 1), quota("", 1), quota("web/", 0), removal("pay")]
    {
        assert!(rights.after([mistake.clone()]).is_err(), "{mistake}");
    }
    assert_eq!(rights.after(["pay/", "pay0"].map(removal)).unwrap().quotas().count(), 0);
}

#[test]
fn a_cluster_below_the_level_keeps_quotas_and_enforces_them_once_it_has_risen() {
    let rights = Some(Leader::with_limit(1).0.view().rights().clone());
    let adoption = RightsCommand::Adopt { rights, ends_wait: false };
    assert!(adoption.level() <= 8);
    let mut old = Leader::at_level(SharedStore::new(), 8);
    old.0.apply(Default::default(), &adoption.encode());
    old.0.apply(Default::default(), &encode_as_command(&put("pay/a", "123")));
    let mut risen = Leader::at_level(old.0, LEVEL_FLOOR);
    assert!(risen.write(&put("pay/b", "")).is_err());
    assert_eq!(risen.used(), [KEY_BYTES]);
}

#[test]
fn only_a_new_prefix_may_not_end_in_a_star() {
    let mut leader = Leader::with_limit(1);
    let of_release = RightsCommand::Change(vec![quota("old/*", 1)]).encode();
    leader.0.apply(Default::default(), &of_release);
    assert!(matches!(leader.write(&change(quota("web/*", 1))), Err(Denial::Invalid(_))));
    for it in [quota("a*b/", 1), quota("old/*", 2), Change::RemoveQuota(bytes("old/*"))] {
        leader.write(&change(it)).unwrap();
    }
    assert_eq!(leader.used().len(), 2);
}
