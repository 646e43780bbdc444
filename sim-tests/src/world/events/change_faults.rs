//! Faults during a change of the voters, which tell the old voters from the new ones.

use std::time::Duration;

use raft_core::membership::Membership;
use raft_core::types::NodeId;

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::{
    ChangeEntry, ChangeFault, ClientOp, CrashLoss, Links, Machine, MachineSet, OpKind,
};
use crate::world::World;
use crate::world::network::LinkEffect;
use crate::world::queue::Event;

impl<A: App> World<A> {
    /// The joint membership of a change, if `machine` leads and waits for the commit of `entry`.
    pub(super) fn change_at(&self, machine: Machine, entry: ChangeEntry) -> Option<Membership> {
        let log = self.hosts[machine].running()?.replica.raft().log();
        if log.is_membership_committed() || self.leadership(machine).is_none() {
            return None;
        }
        let membership = match entry {
            ChangeEntry::Joint => log.membership(),
            ChangeEntry::Final => log.previous_membership(),
        };
        membership.is_joint().then(|| membership.clone())
    }

    pub(super) fn interrupt_change(
        &mut self,
        fault_index: usize,
        leader: Machine,
        joint: &Membership,
        effect: ChangeFault,
    ) {
        self.counts.faults += 1;
        let machine_of = |node: &NodeId| self.machine_of_node(*node);
        let old: MachineSet = joint.outgoing().iter().filter_map(machine_of).collect();
        let new: MachineSet = joint.voters().iter().filter_map(machine_of).collect();
        match effect {
            ChangeFault::KeepOldVoters(lasts) => self.split(fault_index, leader, old, new, lasts),
            ChangeFault::KeepNewVoters(lasts) => self.split(fault_index, leader, new, old, lasts),
            ChangeFault::Crash(down) => {
                self.drop_frames_if(|_, from, to| from == leader && new.contains(to));
                // The leader finishes its write: it may be the departing voter itself.
                self.crash_and_restart(leader, down, u8::MAX, CrashLoss::Nothing);
            }
        }
    }

    /// Cuts the leader off from all voters but a bare majority of `kept`, and reads on its side.
    fn split(
        &mut self,
        fault_index: usize,
        leader: Machine,
        kept: MachineSet,
        others: MachineSet,
        lasts: Duration,
    ) {
        let mut majority = Vec::from_iter(kept.iter());
        majority.sort_by_key(|it| (*it != leader, others.contains(*it)));
        majority.truncate(majority.len() / 2 + 1);
        let voters = kept.iter().chain(others.iter());
        let cut_off: MachineSet =
            voters.filter(|it| *it != leader && !majority.contains(it)).collect();
        if others.iter().count() <= 2 * others.iter().filter(|it| cut_off.contains(*it)).count() {
            self.marks.hit(CoverageMark::OldAndNewVotersSplit);
        }
        let links = self.network.select_links(Links::Split(cut_off), |_| None);
        self.network.begin_fault(fault_index, links, LinkEffect::Cut);
        self.drop_frames_if(|_, from, to| cut_off.contains(from) != cut_off.contains(to));
        self.schedule(lasts, Event::EndFault(fault_index as u32));
        // The leader steps down soon, so the reads of the plan would mostly come too late.
        let clients = (0..=u8::MAX).zip(&self.clients);
        let idle = Vec::from_iter(clients.filter(|(_, it)| it.open_op.is_none()).map(|it| it.0));
        for (client, machine) in idle.into_iter().zip(majority) {
            let (via, kind) = (Some(machine), OpKind::Get);
            self.enqueue_op(ClientOp { client, via, kind, key: 0, size: 1, timeout: lasts });
        }
    }
}
