//! Drives the moves of slots (groups of keys) from other clusters to this one, one move at a time,
//! without IO. The data is copied from the source cluster in pieces. The leader calls
//! [`Importer::step`], carries out the [`Step`], and passes the result to the next call.
//!
//! The progress of a move is kept in the replicated store, and the next step depends on that
//! progress and on the source's last answer. The importer's own fields mostly serve to limit the
//! speed of copying. So a new leader continues where the old one stopped, and late or repeated
//! proposals of a deposed leader do no harm.
//!
//! An operator controls the copying through the shard map's *pace* ([`ShardMap::pace`]), which
//! holds the speed limit and says whether copying is paused.
//!
//! The diagram shows one move; this cluster is the destination. An `ImportPiece` command stores a
//! piece, but this cluster does not serve the piece's keys yet.
//!
//! After the last piece the import is *ready*. The source then *releases* the slots (gives them
//! up), and `Activate` makes this cluster serve them.
//!
//! ```text
//!  destination's log      asks the source         source's log
//!  Import
//!                         Export(Begin)   ----->  notes the keys that change
//!  ImportPiece ...   <--  Piece ...
//!                         Export(Freeze)  ----->  writes wait          -.
//!  ImportPiece       <--  Piece (the last one)                          |  writes are blocked
//!                         Export(Release) ----->  the slots are gone    |
//!  Activate          <--  "released"                                   -'
//! ```

use std::time::Duration;

use bytes::Bytes;
use carp::moves::{CancelReason, ExportState, Import, MoveId};
use carp::{Member, Ownership, ShardMap};
use raft_core::consensus::event::ProposalRefusal;
use raft_core::types::Time;

use super::{ShardAnswer, ShardRequest};
use crate::quota::Meter;
use crate::store::Store;
use crate::store::command::Reply;
use crate::store::moves::{Cursor, ExportStep, ImportError, MoveCommand};
use crate::store::shared::SharedStore;
use raft_core::proposals::Outcome;

/// How long to wait when there is nothing to do, or after a request or proposal has failed.
const IDLE_PAUSE: Duration = Duration::from_millis(50);

/// How long to wait after a move has failed, before the next one begins.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// The source is asked to freeze the slots (block writes to them) only if this cluster has
/// committed a piece within this time. A recent commit shows that this cluster is healthy, and that
/// few changes are left to send.
const LAST_PIECE_AGE_MAX: Duration = Duration::from_secs(1);

/// A catch-up piece holds keys that changed after the initial copy began. After this many catch-up
/// pieces, the slots are frozen even if the source has more to send. Without this limit, a move
/// whose keys change faster than they are copied would never end. If sending the remaining changes
/// takes too long, the source cancels the move.
const CATCH_UP_PIECES_MAX: u32 = 200;

/// If the shard map sets a speed limit, the source spends at most 1/`DUTY_CYCLE_DIVISOR` of its
/// time on pieces. The importer pauses between pieces, so that the source can serve its clients.
/// For example, a piece that took 10 ms is followed by a pause of 30 ms. On busy clusters each
/// piece takes longer, so the pauses grow too, and copying slows down.
const DUTY_CYCLE_DIVISOR: u32 = 4;

/// The pause after a piece is proportional to how long the piece took. A piece that took longer
/// than this limit is treated as if it had taken exactly this long, because it was probably delayed
/// by an election, not by load.
const PIECE_TIME_MAX: Duration = Duration::from_millis(50);

/// The batch sizes for moving slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchSizes {
    /// How many slots move together. A larger value freezes more keys at once. A smaller value
    /// takes longer in total, because each move scans all keys of the source.
    pub slots_per_move: usize,
    /// About how large a piece is, in bytes. Other writes wait while a piece is applied.
    pub piece_bytes: u32,
}

impl Default for BatchSizes {
    fn default() -> BatchSizes {
        BatchSizes { slots_per_move: 256, piece_bytes: 256 << 10 }
    }
}

