//! The event queue: ordered by virtual time, then by a random tie-break, then by the order of
//! scheduling.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::time::Duration;

use raft_core::types::Time;

use super::call::CallId;
use crate::plan::Machine;
use crate::rng::Rng;

/// Something that will happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// An event of one process. It is ignored if the process has ended or restarted since (the
    /// machine's `incarnation` differs), and is delayed while the process is paused.
    Process { machine: Machine, incarnation: u32, what: ProcessEvent },
    /// The packet with this number arrives.
    PacketArrived(u32),
    /// A client begins the request with this number in the plan.
    Op(u32),
    /// A client (first number) gives up waiting for an operation (second number).
    ClientTimeout(u8, u32),
    /// A call (a request that a node is working on) reaches its deadline or the end of a wait.
    CallTimeout(CallId),
    /// The fault with this number in the plan begins.
    Fault(u32),
    /// The fault with this number is over.
    FaultOver(u32),
    /// The flapping network cut with this fault number switches between cut and connected.
    ToggleCut(u32),
    /// The time for faults and requests is over.
    EndOfFaultPhase,
    /// Time to check whether the clusters serve again, after the fault phase has ended.
    CheckLiveness,
    /// Time to check, between two faults, whether the clusters have recovered from the last one.
    CheckBetweenFaults,
    /// Time to send the first shard map to the clusters that do not have it yet.
    AssignKeys,
    /// Time for the leaders to propose maintenance commands, such as ending expired leases.
    Upkeep,
    /// A request of a background task, such as moving slots, was answered or has timed out.
    Task(CallId),
    /// Time to check whether all moves of slots between the clusters have ended.
    CheckMoves,
}

/// An event of one process. The numbers are the codes that go into the hash of the run. The missing
/// numbers belong to other events; see [`Event::code`].
///
/// Simulated work of a thread or a disk takes effect at the event that marks its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProcessEvent {
    Start = 1,
    /// The process has read its disk.
    Opened = 2,
    /// The process has written the membership of its new cluster.
    Formed = 3,
    /// A timer of the bootstrapping (forming or joining a cluster) expires.
    BootstrapWake = 4,
    /// The raft thread processes its inbox, after being busy or after waiting to batch reads.
    RaftPass = 5,
    /// A timer of the replica expires.
    RaftWake = 6,
    /// The log thread has written and synced its current writes.
    LogDone = 7,
    /// A timer of the log thread expires.
    LogWake = 8,
    /// The next log segment has been created.
    SegmentDone = 9,
    /// One step of writing a snapshot is done: opening the file, writing a piece, or finishing.
    SnapshotStep = 10,
    /// A piece of a snapshot has been read.
    SnapshotRead = 11,
    /// Old files have been removed.
    RemovalDone = 20,
    /// A node that is stopping takes its next step, because it has transferred its leadership or a
    /// timeout has passed.
    StopNode = 22,
    /// A pause is over.
    Resume = 23,
    /// An operator replaces a damaged disk.
    ReplaceDisk = 25,
}

impl Event {
    /// A number for the hash of the run. Each kind of event has a different code.
    pub(super) fn code(self) -> u64 {
        let (kind, detail) = match self {
            Event::Process { machine, what, .. } => (what as u64, machine.0.into()),
            Event::PacketArrived(packet) => (0, packet),
            Event::Op(line) => (12, line),
            Event::ClientTimeout(client, _) => (13, client.into()),
            Event::CallTimeout(call) => (14, call.0 as u32),
            Event::Fault(line) => (15, line),
            Event::FaultOver(line) => (16, line),
            Event::ToggleCut(line) => (17, line),
            Event::EndOfFaultPhase => (18, 0),
            Event::CheckLiveness => (19, 0),
            Event::CheckBetweenFaults => (24, 0),
            Event::AssignKeys => (21, 0),
            Event::Upkeep => (26, 0),
            Event::Task(step) => (27, step.0 as u32),
            Event::CheckMoves => (28, 0),
        };
        kind << 32 | u64::from(detail)
    }
}

/// An event that is due within this time is probably among the next few, so it goes into
/// `Queue::soon` if there is room.
const SOON: Duration = Duration::from_millis(10);

