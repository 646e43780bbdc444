//! The links between machines. They can be cut, and can lose, duplicate, delay and corrupt
//! messages.
//!
//! This module decides when each copy of a message arrives, or why it is lost. It never sees the
//! message itself. Clients do not use these links.

use std::time::Duration;

use raft_core::internal::SocketState;
use raft_core::types::Time;

use crate::observers::trace::LossReason;
use crate::plan::{LinkQuality, Links, MACHINES_MAX, Machine, MachineSet, Target};
use crate::rng::Rng;

/// All links between the simulated machines. Each direction between two machines is its own link.
#[derive(Clone, Debug)]
pub(super) struct Network {
    machine_count: usize,
    rng: Rng,
    /// The current quality of each link; `None` if it is cut.
    link_qualities: Vec<Option<LinkQuality>>,
    /// For each link with limited bandwidth: the time at which its queue of messages will be empty.
    busy_until: Vec<Time>,
    /// For each link: how many bytes have entered that queue.
    queued_bytes: Vec<u64>,
    /// The links whose connection for appends has lost a message for its size, and so delivers no more.
    blocked: LinkSet,
    /// The faults in effect, oldest first.
    faults: Vec<LinkFault>,
}

/// A set of links: for each sender, the machines to which its links lead.
pub(super) type LinkSet = [MachineSet; MACHINES_MAX as usize];

#[derive(Clone, Copy, Debug)]
struct LinkFault {
    /// The number of the fault in the plan.
    number: usize,
    links: LinkSet,
    effect: LinkEffect,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum LinkEffect {
    Quality(LinkQuality),
    Cut,
    /// Messages get through for now. A flapping (intermittent) cut alternates between `Cut` and
    /// this effect.
    SuspendedCut,
    /// Requests with more bytes are lost, as with a wrong MTU.
    SizeLimit(usize),
}

/// What happens to a message on its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// The message is lost.
    Lost(LossReason),
    /// The message arrives after `delay`. If it is duplicated, `duplicate_delay` is the delay of
    /// the second copy, also counted from now. If `is_corrupt`, the first copy is damaged.
    Arrives { delay: Duration, duplicate_delay: Option<Duration>, is_corrupt: bool },
}

/// A link holds back (stalls) a few random messages. This is the longest delay that a stall adds.
const STALL_MAX: Duration = Duration::from_secs(5);

impl Network {
    /// Creates a fault-free network for this many machines.
    pub(super) fn new(machine_count: usize, rng: Rng) -> Network {
        assert!(machine_count <= usize::from(MACHINES_MAX), "a `LinkSet` has a bit for each link");
        let link_count = machine_count * machine_count;
        let link_qualities = vec![Some(LinkQuality::GOOD); link_count];
        let busy_until = vec![Time(0); link_count];
        Network {
            machine_count,
            rng,
            link_qualities,
            busy_until,
            queued_bytes: vec![0; link_count],
            blocked: LinkSet::default(),
            faults: Vec::new(),
        }
    }