/// What the leader has to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Propose this command, and wait until it is applied. Result: [`Input::Done`],
    /// [`Input::Failed`] or [`Input::Refused`].
    Propose(Bytes),
    /// Send a request to any node of the given cluster. Result: [`Input::Answered`] or
    /// [`Input::Failed`].
    Ask(Member, ShardRequest),
    /// Wait for this long. Result: [`Input::Done`].
    Wait(Duration),
}

/// The result of a [`Step`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The command was applied, or the wait is over. Also the input of the first call.
    Done,
    /// The other cluster has answered.
    Answered(ShardAnswer),
    /// The step has failed, or its result is unknown.
    Failed,
    /// This cluster cannot accept the command, and trying again would not help.
    Refused(ImportError),
}

impl Input {
    /// The result of a proposal.
    pub fn of_outcome(outcome: Outcome<Reply>) -> Input {
        match outcome {
            Outcome::Applied { reply: Reply::WrongCluster(_), .. } => Input::Failed,
            Outcome::Applied { .. } => Input::Done,
            Outcome::Refused(refusal) => Input::of_refusal(refusal),
            Outcome::NotApplied | Outcome::Unknown(_) => Input::Failed,
        }
    }

    /// The result of a command that must not be proposed, because the quota has no room for it.
    pub fn of_full_store(
        command: &MoveCommand,
        quota: &Meter,
        store: &SharedStore,
    ) -> Option<Input> {
        matches!(command, MoveCommand::ImportPiece(_, piece) if !quota.has_room_for_piece(piece, store))
            .then_some(Input::Refused(ImportError::NoRoom))
    }

    /// The result of a proposal that Raft has refused.
    pub fn of_refusal(refusal: ProposalRefusal) -> Input {
        match refusal {
            ProposalRefusal::TooLarge { .. } => Input::Refused(ImportError::TooLarge),
            ProposalRefusal::NoSpace => Input::Refused(ImportError::NoRoom),
            _ => Input::Failed,
        }
    }
}

/// Decides the next step of the moves to this cluster.
#[derive(Debug, Default)]
pub struct Importer {
    sizes: BatchSizes,
    /// The move that the last step belonged to, and what that step was.
    last_step: Option<(MoveId, LastStep)>,
    /// The time of the last request to the source.
    last_asked_at: Time,
    /// The time at which this cluster last committed a piece (an `ImportPiece` command).
    last_piece_committed_at: Option<Time>,
    /// How many catch-up pieces were requested; see [`CATCH_UP_PIECES_MAX`]. The count restarts at
    /// 0 for each move, and whenever the importer asks the source to freeze the slots.
    catch_up_piece_count: u32,
    /// The time of the first request to freeze the slots of the current move.
    freeze_requested_at: Option<Time>,
    /// See [`Importer::take_freeze_duration`].
    freeze_duration: Option<Duration>,
    /// The store's count of failed moves when the importer last read it. If the store's count has
    /// changed since, another move has failed.
    failed_move_count: u64,
    /// How many more bytes the importer has fetched than the speed limit has allowed so far, and
    /// when the importer last computed this number.
    rate_limit_debt: (u64, Time),
}

/// The kind of the previous step. The importer needs it to interpret that step's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastStep {
    Begin,
    ImportPiece,
    Release,
    Activate,
    Other,
}

impl Importer {
    /// An importer for a node that has become the leader.
    pub fn new(sizes: BatchSizes) -> Importer {
        Importer { sizes, ..Importer::default() }
    }

    /// Takes the result of the last step and returns the next one. `store` is the current state of
    /// this node.
    pub fn step(&mut self, now: Time, store: &Store, input: Input) -> Step {
        let step = self.next_step(now, store, input);
        // During the pause of a backup, each attempt would only lengthen the log.
        if matches!(step, Step::Propose(_)) && store.paused_at().is_some() {
            self.last_step = None;
            return Step::Wait(IDLE_PAUSE);
        }
        if let Step::Ask(..) = step {
            self.last_asked_at = now;
        }
        step
    }

