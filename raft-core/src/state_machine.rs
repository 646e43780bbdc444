//! The interface that users of the library implement: the replicated state machine.
//!
//! A [`TypedState`](crate::typed::TypedState) is easier to implement than [`StateMachine`], but
//! needs enough memory for two copies of your state.
//!
//! `StateMachine` has three required methods. Replicas that apply the same commands in the same
//! order must reach the same state, so `apply` must not use a clock, a random source or anything
//! else outside the state. `apply` returns no error. If a command cannot be carried out, for
//! example because its condition does not hold, say so in the reply. `apply` need not report a disk
//! failure either, because such a failure stops the whole node.

use std::error::Error;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use crate::typed::StoredTypes;
use crate::types::LogPosition;
use crate::values::{ValueId, ValueStore};

/// The maximum size of a piece: 1 MiB. A state machine writes its snapshot as a sequence of byte
/// strings, called *pieces*, and has to split a larger value into several pieces. The limit ensures
/// that reading, writing or sending one piece never causes a long pause.
pub const PIECE_BYTES_MAX: usize = 1 << 20;

/// The stack of a thread that runs the state machine's code, because serde recurses once for each
/// level of a nested value. Only the part that is used takes memory.
pub(crate) const STACK_BYTES: usize = 64 << 20;

/// The replicated state, with commands as bytes and snapshots in pieces.
///
/// ```
/// use raft_core::prelude::*;
///
/// #[derive(Default)]
/// struct WordList(Vec<Bytes>);
///
/// impl StateMachine for WordList {
///     type Reply = usize;
///     fn apply(&mut self, _at: LogPosition, word: &Bytes) -> usize {
///         if (1..=100).contains(&word.len()) {
///             self.0.push(word.clone());
///         }
///         self.0.len()
///     }
///     fn snapshot(&self) -> Box<dyn SnapshotSource> {
///         Box::new(self.0.clone().into_iter())
///     }
///     fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
///         match step {
///             RestoreStep::Begin => self.0.clear(),
///             RestoreStep::Piece(word) => self.0.push(word),
///             RestoreStep::End => {}
///         }
///         Ok(())
///     }
/// }
///
/// # let dir = tempfile::tempdir()?;
/// let node = Node::open(dir.path(), WordList::default())?;
/// assert_eq!(node.submit_bytes("hello").wait()?, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait StateMachine: Send + 'static {
    /// What the proposer of a command receives.
    type Reply: Send + 'static;

    /// Applies a committed command. `at` is the command's position in the log. Each call has a
    /// higher position than the previous call.
    fn apply(&mut self, at: LogPosition, command: &Bytes) -> Self::Reply;

    /// Returns an immutable view of everything applied so far. Commands and reads wait during this
    /// call, so share the data instead of copying it. The pieces of the snapshot are read later, on
    /// another thread. A panic, here or in the source, fails only this snapshot.
    fn snapshot(&self) -> Box<dyn SnapshotSource>;

    /// Replaces the state with a snapshot, one step per call. The pieces arrive exactly as they
    /// were written, and in the same order. After [`RestoreStep::End`] the state is exactly what it
    /// was when the snapshot was taken. If the process dies before the last step, the next start
    /// begins again with [`RestoreStep::Begin`]. If restoring one piece takes a millisecond or
    /// more, call [`yield_if_due`](crate::yielding::yield_if_due) regularly, so that other threads
    /// get to run.
    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed>;

    /// Returns an error if this state machine cannot continue, for example after a command that
    /// only a newer version of the program understands. A [`Node`](crate::node::Node) calls
    /// `failure` after calling the other methods, and after the last piece of a snapshot. If the
    /// result is `Some`, the node fails: it no longer uses this state to answer requests or to write
    /// snapshots.
    fn failure(&self) -> Option<&Malformed> {
        None
    }

    /// For a state that keeps itself on disk: the position that it has stored, or
    /// [`LogPosition::ORIGIN`] if it is empty. A start neither restores nor replays up to there.
    /// `None`, the default, is for a state that begins empty at each start.
    ///
    /// Store the `at` of each [`apply`](StateMachine::apply) in the same transaction as its change.
    /// That need not be synced, because the log has whatever a crash takes. A restore has to remove
    /// the position no later than with its first change. If a crash leaves contents without a
    /// position, discard them.
    ///
    /// The state belongs to its data directory: a start is refused if the log does not lead up to
    /// the position. Such a state cannot have a [`value_store`](StateMachine::value_store).
    fn applied_position(&self) -> Option<LogPosition> {
        None
    }

    /// Tells a state with an [`applied_position`](StateMachine::applied_position) that it is complete
    /// up to `at`, which need not be a command. Called before `snapshot` and after a restore. Store
    /// `at` and sync, or else the next start restores that snapshot.
    fn set_applied_position(&mut self, _at: LogPosition) {}

    /// Whether readers keep so much old state alive that a replica with a limited log should slow
    /// writes down.
    #[doc(hidden)]
    fn is_short_of_memory(&self) -> bool {
        false
    }

    /// What the bytes of a [`Typed`](crate::typed::Typed) mean. Not offered to programs.
    #[doc(hidden)]
    fn stored_types(&self) -> Option<StoredTypes> {
        None
    }

    /// Lets a [`Typed`](crate::typed::Typed) refuse a log before it is replayed. Not offered to programs.
    #[doc(hidden)]
    fn check_stored_command(&self, _command: &Bytes) -> Result<(), Malformed> {
        Ok(())
    }

    /// Lets a [`Typed`](crate::typed::Typed) add the time to the command for a level. Not offered to programs.
    #[doc(hidden)]
    fn stamp_level_command(&self, _level: u32, command: Bytes, _time_ms: u64) -> Bytes {
        command
    }

    /// The [level](crate::level) of the state: 0 until a command has raised it.
    fn cluster_level(&self) -> u32 {
        0
    }

    /// The highest level that this program supports.
    fn cluster_level_max(&self) -> u32 {
        0
    }

    /// The command that raises the state to `level`, and leaves a higher level as it is. Required
    /// if [`cluster_level_max`](StateMachine::cluster_level_max) is above 0. Never submit the
    /// command yourself: [`Handle::finish_upgrade`](crate::node::Handle::finish_upgrade) does so when it
    /// is safe.
    fn cluster_level_command(&self, _level: u32) -> Option<Bytes> {
        None
    }

    /// About how large a snapshot would be now; rather more than less. The node keeps that much room
    /// on its disk, and takes a snapshot when the state has shrunk. Called often, so it must be fast.
    /// With `None`, the node assumes the size of the last snapshot.
    fn snapshot_bytes(&self) -> Option<u64> {
        None
    }

    /// Whether `command` is still accepted when the disk is full. Called only if room is short.
    fn space_priority(&self, _command: &Bytes) -> SpacePriority {
        SpacePriority::Ordinary
    }

    /// The [values](crate::values) that this state keeps in files. Always the same store.
    fn value_store(&self) -> Option<&ValueStore> {
        None
    }
}

