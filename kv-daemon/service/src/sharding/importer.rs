//! Drives the moves of slots (groups of keys) from other clusters to this one, one move at a time,
//! without IO. The data is copied from the source cluster in chunks called pieces. The leader calls
//! [`Importer::step`], carries out the [`Step`], and passes the result to the next call.
//!
//! The next step depends on the store and on the source's last answer. The importer itself
//! remembers only what it needs to limit the speed of copying. So a new leader continues where the
//! old one stopped, and late or repeated proposals of a deposed leader do no harm.
//!
//! ```text
//!  destination's log      asks the source         source's log
//!  Import
//!                         Export(Begin)   ----->  notes the keys that change
//!  Stage, Stage ...  <--  Piece, Piece ...
//!                         Export(Freeze)  ----->  writes wait          -.
//!  Stage (ready)     <--  Piece                                         |  the pause
//!                         Export(Release) ----->  the slots are gone    |
//!  Activate          <--  "released"                                   -'
//! ```

use std::time::Duration;

use bytes::Bytes;
use carp::moves::{ExportState, Import, MoveId};
use carp::{Member, Ownership, ShardMap};
use raft_core::types::Time;

use super::{ShardAnswer, ShardRequest};
use crate::store::Store;
use crate::store::moves::{Cursor, ExportStep, ImportProblem, MoveCommand};

/// How long to wait when there is nothing to do, or after a request or proposal has failed.
const IDLE_PAUSE: Duration = Duration::from_millis(50);

/// How long to wait after a move has failed, before the next one begins.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// The source is asked to freeze the slots (block writes to them) only if this cluster has
/// committed a piece within this time. A recent commit shows that this cluster is healthy, and that
/// few changes are left to send.
const LAST_PIECE_AGE_MAX: Duration = Duration::from_secs(1);

/// After this many catch-up pieces (keys that changed during the copy), the slots are frozen even
/// if the source has more to send. Otherwise a move would never end if its keys change faster than
/// they are copied. If sending the remainder takes too long, the source cancels the move.
const CATCH_UP_PIECES_MAX: u32 = 200;

/// If the shard map sets a speed limit, the importer pauses between pieces, so that the source
/// spends at most 1/`DUTY_CYCLE_DIVISOR` of its time on them. On busy clusters each piece takes
/// longer, so the pauses between pieces grow too, and copying slows down.
const DUTY_CYCLE_DIVISOR: u32 = 4;

/// The pause after a piece is proportional to how long the piece took, but that time counts only up
/// to this limit. A slower piece was probably delayed by an election, not by load.
const PIECE_TIME_MAX: Duration = Duration::from_millis(50);

/// The batch sizes for moving slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// How many slots move together. A larger value freezes more keys at once. A smaller value
    /// takes longer in total, because each move scans all keys of the source.
    pub slots_per_move: usize,
    /// About how large a piece is, in bytes. Other writes wait while a piece is applied.
    pub piece_bytes: u32,
}

impl Default for Sizes {
    fn default() -> Sizes {
        Sizes { slots_per_move: 256, piece_bytes: 256 << 10 }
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
    Refused(ImportProblem),
}

/// Decides the next step of the moves to this cluster.
#[derive(Debug, Default)]
pub struct Importer {
    sizes: Sizes,
    /// The move that the last step belonged to, and what that step was.
    last: Option<(MoveId, LastStep)>,
    /// When the source was last asked for anything.
    asked_at: Time,
    /// When this cluster last committed a piece (a `Stage` command).
    staged_at: Option<Time>,
    /// How many catch-up pieces were requested since the move began or was last frozen.
    catch_up_pieces: u32,
    /// When the source was asked to freeze the slots of the current move.
    frozen_at: Option<Time>,
    /// See [`Importer::take_freeze_duration`].
    freeze_duration: Option<Duration>,
    /// The store's count of failed moves at the last check.
    failed_move_count: u64,
    /// The bytes fetched in excess of the speed limit, and when that number was last updated.
    debt: (u64, Time),
}

/// The kind of the previous step, where it affects how the next input is interpreted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastStep {
    Stage,
    Release,
    Activate,
    Other,
}

impl Importer {
    /// An importer for a node that has become the leader.
    pub fn new(sizes: Sizes) -> Importer {
        Importer { sizes, ..Importer::default() }
    }

