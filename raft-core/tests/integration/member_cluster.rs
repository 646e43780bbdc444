//! Members that were started with `Node::open_member`, in one process: they form a cluster, join,
//! change addresses, recover from a lost disk, and leave. Commands that are submitted at any of
//! them are applied at most once.

use std::collections::BTreeSet;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use raft_core::message::Message;
use raft_core::node::{Discovery, RemoveError};
use raft_core::prelude::*;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::transport::{Endpoint, InMemoryTransport, MemberTransport, RequestError, Transport};

use crate::node_support::{Ledger, TIMEOUT, ledger, options, wait_until};

const THREE: [&str; 3] = ["a:1", "b:1", "c:1"];

struct Machine {
    address: &'static str,
    disk: SimulatedDisk,
    node: Node<Ledger>,
}

/// Changes the options for tests: no wait before forming, and the node settings of `node_support`.
fn with_test_timeouts(member: MemberOptions) -> MemberOptions {
    let node = NodeOptions { request_timeout: TIMEOUT, ..options() };
    MemberOptions { form_after: Some(Duration::ZERO), join_timeout: TIMEOUT, node, ..member }
}

fn try_start(
    network: &InMemoryNetwork,
    address: &'static str,
    disk: SimulatedDisk,
    options: MemberOptions,
) -> Result<Machine, OpenError> {
    let node = Node::open_member_on(
        Arc::new(disk.clone()),
        options,
        Ledger::default(),
        network.bind(address),
    )?;
    Ok(Machine { address, disk, node })
}

fn start_new(network: &InMemoryNetwork, address: &'static str, options: MemberOptions) -> Machine {
    try_start(network, address, SimulatedDisk::default(), options).unwrap()
}

