//! The log writer's part of [`crate::space`]: it measures the disk, says when it is full, sizes the
//! segments and the reserve, and gives up the fallback.

use std::time::Duration;

use super::LogWriter;
use crate::space::{DiskUsage, Shortage, SpaceGauge};
use crate::storage::error::StorageError;
use crate::storage::{Reserve, ReserveJob, Storage};
use crate::types::Time;

/// How often the disk is measured, and how often while something waits for files to be removed.
const MEASURE_INTERVAL: Duration = Duration::from_millis(250);
const WAITING_MEASURE_INTERVAL: Duration = Duration::from_millis(25);

/// An idle node with this much room waits that much longer, unless a write comes.
const AMPLE_BYTES: u64 = 1 << 30;
const IDLE_DELAY: Duration = Duration::from_millis(4750);

/// A write may find no room because files are still being removed. After this long, that no longer
/// explains it.
const REMOVAL_TIME: Duration = Duration::from_secs(1);

/// For how long a limit is assumed that the disk does not report, such as a user's quota.
const HIDDEN_LIMIT_LIFETIME: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct SpaceKeeper {
    gauge: SpaceGauge,
    /// `None` until a replica uses the gauge, and on a disk that does not report its free space.
    pub(super) usage: Option<DiskUsage>,
    reserve: Reserve,
    measure_at: Time,
    is_idle: bool,
    /// The reserve grows at most once per measurement.
    may_grow_reserve: bool,
    /// Since when the disk refuses to let the log grow.
    failing_since: Option<Time>,
    /// The cause of the last refusal, until the log grows again.
    refusal: Option<Shortage>,
    /// Whether the last measurement has found room for all that the node needs.
    has_seen_room: bool,
    /// Whether the disk has refused since. An earlier refusal proves no hidden limit, because the
    /// disk may have been freed after it.
    has_refused_room: bool,
    /// What the file systems reported to lack at the last measurement.
    measured_shortage: Option<Shortage>,
    /// The capacity at which the disk has refused although it reports free space, and until when.
    hidden_limit: (u64, Time),
    hidden_limit_cause: Option<Shortage>,
    /// When room that should be free, but is not, is looked for again.
    clean_up_at: Time,
}

impl SpaceKeeper {
    pub(super) fn deadline(&self) -> Option<Time> {
        self.usage
            .map(|_| if self.is_idle { self.measure_at + IDLE_DELAY } else { self.measure_at })
    }

    pub(super) fn note_refusal(&mut self, cause: Option<Shortage>) {
        (self.refusal, self.has_refused_room) = (cause, self.has_seen_room);
    }

    fn publish_shortage(&self, usage: Option<DiskUsage>) {
        let is_limited = usage.is_some_and(|it| it.withheld_bytes != 0);
        let of_limit = self.hidden_limit_cause.filter(|_| is_limited);
        self.gauge.lock().shortage = self.refusal.or(self.measured_shortage).or(of_limit);
    }
}

impl LogWriter {
    /// The gauge for [`Replica::watch_space`](crate::replica::Replica::watch_space).
    pub fn space_gauge(&self) -> &SpaceGauge {
        &self.space.gauge
    }

    /// The job to change the size of the reserve, if one is due. Run it on another thread.
    pub fn reserve_job(&mut self) -> Option<ReserveJob> {
        let space = &mut self.space;
        let usage = DiskUsage { reserve_bytes: space.reserve.bytes(), ..space.usage? };
        let bytes = usage.next_reserve_bytes();
        let is_due = std::mem::take(&mut space.may_grow_reserve) || bytes == 0;
        let job = is_due.then(|| space.reserve.job(&self.storage, bytes))??;
        // No snapshot may count on the space that the job is about to take.
        if let Some(growth_bytes) = bytes.checked_sub(usage.reserve_bytes) {
            let free_bytes = usage.free_bytes.saturating_sub(growth_bytes);
            space.usage = Some(DiskUsage { free_bytes, reserve_bytes: bytes, ..usage });
            space.gauge.lock().usage = space.usage;
        }
        Some(job)
    }

