//! Tests of several nodes in one process that are started with `Node::open_member`. They form a
//! cluster, join, change addresses, recover from a lost disk, and leave. A command is applied at
//! most once, whichever node it is submitted to.

use std::collections::BTreeSet;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use raft_core::internal::trust::load_acknowledged;
use raft_core::message::Message;
use raft_core::node::{Discovery, RemoveError};
use raft_core::prelude::*;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::transport::{Endpoint, InMemoryTransport, MemberTransport, RequestError, Transport};

use crate::node_support::{CommandList, TIMEOUT, applied_commands, options, wait_until};

const THREE_ADDRESSES: [&str; 3] = ["a:1", "b:1", "c:1"];

struct Machine {
    address: &'static str,
    disk: SimulatedDisk,
    node: Node<CommandList>,
}

/// Adapts options to the tests: the node forms a cluster without waiting, and uses the node
/// settings and the timeout of `node_support`.
fn with_test_settings(member_options: MemberOptions) -> MemberOptions {
    let node_options = NodeOptions { request_timeout: TIMEOUT, ..options() };
    MemberOptions {
        form_after: Some(Duration::ZERO),
        join_timeout: TIMEOUT,
        node: node_options,
        ..member_options
    }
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
        CommandList::default(),
        network.bind(address),
    )?;
    Ok(Machine { address, disk, node })
}

fn start_new(network: &InMemoryNetwork, address: &'static str, options: MemberOptions) -> Machine {
    try_start(network, address, SimulatedDisk::default(), options).unwrap()
}