    /// Takes the result of the last step and returns the next one. `store` is the current state of
    /// this node.
    pub fn step(&mut self, now: Time, store: &Store, input: Input) -> Step {
        let step = self.next_step(now, store, input);
        if let Step::Ask(..) = step {
            self.asked_at = now;
        }
        step
    }

    fn next_step(&mut self, now: Time, store: &Store, input: Input) -> Step {
        let last = self.last.take();
        if let Some((_, LastStep::Activate)) = last {
            self.freeze_duration =
                self.frozen_at.filter(|_| input == Input::Done).map(|at| now.since(at));
        }
        if let (Some((_, LastStep::Stage)), Input::Done) = (&last, &input) {
            self.staged_at = Some(now);
        }
        let Some(ownership) = store.ownership() else { return Step::Wait(IDLE_PAUSE) };
        let Some(import) = ownership.import() else {
            return self.begin(ownership, store, input);
        };
        // The result of a step of an earlier move says nothing about this move.
        let (input, last) = match last {
            Some((id, last)) if id == import.id => (input, last),
            _ => (Input::Done, LastStep::Other),
        };
        self.last = Some((import.id.clone(), LastStep::Other));
        let discard = |problem| propose(MoveCommand::Discard(import.id.clone(), problem));
        match input {
            Input::Done if import.is_ready() => {
                self.last = Some((import.id.clone(), LastStep::Release));
                ask(ownership, import, |id| ShardRequest::Export(id, ExportStep::Release))
            }
            Input::Done => self.copy(now, ownership, store, import),
            Input::Answered(ShardAnswer::Export(state)) => {
                self.follow_source(ownership, store, import, state)
            }
            Input::Answered(ShardAnswer::Piece(piece)) => {
                self.update_debt(now, speed_limit(ownership.shard_map(), import));
                self.debt.0 += piece.len() as u64;
                self.last = Some((import.id.clone(), LastStep::Stage));
                propose(MoveCommand::Stage(import.id.clone(), piece))
            }
            // The source may have lost its quorum after it released the slots. Any node of the
            // source that has applied the release can still confirm it, so ask for the outcome.
            Input::Failed if last == LastStep::Release => {
                ask(ownership, import, ShardRequest::Outcome)
            }
            Input::Refused(problem) if !import.is_ready() => discard(problem),
            Input::Failed | Input::Refused(_) | Input::Answered(ShardAnswer::Report(_)) => {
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
    fn begin(&mut self, ownership: &Ownership, store: &Store, input: Input) -> Step {
        (self.frozen_at, self.catch_up_pieces) = (None, 0);
        let totals = store.import_totals();
        if std::mem::replace(&mut self.failed_move_count, totals.failed) != totals.failed
            && totals.problem.is_some()
        {
            return Step::Wait(FAILURE_PAUSE);
        }
        let may_begin = input == Input::Done && !ownership.shard_map().pace().paused;
        match may_begin.then(|| ownership.next_import(self.sizes.slots_per_move)).flatten() {
            Some((id, slots)) => propose(MoveCommand::Import(id, slots)),
            None => Step::Wait(IDLE_PAUSE),
        }
    }

    /// The next step of an import that is still copying data.
    fn copy(&mut self, now: Time, ownership: &Ownership, store: &Store, import: &Import) -> Step {
        let (map, progress) = (ownership.shard_map(), store.import_progress());
        let has_recent_piece = self.staged_at.is_some_and(|at| now.since(at) <= LAST_PIECE_AGE_MAX);
        if has_recent_piece
            && (progress.is_up_to_date || CATCH_UP_PIECES_MAX <= self.catch_up_pieces)
        {
            self.catch_up_pieces = 0;
            self.frozen_at.get_or_insert(now);
            return ask(ownership, import, |id| ShardRequest::Export(id, ExportStep::Freeze));
        }
        // Catch-up pieces are fetched without waiting, because otherwise the import might never
        // catch up. Their bytes count towards the speed limit of the next move.
        if progress.next.is_past_first_pass() {
            self.catch_up_pieces = self.catch_up_pieces.saturating_add(1);
        } else {
            let wait = self.update_debt(now, speed_limit(map, import));
            let wait = wait.max(self.pause_after_piece(now, map, import));
            if map.pace().paused {
                return Step::Wait(IDLE_PAUSE);
            }
            if !wait.is_zero() {
                return Step::Wait(wait.min(IDLE_PAUSE));
            }
        }
        if progress.next == Cursor::default() {
            let begin = ExportStep::Begin { slots: import.slots.clone(), epoch: map.epoch() };
            return ask(ownership, import, |id| ShardRequest::Export(id, begin));
        }
        self.ask_for_piece(ownership, import, progress.next)
    }

    /// The next step after the source has said how far the move has got.
    fn follow_source(
        &mut self,
        ownership: &Ownership,
        store: &Store,
        import: &Import,
        state: Option<ExportState>,
    ) -> Step {
        let (id, next) = (import.id.clone(), store.import_progress().next);
        let cancelled =
            |id, reason| propose(MoveCommand::Discard(id, ImportProblem::Cancelled(reason)));
        match (state, import.is_ready()) {
            (Some(ExportState::Released { revision }), true) => {
                self.last = Some((id.clone(), LastStep::Activate));
                propose(MoveCommand::Activate(id, revision))
            }
            (Some(ExportState::Cancelled(reason)), _) => cancelled(id, reason),
            (Some(ExportState::Exporting | ExportState::Frozen), false) => {
                self.ask_for_piece(ownership, import, next)
            }
            // The answer is from a node that lags behind.
            (Some(ExportState::Exporting | ExportState::Frozen) | None, true) => {
                Step::Wait(IDLE_PAUSE)
            }
            // The source does not have the shard map with this move yet.
            (None, false) if next == Cursor::default() => Step::Wait(IDLE_PAUSE),
            // There are two possible causes. Either one of the clusters was restored from a backup,
            // which makes this import useless. Or a newer leader of this cluster has already
            // applied the last piece, which makes the import ready. In the second case `Discard`
            // does nothing, because a ready import is discarded only after the source has cancelled
            // it.
            (Some(ExportState::Released { .. }) | None, false) => {
                propose(MoveCommand::Discard(id, ImportProblem::Corrupt))
            }
        }
    }

    fn ask_for_piece(&self, ownership: &Ownership, import: &Import, from: Cursor) -> Step {
        // Under a low speed limit, pieces are smaller, so that several are sent per second.
        let limit = if from.is_past_first_pass() {
            None
        } else {
            speed_limit(ownership.shard_map(), import)
        };
        let bytes_per_100_ms =
            limit.map_or(u32::MAX, |limit| u32::try_from(limit / 10).unwrap_or(u32::MAX));
        let bytes_max = self.sizes.piece_bytes.min(bytes_per_100_ms);
        ask(ownership, import, |id| ShardRequest::Piece { id, from, bytes_max })
    }

    /// The remaining pause after the last piece; see [`DUTY_CYCLE_DIVISOR`].
    fn pause_after_piece(&self, now: Time, map: &ShardMap, import: &Import) -> Duration {
        let is_limited = map.pace().limit_bytes_per_s != 0;
        let Some(staged_at) = self.staged_at.filter(|_| is_limited) else { return Duration::ZERO };
        let piece_time = staged_at.since(self.asked_at).min(PIECE_TIME_MAX);
        (staged_at + piece_time * (DUTY_CYCLE_DIVISOR * destination_count(map, import) - 1))
            .since(now)
    }

    /// Reduces `debt` by the bytes that the speed limit has allowed since the last call. Returns
    /// the time until `debt` reaches zero.
    fn update_debt(&mut self, now: Time, bytes_per_s: Option<u64>) -> Duration {
        let Some(bytes_per_s) = bytes_per_s.map(u128::from) else {
            self.debt = (0, now);
            return Duration::ZERO;
        };
        let (bytes, since) = self.debt;
        let allowed = now.since(since).as_micros() * bytes_per_s / 1_000_000;
        let left = u128::from(bytes).saturating_sub(allowed);
        self.debt = (left as u64, now);
        Duration::from_micros((left * 1_000_000).div_ceil(bytes_per_s) as u64)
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

fn ask(
    ownership: &Ownership,
    import: &Import,
    request: impl FnOnce(MoveId) -> ShardRequest,
) -> Step {
    let source = ownership.shard_map().member(&import.id.from);
    let source = source.expect("an import ends when its source is no longer a member");
    Step::Ask(source.clone(), request(import.id.clone()))
}
