//! Simulates how nodes form a cluster. Messages can be late or lost, and nodes can restart. There
//! must never be more than one cluster, and the nodes must form one when all messages arrive.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;
use raft_core::internal::bootstrap::{
    Bootstrap, BootstrapDecision, Formation, Hello, Identity, NodeState, PROTOCOL_VERSION,
    PeerSpec, cluster_formed_by,
};
use raft_core::membership::{Member, Membership};
use raft_core::types::{ClusterId, NodeId, Time};

/// A machine with its disk and its running process.
struct Machine {
    identity: Identity,
    peers: Vec<PeerSpec>,
    bootstrap: Bootstrap,
    /// The cluster id and membership that are stored on its disk, if any.
    formation: Option<Formation>,
}

/// A hello request (`GET /raft/hello`, which asks a node for its identity and state) or its answer,
/// in transit. `restart_count` is how often the requester had restarted before it sent the request.
/// The simulation uses the count to drop answers that are meant for a process that has ended.
enum InFlight {
    Request { requester: usize, restart_count: u32, request_id: u64, address: String },
    Answer { requester: usize, restart_count: u32, request_id: u64, hello: Hello },
}

impl InFlight {
    fn requester(&self) -> usize {
        match self {
            InFlight::Request { requester, .. } | InFlight::Answer { requester, .. } => *requester,
        }
    }
}

struct World {
    now: Time,
    machines: Vec<Machine>,
    restart_counts: Vec<u32>,
    in_flight: Vec<InFlight>,
    last_node_id: u64,
    /// All clusters that were ever formed.
    all_formed_clusters: BTreeSet<ClusterId>,
}

fn peer_spec(address: &str) -> PeerSpec {
    address.parse().expect("the address is host:port")
}

fn identity(id: u64, node_number: usize) -> Identity {
    Identity {
        node_id: NodeId(id),
        name: format!("node{node_number}"),
        address: format!("host:800{node_number}"),
    }
}

/// The answer of a node that has no cluster yet, and would form one with `founders`.
fn fresh_hello(identity: &Identity, founders: &[Identity]) -> Hello {
    Hello {
        identity: identity.clone(),
        state: NodeState::Fresh { proposed_cluster: Some(cluster_formed_by(founders).cluster) },
        known_nodes: founders.to_vec(),
        peers: Vec::new(),
        protocol: PROTOCOL_VERSION,
        version: "0.0.0".to_owned(),
    }
}

fn identities(membership: &Membership) -> Vec<Identity> {
    let identity = |(node_id, member): (NodeId, &Member)| Identity {
        node_id,
        name: member.name.clone(),
        address: member.address.clone(),
    };
    membership.members().map(identity).collect()
}

fn new_bootstrap(identity: &Identity, peers: &[PeerSpec], now: Time) -> Bootstrap {
    Bootstrap::new(identity.clone(), peers.to_vec(), Duration::ZERO, "0.0.0", now)
}

impl World {
    /// Creates one machine for each list of peers. Their addresses are `host:8001`, `host:8002` ...
    fn new(peers: &[&[&str]]) -> World {
        let now = Time(1);
        let machine = |(machine_index, peers): (usize, &&[&str])| {
            let identity = identity(machine_index as u64 + 1, machine_index + 1);
            let peers: Vec<PeerSpec> = peers.iter().map(|address| peer_spec(address)).collect();
            let bootstrap = new_bootstrap(&identity, &peers, now);
            Machine { identity, peers, bootstrap, formation: None }
        };
        let machines: Vec<Machine> = peers.iter().enumerate().map(machine).collect();
        let restart_counts = vec![0; machines.len()];
        let (in_flight, all_formed_clusters) = (Vec::new(), BTreeSet::new());
        World { now, machines, restart_counts, in_flight, last_node_id: 100, all_formed_clusters }
    }

    fn three_machines() -> World {
        World::new(&[
            &["host:8002", "host:8003"],
            &["host:8001", "host:8003"],
            // This list has the first node twice, with different spellings. It must count once.
            &["host:8001", "alias:8001", "host:8002", "host:8003"],
        ])
    }