/// Starts three members and returns them once they have applied the command `first`. The leader is
/// last in the returned list.
fn start_three(network: &InMemoryNetwork, options: &MemberOptions) -> Vec<Machine> {
    let mut machines: Vec<Machine> = thread::scope(|scope| {
        let start_threads = THREE_ADDRESSES
            .map(|address| scope.spawn(move || start_new(network, address, options.clone())));
        start_threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    assert_eq!(machines[0].node.submit_bytes("first").wait(), Ok(1));
    machines.iter().for_each(|it| assert_eq!(applied_commands(&it.node), "first"));
    machines.sort_by_key(|it| it.node.status().is_leader());
    machines
}

fn wait_for_voters(node: &Handle<CommandList>, voters: &[&Machine]) {
    let expected_voters: BTreeSet<_> = voters.iter().map(|it| (it.node.id(), it.address)).collect();
    wait_until(node, |status| {
        let membership = &status.core.committed_membership;
        let voters =
            membership.voters().iter().map(|id| (*id, &*membership.member(*id).unwrap().address));
        !membership.is_joint() && voters.collect::<BTreeSet<_>>() == expected_voters
    });
}

#[test]
fn commands_of_all_members_are_applied_once_while_the_leader_is_cut_off() {
    let network = InMemoryNetwork::new();
    let machines = start_three(&network, &with_test_settings(MemberOptions::form(THREE_ADDRESSES)));
    let submit = |number: usize| {
        (number.to_string(), machines[number % 3].node.submit_bytes(number.to_string()))
    };
    let mut submitted: Vec<_> = (0..300).map(submit).collect();
    let old_leader = &machines[2].node;
    network.isolate(old_leader.id());
    submitted.extend((300..600).map(submit));
    // The next leader overwrites the entries that the old leader has appended in isolation.
    assert!(machines[0].node.submit_bytes("new leader").wait().is_ok());
    network.heal();
    let results: Vec<_> = submitted.into_iter().map(|(command, it)| (command, it.wait())).collect();
    let commands = old_leader.read(|list| list.commands.clone()).wait().unwrap();
    assert_eq!(
        commands.iter().collect::<BTreeSet<_>>().len(),
        commands.len(),
        "a command was applied twice"
    );
    for (number, (command, result)) in results.into_iter().enumerate() {
        match result {
            // The reply is the command's position among the applied commands, counted from 1.
            Ok(reply) => assert_eq!(commands[reply - 1], command),
            // An unknown outcome is allowed only on a follower (machine 0 or 1), which might have
            // forwarded the command just as the old leader was cut off.
            Err(SubmitError::Unknown(_)) if number % 3 != 2 => {}
            Err(error) => panic!("{command}: {error}"),
        }
    }
}

#[test]
fn a_submission_reports_its_log_position_or_why_it_was_not_applied() {
    let network = InMemoryNetwork::new();
    let mut options = with_test_settings(MemberOptions::form(THREE_ADDRESSES));
    options.node.config.entry_bytes_max = 10;
    let mut machines = start_three(&network, &options);
    let too_large = machines[0].node.submit_bytes("eleven bytes").wait();
    assert!(matches!(too_large, Err(SubmitError::NotApplied(ProposalRefusal::TooLarge { .. }))));
    let mut submission = machines[0].node.submit_bytes("second");
    let position = submission.wait_until_appended().unwrap();
    assert_eq!(submission.wait_timeout(TIMEOUT), Some(Ok(2)));
    assert_eq!(submission.stage(), SubmissionStage::Applied(position));

    let Machine { address, disk, node } = machines.remove(0);
    drop((node, machines));
    options.node.request_timeout = Duration::from_millis(50);
    let lone_node = try_start(&network, address, disk, options).unwrap().node;
    let deadline_error = SubmitError::NotApplied(ProposalRefusal::Deadline);
    assert_eq!(lone_node.submit_bytes("third").wait(), Err(deadline_error));
    assert_eq!(lone_node.read(|_| ()).wait(), Err(ReadRefusal::Deadline));
}

/// The first node rejoins after losing its disk. Its options list no other node, so it would form a
/// new, empty cluster on its own. The other members prevent that: they send it hello requests,
/// which tell it that the cluster exists.
#[test]
fn one_node_grows_to_three_and_the_first_rejoins_after_losing_its_disk() {
    let network = InMemoryNetwork::new();
    let a = start_new(&network, "a:1", with_test_settings(MemberOptions::form(["a:1"])));
    assert_eq!(a.node.submit_bytes("first").wait(), Ok(1));
    a.node.snapshot_now().wait().unwrap();
    let b = start_new(&network, "b:1", with_test_settings(MemberOptions::join(["a:1"])));
    let c = start_new(&network, "c:1", with_test_settings(MemberOptions::join(["b:1"])));
    wait_for_voters(&c.node, &[&a, &b, &c]);
    let old_id = a.node.id();
    drop(a);
    let long_wait_options = MemberOptions {
        form_after: Some(TIMEOUT),
        ..with_test_settings(MemberOptions::form(["a:1"]))
    };
    let a = start_new(&network, "a:1", long_wait_options);
    let membership = a.node.status().core.committed_membership.clone();
    assert!(membership.is_voter(a.node.id()) && !membership.contains(old_id), "{membership}");
    assert_eq!(applied_commands(&a.node), "first");
}

#[test]
fn a_joining_node_says_what_it_waits_for_until_it_votes() {
    let network = InMemoryNetwork::new();
    let join = || with_test_settings(MemberOptions::join(["a:1"]));
    let (disk, mut a) = (Arc::new(SimulatedDisk::default()), None);
    let on_progress = |standing: &Standing| {
        if standing.to_string().contains("no other node answers") && a.is_none() {
            a = Some(start_new(&network, "a:1", with_test_settings(MemberOptions::form(["a:1"]))));
        }
    };
    let (state, transport) = (CommandList::default(), network.bind("b:1"));
    let b =
        Node::open_member_on_with_progress(disk, join(), state, transport, on_progress).unwrap();
    wait_until(&b, |_| b.wait_until_voter(Duration::ZERO) == Err(Standing::WaitingForThirdNode));
    let c = start_new(&network, "c:1", join());
    assert_eq!((b.wait_until_voter(TIMEOUT), c.node.wait_until_voter(TIMEOUT)), (Ok(()), Ok(())));
    let discovery = Discovery::JoinAsReadReplica(vec!["a:1".to_owned()]);
    let d = start_new(&network, "d:1", MemberOptions { discovery, ..join() });
    assert_eq!(d.node.wait_until_voter(Duration::MAX), Err(Standing::ReadReplica));
}

#[test]
fn a_standalone_node_can_reopen_as_the_first_member_of_a_cluster() {
    let (dir, network) = (tempfile::tempdir().unwrap(), InMemoryNetwork::new());
    let single = Node::open(dir.path(), CommandList::default()).unwrap();
    assert_eq!(single.submit_bytes("first").wait(), Ok(1));
    single.stop().unwrap();
    let options = with_test_settings(MemberOptions::form(["a:1"]));
    let a = Node::open_member(dir.path(), options, CommandList::default(), network.bind("a:1"))
        .unwrap();
    let reader_options = MemberOptions::new(Discovery::JoinAsReadReplica(vec!["a:1".to_owned()]));
    let reader = start_new(&network, "b:1", with_test_settings(reader_options));
    assert_eq!(reader.node.submit_bytes("second").wait(), Ok(2));
    let membership = a.status().core.membership.clone();
    assert_eq!(
        membership.learners()[&reader.node.id()],
        raft_core::membership::LearnerGoal::Reader
    );
    wait_until(&a, |status| status.core.membership.member(a.id()).unwrap().address == "a:1");
}

#[test]
fn members_find_each_other_after_all_addresses_have_changed() {
    let network = InMemoryNetwork::new();
    let machines = start_three(&network, &with_test_settings(MemberOptions::form(THREE_ADDRESSES)));
    let disks: Vec<SimulatedDisk> = machines.into_iter().map(|it| it.disk).collect();
    let new_addresses = ["x:1", "y:1", "z:1"];
    let restart = |(disk, address)| {
        try_start(&network, address, disk, with_test_settings(MemberOptions::form(new_addresses)))
            .unwrap()
    };
    let machines: Vec<Machine> = disks.into_iter().zip(new_addresses).map(restart).collect();
    wait_for_voters(&machines[0].node, &machines.iter().collect::<Vec<_>>());
    assert_eq!(applied_commands(&machines[1].node), "first");
}

#[test]
fn any_member_can_remove_another_if_a_majority_stays_reachable() {
    let network = InMemoryNetwork::new();
    let mut machines =
        start_three(&network, &with_test_settings(MemberOptions::form(THREE_ADDRESSES)));
    let dead_id = machines.remove(0).node.id();
    let (follower, leader) = (&machines[0], &machines[1]);
    let result = follower.node.remove_member(leader.node.id());
    assert!(
        matches!(&result, Err(RemoveError::Refused(why)) if why.contains("1 of 2")),
        "{result:?}"
    );
    follower.node.remove_member(dead_id).unwrap();
    follower.node.remove_member(leader.node.id()).unwrap();
    wait_for_voters(&follower.node, &[follower]);
    assert_eq!(follower.node.submit_bytes("second").wait(), Ok(2));
}

#[test]
fn a_node_that_finds_no_cluster_says_what_to_do() {
    let network = InMemoryNetwork::new();
    let start_error = |address, options: MemberOptions| {
        let options = MemberOptions { join_timeout: Duration::from_millis(300), ..options };
        try_start(&network, address, SimulatedDisk::default(), options).err().unwrap().to_string()
    };
    for (address, options, expected) in [
        ("a:1", MemberOptions::form(THREE_ADDRESSES), "waiting for b:1"),
        ("a:1", MemberOptions::join(["b:1"]), "at the address of MemberOptions::join (b:1"),
        ("a:1", MemberOptions::join(["a:1"]), "cannot join itself"),
        ("a:1", MemberOptions::form(["b"]), "neither host:port"),
        ("a:1", MemberOptions::form(["b:1", "B:1"]), "an address twice"),
        ("a:1", MemberOptions::form([""; 0]), "list 1 to 64 member addresses"),
        ("a", MemberOptions::form(THREE_ADDRESSES), "neither host:port"),
    ] {
        let error = start_error(address, options);
        assert!(error.contains(expected), "{error}");
    }
}

/// A transport whose requests to `b:1` hang while `hang_lock` is locked. Each request to `c:1` is
/// signalled on `request_to_c_sender`.
#[derive(Clone)]
struct HangingTransport {
    inner: InMemoryTransport,
    hang_lock: Arc<Mutex<()>>,
    request_to_c_sender: Sender<()>,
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
            "b:1" => drop(self.hang_lock.lock()),
            _ => drop(self.request_to_c_sender.send(())),
        }
        self.inner.request(to, request, timeout)
    }

    fn close(&self) {
        self.inner.close();
    }
}

