//! Snapshots in the core (thesis 5): when to take one of our own state, how to send one to a
//! follower whose next entry is no longer in the log, and how to receive one from the leader, in
//! chunks that can be resumed.
//!
//! The core never stores the bytes of a snapshot: chunks go from disk to network and from network
//! to disk. A snapshot is used only once the write-ahead log contains its *mark*, a record that
//! names the snapshot.

use std::time::Duration;

use bytes::Bytes;

use super::event::ChunkRequest;
use super::log::Log;
use super::progress::{ChunkStage, Progress, ProgressState, SnapshotTransfer};
use super::raft::{Common, Raft, Role};
use crate::config::Config;
use crate::membership::Membership;
use crate::message::Body;
use crate::types::{LogPosition, NodeId, Term, Time, WriteId};
use crate::write::{SnapshotMeta, SnapshotWrite};

/// The snapshots in progress, in any role.
#[derive(Debug)]
pub(crate) struct SnapshotState {
    /// A snapshot that is being received from the leader.
    receiving: Option<IncomingSnapshot>,
    /// Snapshots of our own state whose files are durable, and whose marks are being written to the
    /// log.
    unsynced_marks: Vec<(WriteId, SnapshotMeta)>,
    /// The position of our newest snapshot, if reading it for a follower has failed.
    unreadable: Option<LogPosition>,
    /// The snapshot from which the state machine is currently being restored.
    restoring: Option<LogPosition>,
    /// After the disk had no room for a snapshot, incoming snapshots are ignored until this time.
    no_space_until: Time,
}

#[derive(Debug)]
struct IncomingSnapshot {
    meta: SnapshotMeta,
    /// Where the next chunk begins.
    next_offset: u64,
    /// The most recently received chunk, until it is synced. No other chunk is accepted meanwhile,
    /// so that nothing piles up behind a disk that hangs.
    unsynced: Option<UnsyncedChunk>,
}

#[derive(Debug)]
struct UnsyncedChunk {
    write_id: WriteId,
    /// The leader that sent the chunk. That node gets an answer only if our term is still `term`.
    leader: NodeId,
    term: Term,
    request: u64,
}

impl IncomingSnapshot {
    /// Whether all bytes have arrived, and the installation was requested.
    fn is_complete(&self) -> bool {
        self.next_offset == self.meta.body_bytes
    }
}

/// How long to ignore the leader's snapshots after the disk had no room for one.
const NO_SPACE_PAUSE: Duration = Duration::from_secs(10);

impl SnapshotState {
    pub(crate) fn new(restore: Option<&SnapshotMeta>) -> SnapshotState {
        SnapshotState {
            receiving: None,
            unsynced_marks: Vec::new(),
            unreadable: None,
            restoring: restore.map(|meta| meta.position),
            no_space_until: Time::default(),
        }
    }

    /// Whether a snapshot is about to replace the log. Until the log is replaced, nothing is
    /// appended and no election is started.
    pub(crate) fn installing(&self) -> bool {
        self.receiving.as_ref().is_some_and(IncomingSnapshot::is_complete)
    }

    /// Our newest snapshot, including one whose mark is still being written.
    fn newest<'a>(&'a self, log: &'a Log) -> &'a SnapshotMeta {
        self.unsynced_marks.last().map_or(log.snapshot(), |(_, meta)| meta)
    }

    /// Whether a snapshot is replacing the contents of the state machine. Nothing is applied
    /// meanwhile.
    pub(crate) fn restoring(&self) -> bool {
        self.restoring.is_some()
    }
}

impl SnapshotTransfer {
    /// Sends the chunk at `offset` next.
    fn continue_at(&mut self, offset: u64) {
        self.offset = offset;
        self.restart_chunk();
    }

    /// Marks the current chunk to be sent again, and resets its retry count.
    pub(crate) fn restart_chunk(&mut self) {
        self.stage = ChunkStage::Needed;
        self.attempts = 0;
    }

    fn record_sent(&mut self, id: u64, now: Time) {
        self.stage = ChunkStage::Sent { at: now };
        if self.attempts == 0 {
            self.first_send_id = id;
        }
        self.attempts += 1;
    }
}

impl Progress {
    /// Sends a chunk again if it was not answered in time (pitfall 41 in `docs/raft.md`). The delay
    /// between retries grows, because the follower's disk might be hanging. A silent follower gets
    /// no retries until it answers a heartbeat; see [`Progress::record_heartbeat_reply`].
    pub(crate) fn retry_snapshot(&mut self, now: Time, timeout_min: Duration) {
        let answers = self.answered_within(now, timeout_min);
        if let ProgressState::Snapshot(sending) = &mut self.state
            && let ChunkStage::Sent { at } = sending.stage
            && answers
            && at + self.timer.timeout(timeout_min) * (1 << sending.attempts.min(3)) / 2 <= now
        {
            sending.stage = ChunkStage::Needed;
        }
    }
}