    /// Runs the timers of machine `machine_index`, and puts the requests that it sends in flight.
    fn wake(&mut self, machine_index: usize) {
        let machine = &mut self.machines[machine_index];
        if machine.formation.is_some() {
            return;
        }
        for request in machine.bootstrap.wake(self.now) {
            let (restart_count, address) = (self.restart_counts[machine_index], request.address);
            self.in_flight.push(InFlight::Request {
                requester: machine_index,
                restart_count,
                request_id: request.id,
                address,
            });
        }
    }

    /// The answer to `GET /raft/hello` at this address.
    fn hello_at(&self, address: &str) -> Hello {
        let address = address.replace("alias", "host");
        let mut machines = self.machines.iter();
        let machine = machines.find(|machine| machine.identity.address == address);
        let machine = machine.expect("every address has a machine");
        let mut hello = machine.bootstrap.hello();
        if let Some(formation) = &machine.formation {
            hello.state = NodeState::Formed { cluster: formation.cluster };
            hello.known_nodes = identities(&formation.membership);
        }
        hello
    }

    fn deliver(&mut self, message_index: usize) {
        match self.in_flight.swap_remove(message_index) {
            InFlight::Request { requester, restart_count, request_id, address } => {
                let hello = self.hello_at(&address);
                self.in_flight.push(InFlight::Answer {
                    requester,
                    restart_count,
                    request_id,
                    hello,
                });
            }
            InFlight::Answer { requester, restart_count, request_id, hello } => {
                if self.restart_counts[requester] == restart_count
                    && self.machines[requester].formation.is_none()
                {
                    self.machines[requester].bootstrap.handle_answer(
                        self.now,
                        request_id,
                        Ok(hello),
                    );
                }
            }
        }
    }

    /// If the machine has decided to form a cluster, or to adopt one that its peers have already
    /// formed with it, stores that cluster on the machine's disk.
    fn persist_decision(&mut self, machine_index: usize) {
        let machine = &mut self.machines[machine_index];
        if machine.formation.is_some() {
            return;
        }
        if let BootstrapDecision::Form(formation) | BootstrapDecision::AlreadyFormed(formation) =
            machine.bootstrap.decision()
        {
            self.all_formed_clusters.insert(formation.cluster);
            machine.formation = Some(formation.clone());
        }
    }

    /// Restarts the process with the same disk.
    fn restart(&mut self, machine_index: usize) {
        let machine = &mut self.machines[machine_index];
        machine.bootstrap = new_bootstrap(&machine.identity, &machine.peers, self.now);
        self.restart_counts[machine_index] += 1;
    }

    /// Replaces the disk by an empty one. A new node starts with the same address and name.
    fn wipe(&mut self, machine_index: usize) {
        self.last_node_id += 1;
        self.machines[machine_index].identity.node_id = NodeId(self.last_node_id);
        self.machines[machine_index].formation = None;
        self.restart(machine_index);
    }

    /// Runs for 20 simulated seconds. Delivers each message and stores each decision at once.
    fn settle(&mut self) {
        for _ in 0..100 {
            self.now = self.now + Duration::from_millis(200);
            for at in 0..self.machines.len() {
                self.wake(at);
            }
            while !self.in_flight.is_empty() {
                self.deliver(0);
            }
            for at in 0..self.machines.len() {
                self.persist_decision(at);
            }
        }
    }

    /// Adds the node of machine `new_machine` to the membership stored on machine `member_machine`.
    fn add_to_cluster(&mut self, member_machine: usize, new_machine: usize) {
        let identity = self.machines[new_machine].identity.clone();
        let formation =
            self.machines[member_machine].formation.as_mut().expect("it must be a member");
        let members = identities(&formation.membership).into_iter().chain([identity]);
        formation.membership = cluster_formed_by(&members.collect::<Vec<_>>()).membership;
    }

    /// The clusters that are currently stored on at least one disk.
    fn stored_clusters(&self) -> BTreeSet<ClusterId> {
        let formations = self.machines.iter().filter_map(|machine| machine.formation.as_ref());
        formations.map(|formation| formation.cluster).collect()
    }