    /// Brings the gauge up to date, and gives up the files that are in the way.
    pub(super) fn keep_space(&mut self, now: Time, has_written: bool) -> Result<(), StorageError> {
        if !self.has_segment_job_failed && self.retry_write_at.is_none() {
            self.space.refusal = None;
        }
        let usage = self.read_usage(now);
        self.space.publish_shortage(usage);
        let Some(mut usage) = usage else { return Ok(()) };
        let storage = &mut self.storage;
        storage.limit_segments(usage.segment_bytes_max());
        // An idle node keeps what it has, because whoever fills the disk would take that too.
        if has_written || usage.is_full || usage.demand.is_refusing_leader {
            if usage.is_oversized(usage.files.next_bytes) {
                storage.discard_next_segment();
            }
            if usage.should_close_segment() {
                match storage.close_segment() {
                    Ok(()) | Err(StorageError::NoSpace { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            usage.files = storage.file_sizes();
        }
        let space = &mut self.space;
        if usage.should_drop_fallback() {
            storage.drop_fallback();
            usage.files = storage.file_sizes();
        }
        // A snapshot may only have seemed damaged, after a read error that has passed.
        if usage.is_demand_free() && !(usage.is_full && usage.files.is_snapshot_damaged) {
            space.clean_up_at = now + REMOVAL_TIME;
        } else if space.clean_up_at <= now {
            // A removal may have failed, or a leader may have left a transfer unfinished.
            space.clean_up_at = now + 5 * REMOVAL_TIME;
            if usage.files.fallback_bytes == 0 {
                storage.drop_fallback();
            }
            storage.snapshots().discard_received(usage.demand.incoming_index);
        } else if !usage.is_full {
            space.measure_at = space.measure_at.min(now + WAITING_MEASURE_INTERVAL);
        }
        space.is_idle = !has_written
            && AMPLE_BYTES <= usage.headroom_bytes()
            && usage.next_reserve_bytes() == usage.reserve_bytes;
        space.usage = Some(usage);
        space.gauge.lock().usage = Some(usage);
        Ok(())
    }

    fn read_usage(&mut self, now: Time) -> Option<DiskUsage> {
        let is_failing = !self.can_log_grow();
        let space = &mut self.space;
        if space.usage.is_none() && now < space.measure_at {
            return None;
        }
        space.failing_since = is_failing.then(|| space.failing_since.unwrap_or(now));
        let has_failed = space.failing_since.is_some_and(|since| since + REMOVAL_TIME <= now);
        let mut usage = DiskUsage {
            demand: space.gauge.lock().demand?,
            files: self.storage.file_sizes(),
            reserve_bytes: space.reserve.bytes(),
            blocked_bytes: self
                .retry_write_at
                .map_or(0, |_| Storage::bytes_of(&self.pending_writes)),
            ..space.usage.unwrap_or_default()
        };
        let lacks_files = space.refusal.is_some_and(Shortage::is_of_files);
        usage.refuses_files = lacks_files && usage.files.next_bytes == 0;
        if space.measure_at <= now || has_failed && !usage.is_full {
            (space.measure_at, space.may_grow_reserve) = (now + MEASURE_INTERVAL, true);
            match self.storage.measure(usage.demand.state_bytes, space.is_idle) {
                Some((free_bytes, used_bytes)) => {
                    if used_bytes + usage.reserve_bytes / 2 < usage.used_bytes() {
                        space.reserve.check(&self.storage);
                    }
                    space.measured_shortage = self.storage.measure_shortage();
                    // Smaller files would only need more inodes.
                    let is_limit_known = now < space.hidden_limit.1 || lacks_files;
                    space.has_seen_room = 2 * usage.demanded_bytes() < free_bytes;
                    space.has_refused_room &= space.has_seen_room;
                    if has_failed && !is_limit_known && space.has_refused_room {
                        space.hidden_limit = (used_bytes, now + HIDDEN_LIMIT_LIFETIME);
                        space.hidden_limit_cause =
                            space.refusal.or(Some(Shortage::UnreportedBytes));
                    }
                    let (limit_bytes, until) = space.hidden_limit;
                    let limit_bytes = if now < until { limit_bytes } else { u64::MAX / 2 };
                    usage.free_bytes = free_bytes.min(limit_bytes.saturating_sub(used_bytes));
                    usage.withheld_bytes = free_bytes - usage.free_bytes;
                    usage.capacity_bytes = used_bytes + usage.free_bytes;
                }
                None if space.usage.is_none() => return None,
                None => {}
            }
        }
        // Files may have grown since the last measurement.
        usage.free_bytes =
            usage.free_bytes.min(usage.capacity_bytes.saturating_sub(usage.used_bytes()));
        usage.is_full = has_failed || usage.lacks_headroom();
        Some(usage)
    }

    /// Whether an attempt to create the next segment would only fill the disk to its last byte.
    pub(super) fn lacks_room_for_segment(&self) -> bool {
        let lacks_room = |it: &DiskUsage| it.free_bytes < it.missing_segment_bytes();
        !self.has_segment_job_failed && self.space.usage.as_ref().is_some_and(lacks_room)
    }
}
