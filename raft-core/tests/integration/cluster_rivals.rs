//! Which of several clusters that list each other may serve.

use raft_core::cluster::{Driver, Input, Restraint, Settings};
use raft_core::internal::bootstrap::{Hello, Identity, cluster_formed_by};
use raft_core::membership::Membership;
use raft_core::storage::Founding;
use raft_core::types::{ClusterId, NodeId, Time};

/// The node `id` listens at `n:id`, and belongs to the cluster `id`.
struct Node {
    driver: Driver,
    members: Vec<Identity>,
    /// An older program does not.
    tells_stake: bool,
}

fn identity(id: u64) -> Identity {
    Identity { node_id: NodeId(id), name: format!("n{id}"), address: format!("n:{id}") }
}

impl Node {
    fn start(id: u64, (peers, join): (&[u64], &[u64]), founding: Founding) -> Node {
        let specs = |ids: &[u64]| ids.iter().map(|it| format!("n:{it}").parse().unwrap()).collect();
        let mut settings = Settings::default();
        (settings.peers, settings.join) = (specs(peers), specs(join));
        let mut driver = Driver::new(identity(id), settings, Time(0));
        driver.set_cluster(Time(0), ClusterId(id), founding);
        Node { driver, members: vec![identity(id)], tells_stake: true }
    }

    fn alone(id: u64, peers: &[u64], has_data: bool) -> Node {
        Node::start(id, (peers, &[]), Founding::Alone).with_data(has_data)
    }

    fn with_data(mut self, has_data: bool) -> Node {
        self.driver.note_data(has_data);
        self
    }

    fn with_members(mut self, others: &[u64]) -> Node {
        self.members.extend(others.iter().copied().map(identity));
        self
    }

    fn membership(&self) -> Membership {
        cluster_formed_by(&self.members).membership
    }

    fn restraint(&self) -> Option<Restraint> {
        self.driver.restraint(&self.membership())
    }

    /// The call to `n:id`, which `other` answers.
    fn call(&mut self, id: u64, other: Option<&Node>) {
        let calls = self.driver.peer_checks(&self.membership());
        let call = calls.into_iter().find(|it| it.address == identity(id).address).unwrap();
        let input = match other {
            None => Input::Answer(call, Err("refused".to_owned())),
            Some(other) => {
                let hello =
                    Hello { known_nodes: other.members.clone(), ..other.driver.hello(None) };
                let stake = other.driver.stake(Time(0), Some(&other.membership()));
                match stake.filter(|_| other.tells_stake) {
                    Some(stake) => Input::AnswerWithStake(call, hello, stake),
                    None => Input::Answer(call, Ok(hello)),
                }
            }
        };
        self.driver.step(Time(0), None, input);
    }
}

fn outranked_by(id: u64) -> Option<Restraint> {
    Some(Restraint::Outranked(identity(id).address))
}

#[test]
fn at_most_one_of_three_serves_in_any_order_of_calls_and_never_an_empty_one_beside_data() {
    const CALLS: [[usize; 2]; 6] = [[0, 1], [0, 2], [1, 0], [1, 2], [2, 0], [2, 1]];
    for (data, order) in (0..8).flat_map(|data| (0..6usize.pow(4)).map(move |it| (data, it))) {
        let has_data = |node: usize| data >> node & 1 == 1;
        let mut nodes = [0, 1, 2].map(|it| Node::alone(it as u64 + 1, &[1, 2, 3], has_data(it)));
        let kept = (0..3).find(|it| has_data(*it)).unwrap_or(0);
        let first_calls = (0..4).map(|it| CALLS[order / 6usize.pow(it) % 6]);
        for pair in first_calls.chain(CALLS) {
            let [caller, called] = nodes.get_disjoint_mut(pair).unwrap();
            caller.call(pair[1] as u64 + 1, Some(called));
            assert!((0..3).all(|it| it == kept || nodes[it].restraint().is_some()));
        }
        let due = [0, 1, 2].map(|it| outranked_by(kept as u64 + 1).filter(|_| it != kept));
        assert_eq!(nodes.each_ref().map(Node::restraint), due, "{data} {order}");
    }
}

#[test]
fn only_a_node_that_was_founded_alone_waits_for_silent_peers() {
    let unheard = Some(Restraint::Unheard(vec!["n:2".to_owned()]));
    for (lists, founding, waits) in [
        ((&[2][..], &[][..]), Founding::Alone, true),
        ((&[], &[2]), Founding::Alone, true),
        ((&[], &[1, 2]), Founding::Alone, false),
        ((&[2], &[]), Founding::Deliberate, false),
    ] {
        let mut node = Node::start(1, lists, founding).with_data(true);
        assert_eq!(node.restraint(), unheard);
        node.call(2, None);
        assert_eq!(node.restraint(), unheard.clone().filter(|_| waits), "{lists:?}");
    }
    assert_eq!(Node::alone(1, &[2], true).with_members(&[8]).restraint(), None);
}

#[test]
fn a_cluster_that_serves_stops_before_a_better_one_begins() {
    let mut first = Node::alone(1, &[2], false);
    first.call(2, Some(&Node::alone(2, &[], true)));
    assert_eq!(first.restraint(), None, "they do not list each other yet");

    let mut second = Node::start(2, (&[1], &[]), Founding::Alone);
    first.call(2, Some(&second));
    second.call(1, Some(&first));
    assert!(first.restraint().is_none() && second.restraint().is_some(), "it reads its log");
    second.driver.note_data(true);
    assert_eq!(second.restraint(), Some(Restraint::StillServing("n:1".to_owned())));
    first.call(2, Some(&second));
    second.call(1, Some(&first));
    assert_eq!((first.restraint(), second.restraint()), (outranked_by(2), None));

    second.driver.note_data(false);
    first.call(2, Some(&second));
    first.call(2, None);
    second.call(1, None);
    assert_eq!((first.restraint(), second.restraint()), (outranked_by(2), None));
}

#[test]
fn a_stray_node_does_not_stop_a_larger_cluster_that_has_data() {
    for tells_stake in [true, false] {
        let mut member =
            Node::start(5, (&[1], &[]), Founding::Deliberate).with_members(&[6, 7]).with_data(true);
        member.call(1, Some(&Node { tells_stake, ..Node::alone(1, &[5], true) }));
        assert_eq!(member.restraint(), None);
    }
}

#[test]
fn a_single_node_does_not_serve_beside_an_older_program() {
    let older = Node { tells_stake: false, ..Node::alone(1, &[2], true) };
    for (has_data, due) in
        [(true, Some(Restraint::StillServing("n:1".to_owned()))), (false, outranked_by(1))]
    {
        let mut node = Node::alone(2, &[1], has_data);
        node.call(1, Some(&older));
        assert_eq!(node.restraint(), due);
    }
}

#[test]
fn only_a_recovered_node_ignores_a_cluster_that_has_a_member_at_its_address() {
    let old = Node::start(1, (&[2], &[]), Founding::Deliberate).with_members(&[2, 3]);
    let old = old.with_data(true);
    let (cluster, address, has_data) = (ClusterId(1), "n:1".to_owned(), Some(true));
    for (lists, founding, due) in [
        ((&[1][..], &[][..]), Founding::Deliberate, None),
        ((&[], &[1]), Founding::Deliberate, None),
        ((&[1], &[]), Founding::Alone, outranked_by(1)),
        ((&[], &[1]), Founding::Alone, Some(Restraint::MeantToJoin { cluster, address, has_data })),
    ] {
        let mut node = Node::start(2, lists, founding).with_data(true);
        node.call(1, Some(&old));
        assert_eq!(node.restraint(), due);
    }
}
