//! The simulator's event queue. Events are ordered by virtual time, then by a random tie-break,
//! then by the order of scheduling.
//!
//! Many events come from the *plan*, which lists the client operations and faults of a run.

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
    /// An event for one process. `incarnation` says which run of the process on `machine` is meant.
    /// The event is ignored if that run has ended, and is delayed while the process is paused.
    Process { machine: Machine, incarnation: u32, event: ProcessEvent },
    /// The packet with this number arrives.
    PacketArrived(u32),
    /// A client begins the operation with this number in the plan.
    BeginOp(u32),
    /// A client (first number) gives up waiting for an operation (second number).
    ClientTimeout(u8, u32),
    /// A call (a request that a node is working on) reaches its deadline or the end of a wait.
    CallTimeout(CallId),
    /// The fault with this number in the plan begins.
    BeginFault(u32),
    /// The fault with this number is over.
    EndFault(u32),
    /// The fault with this number, a flapping network cut, switches between cut and connected.
    ToggleFlappingCut(u32),
    /// The fault phase ends: from now on, no more faults or client operations of the plan begin.
    EndOfFaultPhase,
    /// Time to check whether the clusters serve again, after the fault phase has ended.
    CheckLiveness,
    /// Time to check, between two faults, whether the clusters have recovered from the last one.
    CheckBetweenFaults,
    /// Time to send the first shard map to the clusters that do not have it yet.
    SendFirstShardMaps,
    /// Time for the leaders to propose maintenance commands, such as ending expired leases.
    Upkeep,
    /// Time for a background task to take its next step, because its previous step has finished or
    /// timed out. An example is the task that moves slots (groups of keys) between clusters.
    StepTask(CallId),
    /// Time to check whether all moves of slots between the clusters have ended.
    CheckMovesEnded,
    /// The node on this machine stops waiting for the answers to a survey of levels.
    EndSurvey(Machine, CallId),
    /// Nothing happens, but a drill can act at exactly this time.
    DrillTick,
}

/// An event of one process. If a simulated thread or disk does work that takes time, an event marks
/// the end of the work, and the work takes effect only at that event.
///
/// The simulator hashes all events of a run, to check whether two runs were identical. For this
/// hash, each kind of event needs its own number. The discriminants here have gaps, because
/// [`Event::code`] gives the missing numbers to the variants of [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProcessEvent {
    Start = 1,
    /// The process has read its disk.
    DiskOpened = 2,
    /// The process has written the membership of its new cluster.
    ClusterFormed = 3,
    /// An operator restarts a node that was started alone, with `--join`.
    RestartWithJoin = 40,
    /// The deadline of the cluster driver has come.
    DriverTimer = 4,
    /// The raft thread processes its inbox. Until now it was busy, or was waiting for more reads to
    /// handle as one batch.
    RaftPass = 5,
    /// A timer of the replica expires.
    RaftTimer = 6,
    /// The log thread has written and synced its current writes.
    LogSynced = 7,
    /// A timer of the log thread expires.
    LogTimer = 8,
    /// The next log segment has been created.
    SegmentCreated = 9,
    /// One step of writing a snapshot is done: opening the file, writing a piece, or finishing.
    SnapshotStep = 10,
    /// A piece of a snapshot has been read.
    SnapshotRead = 11,
    /// Old files have been removed.
    FilesRemoved = 20,
    /// A node that is stopping takes its next step, because it has transferred its leadership or a
    /// timeout has passed.
    StopNode = 22,
    /// A pause is over.
    Resume = 23,
    /// An operator replaces a damaged disk.
    ReplaceDisk = 25,
    /// The process has recorded a level in META.
    LevelPrepared = 29,
    /// A step of the thread that serves and accepts values has ended.
    ValuesRead = 31,
    /// A step of the thread that changes packs has ended.
    PacksChanged = 32,
    /// A repair has its answer, or has waited long enough.
    RepairStep = 41,
    /// The pause of the scrubber is over.
    ScrubStep = 42,
    /// A job of the state machine may have ended.
    StateJobStep = 43,
    /// The thread that sends submitted commands may have something to do.
    SubmitTimer = 44,
    /// A process that waits before it opens its log asks the members.
    AskMembers = 45,
}

impl Event {
    /// A number for the hash of the run. Each kind of event has a different code.
    pub(super) fn code(self) -> u64 {
        let (kind, detail) = match self {
            Event::Process { machine, event, .. } => (event as u64, machine.0.into()),
            Event::PacketArrived(packet) => (0, packet),
            Event::BeginOp(plan_index) => (12, plan_index),
            Event::ClientTimeout(client, _) => (13, client.into()),
            Event::CallTimeout(call) => (14, call.0 as u32),
            Event::BeginFault(plan_index) => (15, plan_index),
            Event::EndFault(plan_index) => (16, plan_index),
            Event::ToggleFlappingCut(plan_index) => (17, plan_index),
            Event::EndOfFaultPhase => (18, 0),
            Event::CheckLiveness => (19, 0),
            Event::CheckBetweenFaults => (24, 0),
            Event::SendFirstShardMaps => (21, 0),
            Event::Upkeep => (26, 0),
            Event::StepTask(call) => (27, call.0 as u32),
            Event::CheckMovesEnded => (28, 0),
            Event::EndSurvey(_, survey) => (30, survey.0 as u32),
            Event::DrillTick => (33, 0),
        };
        kind << 32 | u64::from(detail)
    }
}