    fn wait_reason(&self, machine_index: usize) -> &str {
        match self.machines[machine_index].bootstrap.decision() {
            BootstrapDecision::Wait(why) => why,
            other => panic!("the node is not waiting: {other:?}"),
        }
    }
}

#[test]
fn three_new_nodes_form_the_cluster_that_their_identities_determine() {
    let mut world = World::three_machines();
    world.settle();
    let founders: Vec<Identity> = world.machines.iter().map(|m| m.identity.clone()).collect();
    let expected = cluster_formed_by(&founders);
    for machine in &world.machines {
        assert_eq!(machine.formation.as_ref(), Some(&expected));
    }
    let reversed: Vec<Identity> = founders.into_iter().rev().collect();
    assert_eq!(cluster_formed_by(&reversed), expected, "the order of the set must not matter");
}

/// The cluster id that is computed from a given set of nodes must never change.
#[test]
fn the_cluster_id_of_a_set_of_nodes_never_changes() {
    let founders = [identity(1, 1), identity(2, 2), identity(3, 3)];
    assert_eq!(cluster_formed_by(&founders).cluster.to_string(), GOLDEN_CLUSTER_ID);
}
const GOLDEN_CLUSTER_ID: &str = "72e84c514234e149";

#[test]
fn a_longer_election_timeout_lets_a_peer_take_longer_to_answer() {
    let gives_up_after = |election_timeout| {
        let peers = vec![peer_spec("host:8002")];
        let mut bootstrap = Bootstrap::new(identity(1, 1), peers, Duration::ZERO, "test", Time(0))
            .with_election_timeout(Duration::from_millis(election_timeout));
        assert_eq!(bootstrap.wake(Time(0)).len(), 1);
        bootstrap.deadline().since(Time(0)).as_millis()
    };
    assert_eq!([150, 400, 3000].map(gives_up_after), [1000, 1000, 7500]);
}

#[test]
fn no_cluster_forms_before_all_nodes_have_answered() {
    let mut world = World::three_machines();
    for _ in 0..20 {
        world.now = world.now + Duration::from_millis(1500);
        for at in 0..2 {
            world.wake(at);
        }
        // The third machine is not running: requests to it are lost.
        world.in_flight.retain(
            |message| !matches!(message, InFlight::Request { address, .. } if address == "host:8003"),
        );
        while !world.in_flight.is_empty() {
            world.deliver(0);
        }
    }
    assert!(
        world.wait_reason(0).contains("host:8003 (no answer within 1 s)"),
        "{}",
        world.wait_reason(0)
    );
    world.settle();
    assert_eq!(world.stored_clusters().len(), 1);
}

/// A node that crashed before it stored its decision joins the cluster that the others have formed.
#[test]
fn a_node_that_crashed_early_adopts_the_cluster_of_the_others() {
    let mut world = World::three_machines();
    for _ in 0..10 {
        world.now = world.now + Duration::from_millis(200);
        (0..3).for_each(|at| world.wake(at));
        while !world.in_flight.is_empty() {
            world.deliver(0);
        }
    }
    world.persist_decision(0);
    world.persist_decision(1);
    world.restart(2);
    assert_eq!(world.machines[2].formation, None);
    world.now = world.now + Duration::from_millis(200);
    world.wake(2);
    while !world.in_flight.is_empty() {
        world.deliver(0);
    }
    assert!(matches!(world.machines[2].bootstrap.decision(), BootstrapDecision::AlreadyFormed(_)));
    world.persist_decision(2);
    assert_eq!(world.stored_clusters().len(), 1);
}

