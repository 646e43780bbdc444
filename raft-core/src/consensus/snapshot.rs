//! Snapshots in the consensus core (chapter 5 of the Raft thesis): when to take one of our own
//! state, how to send one to a follower whose next entry is no longer in the log, and how to
//! receive one from the leader. Snapshots travel in chunks, so an interrupted transfer can resume.
//!
//! The core never stores the bytes of a snapshot: chunks go from disk to network and from network
//! to disk. A snapshot is used only once the write-ahead log contains its *mark*, a record that
//! names the snapshot.

use std::time::Duration;

use bytes::Bytes;

use super::event::ChunkRequest;
use super::log::Log;
use super::progress::{ChunkStage, Progress, ProgressState, SnapshotTransfer};
use super::raft::{CommonState, Raft, Role};
use crate::config::Config;
use crate::membership::Membership;
use crate::message::Body;
use crate::types::{Index, LogPosition, NodeId, Term, Time, WriteId};
use crate::write::{SnapshotMeta, SnapshotWrite};

/// The snapshots in progress, in any role.
#[derive(Debug)]
pub(crate) struct SnapshotState {
    /// A snapshot that is being received from the leader.
    receiving: Option<IncomingSnapshot>,
    /// Snapshots of our own state whose files are durable, and whose marks are being written to the
    /// log.
    unsynced_marks: Vec<(WriteId, SnapshotMeta)>,
    /// The position of a snapshot that could not be read from disk for sending to a follower.
    unreadable_position: Option<LogPosition>,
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
    unsynced_chunk: Option<UnsyncedChunk>,
}

#[derive(Debug)]
struct UnsyncedChunk {
    write_id: WriteId,
    /// The leader that sent the chunk.
    leader: NodeId,
    /// Our term when the chunk arrived. We answer the leader only if our term is still the same.
    term: Term,
    request_id: u64,
}

impl IncomingSnapshot {
    /// Whether all bytes have arrived. If so, the storage has been asked to install the snapshot.
    fn is_complete(&self) -> bool {
        self.next_offset == self.meta.body_bytes
    }
}

/// How long to ignore the leader's snapshots after the disk had no room for one.
const NO_SPACE_PAUSE: Duration = Duration::from_secs(10);

impl SnapshotState {
    pub(crate) fn new(snapshot_to_restore: Option<&SnapshotMeta>) -> SnapshotState {
        SnapshotState {
            receiving: None,
            unsynced_marks: Vec::new(),
            unreadable_position: None,
            restoring: snapshot_to_restore.map(|meta| meta.position),
            no_space_until: Time::default(),
        }
    }

    /// Whether a snapshot is about to replace the log. Until the log is replaced, nothing is
    /// appended and no election is started.
    pub(crate) fn is_installing(&self) -> bool {
        self.receiving.as_ref().is_some_and(IncomingSnapshot::is_complete)
    }

    /// Our newest snapshot, including one whose mark is still being written.
    fn newest<'a>(&'a self, log: &'a Log) -> &'a SnapshotMeta {
        self.unsynced_marks.last().map_or(log.snapshot(), |(_, meta)| meta)
    }

    /// Whether a snapshot is replacing the contents of the state machine. Nothing is applied
    /// meanwhile.
    pub(crate) fn is_restoring(&self) -> bool {
        self.restoring.is_some()
    }
}

impl SnapshotTransfer {
    /// Makes the chunk at `offset` the next one to send.
    fn continue_at(&mut self, offset: u64) {
        self.offset = offset;
        self.restart_chunk();
    }

    /// Schedules the current chunk to be sent again, and resets its `send_count`.
    pub(crate) fn restart_chunk(&mut self) {
        self.stage = ChunkStage::Needed;
        self.send_count = 0;
    }

    fn record_sent(&mut self, request_id: u64, now: Time) {
        self.stage = ChunkStage::Sent { at: now };
        if self.send_count == 0 {
            self.first_send_id = request_id;
        }
        self.send_count += 1;
    }
}

