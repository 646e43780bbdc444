//! The ways in which a drill makes machines slow, while a client writes now and then.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::internal::{SocketState, StallDetector};
use raft_core::replica::Input;

use super::LINK_QUALITY_FAULT_NUMBER;
use crate::app::App;
use crate::plan::{LinkQuality, Links, Machine, MachineSet, Target};
use crate::world::World;
use crate::world::network::LinkEffect::{self, Quality};
use crate::world::queue::Event;

/// Pauses begin at multiples of this time.
const TICK_MS: u32 = 20;
const WRITE_INTERVAL_MS: u32 = 2000;
const SAMPLE_INTERVAL_MS: u32 = 200;

/// A millisecond here is a thousandth of [`World::probe_period`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Ailment {
    /// Its links take so much longer each way.
    Delay { ms: u32 },
    /// Its messages to one machine take 100 ms longer.
    BadLinkTo(Machine),
    /// Its link to one machine is cut in both directions.
    DeadLinkTo(Machine),
    /// All its links are cut.
    CutOff,
    /// Its links lose 15 % of the messages.
    Loss,
    /// Its links lose messages of more than 500 bytes, and what follows on the same connection.
    SizeLimit,
    /// Its links carry 12 kB a second.
    Narrow,
    /// Its connections end at a proxy. Whatever holds up its bytes looks like a full receive window.
    Proxy,
    /// It does not get the processor.
    Pauses { ms: u32, every_ms: u32 },
    /// Its disk takes 100 ms longer.
    SlowDisk,
}

impl<A: App> World<A> {
    /// The time over which a node averages its probes.
    pub(super) fn probe_period(&self) -> Duration {
        Duration::from_secs(1).max(self.plan.settings.election_timeout_min * 5 / 2)
    }

    /// Returns the machines that were told to take the lead. On a link, the last ailment wins.
    pub(super) fn run_with_ailments(
        &mut self,
        ill: &[(Machine, Ailment)],
        periods: u32,
        is_done: impl Fn(&Self) -> bool,
    ) -> Option<MachineSet> {
        let millisecond = self.probe_period() / 1000;
        self.successors = MachineSet::default();
        ill.iter().for_each(|(machine, ailment)| self.begin_ailment(*machine, *ailment));
        let mut detectors = BTreeMap::new();
        for elapsed_ms in (0..periods * 1000).step_by(TICK_MS as usize) {
            if is_done(self) {
                break;
            }
            for (machine, ailment) in ill {
                if let Ailment::Pauses { ms, every_ms } = *ailment
                    && elapsed_ms % every_ms == 0
                {
                    self.pause(*machine, millisecond * ms);
                }
            }
            if elapsed_ms % SAMPLE_INTERVAL_MS == 0 {
                self.report_stalls(ill, &mut detectors);
            }
            if elapsed_ms % WRITE_INTERVAL_MS == 0 && self.clients[0].is_idle() {
                let via = *self.rng.pick(&self.voters());
                self.begin_write(via);
            }
            let tick_at = self.now + millisecond * TICK_MS;
            self.queue.push(tick_at, Event::DrillTick);
            while self.now < tick_at {
                self.run_next_event()?;
            }
        }
        self.reconnect();
        ill.iter()
            .for_each(|(machine, _)| self.hosts[*machine].disk.set_extra_delay(Duration::ZERO));
        Some(self.successors)
    }

    /// Does what a transport does, on the machines whose links hold up appends.
    fn report_stalls(
        &mut self,
        ill: &[(Machine, Ailment)],
        detectors: &mut BTreeMap<(Machine, Machine), StallDetector>,
    ) {
        let holds_up = |it: &&(_, _)| matches!(it.1, Ailment::SizeLimit | Ailment::Narrow);
        for &(from, _) in ill.iter().filter(holds_up) {
            let has_proxy = ill.iter().any(|it| it.0 == from && matches!(it.1, Ailment::Proxy));
            for to in self.plan.peers(from) {
                let state = match self.network.socket_state(self.now, from, to) {
                    it if has_proxy => {
                        SocketState { acked_bytes: 0, is_window_full: it.has_unacked_bytes, ..it }
                    }
                    it => it,
                };
                let peer = self.hosts[to].id;
                if let Some(report) = detectors.entry((from, to)).or_default().record(state)
                    && let Some(running) = self.hosts[from].running_mut()
                {
                    running.inbox.requests.push_back(Input::Stall(peer, report));
                    self.wake_raft_thread(from);
                }
            }
        }
    }

    fn begin_ailment(&mut self, machine: Machine, ailment: Ailment) {
        let (millisecond, good) = (self.probe_period() / 1000, LinkQuality::GOOD);
        let delayed = |ms: u32| LinkQuality {
            delay_min: good.delay_min + millisecond * ms,
            delay_max: good.delay_max + millisecond * ms,
            ..good
        };
        let around = Links::Around(Target::Machine(machine));
        let (links, effect) = match ailment {
            Ailment::Delay { ms } => (around, Quality(delayed(ms))),
            Ailment::BadLinkTo(other) => (Links::OneWay(machine, other), Quality(delayed(100))),
            Ailment::DeadLinkTo(other) => {
                let back = self.network.select_links(Links::OneWay(other, machine), |_| None);
                self.network.begin_fault(LINK_QUALITY_FAULT_NUMBER, back, LinkEffect::Cut);
                (Links::OneWay(machine, other), LinkEffect::Cut)
            }
            Ailment::CutOff => (around, LinkEffect::Cut),
            Ailment::Loss => (around, Quality(LinkQuality { loss_ppm: 150_000, ..good })),
            Ailment::SizeLimit => (around, LinkEffect::SizeLimit(500)),
            Ailment::Narrow => (
                around,
                Quality(LinkQuality { bytes_per_second: 12_000, queue_bytes_max: 1 << 30, ..good }),
            ),
            Ailment::SlowDisk => {
                return self.hosts[machine].disk.set_extra_delay(millisecond * 100);
            }
            Ailment::Pauses { .. } | Ailment::Proxy => return,
        };
        let links = self.network.select_links(links, |_| Some(machine));
        self.network.begin_fault(LINK_QUALITY_FAULT_NUMBER, links, effect);
    }
}
