//! A new cluster does not wait out an election timeout, and any other does.

use std::time::Duration;

use raft_core::config::Config;
use raft_core::internal::Setup;
use raft_core::replica::Input;
use raft_core::storage::Storage;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::types::{Entry, HardState, NodeId, Payload, Term, Time};

use crate::support::app::App;
use crate::support::parse::{at, membership_of};
use crate::support::storage::{meta, options};

const TIMEOUT: Duration = Duration::from_secs(3);

/// The waits before the first pre-votes of a voter that starts in this term, and gets no answer.
fn waits_in_term(term: u64) -> Vec<Duration> {
    let (id, disk) = (NodeId(1), SimulatedDisk::new(1));
    let payload = Payload::Membership(membership_of(&[1, 2, 3], &[], &[]));
    let log = vec![Entry { position: at(1, 1), payload }];
    let initial = (HardState { term: Term(term), vote: None }, log);
    Storage::create(disk.start_process(), &meta(id), &options(0), initial).unwrap();
    let opened = Storage::open(disk.start_process(), &meta(id), options(1)).unwrap();
    let setup = Setup {
        config: Config { election_timeout_min: TIMEOUT, ..Config::new(id) },
        waiting_max: 1,
        defers_state_calls: false,
        log_bytes_max: None,
        watches_space: false,
    };
    let mut now = Time(0);
    let (mut replica, _log_writer) = setup.assemble(opened, App::default(), now).unwrap();
    Vec::from_iter((0..10).map(|_| {
        let before = std::mem::replace(&mut now, replica.deadline());
        replica.step(now, Input::Wake);
        assert_eq!(replica.take_work().send.len(), 2);
        now.since(before)
    }))
}

#[test]
fn a_new_cluster_campaigns_after_a_heartbeat_and_then_ever_more_rarely() {
    let waits = waits_in_term(1);
    assert!(waits[0] <= Duration::from_millis(150), "{waits:?}");
    assert!(waits[1] <= Duration::from_millis(450), "{waits:?}");
    assert!((TIMEOUT..=TIMEOUT * 2).contains(&waits[9]), "{waits:?}");
}

#[test]
fn a_cluster_that_has_had_an_election_waits_for_its_leader() {
    assert!(waits_in_term(2).iter().all(|wait| TIMEOUT <= *wait));
}