impl Progress {
    /// Schedules the current chunk to be sent again if the follower has not answered it in time
    /// (pitfall 41 in `docs/raft.md`). The chunk may not be lost, but waiting for a hanging disk,
    /// so the timeout doubles with each retry, up to four times its first value. A follower that
    /// has not answered any message lately gets no retries until it answers a heartbeat; see
    /// [`Progress::record_heartbeat_reply`].
    pub(crate) fn retry_chunk_if_overdue(&mut self, now: Time, election_timeout_min: Duration) {
        let is_responsive = self.answered_within(now, election_timeout_min);
        if let ProgressState::Snapshot(transfer) = &mut self.state
            && let ChunkStage::Sent { at } = transfer.stage
            && is_responsive
            && at
                + self.loss_timer.timeout(election_timeout_min) * (1 << transfer.send_count.min(3))
                    / 2
                <= now
        {
            transfer.stage = ChunkStage::Needed;
        }
    }
}

impl CommonState {
    /// Asks the disk to read the next chunk for a follower, unless the chunk is already being read
    /// or has been sent.
    pub(crate) fn request_chunk_read(&mut self, to: NodeId, progress: &mut Progress) {
        let ProgressState::Snapshot(transfer) = &mut progress.state else { return };
        if transfer.stage != ChunkStage::Needed {
            return;
        }
        transfer.stage = ChunkStage::Reading;
        let remaining_bytes = transfer.meta.body_bytes - transfer.offset;
        self.outbox.effects.follower_chunk_requests.push(ChunkRequest {
            to,
            meta: transfer.meta.clone(),
            offset: transfer.offset,
            length: remaining_bytes.min(self.config.chunk_bytes),
        });
    }
}

impl Raft {
    /// Returns the position and membership for a new snapshot, if one is due. A snapshot is due
    /// when the log has grown enough (in bytes or entries) since the last one, or when the last one
    /// cannot be read. The caller must ensure that no snapshot is being written.
    pub fn snapshot_due(&self) -> Option<(LogPosition, Membership)> {
        let CommonState { log, config, snapshots, .. } = &self.common;
        let newest = snapshots.newest(log);
        let new_bytes = log.size_between(newest.position.index, log.applied());
        let new_entries = log.applied().0 - newest.position.index.0;
        // Wait until the log has grown by at least the size of the last snapshot, so that writing
        // snapshots costs no more than writing the log.
        let is_due = config.snapshot_bytes.max(newest.body_bytes) < new_bytes
            || config.snapshot_entries <= new_entries && !self.is_sending_snapshot()
            || snapshots.unreadable_position == Some(newest.position);
        if is_due { self.snapshot_point() } else { None }
    }

    /// Whether we are sending a snapshot to a member that has answered recently. During such a
    /// transfer, the number of new entries (`Config::snapshot_entries`) does not make a snapshot
    /// due. A new snapshot would replace the one being sent, and restart the transfer. If that
    /// happened again and again, the member would never catch up.
    pub(crate) fn is_sending_snapshot(&self) -> bool {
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
        let CommonState { log, snapshots, .. } = &self.common;
        let applied = log.applied();
        let is_new_and_durable =
            snapshots.newest(log).position.index < applied && applied <= log.durable();
        if !is_new_and_durable || snapshots.is_restoring() || snapshots.is_installing() {
            return None;
        }
        let term = log.term_at(applied).expect("what is applied above the snapshot is in the log");
        // Use the membership as of the last applied entry. A newer membership entry might still be
        // truncated (pitfall 5 in `docs/raft.md`).
        Some((LogPosition::new(applied, term), log.membership_at(applied).clone()))
    }

    /// Whether a member is accepting the chunks of our snapshot. One with a full or hanging disk
    /// only answers heartbeats.
    pub(crate) fn is_transfer_advancing(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.progress.values().any(|progress| {
            let ProgressState::Snapshot(transfer) = &progress.state else { return false };
            0 < transfer.offset && transfer.send_count <= 2 && progress.is_responsive(&self.common)
        })
    }

    /// The followers that get a snapshot, each with its position and the offset of the current chunk.
    #[doc(hidden)]
    pub fn snapshot_transfers(&self) -> impl Iterator<Item = (NodeId, (LogPosition, u64))> {
        let leader = if let Role::Leader(leader) = &self.role { Some(leader) } else { None };
        leader.into_iter().flat_map(|it| it.progress.iter()).filter_map(|(id, progress)| {
            let ProgressState::Snapshot(transfer) = &progress.state else { return None };
            Some((*id, (transfer.meta.position, transfer.offset)))
        })
    }