impl Common {
    /// Asks the disk for the next chunk for a follower, if that has not been done yet.
    pub(crate) fn read_chunk(&mut self, to: NodeId, progress: &mut Progress) {
        let ProgressState::Snapshot(sending) = &mut progress.state else { return };
        if sending.stage != ChunkStage::Needed {
            return;
        }
        sending.stage = ChunkStage::Reading;
        let left = sending.meta.body_bytes - sending.offset;
        self.out.effects.chunks.push(ChunkRequest {
            to,
            meta: sending.meta.clone(),
            offset: sending.offset,
            length: left.min(self.config.chunk_bytes),
        });
    }
}

impl Raft {
    /// Returns the position and membership for a new snapshot, if one is due. A snapshot is due
    /// when the log has grown enough (in bytes or entries) since the last one, or when the last one
    /// cannot be read. The caller must ensure that no snapshot is being written.
    pub fn snapshot_due(&self) -> Option<(LogPosition, Membership)> {
        let Common { log, config, snapshots, .. } = &self.common;
        let since = snapshots.newest(log);
        let bytes = log.size_between(since.position.index, log.applied());
        let entries = log.applied().0 - since.position.index.0;
        // Wait until the log has grown by at least the size of the last snapshot, so that writing
        // snapshots costs no more than writing the log.
        let due = config.snapshot_bytes.max(since.body_bytes) < bytes
            || config.snapshot_entries <= entries && !self.is_sending_snapshot()
            || snapshots.unreadable == Some(since.position);
        if due { self.snapshot_point() } else { None }
    }

    /// Whether we are sending a snapshot to a responsive member. If we kept taking snapshots
    /// meanwhile, a large snapshot would be replaced before it has arrived, and the member would
    /// never catch up.
    fn is_sending_snapshot(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.progress.values().any(|progress| {
            matches!(progress.state, ProgressState::Snapshot(_))
                && progress.is_responsive(&self.common)
        })
    }

    /// Position and membership for a new snapshot, whether it is due or not. `None` if nothing was
    /// applied since the last snapshot. Also `None` while the applied entries are not durable here:
    /// a crash would then leave a gap between the log and the snapshot.
    pub fn snapshot_point(&self) -> Option<(LogPosition, Membership)> {
        let Common { log, snapshots, .. } = &self.common;
        let at = log.applied();
        let fresh = snapshots.newest(log).position.index < at && at <= log.durable();
        if !fresh || snapshots.restoring() || snapshots.installing() {
            return None;
        }
        let term = log.term_at(at).expect("what is applied above the snapshot is in the log");
        // The membership of that entry, not a newer one that may still be truncated (pitfall 5).
        Some((LogPosition::new(at, term), log.membership_at(at).clone()))
    }

    /// The position of our newest snapshot, including one whose mark is still being written.
    pub fn newest_snapshot(&self) -> LogPosition {
        self.common.snapshots.newest(&self.common.log).position
    }

    /// Called when the file of our own snapshot is durable. Writes the snapshot's mark to the log.
    pub(crate) fn handle_snapshot_written(&mut self, meta: SnapshotMeta) {
        let Common { log, out, snapshots, .. } = &mut self.common;
        let at = meta.position;
        if at.index <= log.snapshot().position.index || !log.holds(at) || snapshots.installing() {
            // A snapshot from the leader came in the meantime.
            return self.common.note(|_| format!("own snapshot {at} is outdated -> ignored"));
        }
        let write = out.write_snapshot(SnapshotWrite::RecordInLog(meta.clone()));
        snapshots.unsynced_marks.push((write, meta));
        self.common.note(|_| format!("own snapshot {at} is durable -> write its mark"));
    }

