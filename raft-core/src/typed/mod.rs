//! State machines with typed commands and replies instead of bytes, for states that fit into
//! memory.
//!
//! Implement [`TypedState`], wrap your state in a [`Typed`], and pass that to the node. This module
//! encodes commands and snapshots; it never decides what a command does.

mod memory;
mod sample;
mod sessions;
pub(crate) mod shape;
mod trace;
mod walk;

use std::any::type_name;
use std::cell::{Cell, OnceCell};
use std::ops::Deref;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::memory::Memory;
#[doc(hidden)]
pub use self::memory::Stamp;
use self::sessions::NEEDS_NEW_LEVEL;
pub(crate) use self::shape::StoredTypes;
use self::walk::{Variants, walk};
use crate::codec::user_value;
use crate::session::{ApplyContext, Sessions};
use crate::state_machine::{
    Malformed, PIECE_BYTES_MAX, RestoreStep, SnapshotSource, StateMachine, catch_panic,
    fallible_source,
};
use crate::types::LogPosition;

/// The first bytes of every typed command. They tell apart two kinds of undecodable entries:
/// - An entry without the prefix was proposed as raw bytes by mistake. All members skip it.
/// - An entry with the prefix comes from a newer program. Members that run the newer program apply
///   the entry. A member that cannot decode the entry fails, because skipping it would make that
///   member's state differ from theirs.
const COMMAND_PREFIX: &[u8] = b"\xfftyp";

/// The most levels of structs, variants, options and collections in a new command. Stored commands
/// have no limit.
const COMMAND_LEVELS_MAX: u32 = 512;
/// The same for a state. Both fit into the stack of the thread that decodes them.
const STATE_LEVELS_MAX: u32 = 16_384;