    /// Sends our snapshot to a follower that has no room for the committed entries that it lacks.
    /// Returns `false` if that takes a new snapshot: ours is too old, or larger than `bytes_max`.
    pub(crate) fn skip_log_for(&mut self, follower: NodeId, bytes_max: u64) -> bool {
        let Raft { common, role: Role::Leader(leader) } = self else { return true };
        let Some(progress) = leader.progress.get_mut(&follower) else { return true };
        let is_under_way = matches!(&progress.state, ProgressState::Snapshot(it) if it.meta.body_bytes <= bytes_max);
        if is_under_way || common.log.committed() <= progress.matched {
            return true;
        }
        let snapshot = common.log.snapshot();
        let helps = progress.matched < snapshot.position.index && snapshot.body_bytes <= bytes_max;
        if helps {
            progress.loss_timer.reset();
            progress.become_snapshot(snapshot.clone());
            common.note_important_decision(|c| {
                format!(
                    "{follower} has no room for the log -> snapshot {}",
                    c.log.snapshot().position
                )
            });
        }
        helps
    }

    /// Whether this node leads, and `id` is a follower that has not answered lately.
    pub(crate) fn is_silent_follower(&self, id: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.progress.get(&id).is_some_and(|progress| !progress.is_responsive(&self.common))
    }

    /// The position of our newest snapshot, including one whose mark is still being written.
    pub fn newest_snapshot(&self) -> LogPosition {
        self.common.snapshots.newest(&self.common.log).position
    }

    /// Called when the file of our own snapshot is durable. Writes the snapshot's mark to the log.
    pub(crate) fn handle_snapshot_written(&mut self, meta: SnapshotMeta) {
        let CommonState { log, outbox, snapshots, .. } = &mut self.common;
        let position = meta.position;
        if position.index <= log.snapshot().position.index
            || !log.contains(position)
            || snapshots.is_installing()
        {
            // A snapshot from the leader arrived while we were writing ours.
            return self
                .common
                .note_decision(|_| format!("own snapshot {position} is outdated -> ignored"));
        }
        let write_id = outbox.write_snapshot(SnapshotWrite::RecordInLog(meta.clone()));
        snapshots.unsynced_marks.push((write_id, meta));
        self.common
            .note_decision(|_| format!("own snapshot {position} is durable -> write its mark"));
    }