/// How much of the last room on a full disk a command may use. Each priority leaves some for the
/// higher ones.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum SpacePriority {
    /// The command may make the state larger. A full disk refuses it.
    Ordinary,
    /// The command adds nothing to the state, but may free less than it takes in the log (4 KiB).
    FreesLittle,
    /// The command frees more than it takes.
    FreesSpace,
    /// A rare command without which the others have no effect.
    Essential,
}

/// Returns a snapshot in pieces of 1 to [`PIECE_BYTES_MAX`] bytes.
pub trait SnapshotSource: Send {
    /// The next piece, or `None` at the end of the snapshot.
    fn next_piece(&mut self) -> Option<Bytes>;

    /// Like [`next_piece`](SnapshotSource::next_piece), for a source that can fail. A node calls
    /// this method. After an error it discards the snapshot, keeps its log, and tries again later.
    /// [`fallible_source`] makes such a source from an iterator.
    fn try_next_piece(&mut self) -> Result<Option<Bytes>, Malformed> {
        Ok(self.next_piece())
    }

    /// The [values](crate::values) that the snapshot names, in any order, repeated or not. Called
    /// before the first piece. The source must hold references to them until that piece is taken.
    fn value_ids(&self) -> Vec<ValueId> {
        Vec::new()
    }
}

/// Every iterator over pieces is a `SnapshotSource`.
impl<I: Iterator<Item = Bytes> + Send> SnapshotSource for I {
    fn next_piece(&mut self) -> Option<Bytes> {
        self.next()
    }
}

/// A source of these pieces, whose first error fails the snapshot. Its `next_piece` panics at an
/// error, so that a part is never taken for the whole.
pub fn fallible_source<E: fmt::Display>(
    pieces: impl Iterator<Item = Result<Bytes, E>> + Send + 'static,
) -> Box<dyn SnapshotSource> {
    struct Fallible<I>(I);

    impl<E: fmt::Display, I: Iterator<Item = Result<Bytes, E>> + Send> SnapshotSource for Fallible<I> {
        fn next_piece(&mut self) -> Option<Bytes> {
            self.try_next_piece().unwrap_or_else(|why| panic!("the snapshot has failed: {why}"))
        }

        fn try_next_piece(&mut self) -> Result<Option<Bytes>, Malformed> {
            self.0.next().transpose().map_err(|why| Malformed(why.to_string()))
        }
    }

    Box::new(Fallible(pieces))
}

/// Calls `snapshot`. A panic cannot have changed the state, so it only makes the source fail.
pub(crate) fn snapshot_or_error(state: &impl StateMachine) -> Box<dyn SnapshotSource> {
    catch_panic(|| state.snapshot()).unwrap_or_else(|why| fallible_source([Err(why)].into_iter()))
}

/// The next piece, or whatever is wrong with the source.
#[doc(hidden)]
pub fn next_valid_piece(source: &mut dyn SnapshotSource) -> Result<Option<Bytes>, Malformed> {
    match catch_panic(|| source.try_next_piece())?? {
        Some(piece) if !(1..=PIECE_BYTES_MAX).contains(&piece.len()) => Err(Malformed(format!(
            "the source returned a piece of {} bytes; cut pieces of 1 to {PIECE_BYTES_MAX}",
            piece.len()
        ))),
        piece => Ok(piece),
    }
}

pub(crate) fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T, Malformed> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
        Malformed(format!("the state machine's code panicked: {text}"))
    })
}

/// A step in restoring a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreStep {
    /// A snapshot begins: discard the current state, and the pieces of an unfinished snapshot.
    Begin,
    /// The next piece, exactly as [`SnapshotSource::next_piece`] returned it.
    Piece(Bytes),
    /// That was the last piece: the state is complete.
    End,
}

/// The error for bytes that cannot be decoded. The text says what was expected and what was found.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Malformed(pub String);

impl Malformed {
    /// Creates the error with `text` as its explanation.
    #[cold]
    pub fn new(text: impl Into<String>) -> Malformed {
        Malformed(text.into())
    }
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for Malformed {}
