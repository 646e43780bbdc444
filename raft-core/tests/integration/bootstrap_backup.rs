//! Founders with a backup, whose messages are late and whose processes restart with other backups.

use std::time::Duration;

use proptest::prelude::*;
use raft_core::cluster::{Action, Driver, Input, Settings};
use raft_core::internal::bootstrap::{BootstrapDecision, Hello, Identity, NodeState};
use raft_core::types::{NodeId, Time};

struct Founder {
    driver: Driver,
    backup: Option<u64>,
    has_read_backup: bool,
    answers: Vec<Input>,
    stored: Option<BootstrapDecision>,
}

struct World {
    now: Time,
    founders: [Founder; 3],
}

fn identity(at: usize) -> Identity {
    Identity { node_id: NodeId(9 - at as u64), name: format!("n{at}"), address: format!("n{at}:1") }
}

fn founder(at: usize, backup: Option<u64>, now: Time) -> Founder {
    let mut settings = Settings::default();
    settings.peers = (0..3).map(|it| identity(it).address.parse().unwrap()).collect();
    settings.shares_backup = backup.is_some();
    settings.formation_delay = Duration::from_millis(500);
    let driver = Driver::new(identity(at), settings, now);
    Founder { driver, backup, has_read_backup: false, answers: Vec::new(), stored: None }
}

impl World {
    fn new(backups: [Option<u64>; 3]) -> World {
        World { now: Time(0), founders: [0, 1, 2].map(|at| founder(at, backups[at], Time(0))) }
    }

    fn hello_at(&self, address: &str) -> Hello {
        let founder = &self.founders[(0..3).find(|it| identity(*it).address == address).unwrap()];
        let (cluster, known_nodes) = match &founder.stored {
            Some(BootstrapDecision::Form(it) | BootstrapDecision::AlreadyFormed(it)) => {
                (it.cluster, (0..3).map(identity).collect())
            }
            Some(BootstrapDecision::Join(cluster)) => (*cluster, Vec::new()),
            _ => return founder.driver.hello(None),
        };
        Hello { state: NodeState::Formed { cluster }, known_nodes, ..founder.driver.hello(None) }
    }

    /// The founder stores its decision, gets the answers to its last questions, and asks again.
    fn turn(&mut self, at: usize) {
        self.now = self.now + Duration::from_millis(60);
        let founder = &mut self.founders[at];
        founder.stored = founder.driver.decision().cloned();
        for answer in founder.answers.drain(..) {
            founder.driver.step(self.now, None, answer);
        }
        if founder.driver.needs_backup(self.now) {
            founder.driver.set_backup(founder.backup.unwrap());
            founder.has_read_backup = true;
        }
        for action in founder.driver.step(self.now, None, Input::Wake) {
            if let Action::Call(call) = action {
                let hello = self.hello_at(&call.address);
                self.founders[at].answers.push(Input::Answer(call, Ok(hello)));
            }
        }
    }

    fn settle(&mut self) {
        (0..90).for_each(|turn| self.turn(turn % 3));
    }
}

#[test]
fn founders_wait_for_ever_unless_all_have_the_same_backup() {
    for backups in [[Some(1), Some(1), Some(2)], [Some(1), None, Some(1)], [None, None, Some(1)]] {
        let mut world = World::new(backups);
        world.settle();
        for founder in &world.founders {
            assert!(founder.driver.why_searching(world.now).unwrap().0.contains("different data"));
        }
    }
}

#[test]
fn a_backup_is_not_read_while_a_cluster_may_still_call_or_once_one_answers() {
    let mut world = World::new([Some(1); 3]);
    (0..8).for_each(|turn| world.turn(turn % 3));
    assert!(world.founders.iter().all(|it| !it.has_read_backup));
    world.settle();
    world.founders[1] = founder(1, Some(2), world.now);
    world.settle();
    assert!(matches!(
        world.founders[1],
        Founder { stored: Some(BootstrapDecision::Join(_)), has_read_backup: false, .. }
    ));
}

#[test]
fn a_restorer_that_is_emptied_too_early_advises_to_begin_again() {
    let mut world = World::new([Some(1); 3]);
    world.settle();
    world.founders[0] = founder(0, Some(1), world.now);
    world.settle();
    let why = world.founders[0].driver.why_searching(world.now).unwrap().0;
    assert!(why.contains("restore again") && !why.contains("kv member add"), "{why}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::case_count(400)))]

    /// The first founder keeps its backup, so that the others can never agree on an empty cluster.
    #[test]
    fn one_founder_restores_and_the_others_begin_with_empty_logs(
        events in prop::collection::vec((0..3usize, 0..40usize), 0..120),
    ) {
        let mut world = World::new([Some(1); 3]);
        let corrections = [(0, 0), (1, 0), (2, 0)];
        for (at, kind) in events.into_iter().chain(corrections) {
            match [Some(1), Some(2), None].get(kind) {
                Some(backup) if world.founders[at].stored.is_none() => {
                    world.founders[at] = founder(at, if at == 0 { Some(1) } else { *backup }, world.now);
                }
                _ => world.turn(at),
            }
        }
        world.settle();
        let [first, others @ ..] = world.founders.map(|it| it.stored);
        let Some(BootstrapDecision::Form(formation)) = first else { panic!("{first:?}") };
        prop_assert_eq!(formation.membership.voters().len(), 3);
        prop_assert_eq!(others, [(); 2].map(|()| Some(BootstrapDecision::Join(formation.cluster))));
    }
}
