//! What `kv carp attach` refuses before any cluster has made a promise. `a` and `c` are members, and `b` is at the URL
//! `new` after a restore.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use carp::Member;
use kv_api::failure::Failure;
use raft_core::internal::Deadlines;

use super::attach::{id_of, member};
use super::*;
use crate::rights::Principal;
use crate::shard_messages::{Contents, Holdings};
use crate::sharding::attach::{Address, Attach, Heard, Input, Operator, Step, Wish};
use crate::sharding::serving::Serving;
use crate::sharding::steps::Absence;
use crate::store::level::MEMBER_ID_LEVEL;

/// By host.
type Clusters = BTreeMap<&'static str, Holdings>;

fn holdings(own: &str) -> Holdings {
    let store = member(own, &first_map(), MEMBER_ID_LEVEL).view();
    let store_id = 1.try_into().ok();
    Holdings { store_id, ..Serving::default().holdings(ms(0), &store, id_of(own)) }
}

fn restored_b() -> Holdings {
    Holdings { cluster_id: 7, is_member: false, ..holdings("b") }
}

fn with_new(new: Holdings) -> Clusters {
    [("a", holdings("a")), ("c", holdings("c")), ("new", new)].into()
}

fn url_of(host: &str) -> String {
    format!("http://{host}:1")
}

fn attach_b() -> Wish {
    Wish { clusters: vec![Member::new(name("b"), vec![url_of("new")])], ..Wish::default() }
}

/// Runs the command at `a`, up to its first order.
fn begin(wish: Wish, clusters: &Clusters) -> Result<(), Failure> {
    let operator = Operator {
        user: Principal::Trusted,
        deadlines: Deadlines::default(),
        started_at: (ms(0), Duration::ZERO),
        deadline: ms(5000),
        random_bits: 1,
    };
    let answer = |address: &Address| {
        let url = if let Address::At(_, urls) = address { urls[0].clone() } else { url_of("a") };
        match clusters.iter().find(|(host, _)| url_of(host) == url) {
            Some((_, it)) => Heard::Holdings(it.clone().into(), None),
            None => Heard::Absent(Absence::Down("it is down".to_owned())),
        }
    };
    let (mut attach, mut input) = (Attach::new(wish, operator), Input::Done(Vec::new()));
    loop {
        input = match attach.step(ms(0), input) {
            ControlFlow::Break(result) => return result.map(drop),
            ControlFlow::Continue(Step::Ask(asked, _)) => {
                Input::Heard(asked.iter().map(answer).collect())
            }
            ControlFlow::Continue(Step::Order(..)) => return Ok(()),
            ControlFlow::Continue(step) => panic!("{step:?}"),
        };
    }
}

#[test]
fn a_cluster_is_attached_only_with_the_data_of_that_member() {
    let without_map = |contents, name| Holdings { contents, name, store_id: None, ..restored_b() };
    let b = || Some(name("b"));
    for new in [restored_b(), without_map(Contents::Backup, b())] {
        begin(attach_b(), &with_new(new)).unwrap();
    }
    for (new, why) in [
        // Any store that was ever restored looks like this.
        (without_map(Contents::Backup, None), "--cluster-name b"),
        (without_map(Contents::BackupAlone, b()), "--restore-alone"),
        (without_map(Contents::OwnKeys, b()), "has had keys"),
        (without_map(Contents::Empty, b()), "--accept-data-loss"),
        (Holdings { store_id: 2.try_into().ok(), ..restored_b() }, "another store"),
        (Holdings { cluster_id: 7, is_member: false, ..holdings("c") }, "with the name c"),
    ] {
        assert_refused(begin(attach_b(), &with_new(new)), why);
    }
}

/// Regression: it asked nobody, so it gave up members that were running.
#[test]
fn a_member_makes_no_new_store() {
    let forgotten = vec![name("b"), name("c")];
    let wish =
        Wish { forgotten, accepts_data_loss: true, makes_new_store: true, ..Wish::default() };
    let clusters = ["a", "b", "c"].map(|it| (it, holdings(it))).into();
    assert_refused(begin(wish, &clusters), "send --new-store to one of the restored");
}

#[test]
fn a_caller_that_the_newest_map_lacks_has_to_answer() {
    let called_by = |caller| {
        let callers = Some(vec![(name(caller), vec![url_of("elsewhere")])]);
        begin(attach_b(), &with_new(Holdings { callers, ..restored_b() }))
    };
    assert_refused(called_by("d"), "cluster d has just called");
    // The member of that name answers, so the caller is one that it has replaced.
    called_by("c").unwrap();
}

#[test]
fn the_urls_of_a_newcomer_lead_to_one_cluster() {
    let nodes =
        || Vec::from([restored_b(), holdings("b")].map(|it| Heard::Holdings(it.into(), None)));
    assert!(matches!(Heard::of_nodes(nodes(), true), Some(Heard::Absent(Absence::Stranger(_)))));
    // A replacement at one of the listed URLs must not hide the member at another.
    assert!(
        matches!(Heard::of_nodes(nodes(), false), Some(Heard::Holdings(it, _)) if it.is_member)
    );
}