    /// Handles what a sync has made durable: marks of snapshots, or an installed snapshot.
    pub(crate) fn handle_snapshot_persisted(&mut self) {
        let common = &mut self.common;
        let persisted = common.out.persisted();
        while let Some((write, _)) = common.snapshots.unsynced_marks.first()
            && *write <= persisted
        {
            let (_, meta) = common.snapshots.unsynced_marks.remove(0);
            let at = meta.position;
            if common.log.snapshot().position.index < at.index {
                let Config { retained_bytes_min: min, retained_bytes_max: max, .. } = common.config;
                let retained_bytes = match &self.role {
                    Role::Leader(leader) => {
                        let log_needed_after = leader.log_needed_after(common, at.index);
                        common.log.size_between(log_needed_after, at.index).min(max).max(min)
                    }
                    _ => min,
                };
                common.log.compact(meta, retained_bytes);
                common.note_important(|c| {
                    format!("snapshot {at} -> the log begins after {}", c.log.start())
                });
            }
        }
        let Some(receiving) = &mut common.snapshots.receiving else { return };
        let Some(chunk) = receiving.unsynced.take_if(|chunk| chunk.write_id <= persisted) else {
            return;
        };
        if receiving.is_complete() {
            let meta = receiving.meta.clone();
            common.snapshots.receiving = None;
            return self.replace_log(meta, &chunk);
        }
        let (position, next_offset) = (receiving.meta.position, Some(receiving.next_offset));
        common.answer_chunk(&chunk, position, next_offset);
    }

    /// Replaces the log with the leader's snapshot, once the snapshot and its mark are durable
    /// here.
    fn replace_log(&mut self, meta: SnapshotMeta, last_chunk: &UnsyncedChunk) {
        let common = &mut self.common;
        let at = meta.position;
        common.log.install(meta.clone());
        common.out.replace_log(at.index);
        common.snapshots.unsynced_marks.clear();
        common.snapshots.restoring = Some(at);
        common.out.effects.restore = Some(meta);
        common.note_important(|_| format!("installed snapshot {at}"));
        if let Role::Follower(follower) = &mut self.role {
            follower.matching_to = follower.matching_to.max(at.index);
        }
        self.common.answer_chunk(last_chunk, at, None);
    }

    /// Called when the received snapshot does not match the leader's metadata. Asks the leader to
    /// send the snapshot again.
    pub(crate) fn handle_install_failed(&mut self, position: LogPosition) {
        if let Some(IncomingSnapshot { unsynced: Some(last_chunk), .. }) =
            self.stop_receiving(position)
        {
            self.common.note_important(|_| {
                format!("received snapshot {position} is damaged -> ask again")
            });
            self.common.answer_chunk(&last_chunk, position, Some(0));
        }
    }

    /// Called when the disk has no room for the incoming snapshot. The leader gets no answer, so it
    /// sends the chunk again later.
    pub(crate) fn handle_no_space(&mut self, position: LogPosition) {
        if self.stop_receiving(position).is_some() {
            self.common.snapshots.no_space_until = self.common.now + NO_SPACE_PAUSE;
            self.common.note_important(|_| {
                format!("the disk has no room for snapshot {position} -> wait {NO_SPACE_PAUSE:?}")
            });
        }
    }

    fn stop_receiving(&mut self, position: LogPosition) -> Option<IncomingSnapshot> {
        let receiving = &mut self.common.snapshots.receiving;
        receiving.take_if(|receiving| receiving.meta.position == position)
    }

    /// Records that the state machine has been restored from the snapshot.
    pub(crate) fn handle_restored(&mut self, position: LogPosition) {
        let snapshots = &mut self.common.snapshots;
        if snapshots.restoring == Some(position) {
            snapshots.restoring = None;
            self.common.note(|_| format!("state restored at {position}"));
        }
    }

