//! What the calls of `b` do while it is not the member, or does not know.

use carp::{ClusterName, Epoch};
use kv_api::failure::{Reason, Unready};
use raft_core::types::NodeId;

use super::*;
use crate::call::admission::Admission;
use crate::call::readiness::{Purpose, Readiness};
use crate::call::{self, Call, Limits, LocalView, Phase};
use crate::quota::Meter;
use crate::sharding::map_sync::MapSync;
use crate::sharding::serving::{State, Verdict};
use crate::sharding::steps::{ClientAccess, Input, Step};

const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);

fn in_place(state: State) -> Readiness {
    Readiness { serving: Verdict { state, ..Verdict::default() }, ..Readiness::default() }
}

/// When and why a write of a key of `owner` fails; `None` if it is proposed or forwarded.
fn refusal(
    store: &SharedStore,
    readiness: Readiness,
    (leader, phase): (NodeId, Phase),
    owner: &str,
) -> Option<(u128, Reason)> {
    let (quota, ownership) = (&Meter::new(u64::MAX), store.ownership());
    let admission = Admission {
        store,
        quota,
        answer_bytes_max: u64::MAX,
        is_out_of_memory: false,
        cluster_id: 1,
        comes_from_ac9c422: false,
        readiness,
    };
    let view = LocalView {
        me: ME,
        leader: Some(leader),
        leader_term: None,
        last_leader_contact: None,
        phase,
        ownership: ownership.as_deref(),
    };
    let mut call = Call::new(put(&key_of(owner), "v"), ms(5000), 0, Limits::default());
    let (mut now, mut input) = (ms(0), call::Input::Begin);
    loop {
        match admission.step(&mut call, now, &view, input) {
            call::Step::WaitToRetry { until } => (now, input) = (until, call::Input::Waited),
            call::Step::Answer(result) => {
                return Some((now.since(ms(0)).as_millis(), result.unwrap_err().reason));
            }
            _ => return None,
        }
    }
}

fn unready_after(millis: u128, why: fn(ClusterName) -> Unready) -> Option<(u128, Reason)> {
    Some((millis, Reason::Unready(why(name("b")))))
}

#[test]
fn doubts_about_the_place_hold_up_only_the_keys() {
    let store = restored("b", &first_map());
    for (readiness, why) in [
        (in_place(State::Restarted), Unready::NewestMap(name("b"))),
        (in_place(State::NotTheMember), Unready::NotTheMember(name("b"))),
    ] {
        let purposes = [Purpose::Cluster, Purpose::Entry, Purpose::Keys, Purpose::All];
        let verdicts = purposes.map(|it| readiness.check(Some(&store), it).err());
        assert_eq!(verdicts, [None, None, Some(why.clone()), Some(why)]);
        assert_eq!(readiness.check(Some(&SharedStore::new()), Purpose::All), Ok(()));
    }
}

#[test]
fn a_write_waits_for_the_newest_map_until_its_deadline() {
    let write =
        |place| refusal(&restored("b", &first_map()), in_place(place), (ME, Phase::Serving), "b");
    assert_eq!(write(State::Member), None);
    assert_eq!(write(State::Restarted), unready_after(5000, Unready::NewestMap));
    assert_eq!(write(State::NotTheMember), unready_after(2000, Unready::NotTheMember));
}

#[test]
fn a_leader_in_doubt_proposes_nothing_before_it_has_loaded_its_map() {
    let write = |readiness| refusal(&SharedStore::new(), readiness, (ME, Phase::Restoring), "b");
    for readiness in [in_place(State::Restarted), in_place(State::NotTheMember)] {
        assert_eq!(write(readiness), Some((5000, Reason::Restoring)));
    }
    assert_eq!(write(Readiness::default()), None);

    let serving = Verdict { asked_at: Some(Epoch(1)), ..Verdict::default() };
    let readiness = Readiness { serving, ..Readiness::default() };
    let refusal = refusal(&cluster("b", &first_map()), readiness, (ME, Phase::Serving), "b");
    assert_eq!(refusal, Some((5000, Reason::Restoring)));
}

#[test]
fn a_member_that_is_still_behind_is_told_again() {
    let (store, mut sync) = (
        cluster("b", &paced(&first_map(), 1)).view(),
        MapSync::new(None, 1, ClientAccess::Open, 1),
    );
    for at in [ms(0), ms(1000)] {
        sync.step(at, &store, Input::Done);
        let step =
            sync.step(at, &store, Input::Surveyed(vec![reporting("a", &first_map()), silent()]));
        assert!(matches!(step, Some(Step::Send { members, .. }) if members[0].id == name("a")));
        assert_eq!(sync.step(at, &store, Input::Sent(vec![Ok(())])), None);
    }
}

#[test]
fn a_node_with_an_empty_log_reads_no_keys() {
    let readiness = Readiness { has_empty_log: true, ..Readiness::default() };
    let check = |purpose| readiness.check(Some(&SharedStore::new()), purpose).is_ok();
    assert_eq!([Purpose::Cluster, Purpose::Entry, Purpose::Keys].map(check), [true, true, false]);
}

#[test]
fn a_follower_forwards_nothing_once_it_is_not_the_member() {
    let (store, follower) = (cluster("b", &first_map()), (OTHER, Phase::Serving));
    let write = |state, owner| refusal(&store, in_place(state), follower, owner);
    assert_eq!(write(State::NotTheMember, "a"), unready_after(2000, Unready::NotTheMember));
    assert_eq!(write(State::NotTheMember, "b"), unready_after(2000, Unready::NotTheMember));
    assert_eq!(write(State::Restarted, "b"), None);
}

#[test]
fn restored_data_is_not_the_member_whatever_its_node_knows() {
    let mut store = restored("b", &first_map());
    store.give_up_place();
    let write = refusal(&store, Readiness::default(), (ME, Phase::Serving), "b");
    assert_eq!(write, unready_after(2000, Unready::NotTheMember));
}