/// An event that is due within this time is probably among the next few, so it goes into
/// `Queue::soon` if there is room.
const SOON_WINDOW: Duration = Duration::from_millis(10);

/// The maximum length of `Queue::soon`. Inserting into that sorted list takes linear time, so
/// without a limit a burst of packets would take quadratic time.
const SOON_EVENTS_MAX: usize = 16;

/// A priority queue that spreads its events over three collections. This is faster than a single
/// heap, because most events go through `soon`, which is very short.
pub(super) struct Queue {
    /// Events that were due within [`SOON_WINDOW`] when they were scheduled: most packets and disk
    /// calls. The earliest is last.
    soon: Vec<ScheduledEvent>,
    /// The other events. There are hundreds, because a timeout is not removed until it is due.
    later: BinaryHeap<ScheduledEvent>,
    /// The thousands of events of the plan. The earliest is last.
    planned: Vec<ScheduledEvent>,
    /// The time of the last event that was taken.
    now: Time,
    last_sequence_number: u32,
    tie_break_rng: Rng,
}

/// An event with its place in the order of all events. `Ord` is reversed, so that an earlier event
/// compares as greater: a [`BinaryHeap`] returns its greatest item first.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ScheduledEvent {
    /// From the highest bits to the lowest: time (64 bits), tie-break (32), sequence number (32).
    sort_key: u128,
    event: Event,
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &ScheduledEvent) -> Ordering {
        other.sort_key.cmp(&self.sort_key)
    }
}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &ScheduledEvent) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Queue {
    pub(super) fn new(tie_break_rng: Rng) -> Queue {
        let (soon, later, planned) = Default::default();
        Queue { soon, later, planned, now: Time(0), last_sequence_number: 0, tie_break_rng }
    }

    /// Schedules an event. An event at [`Time::NEVER`] is dropped.
    pub(super) fn push(&mut self, at: Time, event: Event) {
        if at == Time::NEVER {
            return;
        }
        let scheduled = self.assign_sort_key(at, event);
        if self.now + SOON_WINDOW < at || self.soon.len() == SOON_EVENTS_MAX {
            return self.later.push(scheduled);
        }
        // One step of an insertion sort.
        self.soon.push(scheduled);
        let mut index = self.soon.len() - 1;
        while 0 < index && self.soon[index - 1].sort_key < scheduled.sort_key {
            self.soon[index] = self.soon[index - 1];
            index -= 1;
        }
        self.soon[index] = scheduled;
    }

    /// Schedules the faults or client operations of the plan. Called before the run begins.
    pub(super) fn push_planned(&mut self, events: impl Iterator<Item = (Time, Event)>) {
        for (at, event) in events {
            let scheduled = self.assign_sort_key(at, event);
            self.planned.push(scheduled);
        }
        self.planned.sort_unstable();
    }

    /// Takes the earliest event.
    pub(super) fn pop(&mut self) -> Option<(Time, Event)> {
        let sort_key_of =
            |first: Option<&ScheduledEvent>| first.map_or(u128::MAX, |it| it.sort_key);
        let (later_key, planned_key) =
            (sort_key_of(self.later.peek()), sort_key_of(self.planned.last()));
        let next = if sort_key_of(self.soon.last()) < later_key.min(planned_key) {
            self.soon.pop()
        } else if later_key < planned_key {
            self.later.pop()
        } else {
            self.planned.pop()
        }?;
        self.now = Time((next.sort_key >> 64) as u64);
        Some((self.now, next.event))
    }

    fn assign_sort_key(&mut self, at: Time, event: Event) -> ScheduledEvent {
        self.last_sequence_number += 1;
        let order_at_same_time =
            self.tie_break_rng.bits() << 32 | u64::from(self.last_sequence_number);
        ScheduledEvent { sort_key: u128::from(at.0) << 64 | u128::from(order_at_same_time), event }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pop_returns_the_earliest_event_of_all_three_collections() {
        let (mut queue, mut rng) = (Queue::new(Rng::new(1)), Rng::new(2));
        // There are few different times, so that the tie-break often decides.
        let mut random_delay = || SOON_WINDOW / 2 * rng.below(6) as u32;
        queue.push_planned(
            (0..20).map(|plan_index| (Time(0) + random_delay(), Event::BeginOp(plan_index))),
        );
        let (mut packets, mut popped_count) = (0.., 0);
        loop {
            let all = queue.soon.iter().chain(&queue.later).chain(&queue.planned);
            let earliest = all.min_by_key(|it| it.sort_key).map(|it| it.event);
            let next = queue.pop();
            assert_eq!(next.map(|(_, event)| event), earliest);
            let Some((now, event)) = next else { break };
            popped_count += 1;
            if matches!(event, Event::BeginOp(_)) {
                // More packets than `soon` has room for.
                for packet in packets.by_ref().take(50) {
                    queue.push(now + random_delay(), Event::PacketArrived(packet));
                }
                queue.push(Time::NEVER, Event::Upkeep);
            }
        }
        assert_eq!(popped_count, 20 + 20 * 50);
    }
}
