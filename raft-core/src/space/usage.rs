//! Where the space of a disk goes, and what follows from that.
//!
//! ```text
//! |<------------------------------------ capacity ----------------------------------->|
//! | newest snapshot | the log since it | next segment | reserve | fallback | free     |
//! |<------------ essential ----------->|<----------------- available ---------------->|
//! ```
//!
//! Packs of values are essential too. Unpacked values count as a part of the next snapshot. A pack
//! has the size of a unit at most, so the margin of a full disk has room for a merge.
//!
//! The rules use the capacity rather than the free space, because the capacity stays the same while
//! other threads write and remove files. Margins are counted in *units*, the size of a segment.

use super::DiskReport;
use crate::state_machine::SpacePriority;
use crate::types::Index;

pub(crate) const PAGE_BYTES: u64 = 4096;

const UNIT_BYTES_MIN: u64 = 128 << 10;
/// The unit of a small state on a large disk.
const USUAL_UNIT_BYTES: u64 = 32 << 20;
const SEGMENT_BYTES_MIN: u64 = 5 * PAGE_BYTES;
/// With this much, an empty state is not full, whoever takes the rest of the disk.
const RESERVE_BYTES_MIN: u64 = 8 * UNIT_BYTES_MIN;

/// How many units must be available beside a snapshot: for the disk not to be full, after an
/// ordinary proposal, and after an ordinary entry from the leader. So a follower has room for what a
/// leader with the same disk accepts, and its snapshot still fits after the next segment has begun.
const FULL_MARGIN_UNITS: u64 = 5;
const PROPOSAL_MARGIN_UNITS: u64 = 4;
const APPEND_MARGIN_UNITS: u64 = 3;

/// While the disk refuses new files, so many sixteenths of the current segment must be left: after an
/// ordinary proposal, after a delete or an entry from the leader, and after an essential command.
const PROPOSAL_KEPT_SIXTEENTHS: u64 = 4;
const APPEND_KEPT_SIXTEENTHS: u64 = 2;
const ESSENTIAL_KEPT_SIXTEENTHS: u64 = 1;

/// One reading of a node's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    pub(crate) capacity_bytes: u64,
    pub(crate) free_bytes: u64,
    /// What the file system reports as free besides `free_bytes`, but does not give to this node.
    pub(crate) withheld_bytes: u64,
    /// Whether the next segment is missing because the disk refuses any new file.
    pub(crate) refuses_files: bool,
    pub(crate) reserve_bytes: u64,
    /// The size of the writes that the disk has refused, and that wait.
    pub(crate) blocked_bytes: u64,
    pub(crate) is_full: bool,
    pub(crate) files: FileSizes,
    pub(crate) demand: Demand,
}

/// The files that the storage keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileSizes {
    pub snapshot_index: Index,
    pub snapshot_bytes: u64,
    pub fallback_bytes: u64,
    /// All packs of values.
    pub value_bytes: u64,
    /// Whether the snapshot was found damaged. The fallback then counts among the closed segments.
    pub is_snapshot_damaged: bool,
    /// The closed segments that the newest snapshot does not cover, and their highest entry.
    pub closed_bytes: u64,
    pub closed_through: Index,
    /// The segment that is being written, and its unused part.
    pub current_bytes: u64,
    pub current_room_bytes: u64,
    /// The prepared segment; 0 if there is none.
    pub next_bytes: u64,
    pub segment_bytes_max: u64,
}

/// What the replica needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    /// The size that a snapshot would have now.
    pub state_bytes: u64,
    /// The entries that are written, but may still add to the state.
    pub unapplied_bytes: u64,
    /// See `Config::snapshot_bytes`.
    pub snapshot_interval_bytes: u64,
    /// The snapshot of the node's own state that is being written, or waits for room.
    pub own_snapshot_bytes: u64,
    /// The same for a snapshot from the leader.
    pub incoming_snapshot_bytes: u64,
    /// Its index. While it waits for its values, the disk may still hold a part of an earlier one.
    pub incoming_index: Option<Index>,
    /// The size of a pack of merged or fetched values that is being written, or waits for room.
    pub pack_bytes: u64,
    /// Whether there was no room for the last entry or snapshot from the leader.
    pub is_refusing_leader: bool,
    /// If the log in memory is full, the lowest priority that its reserve has room for.
    pub log_priority_min: Option<SpacePriority>,
}

/// The lowest priority that is admitted; the highest if none is.
pub(crate) fn lowest_priority(admits: impl Fn(SpacePriority) -> bool) -> SpacePriority {
    use SpacePriority::{Essential, FreesLittle, FreesSpace, Ordinary};
    [Ordinary, FreesLittle, FreesSpace].into_iter().find(|it| admits(*it)).unwrap_or(Essential)
}

