//! Drills follow the final checks. Each is a story with random turns, in which a machine goes *astray*:
//! it runs like any other, with clients and timers, but on data that the cluster must not accept. The
//! invariants ignore that machine and hold for all others, so they notice whatever spreads from it. The
//! answers to clients are no longer checked.
//!
//! The steps of a story run the event loop themselves. They return `None` once a rule is broken.

mod ailments;
mod comparison;
mod folders;
mod hung_state;
mod last_copy;
mod lost_value;
mod old_copy;
mod priority;
mod recovery;
mod removal;
mod second_cluster;
mod slow_node;
#[cfg_attr(not(feature = "kv"), expect(dead_code, reason = "only the service has such drills"))]
pub(super) mod testbed;

use std::time::Duration;

use raft_core::consensus::Raft;
use raft_core::replica::Input;

use super::final_checks::LINK_QUALITY_FAULT_NUMBER;
use crate::app::App;
use crate::observers::trace::TraceEvent;
use crate::plan::{ClientOp, Cluster, CrashLoss, Drill, Fault, Links, Machine, MachineSet, OpKind};
use crate::rules::Rule;
use crate::world::World;
use crate::world::host::StartFlags;
use crate::world::network::LinkEffect;

const CLUSTER: Cluster = Cluster(0);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl<A: App> World<A> {
    pub(in crate::world) fn run_drills(&mut self) -> Option<()> {
        let is_possible =
            self.plan.recoverable && self.plan.clusters == 1 && !self.plan.space.is_limited();
        if !is_possible || self.drills.is_empty() || self.members().is_empty() {
            return None;
        }
        self.invariants.ignore_clients();
        self.reconnect();
        self.stop_strangers();
        for machine in self.members() {
            if self.hosts[machine].is_disk_damaged {
                self.join_anew(machine);
            }
        }
        for (fault_index, machine) in std::mem::take(&mut self.drills) {
            self.settle()?;
            let fault = self.plan.faults[fault_index].what;
            self.emit(TraceEvent::Fault { fault_index, fault: &fault, target: None });
            match fault {
                Fault::Drill { drill } => match drill {
                    Drill::LoneCopy => self.drill_lone_copy()?,
                    Drill::RecentCopy => self.drill_recent_copy()?,
                    Drill::SecondCluster => self.drill_second_cluster()?,
                    Drill::Folders => self.drill_folders()?,
                    Drill::HungState => self.drill_hung_state()?,
                    Drill::Priority => self.drill_priority()?,
                    Drill::SlowNode => self.drill_slow_node()?,
                    Drill::LastCopy => self.drill_last_copy()?,
                    Drill::LostValue => self.drill_lost_value()?,
                    Drill::Removal => self.drill_removal()?,
                    Drill::Locks | Drill::Reservations | Drill::Stores | Drill::Rights => {
                        self.drill_application(drill)?
                    }
                    // The replicas stay different.
                    Drill::Comparison => return self.drill_comparison(),
                },
                _ => self.drill_old_copy(machine, None)?,
            }
        }
        self.settle()
    }

    /// Returns whether the condition came true in time.
    fn run_until(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> Option<bool> {
        let deadline = self.now + limit;
        while !is_done(self) {
            if deadline <= self.now {
                return Some(false);
            }
            let poll_at = self.now + POLL_INTERVAL;
            while self.now < poll_at {
                self.run_next_event()?;
            }
        }
        Some(true)
    }

    fn wait(&mut self, time: Duration) -> Option<()> {
        self.run_until(time, |_| false).map(drop)
    }

    fn expect(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> Option<()> {
        let limit = self.time_limits(CLUSTER).settle_within * 4;
        let is_in_time = self.run_until(limit, is_done)?;
        self.require(is_in_time, Rule::Liveness, || format!("a drill waits in vain until {what}"))
    }

    fn require(&mut self, holds: bool, rule: Rule, details: impl Fn() -> String) -> Option<()> {
        if !holds {
            self.record_violation(rule, details());
        }
        holds.then_some(())
    }

    /// Time for a start, a quarantine, and the leader's next table.
    fn a_while(&self) -> Duration {
        Duration::from_secs(2)
            + self.plan.settings.election_timeout_min * 4
            + self.plan.disk.sync_max * 6
    }

    fn settle(&mut self) -> Option<()> {
        self.expect("all members have caught up", |world| {
            world.is_membership_settled(CLUSTER) && world.agree(&world.members())
        })
    }

    fn agree(&self, machines: &[Machine]) -> bool {
        let machines = machines.iter().copied().collect();
        self.have_common_leader(machines) && self.have_applied_same_log(machines)
    }

    fn members(&self) -> Vec<Machine> {
        self.plan.machines().filter(|it| self.has_member_data(*it)).collect()
    }

    fn voters(&self) -> Vec<Machine> {
        self.memberships[0].voters().into_iter().filter_map(|it| self.machine_of_node(it)).collect()
    }

    fn raft_on(&self, machine: Machine) -> Option<&Raft> {
        self.hosts[machine].running().map(|it| it.replica.raft())
    }

    fn state_on(&self, machine: Machine) -> &A::State {
        self.hosts[machine].running().expect("the node runs").replica.state().inner()
    }

    fn write(&mut self, via: Machine, count: u64) -> Option<()> {
        for _ in 0..count {
            self.begin_write(via);
            self.expect("a write ends", |world| world.clients[0].is_idle())?;
        }
        Some(())
    }

    fn begin_write(&mut self, via: Machine) {
        let size = self.rng.range(8..80) as u32;
        self.begin_write_of(size, via);
    }

    fn begin_write_of(&mut self, size: u32, via: Machine) {
        let key = self.rng.below(4) as u16;
        let (via, kind, timeout) = (Some(via), OpKind::Put, self.a_while());
        self.enqueue_op(ClientOp { client: 0, via, kind, key, size, timeout });
    }

    fn take_snapshots(&mut self, machines: &[Machine]) -> Option<()> {
        machines.iter().for_each(|it| self.send_admin_request(*it, |id| Input::SnapshotNow { id }));
        self.wait(self.a_while() / 2)
    }

    fn kill(&mut self, machines: &[Machine]) {
        for machine in machines {
            self.crash(*machine, 0, CrashLoss::RandomSectors);
            // Cancels a start that is due.
            self.hosts[*machine].incarnation += 1;
        }
    }

    fn start_all(&mut self, machines: &[Machine]) {
        machines.iter().for_each(|it| self.start(*it));
    }

    fn restart(&mut self, machine: Machine) -> Option<()> {
        self.kill(&[machine]);
        self.start(machine);
        self.expect("a node has started", |world| world.raft_on(machine).is_some())
    }

    fn stop_strangers(&mut self) {
        self.kill(&Vec::from_iter(self.plan.machines().filter(|it| !self.has_member_data(*it))));
    }

    fn join_anew(&mut self, machine: Machine) {
        self.replace_disk(machine, POLL_INTERVAL);
        let host = &mut self.hosts[machine];
        (host.start_flags, host.is_astray) = (StartFlags::Join { is_voter: true }, false);
    }

    fn cut_off(&mut self, machines: MachineSet) {
        let links = self.network.select_links(Links::Split(machines), |_| None);
        self.network.begin_fault(LINK_QUALITY_FAULT_NUMBER, links, LinkEffect::Cut);
        machines.iter().for_each(|it| self.drop_frames_in_flight(it));
    }

    fn reconnect(&mut self) {
        self.network.end_fault(LINK_QUALITY_FAULT_NUMBER);
    }
}
