//! What the simulator does not show the driver: requests of unrelated clusters, and backups.

use std::time::Duration;

use raft_core::cluster::{Action, Contact, Driver, Input, RaftView, Settings, Standing};
use raft_core::internal::bootstrap::{
    BootstrapDecision, Hello, Identity, NodeState, cluster_formed_by,
};
use raft_core::membership::Membership;
use raft_core::storage::Founding;
use raft_core::types::{ClusterId, NodeId, Time};

use crate::support::story::Story;

const OTHER: ClusterId = ClusterId(7);

fn identity(id: u64, name: &str, address: &str) -> Identity {
    Identity { node_id: NodeId(id), name: name.to_owned(), address: address.to_owned() }
}

fn formed_alone(restores_backup: bool) -> Driver {
    let mut settings = Settings::default();
    settings.restores_backup = restores_backup;
    let mut driver = Driver::new(identity(1, "a", "a:1"), settings, Time(0));
    driver.step(Time(0), None, Input::Wake);
    let Some(BootstrapDecision::Form(formation)) = driver.decision() else { panic!("{driver:?}") };
    driver.set_cluster(Time(0), formation.cluster, driver.founding());
    driver
}

fn claim(driver: &mut Driver, address: &str) -> Vec<Action> {
    let contact = Contact {
        cluster: OTHER,
        address: Some(address.to_owned()),
        id: None,
        expects_member: true,
    };
    driver.step(Time(0), None, Input::Contact(contact))
}

#[test]
fn only_a_cluster_that_lists_the_address_fences_a_node_for_good() {
    for (restores_backup, listed, is_fenced_now_and_later) in [
        (false, Some(("x", "a:1")), [true, true]),
        (true, Some(("x", "a:1")), [true, false]),
        (false, Some(("a", "x:1")), [true, false]),
        (false, None, [true, false]),
        (false, Some(("x", "x:1")), [false, false]),
    ] {
        let mut driver = formed_alone(restores_backup);
        let Some(Action::Call(call)) = claim(&mut driver, "b:1").pop() else { panic!("no call") };
        assert_eq!(driver.standing(Time(0), None), Standing::Fenced(OTHER));
        let hello = Hello {
            identity: identity(2, "b", "b:1"),
            state: NodeState::Formed { cluster: OTHER },
            known_nodes: Vec::from_iter(listed.map(|(name, address)| identity(3, name, address))),
            ..driver.hello(None)
        };
        let actions = driver.step(Time(0), None, Input::Answer(call, Ok(hello)));
        assert_eq!(matches!(actions[..], [Action::Fence(OTHER)]), is_fenced_now_and_later[1]);
        claim(&mut driver, "b:1");
        let is_fenced = |seconds| {
            driver.standing(Time(0) + Duration::from_secs(seconds), None) == Standing::Fenced(OTHER)
        };
        assert_eq!([0, 60].map(is_fenced), is_fenced_now_and_later, "{listed:?}");
    }
}

#[test]
fn unanswered_calls_do_not_pile_up() {
    let mut driver = formed_alone(false);
    assert_eq!((0..1000).flat_map(|_| claim(&mut driver, "b:1")).count(), 32);
    assert!((0..1000).flat_map(|n| claim(&mut driver, &format!("c:{n}"))).count() <= 256);
}

#[test]
fn a_follower_calls_its_leader_only_while_its_address_is_outdated() {
    let status = Story::from_commands("cluster 3\nlead 1").status(2);
    let [leader, me] = [1, 2].map(|id| status.membership.member(NodeId(id)).unwrap());
    for (address, has_moved) in [(me.address.as_str(), false), ("new:1", true)] {
        let mut driver = Driver::new(identity(2, &me.name, address), Settings::default(), Time(0));
        driver.set_cluster(Time(0), OTHER, Founding::Deliberate);
        let actions =
            driver.step(Time(0), Some(RaftView { status: &status, now: Time(0) }), Input::Wake);
        assert_eq!(
            actions
                .iter()
                .any(|it| matches!(it, Action::Call(call) if call.address == leader.address)),
            has_moved
        );
    }
}

/// The driver of `a:1`, the only member of its cluster, which lists `b:1` and `c:1`.
fn with_peers() -> (Driver, Membership) {
    let (me, mut settings) = (identity(1, "a", "a:1"), Settings::default());
    settings.peers = ["a:1", "b:1", "c:1"].map(|it| it.parse().unwrap()).into();
    let mut driver = Driver::new(me.clone(), settings, Time(0));
    driver.set_cluster(Time(0), ClusterId(5), Founding::Deliberate);
    (driver, cluster_formed_by(&[me]).membership)
}

/// `b:1` answers with these members and peers.
fn answer(
    driver: &mut Driver,
    ours: &Membership,
    state: NodeState,
    (members, peers): (&[&str], &[&str]),
) {
    let [call, _] = driver.peer_checks(ours).try_into().unwrap();
    let hello = Hello {
        identity: identity(2, "b", "b:1"),
        state,
        known_nodes: members.iter().map(|it| identity(3, "x", it)).collect(),
        peers: peers.iter().map(|it| it.to_string()).collect(),
        ..driver.hello(None)
    };
    driver.step(Time(0), None, Input::Answer(call, Ok(hello)));
}

#[test]
fn of_two_clusters_the_larger_is_kept_unless_this_one_has_replaced_it() {
    for (id, members, peers, due) in [
        (7, &["b:1"][..], &["x=A:1"][..], (5, true)),
        (3, &["b:1"], &["c:1"], (3, false)),
        (3, &[], &[], (3, false)),
        (7, &["b:1", "c:1"], &["a:1"], (7, true)),
        (3, &["a:1", "b:1", "c:1"], &["a:1"], (5, true)),
    ] {
        let (mut driver, ours) = with_peers();
        answer(&mut driver, &ours, NodeState::Formed { cluster: ClusterId(id) }, (members, peers));
        let rivalry = driver.rivalry(Time(0), &ours).unwrap();
        assert_eq!((rivalry.cluster_to_keep.0, rivalry.is_mutual), due, "{members:?} {peers:?}");
    }
}

#[test]
fn a_rival_counts_until_its_address_answers_otherwise_or_is_a_members() {
    for state in
        [NodeState::Fresh { proposed_cluster: None }, NodeState::Formed { cluster: ClusterId(5) }]
    {
        let (mut driver, ours) = with_peers();
        answer(&mut driver, &ours, NodeState::Formed { cluster: OTHER }, (&[], &[]));
        let call = driver.peer_checks(&ours).remove(0);
        driver.step(Time(0), None, Input::Answer(call, Err("refused".to_owned())));
        assert!(driver.rivalry(Time(0), &ours).is_some());
        let grown =
            cluster_formed_by(&[identity(1, "a", "a:1"), identity(2, "b", "b:1")]).membership;
        assert_eq!((driver.rivalry(Time(0), &grown), driver.peer_checks(&grown).len()), (None, 1));
        answer(&mut driver, &ours, state, (&[], &[]));
        assert_eq!(driver.rivalry(Time(0), &ours), None);
    }
}
