//! The state machines of all members hang at one command, and then only the leader's does. The leader
//! has to stay while nobody is better off, and then to give way.

use std::time::Duration;

use raft_core::internal::STALL_TIMEOUT;

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::rules::Rule;
use crate::world::World;

const FOR_GOOD: Duration = Duration::from_secs(86_400);

impl<A: App> World<A> {
    pub(super) fn drill_hung_state(&mut self) -> Option<()> {
        self.wait(self.a_while())?;
        self.settle()?;
        let members = self.members();
        let leader = self.leader_among(members.iter().copied()).expect("the cluster has settled");
        let election_count = |world: &Self| world.cluster_progress[0].election_count;
        let elections_before = election_count(self);
        let is_alone = self.rng.coin();
        for machine in members.iter().filter(|it| !is_alone || **it == leader) {
            self.hosts[*machine].faults.call_time = FOR_GOOD;
        }
        // The clocks drift.
        let calm_until = self.now + if is_alone { STALL_TIMEOUT / 2 } else { STALL_TIMEOUT * 2 };
        self.begin_write(leader);
        self.wait(calm_until.since(self.now))?;
        self.require(election_count(self) == elections_before, Rule::Liveness, || {
            format!("a slow state machine costs {leader} its leadership")
        })?;
        for machine in members.iter().filter(|it| **it != leader) {
            self.hosts[*machine].faults.call_time = Duration::ZERO;
        }
        if 1 < self.voters().len() {
            self.expect("a leader with a hung state machine gives way", |world| {
                world.leader_among(members.iter().copied()).is_some_and(|it| it != leader)
            })?;
            self.marks.hit(CoverageMark::HungLeaderGaveWay);
        }
        self.hosts[leader].faults.call_time = Duration::ZERO;
        self.expect("a write ends", |world| world.clients[0].is_idle())
    }
}