/// The maximum length of `Queue::soon`. A burst of packets would otherwise take quadratic time.
const SOON_EVENTS_MAX: usize = 16;

/// The events are kept in three places. Most events pass through `soon`, which is very short, so
/// this is faster than a single heap.
pub(super) struct Queue {
    /// Events that were due within [`SOON`] when they were scheduled: most packets and disk calls.
    /// The earliest is last.
    soon: Vec<Scheduled>,
    /// The other events. There are hundreds, because each timeout stays until its time has come.
    later: BinaryHeap<Scheduled>,
    /// The thousands of events of the plan. The earliest is last.
    planned: Vec<Scheduled>,
    /// The time of the last event that was taken.
    now: Time,
    sequence: u32,
    tie_breaks: Rng,
}

/// An event with its place in the order of all events. Of two events, the earlier is the greater,
/// because a [`BinaryHeap`] returns its greatest item first.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Scheduled {
    /// From the highest bits to the lowest: time (64 bits), tie-break (32), sequence number (32).
    order: u128,
    event: Event,
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Scheduled) -> Ordering {
        other.order.cmp(&self.order)
    }
}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Scheduled) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Queue {
    pub(super) fn new(tie_breaks: Rng) -> Queue {
        let (soon, later, planned) = Default::default();
        Queue { soon, later, planned, now: Time(0), sequence: 0, tie_breaks }
    }

    /// Schedules an event. An event at [`Time::NEVER`] is dropped.
    pub(super) fn push(&mut self, at: Time, event: Event) {
        if at == Time::NEVER {
            return;
        }
        let new = self.schedule(at, event);
        if self.now + SOON < at || self.soon.len() == SOON_EVENTS_MAX {
            return self.later.push(new);
        }
        // One step of an insertion sort.
        self.soon.push(new);
        let mut index = self.soon.len() - 1;
        while 0 < index && self.soon[index - 1].order < new.order {
            self.soon[index] = self.soon[index - 1];
            index -= 1;
        }
        self.soon[index] = new;
    }

    /// Schedules the faults or client operations of the plan. Called before the run begins.
    pub(super) fn push_planned(&mut self, lines: impl Iterator<Item = (Time, Event)>) {
        for (at, event) in lines {
            let scheduled = self.schedule(at, event);
            self.planned.push(scheduled);
        }
        self.planned.sort_unstable();
    }

    /// Takes the earliest event.
    pub(super) fn pop(&mut self) -> Option<(Time, Event)> {
        let order = |first: Option<&Scheduled>| first.map_or(u128::MAX, |it| it.order);
        let (later, planned) = (order(self.later.peek()), order(self.planned.last()));
        let next = if order(self.soon.last()) < later.min(planned) {
            self.soon.pop()
        } else if later < planned {
            self.later.pop()
        } else {
            self.planned.pop()
        }?;
        self.now = Time((next.order >> 64) as u64);
        Some((self.now, next.event))
    }

    fn schedule(&mut self, at: Time, event: Event) -> Scheduled {
        self.sequence += 1;
        let order_at_same_time = self.tie_breaks.bits() << 32 | u64::from(self.sequence);
        Scheduled { order: u128::from(at.0) << 64 | u128::from(order_at_same_time), event }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_of_all_events_leaves_first_wherever_it_is_kept() {
        let (mut queue, mut rng) = (Queue::new(Rng::new(1)), Rng::new(2));
        // There are few different times, so that the tie-break often decides.
        let mut delay = || SOON / 2 * rng.below(6) as u32;
        queue.push_planned((0..20).map(|line| (Time(0) + delay(), Event::Op(line))));
        let (mut packets, mut count) = (0.., 0);
        loop {
            let all = queue.soon.iter().chain(&queue.later).chain(&queue.planned);
            let first = all.min_by_key(|it| it.order).map(|it| it.event);
            let next = queue.pop();
            assert_eq!(next.map(|(_, event)| event), first);
            let Some((now, event)) = next else { break };
            count += 1;
            if matches!(event, Event::Op(_)) {
                // More packets than `soon` has room for.
                for packet in packets.by_ref().take(50) {
                    queue.push(now + delay(), Event::PacketArrived(packet));
                }
                queue.push(Time::NEVER, Event::Upkeep);
            }
        }
        assert_eq!(count, 20 + 20 * 50);
    }
}