    fn next_step(&mut self, now: Time, store: &Store, input: Input) -> Step {
        let last_step = self.last_step.take();
        if let Some((_, LastStep::Activate)) = last_step {
            self.freeze_duration =
                self.freeze_requested_at.filter(|_| input == Input::Done).map(|at| now.since(at));
        }
        if let (Some((_, LastStep::ImportPiece)), Input::Done) = (&last_step, &input) {
            self.last_piece_committed_at = Some(now);
        }
        let Some(ownership) = store.ownership().filter(|_| store.may_move_slots()) else {
            return Step::Wait(IDLE_PAUSE);
        };
        let Some(import) = ownership.import() else {
            return self.begin_next_move(ownership, store, input);
        };
        // The result of a step of an earlier move says nothing about this move.
        let (input, last_step_kind) = match last_step {
            Some((id, kind)) if id == import.id => (input, kind),
            _ => (Input::Done, LastStep::Other),
        };
        self.last_step = Some((import.id.clone(), LastStep::Other));
        let discard = |error| propose(MoveCommand::DiscardImport(import.id.clone(), error));
        match input {
            Input::Done if import.is_ready() => {
                self.last_step = Some((import.id.clone(), LastStep::Release));
                ask_source(ownership, import, |id| ShardRequest::Export(id, ExportStep::Release))
            }
            Input::Done => self.next_copy_step(now, ownership, store, import),
            // The maps differ. The cursor does not tell that if a late piece has been applied meanwhile.
            Input::Answered(ShardAnswer::Export(None)) if last_step_kind == LastStep::Begin => {
                Step::Wait(IDLE_PAUSE)
            }
            Input::Answered(ShardAnswer::Export(state)) => {
                self.handle_export_state(ownership, store, import, state)
            }
            Input::Answered(ShardAnswer::Piece(piece)) => {
                self.pay_off_rate_limit_debt(now, speed_limit(ownership.shard_map(), import));
                self.rate_limit_debt.0 += piece.len() as u64;
                self.last_step = Some((import.id.clone(), LastStep::ImportPiece));
                propose(MoveCommand::ImportPiece(import.id.clone(), piece))
            }
            // The source may have lost its quorum after it released the slots. Any node of the
            // source that has applied the release can still confirm it, so ask for the outcome.
            Input::Failed if last_step_kind == LastStep::Release => {
                ask_source(ownership, import, ShardRequest::Outcome)
            }
            Input::Refused(error)
                if last_step_kind == LastStep::ImportPiece && !import.is_ready() =>
            {
                discard(error)
            }
            Input::Failed
            | Input::Refused(_)
            | Input::Answered(ShardAnswer::Report(_) | ShardAnswer::Holdings(_)) => {
                Step::Wait(IDLE_PAUSE)
            }
        }
    }

    /// If the last step completed a move, returns an upper bound on how long writes to its slots
    /// were blocked.
    pub fn take_freeze_duration(&mut self) -> Option<Duration> {
        self.freeze_duration.take()
    }

    /// Begins the next move, if there is one.
    fn begin_next_move(&mut self, ownership: &Ownership, store: &Store, input: Input) -> Step {
        (self.freeze_requested_at, self.catch_up_piece_count) = (None, 0);
        let totals = store.import_totals();
        if std::mem::replace(&mut self.failed_move_count, totals.failed) != totals.failed
            && totals.last_failure.is_some()
        {
            return Step::Wait(FAILURE_PAUSE);
        }
        let may_begin = input == Input::Done && !ownership.shard_map().pace().paused;
        // The slots of a lease may be in different batches, so half of the attempts ask for all. They
        // follow no period, because the sources take turns too.
        let is_held_back = matches!(
            totals.last_failure,
            Some((_, ImportError::Cancelled(CancelReason::Lease(_))))
        );
        let asks_for_all = is_held_back && totals.failed.count_ones() % 2 == 1;
        let slots_max = if asks_for_all { usize::MAX } else { self.sizes.slots_per_move };
        let may_begin = may_begin && !(asks_for_all && store.has_keys_to_drop());
        match may_begin.then(|| ownership.next_import(slots_max)).flatten() {
            Some((id, slots)) => propose(MoveCommand::BeginImport(id, slots)),
            None => Step::Wait(IDLE_PAUSE),
        }
    }