impl DiskReport {
    /// `snapshot_bytes_max` for a state with this much in packs. The member's present packs do not
    /// count, because the snapshot frees those that it does not name.
    pub(crate) fn snapshot_bytes_beside(&self, value_bytes: u64) -> u64 {
        if value_bytes == 0 {
            return self.snapshot_bytes_max;
        }
        let unit_bytes = (self.capacity_bytes / 32).clamp(UNIT_BYTES_MIN, USUAL_UNIT_BYTES);
        let taken_bytes = (FULL_MARGIN_UNITS + 1) * unit_bytes + value_bytes;
        self.snapshot_bytes_max.min(self.capacity_bytes.saturating_sub(taken_bytes) / 2)
    }
}

impl DiskUsage {
    /// Whether the log in memory admits only commands that free space, because snapshots fail.
    pub fn is_log_full(&self) -> bool {
        self.demand.log_priority_min.is_some()
    }

    /// The node's own files and the free space together.
    pub fn capacity_bytes(&self) -> u64 {
        self.capacity_bytes
    }

    /// The free space of the file system.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes + self.withheld_bytes
    }

    /// The sizes of the newest snapshot, the log since it, the fallback, the reserve and the packs.
    pub fn parts(&self) -> [(&'static str, u64); 5] {
        let files = &self.files;
        [
            ("snapshot", files.snapshot_bytes),
            ("log", files.closed_bytes + files.current_bytes + files.next_bytes),
            ("fallback", files.fallback_bytes),
            ("reserve", self.reserve_bytes),
            ("values", files.value_bytes),
        ]
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.parts().iter().map(|(_, bytes)| bytes).sum()
    }

    /// The capacity below which the disk is full even right after a snapshot.
    pub fn needed_bytes(&self) -> u64 {
        self.files.value_bytes
            + 2 * self.demand.state_bytes
            + (FULL_MARGIN_UNITS + 1) * self.unit_bytes()
    }

    /// What the leader should know.
    pub fn report(&self) -> DiskReport {
        let admits = |priority| {
            self.demand.log_priority_min <= Some(priority) && self.admits_proposal(priority, 0)
        };
        let margin_bytes = (FULL_MARGIN_UNITS + 1) * self.unit_bytes();
        let lasting_bytes = self.capacity_bytes.saturating_sub(margin_bytes) / 2;
        DiskReport {
            capacity_bytes: self.capacity_bytes,
            snapshot_bytes_max: self.snapshot_room_bytes().min(lasting_bytes),
            priority_min: lowest_priority(admits),
            needs_snapshot: self.demand.is_refusing_leader && self.demand.own_snapshot_bytes == 0,
        }
    }

    // What is admitted.

    /// How much the log and the state can grow together before the disk is full.
    pub(crate) fn headroom_bytes(&self) -> u64 {
        self.bytes_beyond_margin(FULL_MARGIN_UNITS)
    }

    /// The next value of `is_full`. It takes a little more room to end than to begin.
    pub(crate) fn lacks_headroom(&self) -> bool {
        self.headroom_bytes() <= if self.is_full { self.unit_bytes() / 4 } else { 0 }
    }

    /// Whether a leader has room for a command. `bytes` includes all entries that are not written yet.
    pub(crate) fn admits_proposal(&self, priority: SpacePriority, bytes: u64) -> bool {
        let kept_sixteenths = match priority {
            SpacePriority::Ordinary => PROPOSAL_KEPT_SIXTEENTHS,
            SpacePriority::FreesLittle | SpacePriority::FreesSpace => APPEND_KEPT_SIXTEENTHS,
            SpacePriority::Essential => ESSENTIAL_KEPT_SIXTEENTHS,
        };
        if self.overruns_last_segment(bytes, kept_sixteenths) {
            return false;
        }
        let unit_bytes = self.unit_bytes();
        let kept_bytes = match priority {
            // The bytes count twice: in the log, and in the next snapshot.
            SpacePriority::Ordinary => {
                return !self.is_full
                    && 2 * bytes + self.demand.unapplied_bytes
                        < self.bytes_beyond_margin(PROPOSAL_MARGIN_UNITS);
            }
            SpacePriority::FreesLittle => unit_bytes.max(self.reserve_bytes),
            SpacePriority::FreesSpace => (unit_bytes / 2).min(1 << 20),
            SpacePriority::Essential => (unit_bytes / 4).min(1 << 19),
        };
        // No delete may take the room of a snapshot that is about to free more.
        let (state_bytes, room_bytes) = (self.demand.state_bytes, self.snapshot_room_bytes());
        let is_snapshot_near = match priority {
            SpacePriority::FreesLittle => self.is_snapshot_due() && state_bytes <= room_bytes,
            SpacePriority::FreesSpace => self.demand.own_snapshot_bytes != 0,
            _ => false,
        };
        let needs_segment = self.files.current_room_bytes < bytes + 4 * PAGE_BYTES;
        if is_snapshot_near && needs_segment && room_bytes < state_bytes + bytes + unit_bytes {
            return false;
        }
        bytes + PAGE_BYTES + kept_bytes <= self.available_bytes() + self.files.current_room_bytes
    }

    /// Whether a follower has room for entries of any kind, as in `admits_proposal`. If no snapshot
    /// fits anyway, they may use some of the current segment: a delete could be behind them.
    pub(crate) fn admits_append(&self, bytes: u64) -> bool {
        if self.overruns_last_segment(bytes, APPEND_KEPT_SIXTEENTHS) {
            return false;
        }
        2 * bytes + self.demand.unapplied_bytes < self.bytes_beyond_margin(APPEND_MARGIN_UNITS)
            || self.snapshot_room_bytes() < self.demand.state_bytes
                && bytes + self.unit_bytes() / 2 <= self.files.current_room_bytes
    }

    fn overruns_last_segment(&self, bytes: u64, kept_sixteenths: u64) -> bool {
        let kept_bytes = self.files.current_bytes * kept_sixteenths / 16;
        self.refuses_files && self.files.current_room_bytes < bytes + PAGE_BYTES + kept_bytes
    }

    /// Whether there is room for more values from peers, beside the snapshot that names them.
    /// `missing_bytes` are those that it names, and that are in no pack yet.
    pub(crate) fn admits_fetched_values(&self, missing_bytes: u64) -> bool {
        let bytes = self.unit_bytes().min(missing_bytes + 4 * PAGE_BYTES);
        self.demand.incoming_snapshot_bytes + bytes < self.snapshot_room_bytes()
    }

    // Snapshots.

    /// Whether a snapshot is due for the space that it frees: the files are out of proportion to the
    /// state, or it would double the headroom, or a damaged snapshot holds on to the fallback.
    pub(crate) fn is_snapshot_due(&self) -> bool {
        let Demand { state_bytes, snapshot_interval_bytes, .. } = self.demand;
        let held_bytes = self.files.snapshot_bytes + self.files.closed_bytes;
        let (freed_bytes, unit_bytes) = (held_bytes.saturating_sub(state_bytes), self.unit_bytes());
        state_bytes + snapshot_interval_bytes + unit_bytes < freed_bytes
            || self.headroom_bytes().max(unit_bytes / 2) <= freed_bytes
            || self.files.is_snapshot_damaged
    }

    /// The largest snapshot that fits once the fallback and the reserve are given up. It leaves room
    /// for the next segment, or for the copy of the current one that a start makes after a crash.
    pub(crate) fn snapshot_room_bytes(&self) -> u64 {
        let kept_bytes = self.next_segment_bytes().max(self.files.current_bytes) + 4 * PAGE_BYTES;
        self.available_bytes().saturating_sub(kept_bytes)
    }

    /// Whether the snapshots in demand fit without giving anything up.
    pub(crate) fn is_demand_free(&self) -> bool {
        self.demanded_bytes() <= self.free_bytes
    }

    // Files.

    /// The largest size for a new segment. Segments get smaller as the room runs out.
    pub(crate) fn segment_bytes_max(&self) -> u64 {
        let bytes = self.unit_bytes().min(self.available_bytes() / 4).max(SEGMENT_BYTES_MIN);
        bytes / PAGE_BYTES * PAGE_BYTES
    }

    /// Whether a segment was made when there was much more room.
    pub(crate) fn is_oversized(&self, segment_bytes: u64) -> bool {
        3 * self.segment_bytes_max() < 2 * segment_bytes
    }

    /// Whether to close the current segment early, so that a snapshot can free it. As long as no
    /// snapshot fits, its room is of more use for deletes.
    pub(crate) fn should_close_segment(&self) -> bool {
        let Demand { state_bytes, is_refusing_leader, .. } = self.demand;
        // The size of the leader's snapshot is not known.
        let needed_bytes = if is_refusing_leader {
            state_bytes.min(self.files.current_room_bytes)
        } else {
            state_bytes
        };
        self.is_oversized(self.files.current_bytes)
            && needed_bytes + 2 * self.segment_bytes_max() < self.available_bytes()
    }

    /// Whether the log is about to need the inodes of the files that only hold room.
    fn needs_inode(&self) -> bool {
        let is_half_full = 2 * self.files.current_room_bytes < self.files.current_bytes;
        self.refuses_files && (is_half_full || self.blocked_bytes != 0)
    }

    /// Whether the fallback is in the way, or out of proportion to the state.
    pub(crate) fn should_drop_fallback(&self) -> bool {
        let (files, unit_bytes) = (&self.files, self.unit_bytes());
        let state_bytes = self.demand.state_bytes.max(files.snapshot_bytes);
        let interval_bytes = self.demand.snapshot_interval_bytes;
        let demanded_bytes = self.demanded_bytes();
        let total_bytes = self.used_bytes() + demanded_bytes;
        // Removing takes a while, in which the log grows.
        let is_in_the_way =
            0 < demanded_bytes && self.capacity_bytes < total_bytes + 2 * unit_bytes;
        let fallback_bytes_max = 2 * state_bytes + interval_bytes + 3 * unit_bytes;
        // Three snapshots, the log between them, and the unused parts of segments.
        let total_bytes_max = (5 * state_bytes + 2 * unit_bytes)
            .max(4 * state_bytes + 5 * unit_bytes)
            + 2 * interval_bytes
            + files.value_bytes
            + self.demand.pack_bytes
            + RESERVE_BYTES_MIN;
        0 < files.fallback_bytes
            && (is_in_the_way
                || self.needs_inode()
                || fallback_bytes_max < files.fallback_bytes
                || total_bytes_max < total_bytes)
    }

    /// The size that the reserve should get next: 0, or at least its present size. It holds room for
    /// a start after a crash, and also for a snapshot if the disk is full or no fallback does.
    pub(crate) fn next_reserve_bytes(&self) -> u64 {
        let (files, unit_bytes) = (&self.files, self.unit_bytes());
        let for_start = files.current_bytes.min(files.segment_bytes_max) + 4 * PAGE_BYTES;
        let Demand { state_bytes, own_snapshot_bytes, .. } = self.demand;
        let for_snapshot = match (files.fallback_bytes, own_snapshot_bytes) {
            _ if self.is_full => state_bytes + unit_bytes,
            // In steps, so that not every write makes the file grow.
            (0, 0) => state_bytes / RESERVE_BYTES_MIN * RESERVE_BYTES_MIN + for_start,
            _ => 0,
        };
        let wanted_bytes = for_start.max(for_snapshot).max(RESERVE_BYTES_MIN);
        let demanded_bytes = self.demanded_bytes();
        let room_bytes = self.available_bytes().saturating_sub(files.next_bytes + demanded_bytes);
        // On a full disk, a segment that is only prepared in advance does not get the reserve.
        let is_demand_urgent = self.missing_segment_bytes() < demanded_bytes
            || 0 < demanded_bytes && (!self.is_full || self.should_close_segment());
        if is_demand_urgent && room_bytes < self.reserve_bytes
            || self.is_full && self.free_bytes < self.blocked_bytes
            || self.needs_inode()
            || !self.is_full && 2 * wanted_bytes < self.reserve_bytes
        {
            return 0;
        }
        // It leaves a unit alone, so that it is not in the way of each new segment.
        let affordable_bytes = room_bytes.saturating_sub(files.fallback_bytes + unit_bytes);
        let step_bytes = unit_bytes.max(RESERVE_BYTES_MIN).min(self.free_bytes);
        let bytes = wanted_bytes.min(affordable_bytes).min(self.reserve_bytes + step_bytes);
        (bytes / PAGE_BYTES * PAGE_BYTES).max(self.reserve_bytes)
    }

    /// The size of the files that are about to be written, or are being written.
    pub(crate) fn demanded_bytes(&self) -> u64 {
        let with_headers = |bytes: u64| if bytes == 0 { 0 } else { bytes + 4 * PAGE_BYTES };
        with_headers(self.demand.own_snapshot_bytes + self.demand.incoming_snapshot_bytes)
            + with_headers(self.blocked_bytes)
            + with_headers(self.demand.pack_bytes)
            + self.missing_segment_bytes()
    }

    pub(crate) fn missing_segment_bytes(&self) -> u64 {
        self.next_segment_bytes() - self.files.next_bytes
    }

    fn next_segment_bytes(&self) -> u64 {
        match self.files.next_bytes {
            0 => self.segment_bytes_max().min(self.files.segment_bytes_max) + PAGE_BYTES,
            bytes => bytes,
        }
    }

    fn bytes_beyond_margin(&self, units: u64) -> u64 {
        self.available_bytes().saturating_sub(self.demand.state_bytes + units * self.unit_bytes())
    }

    fn available_bytes(&self) -> u64 {
        let FileSizes { snapshot_bytes, closed_bytes, current_bytes, value_bytes, .. } = self.files;
        self.capacity_bytes
            .saturating_sub(snapshot_bytes + closed_bytes + current_bytes + value_bytes)
    }

    pub(crate) fn unit_bytes(&self) -> u64 {
        let for_state = USUAL_UNIT_BYTES.max(self.demand.state_bytes / 8);
        for_state
            .min(self.files.segment_bytes_max)
            .min(self.capacity_bytes / 32)
            .max(UNIT_BYTES_MIN)
    }
}