    /// Decides whether and when a message of `bytes` bytes arrives. With `bytes` 0, the message
    /// bypasses the link's bandwidth limit and queue.
    pub(super) fn route(&mut self, now: Time, from: Machine, to: Machine, bytes: u64) -> Delivery {
        let link = self.link_index(from, to);
        let Some(quality) = self.link_qualities[link] else {
            return Delivery::Lost(LossReason::LinkCut);
        };
        let mut delay = Duration::ZERO;
        if 0 < bytes && 0 < quality.bytes_per_second {
            let transmit_time = |bytes: u64| {
                Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / quality.bytes_per_second)
            };
            let transmit_start = self.busy_until[link].max(now);
            if now < transmit_start
                && transmit_time(quality.queue_bytes_max)
                    < transmit_start.since(now) + transmit_time(bytes)
            {
                return Delivery::Lost(LossReason::QueueFull);
            }
            self.busy_until[link] = transmit_start + transmit_time(bytes);
            self.queued_bytes[link] += bytes;
            delay = self.busy_until[link].since(now);
        }
        let rng = &mut self.rng;
        if rng.chance_ppm(quality.loss_ppm) {
            return Delivery::Lost(LossReason::RandomDrop);
        }
        delay += rng.uniform_duration(quality.delay_min, quality.delay_max);
        if rng.chance_ppm(quality.stall_ppm) {
            delay += rng.uniform_duration(Duration::ZERO, STALL_MAX);
        }
        let duplicate_delay = rng.chance_ppm(quality.duplicate_ppm).then(|| {
            let longest = quality.duplicate_delay_max;
            let prefers_short_delay = rng.coin();
            delay
                + if prefers_short_delay {
                    rng.log_uniform_duration(Duration::ZERO, longest)
                } else {
                    rng.uniform_duration(Duration::ZERO, longest)
                }
        });
        Delivery::Arrives {
            delay,
            duplicate_delay,
            is_corrupt: rng.chance_ppm(quality.corrupt_ppm),
        }
    }

    /// Whether a request on the connection for appends is lost, for its own size or behind one that was.
    pub(super) fn blocks(&mut self, from: Machine, to: Machine, bytes: usize) -> bool {
        let mut faults = self.faults.iter().filter(|it| it.links[usize::from(from.0)].contains(to));
        if faults.any(|it| matches!(it.effect, LinkEffect::SizeLimit(limit) if limit < bytes)) {
            self.blocked[usize::from(from.0)].insert(to);
        }
        self.is_blocked(from, to)
    }

    pub(super) fn is_blocked(&self, from: Machine, to: Machine) -> bool {
        self.blocked[usize::from(from.0)].contains(to)
    }

    /// What the sender's kernel says about the connection for appends. A narrow link acknowledges in
    /// bursts, as when TCP has to repeat packets.
    pub(super) fn socket_state(&self, now: Time, from: Machine, to: Machine) -> SocketState {
        const BURST_BYTES: u64 = 16_000;
        let link = self.link_index(from, to);
        let rate = self.link_qualities[link].map_or(0, |it| it.bytes_per_second);
        let waiting_bytes = self.busy_until[link].since(now).as_millis() as u64 * rate / 1000;
        let sent_bytes = self.queued_bytes[link].saturating_sub(waiting_bytes);
        SocketState {
            acked_bytes: sent_bytes - if waiting_bytes == 0 { 0 } else { sent_bytes % BURST_BYTES },
            has_unacked_bytes: 0 < waiting_bytes || self.is_blocked(from, to),
            is_window_full: false,
            packet_bytes: 1400,
        }
    }

    pub(super) fn has_faults(&self) -> bool {
        !self.faults.is_empty()
    }

    pub(super) fn is_link_up(&self, from: Machine, to: Machine) -> bool {
        self.link_qualities[self.link_index(from, to)].is_some()
    }

    /// Applies `effect` to `links` until [`Network::end_fault`] is called with the same `number`.
    pub(super) fn begin_fault(&mut self, number: usize, links: LinkSet, effect: LinkEffect) {
        self.faults.push(LinkFault { number, links, effect });
        self.update_quality();
    }

    /// Switches the flapping cut with this fault number between cut and connected.
    pub(super) fn toggle_cut(&mut self, number: usize) {
        for fault in self.faults.iter_mut().filter(|it| it.number == number) {
            let is_suspended = matches!(fault.effect, LinkEffect::SuspendedCut);
            fault.effect = if is_suspended { LinkEffect::Cut } else { LinkEffect::SuspendedCut };
        }
        self.update_quality();
    }

    pub(super) fn end_fault(&mut self, number: usize) {
        self.faults.retain(|fault| fault.number != number);
        self.blocked = LinkSet::default();
        self.update_quality();
    }

    /// The set of links that `links` describes. `resolve` maps a target, such as the leader, to its
    /// current machine.
    pub(super) fn select_links(
        &self,
        links: Links,
        resolve: impl Fn(Target) -> Option<Machine>,
    ) -> LinkSet {
        let is_chosen = |from: Machine, to: Machine| match links {
            Links::All => true,
            Links::Around(target) => resolve(target).is_some_and(|it| it == from || it == to),
            Links::Out(target) => resolve(target) == Some(from),
            Links::Into(target) => resolve(target) == Some(to),
            Links::OneWay(a, b) => (a, b) == (from, to),
            Links::Split(side) => side.contains(from) != side.contains(to),
            Links::AllExceptRing => {
                let (a, b, n) = (usize::from(from.0), usize::from(to.0), self.machine_count);
                (a + 1) % n != b && (b + 1) % n != a
            }
            Links::Bridge(bridge) => {
                let is_first_half = |it: Machine| usize::from(it.0) * 2 < self.machine_count;
                from != bridge && to != bridge && is_first_half(from) != is_first_half(to)
            }
        };
        let all = (0..self.machine_count as u8).map(Machine);
        std::array::from_fn(|from| {
            let from = Machine(from as u8);
            all.clone().filter(|to| from != *to && is_chosen(from, *to)).collect()
        })
    }

    /// Recomputes the quality of all links. A cut overrides any quality. If several faults set the
    /// quality of a link, the newest fault wins.
    fn update_quality(&mut self) {
        for (link, quality) in self.link_qualities.iter_mut().enumerate() {
            let (from, to) =
                (link / self.machine_count, Machine((link % self.machine_count) as u8));
            let mut link_faults = self.faults.iter().filter(|it| it.links[from].contains(to));
            let updated =
                link_faults.try_fold(LinkQuality::GOOD, |before, fault| match fault.effect {
                    LinkEffect::Quality(quality) => Some(quality),
                    LinkEffect::SuspendedCut | LinkEffect::SizeLimit(_) => Some(before),
                    LinkEffect::Cut => None,
                });
            if *quality != updated {
                (*quality, self.busy_until[link]) = (updated, Time(0));
            }
        }
    }

    fn link_index(&self, from: Machine, to: Machine) -> usize {
        usize::from(from.0) * self.machine_count + usize::from(to.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_network(machines: usize) -> Network {
        Network::new(machines, Rng::new(1))
    }

    fn open_links(network: &Network) -> Vec<(u8, u8)> {
        let all = 0..network.machine_count as u8;
        let pairs = all.clone().flat_map(|a| all.clone().map(move |b| (a, b)));
        pairs.filter(|(a, b)| a != b && network.is_link_up(Machine(*a), Machine(*b))).collect()
    }

    #[test]
    fn each_kind_of_cut_cuts_the_right_links() {
        let open_links_after_cut = |links| {
            let mut network = new_network(4);
            let set = network.select_links(links, |_| Some(Machine(0)));
            network.begin_fault(1, set, LinkEffect::Cut);
            let still_open = open_links(&network);
            network.end_fault(1);
            assert_eq!(open_links(&network).len(), 12, "{links:?} heals");
            still_open
        };
        assert_eq!(open_links_after_cut(Links::All), []);
        assert_eq!(open_links_after_cut(Links::Around(Target::Leader)).len(), 6);
        assert!(
            !open_links_after_cut(Links::Out(Target::Leader)).iter().any(|(from, _)| *from == 0)
        );
        assert!(!open_links_after_cut(Links::Into(Target::Leader)).iter().any(|(_, to)| *to == 0));
        assert_eq!(open_links_after_cut(Links::OneWay(Machine(1), Machine(2))).len(), 11);
        assert_eq!(
            open_links_after_cut(Links::Split([Machine(0), Machine(1)].into_iter().collect())),
            [(0, 1), (1, 0), (2, 3), (3, 2)]
        );
        assert!(!open_links_after_cut(Links::AllExceptRing).contains(&(0, 2)));
        assert!(open_links_after_cut(Links::AllExceptRing).contains(&(3, 0)));
        let bridge = open_links_after_cut(Links::Bridge(Machine(1)));
        assert!(bridge.contains(&(1, 3)) && bridge.contains(&(0, 1)) && !bridge.contains(&(0, 3)));
    }

    #[test]
    fn a_link_is_cut_until_its_last_cut_ends_and_the_newest_quality_wins() {
        let mut network = new_network(2);
        let all = network.select_links(Links::All, |_| None);
        let lossy = LinkQuality { loss_ppm: 1_000_000, ..LinkQuality::GOOD };
        network.begin_fault(1, all, LinkEffect::Quality(lossy));
        network.begin_fault(2, all, LinkEffect::Quality(LinkQuality::GOOD));
        network.begin_fault(3, all, LinkEffect::Cut);
        network.begin_fault(4, all, LinkEffect::Cut);
        network.end_fault(3);
        assert_eq!(
            network.route(Time(0), Machine(0), Machine(1), 0),
            Delivery::Lost(LossReason::LinkCut)
        );
        network.toggle_cut(4);
        assert!(matches!(
            network.route(Time(0), Machine(0), Machine(1), 0),
            Delivery::Arrives { is_corrupt: false, .. }
        ));
        network.end_fault(2);
        assert_eq!(
            network.route(Time(0), Machine(0), Machine(1), 0),
            Delivery::Lost(LossReason::RandomDrop)
        );
    }

    #[test]
    fn a_slow_link_queues_messages_and_loses_them_when_the_queue_is_full() {
        let mut network = new_network(2);
        let all = network.select_links(Links::All, |_| None);
        let no_delay = (Duration::ZERO, Duration::ZERO);
        let slow = LinkQuality {
            bytes_per_second: 1_000,
            queue_bytes_max: 2_500,
            delay_min: no_delay.0,
            delay_max: no_delay.1,
            ..LinkQuality::GOOD
        };
        network.begin_fault(1, all, LinkEffect::Quality(slow));
        let mut send = |second: u64, bytes| {
            let now = Time(0) + Duration::from_secs(second);
            match network.route(now, Machine(0), Machine(1), bytes) {
                Delivery::Arrives { delay, .. } => Some(delay.as_secs()),
                Delivery::Lost(why) => {
                    assert_eq!(why, LossReason::QueueFull);
                    None
                }
            }
        };
        assert_eq!(send(0, 5_000), Some(5), "an idle link accepts a message of any size");
        assert_eq!((send(0, 1_000), send(0, 0)), (None, Some(0)));
        assert_eq!((send(4, 1_000), send(4, 1_000)), (Some(2), None));
    }
}