/// A replicated state with its own commands and replies.
///
/// ```
/// use raft_core::prelude::*;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Default, Serialize, Deserialize)]
/// struct Stack(Vec<String>);
///
/// #[derive(Serialize, Deserialize)]
/// enum Command {
///     Push(String),
///     Pop,
/// }
///
/// impl TypedState for Stack {
///     type Command = Command;
///     type Reply = Option<String>;
///     fn apply(&mut self, command: Command) -> Option<String> {
///         match command {
///             Command::Push(text) => self.0.push(text),
///             Command::Pop => return self.0.pop(),
///         }
///         None
///     }
/// }
///
/// # let dir = tempfile::tempdir()?;
/// let node = Node::open(dir.path(), Typed::new(Stack::default()))?;
/// node.submit(Command::Push("hello".into())).wait()?;
/// assert_eq!(node.submit(Command::Pop).wait()?, Some("hello".into()));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Size
///
/// Commands and reads wait while the node takes a snapshot: it saves the state, and loads it once to
/// check that the saved bytes are readable. That suits some tens of megabytes. For a larger state,
/// implement [`StateMachine`], whose snapshots are streamed.
///
/// # Changing the types later
///
/// By default, commands and states are stored in a compact form without the names of fields
/// (bincode), which does not support `#[serde(flatten)]`, `tag`, `untagged`, `skip_serializing_if` and
/// `serde_json::Value`. Existing logs and snapshots must stay readable:
///
/// - Rename variants and fields freely. Add a variant at the *end* of its enum, and submit it only
///   when all members run the new program, which a [level](crate::level) ensures. A node that cannot
///   decode a command fails ([`NodeFailure::StateMachine`](crate::node::NodeFailure::StateMachine))
///   instead of skipping it.
/// - A data directory remembers the types. A program that has moved a variant or a field, or changed
///   its type, does not start ([`OpenError::WrongState`](crate::node::OpenError::WrongState)).
/// - For other changes, write your own [`encode_command`](TypedState::encode_command) and
///   [`decode_command`](TypedState::decode_command), or [`save`](TypedState::save) and
///   [`load`](TypedState::load), with a version number or in a format like JSON.
pub trait TypedState: Serialize + DeserializeOwned + Send + 'static {
    /// The type of the commands that change the state.
    type Command: Serialize + DeserializeOwned;
    /// The reply that the submitter of a command receives. If a command can be rejected, make this
    /// a `Result`.
    type Reply: Send + 'static;
    /// The highest [level](crate::level) that this program supports.
    const CLUSTER_LEVEL_MAX: u32 = 0;
    /// Turns on commands that apply once, and the time of [`ApplyContext`]; see [`session`](crate::session).
    const SESSIONS: Option<Sessions<Self::Reply>> = None;

    /// Applies a committed command. Every member must get the same state and the same reply: do not
    /// use a clock, random numbers, files, or the iteration order of a `HashMap`.
    ///
    /// Implement either this method or [`apply_with`](TypedState::apply_with).
    fn apply(&mut self, _command: Self::Command) -> Self::Reply {
        panic!("{} implements neither `apply` nor `apply_with`", type_name::<Self>())
    }

    /// Like [`apply`](TypedState::apply), with the command's position and time.
    fn apply_with(&mut self, command: Self::Command, _context: ApplyContext) -> Self::Reply {
        self.apply(command)
    }

    /// A command as bytes, for the log. If it fails, or the bytes cannot be decoded again, the command
    /// is [`Invalid`](crate::node::SubmitError::Invalid).
    fn encode_command(command: &Self::Command) -> Result<Vec<u8>, Malformed> {
        to_bincode(command)
    }

    /// The reverse of [`encode_command`](TypedState::encode_command). The bytes may come from any
    /// member, and from any version of the program. Return an error for bytes that you do not know:
    /// the node then fails instead of skipping the command. A start also tries some zeroes, to find out
    /// whether this is still bincode.
    fn decode_command(bytes: &[u8]) -> Result<Self::Command, Malformed> {
        from_bincode(bytes)
    }

    /// The whole state as bytes, for a snapshot. An error or a panic fails only that snapshot.
    fn save(&self) -> Result<Vec<u8>, Malformed> {
        walk(self, STATE_LEVELS_MAX)?;
        to_bincode(self)
    }

    /// Rebuilds the state from bytes that [`save`](TypedState::save) returned. The bytes may come
    /// from any member, and from any earlier version of the program.
    fn load(bytes: &[u8]) -> Result<Self, Malformed> {
        from_bincode(bytes)
    }

    /// See [`StateMachine::cluster_level`].
    fn cluster_level(&self) -> u32 {
        0
    }

    /// See [`StateMachine::cluster_level_command`].
    fn cluster_level_command(_level: u32) -> Option<Self::Command> {
        None
    }
}

/// Encodes a value in the default encoding of commands and states.
pub fn to_bincode<T: Serialize>(value: &T) -> Result<Vec<u8>, Malformed> {
    user_value::encode(value)
}

/// Decodes what [`to_bincode`] has encoded, for example the commands from before your own encoding.
pub fn from_bincode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Malformed> {
    let value = user_value::decode(bytes);
    LAST_DECODED.set((type_name::<T>(), bytes.len()));
    value
}

/// Changes with any change of the type that serde can see.
pub(crate) fn digest_of_type<T: DeserializeOwned>() -> u32 {
    crc32fast::hash(&to_bincode(&trace::shape_of::<T>()).expect("a shape can be encoded"))
}