    /// Handles a chunk of the leader's snapshot.
    pub(crate) fn handle_install_snapshot(
        &mut self,
        from: NodeId,
        request: u64,
        meta: SnapshotMeta,
        offset: u64,
        data: Bytes,
    ) {
        let Raft { common, role: Role::Follower(follower) } = self else {
            unreachable!("accept_leader has made this node a follower");
        };
        let at = meta.position;
        let end = offset.saturating_add(data.len() as u64);
        let is_valid = !data.is_empty()
            && end <= meta.body_bytes
            && !meta.membership.is_empty()
            && !follower.contradicts(&common.log, at);
        if is_valid {
            follower.leader_commit = follower.leader_commit.max(at.index);
        }
        let snapshots = &common.snapshots;
        if !is_valid
            || snapshots.installing()
            || snapshots.restoring()
            || common.now < snapshots.no_space_until
        {
            common.dropped += u64::from(!is_valid);
            return common.note(|_| format!("snapshot {at} from {from} -> ignored for now"));
        }
        let answer = |next_offset| Body::SnapshotReply { position: at, next_offset };
        if at.index <= common.log.committed() || common.log.holds(at) {
            // Our log already covers the snapshot, and keeps the entries above it (pitfall 39).
            common.snapshots.receiving = None;
            follower.matching_to = follower.matching_to.max(at.index);
            common.log.commit(at.index);
            common.note(|c| {
                format!("snapshot {at} from {from}, last {} -> already in the log", c.last())
            });
            if at.index <= common.log.durable() && common.out.hard_state_durable() {
                common.reply(from, request, answer(None));
            }
            // If we did not reply here, our answer to a later heartbeat reports the entries once
            // they are durable.
            return;
        }
        let receiving = match &mut common.snapshots.receiving {
            Some(receiving) if receiving.meta == meta => receiving,
            // A different snapshot starts over at offset 0, so that chunks of two snapshots never
            // mix.
            slot => {
                slot.insert(IncomingSnapshot { meta: meta.clone(), next_offset: 0, unsynced: None })
            }
        };
        if receiving.unsynced.is_some() {
            // The previous chunk is not synced yet. After that sync, we ask the leader for the next
            // chunk.
            return common
                .note(|_| format!("snapshot {at} from {from}: a chunk waits for the disk"));
        }
        if offset != receiving.next_offset {
            let next = receiving.next_offset;
            common
                .note(|_| format!("snapshot {at} from {from}: chunk at {offset}, expected {next}"));
            return common.reply(from, request, answer(Some(next)));
        }
        receiving.next_offset = end;
        let write_id =
            common.out.write_snapshot(SnapshotWrite::Chunk { meta: meta.clone(), offset, data });
        let term = common.hard_state.term;
        receiving.unsynced = Some(UnsyncedChunk { write_id, leader: from, term, request });
        if receiving.is_complete() {
            common.out.write_snapshot(SnapshotWrite::Install(meta));
            return common.note(|_| format!("snapshot {at} from {from} is complete -> install"));
        }
        common.note(|_| format!("snapshot {at} from {from}: {offset}..{end} stored"));
    }

    /// Sends a chunk that was read for a follower.
    pub(crate) fn send_chunk(&mut self, request: ChunkRequest, data: Option<Bytes>) {
        let Raft { common, role: Role::Leader(leader) } = self else { return };
        let ChunkRequest { to, meta, offset, .. } = request;
        let Some(progress) = leader.progress.get_mut(&to) else { return };
        let ProgressState::Snapshot(sending) = &mut progress.state else { return };
        if sending.stage != ChunkStage::Reading || sending.meta != meta || sending.offset != offset
        {
            return;
        }
        match data {
            Some(data) => {
                let bytes = data.len() as u64;
                common.note(|_| {
                    format!("-> {to} snapshot {} at {offset}..{}", meta.position, offset + bytes)
                });
                let id = common.request(to, Body::InstallSnapshot { meta, offset, data });
                sending.record_sent(id, common.now);
                progress.timer.record_sent(id, bytes, common.now);
            }
            None if common.log.snapshot().position == meta.position => {
                // Our newest snapshot cannot be read, so a new snapshot is due. Wait as if the
                // chunk had been lost, instead of reading it again and again.
                common.snapshots.unreadable = Some(meta.position);
                sending.record_sent(common.message_id, common.now);
                common.note_important(|_| {
                    format!("snapshot {} cannot be read -> {to} has to wait", meta.position)
                });
            }
            None => {
                // The snapshot was removed in the meantime: send the newest snapshot instead.
                let newest = common.log.snapshot().clone();
                common.note_important(|_| {
                    format!(
                        "snapshot {} was removed -> {to} gets {}",
                        meta.position, newest.position
                    )
                });
                progress.send_snapshot(newest);
            }
        }
    }

    /// Handles the answer to a chunk.
    pub(crate) fn handle_snapshot_reply(
        &mut self,
        from: NodeId,
        id: u64,
        position: LogPosition,
        next_offset: Option<u64>,
    ) {
        let Raft { common, role: Role::Leader(leader) } = self else { return };
        let Some(progress) = leader.progress.get_mut(&from) else { return };
        progress.record_answer(id, common.now, common.config.election_timeout_min);
        match next_offset {
            None => self.record_match(from, position.index),
            Some(next) => {
                // Ignore answers to earlier chunks: acting on a duplicate answer would send every
                // remaining chunk twice.
                if let ProgressState::Snapshot(sending) = &mut progress.state
                    && sending.meta.position == position
                    && next < sending.meta.body_bytes
                    && matches!(sending.stage, ChunkStage::Sent { .. })
                    && sending.first_send_id <= id
                {
                    sending.continue_at(next);
                }
            }
        }
    }
}

impl Common {
    fn answer_chunk(
        &mut self,
        chunk: &UnsyncedChunk,
        position: LogPosition,
        next_offset: Option<u64>,
    ) {
        if self.hard_state.term == chunk.term {
            let answer = Body::SnapshotReply { position, next_offset };
            self.reply(chunk.leader, chunk.request, answer);
        }
    }
}