#[test]
fn a_batch_is_answered_although_its_transport_panics() {
    #[derive(Clone)]
    struct Panicking(InMemoryTransport);
    impl Transport for Panicking {
        fn send(&mut self, messages: Vec<Message>) {
            self.0.send(messages);
        }
    }
    impl MemberTransport for Panicking {
        fn address(&self) -> String {
            self.0.address()
        }
        fn listen(&self, node: Arc<dyn Endpoint>) -> std::io::Result<()> {
            self.0.listen(node)
        }
        fn request(
            &self,
            to: &str,
            request: Bytes,
            limit: Duration,
        ) -> Result<Bytes, RequestError> {
            assert!(!request.ends_with(b"poison"));
            self.0.request(to, request, limit)
        }
        fn close(&self) {
            self.0.close();
        }
    }
    let network = InMemoryNetwork::new();
    let _machines =
        start_three(&network, &with_test_settings(MemberOptions::form(THREE_ADDRESSES)));
    let options = MemberOptions {
        discovery: Discovery::JoinAsReadReplica(vec!["a:1".into()]),
        ..with_test_settings(MemberOptions::join(["a:1"]))
    };
    let (disk, transport) = (Arc::new(SimulatedDisk::default()), Panicking(network.bind("d:1")));
    let node = Node::open_member_on(disk, options, CommandList::default(), transport).unwrap();
    let result = node.submit_bytes("poison").wait_timeout(TIMEOUT);
    assert!(matches!(result, Some(Err(SubmitError::Unknown(_)))), "{result:?}");
}

