//! Voters have leader priorities. The best one gets the lead, an operator's choice holds, and a node
//! that crashes whenever it leads causes few transfers.

use std::time::Duration;

use raft_core::internal::SETTLE_TIME;
use raft_core::replica::Input;

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::Machine;
use crate::rules::Rule;
use crate::world::World;

/// In this time, each leader's back-off allows three transfers to the same node.
const FLAPPING_TIME: Duration = Duration::from_secs(60);

impl<A: App> World<A> {
    pub(super) fn drill_priority(&mut self) -> Option<()> {
        let (members, voters) = (self.members(), self.voters());
        if voters.len() < 3 || members.iter().any(|it| self.hosts[*it].has_older_program()) {
            return Some(());
        }
        // The nodes forget the holds and attempts from the time of the faults.
        self.kill(&members);
        self.start_all(&members);
        self.settle()?;
        let leader = |world: &Self| world.leader_among(members.iter().copied());
        let others = Vec::from_iter(voters.iter().copied().filter(|it| Some(*it) != leader(self)));
        let (best, second) = (others[0], others[1]);
        self.set_leader_priority(second, 1);
        self.set_leader_priority(best, 2);
        if !self.run_until(SETTLE_TIME * 4 + self.a_while(), |world| leader(world) == Some(best))? {
            // A value that no member has keeps the node damaged.
            let lacks_values = self.hosts[best].running()?.value_stats().wanted_bytes != 0;
            return self
                .require(lacks_values || !self.has_fast_disks(), Rule::Liveness, || {
                    format!("{best} has the highest priority, and does not get the lead")
                })
                .map(|()| self.clear_leader_priorities());
        }
        self.marks.hit(CoverageMark::PreferredNodeLeads);
        self.settle()?;
        self.write(second, 2)?;
        match self.rng.coin() {
            true => self.check_hold(best, second)?,
            false => self.check_flapping(best, second)?,
        }
        self.clear_leader_priorities();
        self.wait(self.a_while())
    }

    /// Otherwise a transfer may take longer than the leader waits for it.
    fn has_fast_disks(&self) -> bool {
        self.plan.disk.sync_max * 8 < self.plan.settings.election_timeout_min
    }

    fn check_hold(&mut self, best: Machine, chosen: Machine) -> Option<()> {
        let (to, term) = (Some(self.hosts[chosen].id), self.raft_on(best)?.term());
        self.send_admin_request(best, |id| Input::Transfer { id, to });
        self.wait(self.a_while())?;
        let held = self.raft_on(chosen)?.term_if_ready_leader().filter(|it| it.0 == term.0 + 1);
        if held.is_none() || !self.has_fast_disks() {
            return Some(());
        }
        self.wait(SETTLE_TIME * 3)?;
        self.marks.hit(CoverageMark::ChosenLeaderHeld);
        self.require(self.raft_on(chosen)?.term_if_ready_leader() == held, Rule::Liveness, || {
            format!("{chosen} was chosen by an operator, and has lost the lead")
        })
    }

    fn check_flapping(&mut self, flapping: Machine, steady: Machine) -> Option<()> {
        let until = self.now + FLAPPING_TIME;
        // The terms in which `steady` has led and was followed by `flapping`.
        let (mut transfer_count, mut steady_term) = (0, None);
        while self.now < until {
            if let Some(term) = self.raft_on(flapping)?.term_if_ready_leader() {
                transfer_count += u32::from(steady_term.is_some_and(|it| it + 1 == term.0));
                self.kill(&[flapping]);
                self.wait(self.plan.settings.election_timeout_min * 3)?;
                self.restart(flapping)?;
            }
            steady_term =
                self.raft_on(steady)?.term_if_ready_leader().map(|it| it.0).or(steady_term);
            self.wait(super::POLL_INTERVAL)?;
        }
        self.marks.hit(CoverageMark::PreferredNodeFlapped);
        self.require(transfer_count <= 3, Rule::Liveness, || {
            format!(
                "{steady} hands over {transfer_count} times to {flapping}, which keeps crashing"
            )
        })
    }
}