/// Pitfall 15 of `docs/raft.md`: a node with a wiped disk is a new node. It asks its old cluster to
/// add it, and joins only when it has been added.
#[test]
fn pitfall_15_a_wiped_node_joins_only_as_a_new_member() {
    let mut world = World::three_machines();
    world.settle();
    let cluster = *world.stored_clusters().first().expect("a cluster has formed");
    world.wipe(2);
    world.settle();
    assert_eq!(world.machines[2].bootstrap.member_to_ask(), Some("host:8001"));
    let now = world.now;
    world.machines[2].bootstrap.record_refusal(now, "another change is under way".to_owned());
    assert_eq!(world.machines[2].bootstrap.member_to_ask(), Some("host:8002"), "asks node2 next");
    let why = world.wait_reason(2).to_owned();
    for part in [&cluster.to_string(), "another change is under way"] {
        assert!(why.contains(part), "{why}");
    }
    assert_eq!(world.stored_clusters(), BTreeSet::from([cluster]));

    // The leader adds the new node to the cluster.
    world.add_to_cluster(0, 2);
    world.now = world.now + Duration::from_secs(1);
    world.wake(2);
    while !world.in_flight.is_empty() {
        world.deliver(0);
    }
    assert_eq!(world.machines[2].bootstrap.decision(), &BootstrapDecision::Join(cluster));
    assert_eq!(world.machines[2].bootstrap.member_to_ask(), None);
}

/// Two of three members have lost their disks, and list only each other in `--peers`. They do not
/// form a new cluster, because the surviving member contacts one of them during their initial wait
/// (`--form-after`).
#[test]
fn members_that_lost_their_disks_together_do_not_form_a_second_cluster() {
    let mut world = World::three_machines();
    world.settle();
    let cluster = *world.stored_clusters().first().expect("a cluster has formed");
    let form_after = Duration::from_secs(2);
    for (at, peer) in [(1, "host:8003"), (2, "host:8002")] {
        world.wipe(at);
        let (me, now) = (world.machines[at].identity.clone(), world.now);
        world.machines[at].bootstrap =
            Bootstrap::new(me, vec![peer_spec(peer)], form_after, "0", now);
    }
    let run_for = |world: &mut World, tenths_of_second: u32| {
        for _ in 0..tenths_of_second {
            world.now = world.now + Duration::from_millis(100);
            (0..3).for_each(|at| world.wake(at));
            while !world.in_flight.is_empty() {
                world.deliver(0);
            }
        }
    };
    let has_decided = |world: &World, at: usize| {
        !matches!(world.machines[at].bootstrap.decision(), BootstrapDecision::Wait(_))
    };
    run_for(&mut world, 15);
    assert!(!has_decided(&world, 1) && !has_decided(&world, 2), "both are in their initial wait");
    let now = world.now;
    world.machines[1].bootstrap.record_member_contact(now, peer_spec("host:8001"));
    run_for(&mut world, 50);
    assert!(!has_decided(&world, 1) && !has_decided(&world, 2), "both know that a cluster exists");
    assert_eq!(world.machines[1].bootstrap.member_to_ask(), Some("host:8001"));
    (1..3).for_each(|at| world.persist_decision(at));
    assert_eq!(world.stored_clusters(), BTreeSet::from([cluster]));

    // Without the contact from the surviving member, the two would have formed a cluster.
    for (at, peer) in [(1, "host:8003"), (2, "host:8002")] {
        let (me, now) = (world.machines[at].identity.clone(), world.now);
        world.machines[at].bootstrap =
            Bootstrap::new(me, vec![peer_spec(peer)], form_after, "0", now);
    }
    run_for(&mut world, 50);
    assert!(has_decided(&world, 1) && has_decided(&world, 2));
}