    /// The next step of an import that is still copying data.
    fn next_copy_step(
        &mut self,
        now: Time,
        ownership: &Ownership,
        store: &Store,
        import: &Import,
    ) -> Step {
        let (map, progress) = (ownership.shard_map(), store.import_progress());
        let has_recent_piece =
            self.last_piece_committed_at.is_some_and(|at| now.since(at) <= LAST_PIECE_AGE_MAX);
        if has_recent_piece
            && (progress.is_up_to_date || CATCH_UP_PIECES_MAX <= self.catch_up_piece_count)
        {
            self.catch_up_piece_count = 0;
            self.freeze_requested_at.get_or_insert(now);
            return ask_source(ownership, import, |id| {
                ShardRequest::Export(id, ExportStep::Freeze)
            });
        }
        // Catch-up pieces are fetched without waiting, because otherwise the import might never
        // catch up. Their bytes still add to `rate_limit_debt`, which delays the next move.
        if progress.next.is_past_initial_copy() {
            self.catch_up_piece_count = self.catch_up_piece_count.saturating_add(1);
        } else {
            let wait = self.pay_off_rate_limit_debt(now, speed_limit(map, import));
            let wait = wait.max(self.remaining_duty_cycle_pause(now, map, import));
            if map.pace().paused {
                return Step::Wait(IDLE_PAUSE);
            }
            if !wait.is_zero() {
                return Step::Wait(wait.min(IDLE_PAUSE));
            }
        }
        if progress.next == Cursor::default() {
            self.last_step = Some((import.id.clone(), LastStep::Begin));
            let begin = ExportStep::Begin { slots: import.slots.clone(), epoch: map.epoch() };
            return ask_source(ownership, import, |id| ShardRequest::Export(id, begin));
        }
        self.ask_for_piece(ownership, import, progress.next)
    }

    /// The next step after the source has reported the state of its export (its side of the move).
    /// `state` is `None` if the source does not know the move.
    fn handle_export_state(
        &mut self,
        ownership: &Ownership,
        store: &Store,
        import: &Import,
        state: Option<ExportState>,
    ) -> Step {
        let (id, cursor) = (import.id.clone(), store.import_progress().next);
        let discard_cancelled =
            |id, reason| propose(MoveCommand::DiscardImport(id, ImportError::Cancelled(reason)));
        match (state, import.is_ready()) {
            (Some(ExportState::Released { revision }), true) => {
                self.last_step = Some((id.clone(), LastStep::Activate));
                propose(MoveCommand::ActivateImport(id, revision))
            }
            (Some(ExportState::Cancelled(reason)), _) => discard_cancelled(id, reason),
            (Some(ExportState::Exporting | ExportState::Frozen), false) => {
                self.ask_for_piece(ownership, import, cursor)
            }
            // This cluster has asked for the release, but the answer does not show it yet: the node
            // that answered lags behind.
            (Some(ExportState::Exporting | ExportState::Frozen) | None, true) => {
                Step::Wait(IDLE_PAUSE)
            }
            // The two clusters do not have the same shard map yet.
            (None, false) if cursor == Cursor::default() => Step::Wait(IDLE_PAUSE),
            // The source has released the slots or does not know the move, although this import is
            // still copying.
            //
            // There are two possible causes. `DiscardImport` is right for both:
            // - One of the clusters was restored from a backup, so this import is useless.
            // - A newer leader of this cluster has already applied the last piece, so the import is
            //   in fact ready. The store then ignores `DiscardImport`: it discards a ready import
            //   only if the source has cancelled the move.
            //
            // No piece is damaged here. The reason `Corrupt` only means that the copy cannot be
            // trusted to match the source's data.
            (Some(ExportState::Released { .. }) | None, false) => {
                propose(MoveCommand::DiscardImport(id, ImportError::Corrupt))
            }
        }
    }