thread_local! {
    /// The type that [`from_bincode`] has last been asked for, and the number of bytes.
    static LAST_DECODED: Cell<(&'static str, usize)> = const { Cell::new(("", 0)) };
}

type Decode<T> = fn(&[u8]) -> Result<T, Malformed>;

/// Also returns whether `decode` has ended by passing all these bytes to [`from_bincode`] for `T`.
fn observe<T>(decode: Decode<T>, bytes: &[u8]) -> (Result<T, Malformed>, bool) {
    LAST_DECODED.take();
    (decode(bytes), LAST_DECODED.get() == (type_name::<T>(), bytes.len()))
}

fn is_bincode<T>(decode: Decode<T>, bytes: &[u8]) -> bool {
    catch_panic(|| observe(decode, bytes).1) == Ok(true)
}

/// Checks that the bytes of a value can be decoded and, with bincode, give the same `variants`.
fn check_decoding<T: Serialize>(
    decode: Decode<T>,
    bytes: &[u8],
    variants: impl FnOnce() -> Result<Variants, Malformed>,
) -> Result<(), Malformed> {
    match observe(decode, bytes) {
        (Ok(value), true) => variants()?.check(&value),
        (result, _) => result.map(drop),
    }
}

/// Wraps a [`TypedState`] and implements [`StateMachine`] for it. The wrapper dereferences to the
/// state, so a closure given to [`read`](crate::node::Handle::read) can use the state's fields and
/// methods directly.
#[derive(Debug)]
pub struct Typed<T> {
    state: T,
    /// Stays empty without sessions.
    memory: Memory,
    /// A digest of the type of the replies. It precedes each one in `memory`, so that no other type reads it.
    reply_type: [u8; 4],
    /// While a snapshot is being restored: the bytes that have arrived so far.
    restore_buffer: Vec<u8>,
    failure: OnceCell<Malformed>,
}

impl<T: TypedState> Typed<T> {
    /// `initial` is the first state of a new cluster. The cluster stores that of one founder, and all
    /// members take it from there. So at any other start, `initial` changes nothing. The node starts only
    /// if it can be saved and loaded.
    pub fn new(initial: T) -> Typed<T> {
        let (memory, restore_buffer, failure) = Default::default();
        let reply_type = T::SESSIONS.map_or(0, |it| (it.digest_of_type)()).to_le_bytes();
        let typed = Typed { state: initial, memory, reply_type, restore_buffer, failure };
        if let Err(why) = typed.save_and_verify() {
            typed.record_failure(why.0);
        }
        typed.check_level_of_sessions();
        typed
    }

    /// Encodes a command for the log. Fails if it is nested more than 512 levels deep, or if the
    /// encoded bytes cannot be decoded again. The command does not move [the time](ApplyContext::time).
    pub fn encode(command: &T::Command) -> Result<Bytes, Malformed> {
        let plain = Typed::<T>::encode_plain(command)?;
        Ok(match Typed::<T>::has_always_had_sessions() {
            true => Stamp { level: 0, time_ms: 0, id: None }.encode(&plain),
            false => plain,
        })
    }

    /// The command without a [`Stamp`].
    #[doc(hidden)]
    pub fn encode_plain(command: &T::Command) -> Result<Bytes, Malformed> {
        let variants = walk(command, COMMAND_LEVELS_MAX)?;
        // Once in the log, a command that cannot be decoded would stop every member.
        let checked = T::encode_command(command)
            .and_then(|it| check_decoding(T::decode_command, &it, || Ok(variants)).map(|()| it));
        let bytes = checked.map_err(|why| {
            Malformed(format!("{why}; correct its serde attributes, or its `encode_command`"))
        })?;
        Ok([COMMAND_PREFIX, &bytes].concat().into())
    }

    /// Saves the state and checks that it loads again. Log entries are deleted once a snapshot covers
    /// them, so an unreadable snapshot would lose all data.
    fn save_and_verify(&self) -> Result<Bytes, Malformed> {
        let variants = || walk(&self.state, STATE_LEVELS_MAX);
        let saved = self
            .state
            .save()
            .and_then(|it| check_decoding(T::load, &it, variants).map(|()| it.into()));
        let saved: Bytes = saved.map_err(|why| {
            Malformed(format!("{why}; correct `save` and `load`, or the serde attributes"))
        })?;
        if self.sessions().is_some() { self.memory.save_with(&saved) } else { Ok(saved) }
    }

    fn apply_plain(
        &mut self,
        position: LogPosition,
        command: &[u8],
    ) -> Result<T::Reply, Malformed> {
        let Some(encoded) = command.strip_prefix(COMMAND_PREFIX) else {
            return Err(Malformed::new("these bytes are not a typed command: use `submit`"));
        };
        let command = T::decode_command(encoded).map_err(|why| {
            self.record_failure(format!(
                "entry {position}: {why}; run the version of the program that submitted it, or a newer one"
            ))
        })?;
        let time_ms = T::SESSIONS.map(|_| self.memory.time_ms);
        Ok(self.state.apply_with(command, ApplyContext { position, time_ms }))
    }

    fn record_failure(&self, why: String) -> Malformed {
        self.failure.get_or_init(|| Malformed(why)).clone()
    }
}

impl<T: TypedState> StateMachine for Typed<T> {
    /// An error if the bytes did not come from [`Typed::encode`], or have an id that is too old.
    type Reply = Result<T::Reply, Malformed>;

    fn apply(&mut self, at: LogPosition, command: &Bytes) -> Self::Reply {
        if let Some(failure) = self.failure.get() {
            return Err(failure.clone());
        }
        if let Some((stamp, command)) = Stamp::decode(command) {
            return self.apply_stamped(at, stamp, command);
        }
        self.check_stored_command(command).map_err(|why| self.record_failure(why.0))?;
        self.apply_plain(at, command)
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        let mut unsent = self.save_and_verify();
        fallible_source(std::iter::from_fn(move || match &mut unsent {
            Ok(bytes) if bytes.is_empty() => None,
            Ok(bytes) => Some(Ok(bytes.split_to(bytes.len().min(PIECE_BYTES_MAX)))),
            Err(why) => Some(Err(why.clone())),
        }))
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        match step {
            RestoreStep::Begin => self.restore_buffer.clear(),
            RestoreStep::Piece(piece) => self.restore_buffer.extend_from_slice(&piece),
            RestoreStep::End => {
                let snapshot = std::mem::take(&mut self.restore_buffer);
                self.load(&snapshot)?;
            }
        }
        Ok(())
    }

    fn failure(&self) -> Option<&Malformed> {
        self.failure.get()
    }

    fn stored_types(&self) -> Option<StoredTypes> {
        let has_default_commands = is_bincode(T::decode_command, &[0; 32]);
        let has_default_state = self.state.save().is_ok_and(|bytes| is_bincode(T::load, &bytes));
        Some(StoredTypes {
            commands: Vec::from_iter(has_default_commands.then(trace::shape_of::<T::Command>)),
            states: Vec::from_iter(has_default_state.then(trace::shape_of::<T>)),
        })
    }

    fn check_stored_command(&self, command: &Bytes) -> Result<(), Malformed> {
        match Typed::<T>::has_always_had_sessions() && command.starts_with(COMMAND_PREFIX) {
            true => Err(Malformed::new(NEEDS_NEW_LEVEL)),
            false => Ok(()),
        }
    }

    fn stamp_level_command(&self, goal: u32, command: Bytes, time_ms: u64) -> Bytes {
        match T::SESSIONS.filter(|it| (1..=goal).contains(&it.level)) {
            Some(Sessions { level, .. }) => Stamp { level, time_ms, id: None }.encode(&command),
            None => command,
        }
    }

    fn cluster_level(&self) -> u32 {
        self.state.cluster_level()
    }

    fn cluster_level_max(&self) -> u32 {
        T::CLUSTER_LEVEL_MAX
    }

    fn cluster_level_command(&self, level: u32) -> Option<Bytes> {
        Typed::<T>::encode(&T::cluster_level_command(level)?).ok()
    }
}

impl<T: TypedState + Default> Default for Typed<T> {
    fn default() -> Typed<T> {
        Typed::new(T::default())
    }
}

impl<T> Deref for Typed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.state
    }
}