/// A power failure has damaged two of three members. Each starts as a new node and names both
/// others in `--peers`. The third member is not running.
#[test]
fn damaged_members_never_form_a_second_cluster() {
    let mut world = World::three_machines();
    world.settle();
    let cluster = *world.stored_clusters().first().expect("a cluster has formed");
    for (at, peers) in [(1, ["host:8001", "host:8003"]), (2, ["host:8001", "host:8002"])] {
        world.wipe(at);
        let (me, now) = (world.machines[at].identity.clone(), world.now);
        let bootstrap = Bootstrap::new(me, peers.map(peer_spec).to_vec(), Duration::ZERO, "0", now);
        world.machines[at].bootstrap = bootstrap.replacing_damaged_dir(format!("disk {at}"));
    }
    let run_with_unreachable = |world: &mut World, unreachable_address: &str| {
        for _ in 0..50 {
            world.now = world.now + Duration::from_millis(200);
            (1..3).for_each(|at| world.wake(at));
            world.in_flight.retain(|message| {
                !matches!(message, InFlight::Request { address, .. } if address == unreachable_address)
            });
            while !world.in_flight.is_empty() {
                world.deliver(0);
            }
        }
    };
    run_with_unreachable(&mut world, "host:8001");
    for at in [1, 2] {
        let why = world.wait_reason(at);
        let parts = [&format!("disk {at} is damaged"), "no member that has its data", "kv recover"];
        assert!(parts.iter().all(|part| why.contains(*part)), "{why}");
        assert_eq!(world.machines[at].bootstrap.member_to_ask(), None);
    }
    // Now every address is reachable. Like a wiped node, the two ask their old cluster to add them.
    run_with_unreachable(&mut world, "");
    for at in [1, 2] {
        assert_eq!(world.machines[at].bootstrap.member_to_ask(), Some("host:8001"));
        world.persist_decision(at);
    }
    assert_eq!(world.stored_clusters(), BTreeSet::from([cluster]));
}

/// A new node (one that was never a member) finds an existing cluster. If started with `--join`,
/// the node asks to be added. If started with `--peers`, it waits for an operator to add it.
#[test]
fn a_new_node_asks_to_be_added_only_if_started_with_join() {
    let mut world = World::new(&[&["host:8002"], &["host:8001"], &["host:8001"]]);
    world.machines[2].bootstrap = Bootstrap::join(
        world.machines[2].identity.clone(),
        vec![peer_spec("host:8001")],
        "0",
        Time(1),
    );
    let run_one_round = |world: &mut World| {
        world.now = world.now + Duration::from_secs(1);
        (0..3).for_each(|at| world.wake(at));
        while !world.in_flight.is_empty() {
            world.deliver(0);
        }
    };
    run_one_round(&mut world);
    assert_eq!(world.machines[2].bootstrap.member_to_ask(), None, "there is no cluster yet");
    for _ in 0..5 {
        run_one_round(&mut world);
        world.persist_decision(0);
        world.persist_decision(1);
    }
    let cluster = *world.stored_clusters().first().expect("two nodes formed a cluster");
    assert_eq!(world.machines[2].bootstrap.member_to_ask(), Some("host:8001"));

    // The restarted process uses `--peers` instead of `--join`.
    world.restart(2);
    run_one_round(&mut world);
    assert_eq!(world.machines[2].bootstrap.member_to_ask(), None);
    let why = world.wait_reason(2).to_owned();
    assert!(why.contains("kv member add node3 host:8003") && why.contains("--join"), "{why}");
    world.add_to_cluster(0, 2);
    run_one_round(&mut world);
    assert_eq!(world.machines[2].bootstrap.decision(), &BootstrapDecision::Join(cluster));
}

#[test]
fn two_nodes_with_the_same_name_are_reported_with_their_addresses() {
    let mut world = World::three_machines();
    world.machines[1].identity.name = "node1".to_owned();
    world.restart(1);
    world.settle();
    assert!(world.all_formed_clusters.is_empty());
    for at in 0..3 {
        let why = world.wait_reason(at);
        assert!(why.contains("two nodes are called node1"), "{why}");
        assert!(why.contains("host:8001") && why.contains("host:8002"), "{why}");
    }
}

#[test]
fn differing_peer_lists_are_reported_with_the_corrected_peers_flag() {
    let mut world =
        World::new(&[&["host:8002"], &["host:8001", "host:8003"], &["host:8001", "host:8002"]]);
    world.settle();
    assert!(world.all_formed_clusters.is_empty());
    let why = world.wait_reason(0);
    for part in [
        "different sets",
        "node1 (host:8001) would form with node1 (host:8001), node2 (host:8002)",
        "node2 (host:8002) with node1 (host:8001), node2 (host:8002), node3 (host:8003)",
        "start node1 with --peers host:8002,host:8003",
    ] {
        assert!(why.contains(part), "{part:?} is not in {why:?}");
    }
    assert!(world.wait_reason(1).contains("start node1 with --peers"), "{}", world.wait_reason(1));
}

