//! The event queue: ordered by virtual time, then by a random tie-break, then by the order of
//! scheduling.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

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
    CheckHealing,
    /// Time to tell the clusters which keys they own, if they do not know that yet.
    AssignKeys,
    /// Time for the leaders to propose maintenance commands, such as ending expired leases.
    Upkeep,
    /// The task step with this id has a result, or has timed out.
    Task(CallId),
    /// Time to check whether all moves of slots between the clusters have ended.
    CheckMoves,
}

/// An event of one process. [`Event::code`] puts the discriminant into the hash of the run. The
/// gaps in the numbering are the codes of the other `Event` variants.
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
            Event::CheckHealing => (24, 0),
            Event::AssignKeys => (21, 0),
            Event::Upkeep => (26, 0),
            Event::Task(step) => (27, step.0 as u32),
            Event::CheckMoves => (28, 0),
        };
        kind << 32 | u64::from(detail)
    }
}

/// The events are kept in three collections, so that the heap with the most traffic stays small.
pub(super) struct Queue {
    /// The events of nodes and of the network.
    heap: BinaryHeap<Scheduled>,
    /// The timeouts of requests. There are hundreds, because each stays until its time has come.
    timeouts: BinaryHeap<Scheduled>,
    /// The thousands of events of the plan, sorted so that the earliest is last.
    planned: Vec<Scheduled>,
    sequence: u32,
    tie_breaks: Rng,
}

/// An event with its place in the order of all events. The earlier event compares as greater,
/// because `BinaryHeap` returns its greatest element first.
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
        let (heap, timeouts) = (BinaryHeap::new(), BinaryHeap::new());
        Queue { heap, timeouts, planned: Vec::new(), sequence: 0, tie_breaks }
    }

    /// Schedules an event. An event at [`Time::NEVER`] is dropped.
    pub(super) fn push(&mut self, at: Time, event: Event) {
        if at < Time::NEVER {
            let scheduled = self.schedule(at, event);
            match event {
                Event::ClientTimeout(..) | Event::CallTimeout(_) => self.timeouts.push(scheduled),
                _ => self.heap.push(scheduled),
            }
        }
    }

    /// Schedules the faults or client operations of the plan. Called before the run begins.
    pub(super) fn push_planned(&mut self, lines: impl Iterator<Item = (Time, Event)>) {
        for (at, event) in lines {
            let scheduled = self.schedule(at, event);
            self.planned.push(scheduled);
        }
        self.planned.sort_unstable();
    }

    pub(super) fn pop(&mut self) -> Option<(Time, Event)> {
        // `a < b` means that `b` comes first; see `Scheduled`.
        let heap = if self.heap.peek() < self.timeouts.peek() {
            &mut self.timeouts
        } else {
            &mut self.heap
        };
        let next = if self.planned.last() < heap.peek() { heap.pop() } else { self.planned.pop() };
        next.map(|next| (Time((next.order >> 64) as u64), next.event))
    }

    fn schedule(&mut self, at: Time, event: Event) -> Scheduled {
        self.sequence += 1;
        let within_time = self.tie_breaks.bits() << 32 | u64::from(self.sequence);
        Scheduled { order: u128::from(at.0) << 64 | u128::from(within_time), event }
    }
}