    fn ask_for_piece(&self, ownership: &Ownership, import: &Import, from: Cursor) -> Step {
        // Under a low speed limit, pieces are smaller, so that several are sent per second.
        let limit = if from.is_past_initial_copy() {
            None
        } else {
            speed_limit(ownership.shard_map(), import)
        };
        let bytes_per_100_ms =
            limit.map_or(u32::MAX, |limit| u32::try_from(limit / 10).unwrap_or(u32::MAX));
        let bytes_max = self.sizes.piece_bytes.min(bytes_per_100_ms);
        ask_source(ownership, import, |id| ShardRequest::Piece { id, from, bytes_max })
    }

    /// The remaining pause after the last piece; see [`DUTY_CYCLE_DIVISOR`].
    fn remaining_duty_cycle_pause(&self, now: Time, map: &ShardMap, import: &Import) -> Duration {
        let is_limited = map.pace().limit_bytes_per_s != 0;
        let Some(committed_at) = self.last_piece_committed_at.filter(|_| is_limited) else {
            return Duration::ZERO;
        };
        let piece_time = committed_at.since(self.last_asked_at).min(PIECE_TIME_MAX);
        // All destinations share the source's time. For example, with a divisor of 4 and two
        // destinations, each gets 1/8 of the time, and so pauses for 7 times `piece_time`.
        (committed_at + piece_time * (DUTY_CYCLE_DIVISOR * destination_count(map, import) - 1))
            .since(now)
    }

    /// Reduces `rate_limit_debt` by the bytes that the speed limit has allowed since the last call.
    /// Returns the time until `rate_limit_debt` reaches zero.
    fn pay_off_rate_limit_debt(&mut self, now: Time, bytes_per_s: Option<u64>) -> Duration {
        let Some(bytes_per_s) = bytes_per_s.map(u128::from) else {
            self.rate_limit_debt = (0, now);
            return Duration::ZERO;
        };
        let (debt_bytes, updated_at) = self.rate_limit_debt;
        let allowed_bytes = now.since(updated_at).as_micros() * bytes_per_s / 1_000_000;
        let remaining_bytes = u128::from(debt_bytes).saturating_sub(allowed_bytes);
        self.rate_limit_debt = (remaining_bytes as u64, now);
        Duration::from_micros((remaining_bytes * 1_000_000).div_ceil(bytes_per_s) as u64)
    }
}

/// How many bytes per second this cluster may fetch. The source's limit is split evenly among all
/// clusters that import from it. `None` if there is no limit.
fn speed_limit(map: &ShardMap, import: &Import) -> Option<u64> {
    let limit = Some(map.pace().limit_bytes_per_s).filter(|limit| *limit != 0)?;
    // At least 100: with a lower limit, the bytes allowed per short wait would round down to zero.
    Some((limit / u64::from(destination_count(map, import))).max(100))
}

/// How many clusters import from the source of this import; at least 1.
fn destination_count(map: &ShardMap, import: &Import) -> u32 {
    map.moves().iter().filter(|it| it.from == import.id.from).count().max(1) as u32
}

fn propose(command: MoveCommand) -> Step {
    Step::Propose(command.encode())
}

fn ask_source(
    ownership: &Ownership,
    import: &Import,
    make_request: impl FnOnce(MoveId) -> ShardRequest,
) -> Step {
    let source = ownership.shard_map().member(&import.id.from);
    let source = source.expect("an import ends when its source is no longer a member");
    Step::Ask(source.clone(), make_request(import.id.clone()))
}