/// A member keeps sending hello requests to its silent peers. These requests tell a peer that has
/// lost its disk that the cluster exists.
///
/// Regression: the member used to wait for all requests to end before it repeated any. So a hanging
/// request to `b` delayed the next request to `c`. Meanwhile `c` could start with an empty disk,
/// hear from nobody, and form a second cluster.
#[test]
fn a_hanging_request_does_not_delay_requests_to_other_members() {
    let (network, options) =
        (InMemoryNetwork::new(), with_test_settings(MemberOptions::form(THREE_ADDRESSES)));
    let machines = start_three(&network, &options);
    let disk = machines.iter().find(|it| it.address == "a:1").unwrap().disk.clone();
    drop(machines);

    let (hang_lock, (request_to_c_sender, requests_to_c)) =
        (Arc::<Mutex<()>>::default(), channel());
    let transport = HangingTransport {
        inner: network.bind("a:1"),
        hang_lock: Arc::clone(&hang_lock),
        request_to_c_sender,
    };
    let hang_guard = hang_lock.lock().unwrap();
    let node =
        Node::open_member_on(Arc::new(disk), options, CommandList::default(), transport).unwrap();
    let are_requests_repeated = (0..3).all(|_| requests_to_c.recv_timeout(TIMEOUT).is_ok());
    drop(hang_guard);
    assert!(are_requests_repeated);
    node.stop().unwrap();
}

#[test]
fn three_damaged_members_repair_each_other() {
    let (network, options) =
        (InMemoryNetwork::new(), with_test_settings(MemberOptions::form(THREE_ADDRESSES)));
    let machines = start_three(&network, &options);
    let (words, mut expected) = (["apple", "berry", "cherry", "last"], String::new());
    for word in words {
        machines[2].node.submit_bytes(word).wait().unwrap();
        machines.iter().for_each(|it| expected = applied_commands(&it.node));
    }
    let stopped = Vec::from_iter(machines.into_iter().map(|it| (it.address, it.disk)));
    thread::scope(|scope| {
        let starts =
            Vec::from_iter(stopped.into_iter().zip(words).map(|((address, disk), word)| {
                let find = |path: String| {
                    Some((
                        disk.contents(&path)?
                            .windows(word.len())
                            .position(|it| it == word.as_bytes())?,
                        path,
                    ))
                };
                let (offset, path) = disk.paths().into_iter().find_map(find).unwrap();
                disk.flip_bit(&path, 8 * offset as u64);
                scope.spawn(|| try_start(&network, address, disk, options.clone()).unwrap())
            }));
        for machine in &Vec::from_iter(starts.into_iter().map(|it| it.join().unwrap())) {
            assert_eq!(applied_commands(&machine.node), expected);
            assert_eq!(machine.node.damage_report().found, 1);
        }
    });
}

/// Regression: at level 0, only the leader that had got the acknowledgement noticed it.
#[test]
fn an_old_copy_of_a_disk_is_noticed_after_all_members_have_restarted() {
    let (network, options) =
        (InMemoryNetwork::new(), with_test_settings(MemberOptions::form(THREE_ADDRESSES)));
    let machines = start_three(&network, &options);
    let old_copy = machines[0].disk.durable_image();
    let tables = || machines[1..].iter().map(|it| it.disk.durable_image().start_process());
    machines[0].node.submit_bytes("second").wait().unwrap();
    let (id, last) = (machines[0].node.id(), machines[0].node.status().core.applied);
    wait_until(&machines[0].node, |_| {
        let mut tables = tables().map(|it| load_acknowledged(&*it).unwrap().unwrap_or_default());
        tables.all(|table| last <= table.of(id).0)
    });
    let mut disks = Vec::from_iter(machines.into_iter().map(|it| (it.address, it.disk)));
    disks[0].1 = old_copy;
    let start = |(address, disk)| try_start(&network, address, disk, options.clone()).unwrap();
    let machines = Vec::from_iter(disks.into_iter().map(start));
    wait_until(&machines[0].node, |it| it.failure.is_some());
    assert_eq!(applied_commands(&machines[1].node), "first second");
}
