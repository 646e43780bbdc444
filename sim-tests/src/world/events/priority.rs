//! Leader priorities. In a plan with their drill, the nodes have random ones during the faults.
//! Likewise, they avoid slow leaders throughout a plan with the drill for that.

use crate::app::App;
use crate::plan::{Drill, Fault, Machine};
use crate::world::{Phase, World};

impl<A: App> World<A> {
    pub(super) fn takes_part_in(&self, drill: Drill, machine: Machine) -> bool {
        let drill = Fault::Drill { drill };
        !self.hosts[machine].has_older_program()
            && self.plan.faults.iter().any(|it| it.what == drill)
    }

    /// The priority for a process that starts; `None` if it uses none.
    pub(super) fn leader_priority_at_start(&mut self, machine: Machine) -> Option<u32> {
        if !self.takes_part_in(Drill::Priority, machine) {
            return None;
        }
        let host = &mut self.hosts[machine];
        if matches!(self.phase, Phase::Faults) {
            host.leader_priority = Some(host.rng.below(4) as u32);
        }
        Some(*host.leader_priority.get_or_insert(0))
    }

    pub(super) fn set_leader_priority(&mut self, machine: Machine, priority: u32) {
        let host = &mut self.hosts[machine];
        host.leader_priority = Some(priority);
        host.running_mut().iter_mut().for_each(|it| it.replica.set_leader_priority(priority));
    }

    /// The final checks count on a leader that stays.
    pub(super) fn clear_leader_priorities(&mut self) {
        for machine in self.plan.machines() {
            if self.hosts[machine].leader_priority.is_some_and(|it| it != 0) {
                self.set_leader_priority(machine, 0);
            }
        }
    }
}