#[test]
fn a_wrong_name_in_peers_is_reported() {
    let mut world = World::new(&[&["node3=host:8002"], &["node1=host:8001"]]);
    world.settle();
    assert!(world.all_formed_clusters.is_empty());
    assert!(world.wait_reason(0).contains("its own name is node2"), "{}", world.wait_reason(0));
}

#[test]
fn a_node_does_not_form_a_cluster_only_with_itself() {
    let mut world = World::new(&[&["host:8001", "alias:8001"]]);
    world.settle();
    assert!(world.wait_reason(0).contains("omit --peers"), "{}", world.wait_reason(0));
}

#[test]
fn no_cluster_forms_with_a_node_of_another_protocol() {
    let me = identity(1, 1);
    let mut bootstrap = new_bootstrap(&me, &[peer_spec("host:8002")], Time(1));
    let request = bootstrap.wake(Time(1)).remove(0);
    let other = identity(2, 2);
    let hello = Hello {
        protocol: PROTOCOL_VERSION + 1,
        version: "9.0.0".to_owned(),
        ..fresh_hello(&other, &[me, other.clone()])
    };
    bootstrap.handle_answer(Time(2), request.id, Ok(hello));
    assert!(matches!(bootstrap.decision(), BootstrapDecision::Wait(why) if why.contains("9.0.0")));
}

/// A node forms a cluster only after each peer has confirmed the set of founding members in an
/// answer. An answer counts as a confirmation only if the request has not timed out, and the node
/// already knew all founding members when it sent the request.
#[test]
fn answers_to_outdated_requests_are_ignored() {
    let (me, other) = (identity(1, 1), identity(2, 2));
    let founders = [me.clone(), other.clone()];
    let (cluster, confirming_hello) =
        (cluster_formed_by(&founders).cluster, fresh_hello(&other, &founders));
    let mut bootstrap = new_bootstrap(&me, &[peer_spec("host:8002")], Time(1));
    let first_request = bootstrap.wake(Time(1)).remove(0);
    bootstrap.handle_answer(Time(2), first_request.id, Ok(confirming_hello.clone()));
    assert!(
        matches!(bootstrap.decision(), BootstrapDecision::Wait(_)),
        "an answer to a request sent before all nodes were known must be ignored"
    );

    let second_request = bootstrap.wake(Time(3)).remove(0);
    let after_timeout = Time(3) + Duration::from_secs(2);
    let new_requests = bootstrap.wake(after_timeout);
    bootstrap.handle_answer(after_timeout, second_request.id, Ok(confirming_hello.clone()));
    assert!(
        matches!(bootstrap.decision(), BootstrapDecision::Wait(_)),
        "an answer to a request that has timed out must be ignored"
    );
    let third_request = new_requests.into_iter().next().expect("the node sends a new request");
    bootstrap.handle_answer(after_timeout, third_request.id, Ok(confirming_hello));
    assert!(matches!(bootstrap.decision(), BootstrapDecision::Form(f) if f.cluster == cluster));
}

#[test]
fn there_is_one_request_per_address_at_a_time() {
    let mut bootstrap =
        new_bootstrap(&identity(1, 1), &[peer_spec("host:8002"), peer_spec("host:8002")], Time(1));
    assert_eq!(bootstrap.wake(Time(1)).len(), 1);
    assert_eq!(bootstrap.wake(Time(2)).len(), 0);
    let later = Time(1) + Duration::from_millis(999);
    assert_eq!(bootstrap.wake(later).len(), 0);
    assert_eq!(bootstrap.deadline(), Time(1) + Duration::from_secs(1));
    assert_eq!(bootstrap.wake(Time(1) + Duration::from_secs(1)).len(), 1);
}