    /// Called after a sync. Compacts the log for each mark that is now durable. If a received chunk
    /// is now durable, answers the leader. If that chunk completes the snapshot, replaces the log
    /// before answering.
    pub(crate) fn handle_snapshot_persisted(&mut self) {
        let common = &mut self.common;
        let last_persisted_write = common.outbox.last_persisted_write();
        while let Some((write_id, _)) = common.snapshots.unsynced_marks.first()
            && *write_id <= last_persisted_write
        {
            let (_, meta) = common.snapshots.unsynced_marks.remove(0);
            let position = meta.position;
            if common.log.snapshot().position.index < position.index {
                let Config { retained_bytes_min: min, retained_bytes_max: max, .. } = common.config;
                let retained_bytes = match &self.role {
                    Role::Leader(leader) => {
                        let log_needed_after = leader.compaction_limit(common, position.index);
                        common.log.size_between(log_needed_after, position.index).min(max).max(min)
                    }
                    _ => min,
                };
                common.log.compact(meta, retained_bytes);
                common.note_important_decision(|c| {
                    format!("snapshot {position} -> the log begins after {}", c.log.start())
                });
            }
        }
        let Some(receiving) = &mut common.snapshots.receiving else { return };
        let Some(chunk) =
            receiving.unsynced_chunk.take_if(|chunk| chunk.write_id <= last_persisted_write)
        else {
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
        let position = meta.position;
        common.log.install(meta.clone());
        common.outbox.replace_log(position.index);
        common.snapshots.unsynced_marks.clear();
        common.snapshots.restoring = Some(position);
        common.outbox.effects.restore = Some(meta);
        common.note_important_decision(|_| format!("installed snapshot {position}"));
        if let Role::Follower(follower) = &mut self.role {
            follower.matching_index = follower.matching_index.max(position.index);
        }
        self.common.answer_chunk(last_chunk, position, None);
    }

    /// Called when the received snapshot does not match the leader's metadata. Asks the leader to
    /// send the snapshot again.
    pub(crate) fn handle_install_failed(&mut self, position: LogPosition) {
        if let Some(IncomingSnapshot { unsynced_chunk: Some(last_chunk), .. }) =
            self.stop_receiving(position)
        {
            self.common.note_important_decision(|_| {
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
            self.common.note_important_decision(|_| {
                format!("the disk has no room for snapshot {position} -> wait {NO_SPACE_PAUSE:?}")
            });
        }
    }

    fn stop_receiving(&mut self, position: LogPosition) -> Option<IncomingSnapshot> {
        let receiving = &mut self.common.snapshots.receiving;
        receiving.take_if(|receiving| receiving.meta.position == position)
    }

    /// Tells a new node that its state machine has kept the entries up to `index`, which are
    /// therefore committed. The snapshot is not restored.
    pub(crate) fn resume_at(&mut self, index: Index) {
        let Raft { common, role: Role::Follower(follower) } = self else {
            unreachable!("a new node is a follower");
        };
        (common.snapshots.restoring, common.outbox.effects.restore) = (None, None);
        common.log.commit(index);
        common.log.mark_applied(index);
        follower.matching_index = index;
    }

    /// Records that the state machine has been restored from the snapshot.
    pub(crate) fn handle_restored(&mut self, position: LogPosition) {
        let snapshots = &mut self.common.snapshots;
        if snapshots.restoring == Some(position) {
            snapshots.restoring = None;
            self.common.note_decision(|_| format!("state restored at {position}"));
        }
    }

    /// Handles a chunk of the leader's snapshot.
    pub(crate) fn handle_install_snapshot(
        &mut self,
        from: NodeId,
        request_id: u64,
        meta: SnapshotMeta,
        offset: u64,
        data: Bytes,
    ) {
        let Raft { common, role: Role::Follower(follower) } = self else {
            unreachable!("accept_leader has made this node a follower");
        };
        let position = meta.position;
        let end_offset = offset.saturating_add(data.len() as u64);
        let is_valid = !data.is_empty()
            && end_offset <= meta.body_bytes
            && !meta.membership.is_empty()
            && !follower.contradicts(&common.log, position);
        if is_valid {
            follower.leader_commit = follower.leader_commit.max(position.index);
        }
        let snapshots = &common.snapshots;
        if !is_valid
            || snapshots.is_installing()
            || snapshots.is_restoring()
            || common.now < snapshots.no_space_until
        {
            common.dropped_message_count += u64::from(!is_valid);
            return common
                .note_decision(|_| format!("snapshot {position} from {from} -> ignored for now"));
        }
        let snapshot_reply = |next_offset| Body::SnapshotReply { position, next_offset };
        if position.index <= common.log.committed() || common.log.contains(position) {
            // We already have everything that the snapshot covers. Do not install it, because that
            // would discard the later entries of our log (pitfall 39 in `docs/raft.md`).
            common.snapshots.receiving = None;
            follower.matching_index = follower.matching_index.max(position.index);
            common.log.commit(position.index);
            common.note_decision(|c| {
                format!(
                    "snapshot {position} from {from}, last {} -> already in the log",
                    c.last_position()
                )
            });
            if position.index <= common.log.durable() && common.outbox.is_hard_state_durable() {
                common.reply(from, request_id, snapshot_reply(None));
            }
            // A reply promises that the entries are durable. If we could not reply yet, the leader
            // learns about the entries later, from our answer to a heartbeat.
            return;
        }
        let receiving = match &mut common.snapshots.receiving {
            Some(receiving) if receiving.meta == meta => receiving,
            // If the chunk belongs to a different snapshot, start over at offset 0, so that chunks
            // of two snapshots never mix.
            slot => slot.insert(IncomingSnapshot {
                meta: meta.clone(),
                next_offset: 0,
                unsynced_chunk: None,
            }),
        };
        if receiving.unsynced_chunk.is_some() {
            // The previous chunk is not synced yet. After that sync, we ask the leader for the next
            // chunk.
            return common.note_decision(|_| {
                format!("snapshot {position} from {from}: a chunk waits for the disk")
            });
        }
        if offset != receiving.next_offset {
            let expected_offset = receiving.next_offset;
            common.note_decision(|_| {
                format!(
                    "snapshot {position} from {from}: chunk at {offset}, expected {expected_offset}"
                )
            });
            return common.reply(from, request_id, snapshot_reply(Some(expected_offset)));
        }
        receiving.next_offset = end_offset;
        let write_id =
            common.outbox.write_snapshot(SnapshotWrite::Chunk { meta: meta.clone(), offset, data });
        let term = common.hard_state.term;
        receiving.unsynced_chunk = Some(UnsyncedChunk { write_id, leader: from, term, request_id });
        if receiving.is_complete() {
            common.outbox.write_snapshot(SnapshotWrite::Install(meta));
            return common.note_decision(|_| {
                format!("snapshot {position} from {from} is complete -> install")
            });
        }
        common.note_decision(|_| {
            format!("snapshot {position} from {from}: {offset}..{end_offset} stored")
        });
    }

    /// Sends a chunk that was read for a follower. `data` is `None` if the read failed.
    pub(crate) fn send_chunk(&mut self, request: ChunkRequest, data: Option<Bytes>) {
        let Raft { common, role: Role::Leader(leader) } = self else { return };
        let ChunkRequest { to, meta, offset, .. } = request;
        let Some(progress) = leader.progress.get_mut(&to) else { return };
        let ProgressState::Snapshot(transfer) = &mut progress.state else { return };
        if transfer.stage != ChunkStage::Reading
            || transfer.meta != meta
            || transfer.offset != offset
        {
            return;
        }
        match data {
            Some(data) => {
                let bytes = data.len() as u64;
                common.note_decision(|_| {
                    format!("-> {to} snapshot {} at {offset}..{}", meta.position, offset + bytes)
                });
                let request_id =
                    common.send_request(to, Body::InstallSnapshot { meta, offset, data });
                transfer.record_sent(request_id, common.now);
                progress.loss_timer.record_sent(request_id, bytes, common.now);
            }
            None if common.log.snapshot().position == meta.position => {
                // Our newest snapshot cannot be read. Setting `unreadable_position` makes a new
                // snapshot due. Also pretend that the chunk was sent, so that the next read waits
                // for the retry timeout instead of failing again at once.
                common.snapshots.unreadable_position = Some(meta.position);
                transfer.record_sent(common.last_request_id, common.now);
                common.note_important_decision(|_| {
                    format!("snapshot {} cannot be read -> {to} has to wait", meta.position)
                });
            }
            None => {
                // The snapshot was removed in the meantime: send the newest snapshot instead.
                let newest = common.log.snapshot().clone();
                common.note_important_decision(|_| {
                    format!(
                        "snapshot {} was removed -> {to} gets {}",
                        meta.position, newest.position
                    )
                });
                progress.become_snapshot(newest);
            }
        }
    }

    /// Handles the answer to a chunk. `next_offset` is the offset that the follower wants next, or
    /// `None` if the follower has everything that the snapshot covers.
    pub(crate) fn handle_snapshot_reply(
        &mut self,
        from: NodeId,
        request_id: u64,
        position: LogPosition,
        next_offset: Option<u64>,
    ) {
        let Raft { common, role: Role::Leader(leader) } = self else { return };
        let Some(progress) = leader.progress.get_mut(&from) else { return };
        progress.record_answer(request_id, common.now, common.config.election_timeout_min);
        match next_offset {
            None => self.record_match(from, position.index),
            Some(next_offset) => {
                // Act only on an answer to the current chunk, which was first sent in the request
                // `first_send_id`. A duplicate answer to an earlier chunk would make us send the
                // current chunk twice. We would get two answers again, and so on for every chunk.
                if let ProgressState::Snapshot(transfer) = &mut progress.state
                    && transfer.meta.position == position
                    && next_offset < transfer.meta.body_bytes
                    && matches!(transfer.stage, ChunkStage::Sent { .. })
                    && transfer.first_send_id <= request_id
                {
                    transfer.continue_at(next_offset);
                }
            }
        }
    }
}

impl CommonState {
    fn answer_chunk(
        &mut self,
        chunk: &UnsyncedChunk,
        position: LogPosition,
        next_offset: Option<u64>,
    ) {
        if self.hard_state.term == chunk.term {
            let answer = Body::SnapshotReply { position, next_offset };
            self.reply(chunk.leader, chunk.request_id, answer);
        }
    }
}