/// Starts three members and returns them once they have applied the command `first`. The leader is
/// the last one.
fn start_three(network: &InMemoryNetwork, options: &MemberOptions) -> Vec<Machine> {
    let mut machines: Vec<Machine> = thread::scope(|scope| {
        let starting =
            THREE.map(|address| scope.spawn(move || start_new(network, address, options.clone())));
        starting.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    assert_eq!(machines[0].node.submit_bytes("first").wait(), Ok(1));
    machines.iter().for_each(|it| assert_eq!(ledger(&it.node), "first"));
    machines.sort_by_key(|it| it.node.status().is_leader());
    machines
}

fn wait_for_voters(node: &Handle<Ledger>, voters: &[&Machine]) {
    let wanted: BTreeSet<_> = voters.iter().map(|it| (it.node.id(), it.address)).collect();
    wait_until(node, |status| {
        let members = &status.core.committed_membership;
        let voters =
            members.voters().iter().map(|id| (*id, &*members.member(*id).unwrap().address));
        !members.is_joint() && voters.collect::<BTreeSet<_>>() == wanted
    });
}

#[test]
fn commands_of_all_members_are_applied_once_while_the_leader_is_cut_off() {
    let network = InMemoryNetwork::new();
    let machines = start_three(&network, &with_test_timeouts(MemberOptions::form(THREE)));
    let submit = |number: usize| {
        (number.to_string(), machines[number % 3].node.submit_bytes(number.to_string()))
    };
    let mut submitted: Vec<_> = (0..300).map(submit).collect();
    let old_leader = &machines[2].node;
    network.isolate(old_leader.id());
    submitted.extend((300..600).map(submit));
    // The next leader overwrites what the old one has appended since it was isolated.
    assert!(machines[0].node.submit_bytes("new leader").wait().is_ok());
    network.heal();
    let results: Vec<_> = submitted.into_iter().map(|(command, it)| (command, it.wait())).collect();
    let commands = old_leader.read(|ledger| ledger.commands.clone()).wait().unwrap();
    assert_eq!(
        commands.iter().collect::<BTreeSet<_>>().len(),
        commands.len(),
        "a command was applied twice"
    );
    for (number, (command, result)) in results.into_iter().enumerate() {
        match result {
            Ok(reply) => assert_eq!(commands[reply - 1], command),
            // A follower may have forwarded the command to the old leader just as it was cut off.
            Err(SubmitError::Unknown(_)) if number % 3 != 2 => {}
            Err(error) => panic!("{command}: {error}"),
        }
    }
}

#[test]
fn a_submission_tells_its_position_and_whether_it_may_still_be_applied() {
    let network = InMemoryNetwork::new();
    let mut options = with_test_timeouts(MemberOptions::form(THREE));
    options.node.config.entry_bytes_max = 10;
    let mut machines = start_three(&network, &options);
    let too_large = machines[0].node.submit_bytes("eleven bytes").wait();
    assert!(matches!(too_large, Err(SubmitError::NotApplied(ProposalRefusal::TooLarge { .. }))));
    let mut submission = machines[0].node.submit_bytes("second");
    let at = submission.wait_until_appended().unwrap();
    assert_eq!(submission.wait_timeout(TIMEOUT), Some(Ok(2)));
    assert_eq!(submission.stage(), Stage::Applied(at));

    let Machine { address, disk, node } = machines.remove(0);
    drop((node, machines));
    options.node.request_timeout = Duration::from_millis(50);
    let alone = try_start(&network, address, disk, options).unwrap().node;
    let refused = SubmitError::NotApplied(ProposalRefusal::Deadline);
    assert_eq!(alone.submit_bytes("third").wait(), Err(refused));
    assert_eq!(alone.read(|_| ()).wait(), Err(ReadRefusal::Deadline));
}

/// The first node rejoins after losing its disk. Its options list no other node, so it would form a
/// new, empty cluster if the other members did not send it hello requests.
#[test]
fn one_node_grows_to_three_and_the_first_heals_after_losing_its_disk() {
    let network = InMemoryNetwork::new();
    let a = start_new(&network, "a:1", with_test_timeouts(MemberOptions::form(["a:1"])));
    assert_eq!(a.node.submit_bytes("first").wait(), Ok(1));
    a.node.snapshot_now().wait().unwrap();
    let b = start_new(&network, "b:1", with_test_timeouts(MemberOptions::join(["a:1"])));
    let c = start_new(&network, "c:1", with_test_timeouts(MemberOptions::join(["b:1"])));
    wait_for_voters(&c.node, &[&a, &b, &c]);
    let old = a.node.id();
    drop(a);
    let long_wait_options = MemberOptions {
        form_after: Some(TIMEOUT),
        ..with_test_timeouts(MemberOptions::form(["a:1"]))
    };
    let a = start_new(&network, "a:1", long_wait_options);
    let members = a.node.status().core.committed_membership.clone();
    assert!(members.is_voter(a.node.id()) && !members.contains(old), "{members}");
    assert_eq!(ledger(&a.node), "first");
}

#[test]
fn a_directory_of_a_single_node_becomes_the_first_member() {
    let (dir, network) = (tempfile::tempdir().unwrap(), InMemoryNetwork::new());
    let single = Node::open(dir.path(), Ledger::default()).unwrap();
    assert_eq!(single.submit_bytes("first").wait(), Ok(1));
    single.stop().unwrap();
    let options = with_test_timeouts(MemberOptions::form(["a:1"]));
    let a = Node::open_member(dir.path(), options, Ledger::default(), network.bind("a:1")).unwrap();
    let as_reader = MemberOptions::new(Discovery::JoinAsReader(vec!["a:1".to_owned()]));
    let reader = start_new(&network, "b:1", with_test_timeouts(as_reader));
    assert_eq!(reader.node.submit_bytes("second").wait(), Ok(2));
    let members = a.status().core.membership.clone();
    assert_eq!(members.learners()[&reader.node.id()], raft_core::membership::LearnerGoal::Reader);
    wait_until(&a, |status| status.core.membership.member(a.id()).unwrap().address == "a:1");
}

#[test]
fn members_that_have_all_moved_find_each_other() {
    let network = InMemoryNetwork::new();
    let machines = start_three(&network, &with_test_timeouts(MemberOptions::form(THREE)));
    let disks: Vec<SimulatedDisk> = machines.into_iter().map(|it| it.disk).collect();
    let moved = ["x:1", "y:1", "z:1"];
    let restart = |(disk, address)| {
        try_start(&network, address, disk, with_test_timeouts(MemberOptions::form(moved))).unwrap()
    };
    let machines: Vec<Machine> = disks.into_iter().zip(moved).map(restart).collect();
    wait_for_voters(&machines[0].node, &machines.iter().collect::<Vec<_>>());
    assert_eq!(ledger(&machines[1].node), "first");
}

#[test]
fn any_member_can_remove_another_if_a_majority_stays_reachable() {
    let network = InMemoryNetwork::new();
    let mut machines = start_three(&network, &with_test_timeouts(MemberOptions::form(THREE)));
    let dead = machines.remove(0).node.id();
    let (follower, leader) = (&machines[0], &machines[1]);
    let refused = follower.node.remove_member(leader.node.id());
    assert!(
        matches!(&refused, Err(RemoveError::Refused(why)) if why.contains("1 of 2")),
        "{refused:?}"
    );
    follower.node.remove_member(dead).unwrap();
    follower.node.remove_member(leader.node.id()).unwrap();
    wait_for_voters(&follower.node, &[follower]);
    assert_eq!(follower.node.submit_bytes("second").wait(), Ok(2));
}

#[test]
fn a_node_that_finds_no_cluster_says_what_to_do() {
    let network = InMemoryNetwork::new();
    let error = |address, options: MemberOptions| {
        let options = MemberOptions { join_timeout: Duration::from_millis(300), ..options };
        try_start(&network, address, SimulatedDisk::default(), options).err().unwrap().to_string()
    };
    for (address, options, expected) in [
        ("a:1", MemberOptions::form(THREE), "waiting for b:1"),
        ("a:1", MemberOptions::join(["b:1"]), "at the address of MemberOptions::join (b:1)"),
        ("a:1", MemberOptions::join(["a:1"]), "cannot join itself"),
        ("a:1", MemberOptions::form(["b"]), "neither host:port"),
        ("a:1", MemberOptions::form(["b:1", "B:1"]), "an address twice"),
        ("a:1", MemberOptions::form([""; 0]), "list 1 to 64 member addresses"),
        ("a", MemberOptions::form(THREE), "neither host:port"),
    ] {
        let error = error(address, options);
        assert!(error.contains(expected), "{error}");
    }
}

/// A transport whose requests to `b:1` hang while `hang` is locked. Each request to `c:1` is
/// signalled on `calls_to_c`.
#[derive(Clone)]
struct HangingTransport {
    inner: InMemoryTransport,
    hang: Arc<Mutex<()>>,
    calls_to_c: Sender<()>,
}

impl Transport for HangingTransport {
    fn send(&mut self, messages: Vec<Message>) {
        self.inner.send(messages);
    }
}

impl MemberTransport for HangingTransport {
    fn address(&self) -> String {
        self.inner.address()
    }

    fn listen(&self, node: Arc<dyn Endpoint>) -> std::io::Result<()> {
        self.inner.listen(node)
    }

    fn request(&self, to: &str, request: Bytes, timeout: Duration) -> Result<Bytes, RequestError> {
        match to {
            "b:1" => drop(self.hang.lock()),
            _ => drop(self.calls_to_c.send(())),
        }
        self.inner.request(to, request, timeout)
    }

    fn close(&self) {
        self.inner.close();
    }
}

/// Regression: members send hello requests to silent peers in rounds, and each round used to wait
/// for its slowest request. A node that had lost its disk could start between two rounds, hear from
/// nobody, and form a second cluster.
#[test]
fn a_hanging_request_does_not_delay_requests_to_other_members() {
    let (network, options) =
        (InMemoryNetwork::new(), with_test_timeouts(MemberOptions::form(THREE)));
    let machines = start_three(&network, &options);
    let disk = machines.iter().find(|it| it.address == "a:1").unwrap().disk.clone();
    drop(machines);

    let (hang, (calls_to_c, calls)) = (Arc::<Mutex<()>>::default(), channel());
    let transport =
        HangingTransport { inner: network.bind("a:1"), hang: Arc::clone(&hang), calls_to_c };
    let hang_guard = hang.lock().unwrap();
    let node = Node::open_member_on(Arc::new(disk), options, Ledger::default(), transport).unwrap();
    let are_calls_repeated = (0..3).all(|_| calls.recv_timeout(TIMEOUT).is_ok());
    drop(hang_guard);
    assert!(are_calls_repeated);
    node.stop().unwrap();
}