fn read_hello(json: &str) -> Result<Hello, String> {
    let hello: Hello = serde_json::from_str(json).map_err(|error| error.to_string())?;
    hello.check().map(|()| hello)
}

#[test]
fn hellos_round_trip_through_json_and_invalid_ones_are_refused() {
    for state in [
        NodeState::Fresh { proposed_cluster: None },
        NodeState::Fresh { proposed_cluster: Some(ClusterId(u64::MAX)) },
        NodeState::Formed { cluster: ClusterId(1) },
    ] {
        let hello = Hello {
            state,
            peers: vec!["localhost:8002".to_owned()],
            ..fresh_hello(&identity(u64::MAX, 1), &[identity(2, 2)])
        };
        let json = serde_json::to_string(&hello).expect("a hello can be serialized");
        assert_eq!(read_hello(&json), Ok(hello));
    }
    let valid_json = r#"{"node_id":"0000000000000001","name":"node1","address":"host:8001",
        "state":"fresh","digest":null,"set":[],"peers":[],"protocol":1,"version":"0.1.0"}"#;
    read_hello(valid_json).expect("a valid hello");
    for (from, to) in [
        ("\"0000000000000001\"", "\"+1\""),
        ("\"0000000000000001\"", "1"),
        ("\"node1\"", "\"\""),
        ("fresh", "formed"),
        ("fresh", "rotten"),
        ("\"peers\":[]", "\"peers\":7"),
        ("}", ""),
    ] {
        let broken = valid_json.replace(from, to);
        assert_ne!(broken, valid_json);
        read_hello(&broken).expect_err(&broken);
    }
}

/// A random event while three nodes form a cluster.
#[derive(Clone, Debug)]
enum Event {
    Wake(usize),
    /// Delivers a random request or answer, so that messages can overtake each other.
    Deliver(prop::sample::Index),
    /// Like `Deliver`, but skips the requests of the given machine and the answers to them. That
    /// machine falls behind, so the other machines can decide first.
    DeliverExceptFor(usize, prop::sample::Index),
    Lose(prop::sample::Index),
    AdvanceTime(u64),
    Persist(usize),
    Restart(usize),
    Wipe(usize),
}

fn any_events(with_wipes: bool) -> impl Strategy<Value = Vec<Event>> {
    (0..3usize)
        .prop_flat_map(move |slow_machine| any_events_with_slow_machine(slow_machine, with_wipes))
}

fn any_events_with_slow_machine(
    slow_machine: usize,
    with_wipes: bool,
) -> impl Strategy<Value = Vec<Event>> {
    let deliver_except_for_slow = move |which| Event::DeliverExceptFor(slow_machine, which);
    let event = prop_oneof![
        6 => (0..3usize).prop_map(Event::Wake),
        2 => any::<prop::sample::Index>().prop_map(Event::Deliver),
        20 => any::<prop::sample::Index>().prop_map(deliver_except_for_slow),
        1 => any::<prop::sample::Index>().prop_map(Event::Lose),
        4 => (1..300u64).prop_map(Event::AdvanceTime),
        2 => (0..3usize).prop_map(Event::Persist),
        1 => (0..3usize).prop_map(Event::Restart),
        u32::from(with_wipes) => (0..3usize).prop_map(Event::Wipe),
    ];
    prop::collection::vec(event, 0..300)
}

