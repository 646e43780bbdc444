//! The two threads of a node that work on values in files, and rot in these files.

use std::time::Duration;

use raft_core::internal::ValueJob;
use raft_core::replica::Input;

use crate::app::App;
use crate::plan::Machine;
use crate::world::World;
use crate::world::queue::ProcessEvent;

impl<A: App> World<A> {
    pub(super) fn begin_value_job(&mut self, machine: Machine, job: ValueJob) {
        let running = self.hosts[machine].running_mut().expect("the node runs");
        let (thread, event) = match job.is_upkeep() {
            true => (&mut running.value_writer, ProcessEvent::PacksChanged),
            false => (&mut running.value_reader, ProcessEvent::ValuesRead),
        };
        thread.jobs.push_back(job);
        if thread.jobs.len() == 1 {
            self.schedule_value_step(machine, event);
        }
    }

    fn schedule_value_step(&mut self, machine: Machine, event: ProcessEvent) {
        let host = &mut self.hosts[machine];
        // About every second step of a writer syncs.
        let duration = if matches!(event, ProcessEvent::PacksChanged) && host.rng.coin() {
            host.disk.random_call_duration()
        } else {
            host.faults.disk_delay
                + host.rng.uniform_duration(Duration::from_micros(20), Duration::from_micros(400))
        };
        self.schedule_disk_call(machine, duration, event);
    }

    pub(in crate::world) fn run_value_step(&mut self, machine: Machine, event: ProcessEvent) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let thread = match event {
            ProcessEvent::PacksChanged => &mut running.value_writer,
            _ => &mut running.value_reader,
        };
        if thread.jobs[0].step(&running.snapshot_store) {
            thread.step_count += 1;
            return self.schedule_value_step(machine, event);
        }
        thread.jobs.pop_front();
        thread.step_count = 0;
        running.inbox.io_results.push_back(Input::Wake);
        if !thread.jobs.is_empty() {
            self.schedule_value_step(machine, event);
        }
        if matches!(event, ProcessEvent::PacksChanged) {
            self.violation = self.violation.take().or(self.check_links(machine).err());
        }
        self.wake_raft_thread(machine);
    }

    pub(super) fn rot_pack(&mut self, machine: Machine) {
        if self.is_damage_allowed(machine) {
            let host = &mut self.hosts[machine];
            host.is_disk_damaged |= host.disk.rot_pack(&mut host.rng);
        }
    }
}