impl World {
    fn handle(&mut self, event: &Event) {
        match event {
            Event::Wake(at) => self.wake(*at),
            Event::Deliver(which) if !self.in_flight.is_empty() => {
                self.deliver(which.index(self.in_flight.len()));
            }
            Event::DeliverExceptFor(slow_machine, which) => {
                let deliverable: Vec<usize> = (0..self.in_flight.len())
                    .filter(|index| self.in_flight[*index].requester() != *slow_machine)
                    .collect();
                if !deliverable.is_empty() {
                    self.deliver(deliverable[which.index(deliverable.len())]);
                }
            }
            Event::Lose(which) if !self.in_flight.is_empty() => {
                self.in_flight.swap_remove(which.index(self.in_flight.len()));
            }
            Event::Deliver(_) | Event::Lose(_) => {}
            Event::AdvanceTime(millis) => self.now = self.now + Duration::from_millis(*millis),
            Event::Persist(at) => self.persist_decision(*at),
            Event::Restart(at) => self.restart(*at),
            Event::Wipe(at) => self.wipe(*at),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::case_count(1500)))]

    /// With late and lost messages and restarts, all nodes end up in one cluster.
    #[test]
    fn late_messages_and_restarts_lead_to_one_cluster(events in any_events(false)) {
        let mut world = World::three_machines();
        for event in &events {
            world.handle(event);
            prop_assert!(world.all_formed_clusters.len() <= 1, "two clusters: {:?}", world.all_formed_clusters);
        }
        world.settle();
        prop_assert_eq!(world.all_formed_clusters.len(), 1);
        prop_assert!(world.machines.iter().all(|machine| machine.formation.is_some()));
    }

    /// Even if disks are lost as well, there is never more than one cluster at a time, and a node
    /// stores a cluster only if the node is a member of it.
    #[test]
    fn lost_disks_never_make_a_second_cluster(events in any_events(true)) {
        let mut world = World::three_machines();
        for event in &events {
            world.handle(event);
            prop_assert!(world.stored_clusters().len() <= 1, "there are two clusters");
            for machine in world.machines.iter() {
                let id = machine.identity.node_id;
                let is_member_or_unformed = machine.formation.as_ref().is_none_or(|f| f.membership.is_voter(id));
                prop_assert!(is_member_or_unformed, "a node is in a cluster without being a member");
            }
        }
    }
}

/// Nodes that are all started with `--join` would wait forever. So each reports that one node must
/// be started without that flag.
#[test]
fn a_joining_node_reports_that_no_cluster_exists_yet() {
    let identity = |id: u64| Identity {
        node_id: NodeId(id),
        name: format!("node{id}"),
        address: format!("n{id}:1"),
    };
    let members = vec!["n2:1".parse().unwrap()];
    let mut bootstrap = Bootstrap::join(identity(1), members, "0.1.0", Time(0));
    let wait_reason = |bootstrap: &Bootstrap| match bootstrap.decision() {
        BootstrapDecision::Wait(why) => why.clone(),
        decided => panic!("{decided:?}"),
    };
    assert!(
        wait_reason(&bootstrap).contains("no other node answers"),
        "{}",
        wait_reason(&bootstrap)
    );
    let hello = Bootstrap::join(identity(2), Vec::new(), "0.1.0", Time(0)).hello();
    let request_id = bootstrap.wake(Time(0)).remove(0).id;
    bootstrap.handle_answer(Time(0), request_id, Ok(hello));
    let expected = "start exactly one node without --join, which forms the cluster (also waiting: \
                    node2 (n2:1))";
    assert!(wait_reason(&bootstrap).ends_with(expected), "{}", wait_reason(&bootstrap));
}

/// Regression: the error blamed `--peers` even when the wrong name came from `--join`.
#[test]
fn a_wrong_name_in_join_is_blamed_on_the_join_flag() {
    let identity = |id: u64| Identity {
        node_id: NodeId(id),
        name: format!("node{id}"),
        address: format!("n{id}:1"),
    };
    let members = vec!["node3=n2:1".parse().unwrap()];
    let mut bootstrap = Bootstrap::join(identity(1), members, "0.1.0", Time(0));
    let cluster = cluster_formed_by(&[identity(2)]).cluster;
    let fresh = Bootstrap::join(identity(2), Vec::new(), "0.1.0", Time(0)).hello();
    let hello = Hello { state: NodeState::Formed { cluster }, ..fresh };
    let request_id = bootstrap.wake(Time(0)).remove(0).id;
    bootstrap.handle_answer(Time(0), request_id, Ok(hello));
    let BootstrapDecision::Wait(why) = bootstrap.decision() else { panic!("the node must wait") };
    assert!(why.starts_with("--join gives the node at n2:1 the name node3"), "{why}");
}
