//! Records what the state machine of a node does. The simulator's observers (which check
//! invariants) need this record, because a replica gives each command's reply only to the caller
//! that proposed the command.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use raft_core::state_machine::{
    Malformed, RestoreStep, SnapshotSource, SpacePriority, StateMachine,
};
use raft_core::types::{Index, LogPosition};
use raft_core::values::ValueStore;

use super::database::{Database, FLUSH_INTERVAL_ENTRIES, Replies};
use super::{App, whole_state_digest};

/// The states of different nodes are compared only at log indexes that are multiples of this
/// number, because computing a digest is slow.
pub const DIGEST_INTERVAL_ENTRIES: u64 = 16;

/// At log indexes that are multiples of this number, the whole states are compared, including the
/// parts that [`App::partial_digest`] leaves out.
const WHOLE_DIGEST_INTERVAL_ENTRIES: u64 = 8 * DIGEST_INTERVAL_ENTRIES;

/// The digests of one state.
#[derive(Clone, Copy, Debug)]
pub struct StateDigest {
    /// The result of [`App::partial_digest`].
    pub partial: u64,
    /// The result of [`whole_state_digest`], if it was computed.
    pub whole: Option<u64>,
}

impl StateDigest {
    /// The digests of a state that has applied the log up to `index`. The whole digest is computed
    /// only at multiples of `WHOLE_DIGEST_INTERVAL_ENTRIES`.
    pub fn at_index<A: App>(index: Index, state: &A::State) -> StateDigest {
        let whole = index
            .0
            .is_multiple_of(WHOLE_DIGEST_INTERVAL_ENTRIES)
            .then(|| whole_state_digest(state));
        StateDigest { partial: A::partial_digest(state), whole }
    }

    fn with_whole_digest<A: App>(state: &A::State) -> StateDigest {
        StateDigest { partial: A::partial_digest(state), whole: Some(whole_state_digest(state)) }
    }
}

/// The state machine of an application, and a record of its events.
pub struct ObservedState<A: App> {
    inner: A::State,
    /// All replies since the last restore.
    replies: Replies,
    is_restoring: bool,
    /// `None` if the state begins empty at each start.
    database: Option<Database>,
    /// Each event, with the effect of its command if it has one.
    events: RefCell<VecDeque<(StateEvent, Effect)>>,
    taken_effect: Cell<Effect>,
    restore_error: Option<Malformed>,
    injected_failure: Arc<OnceLock<Malformed>>,
}

/// What a command has done.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Effect {
    pub reply_digest: u64,
    /// Measured only with [`App::REPEATS_COMMANDS`].
    pub has_changed_data: bool,
    pub is_too_old: bool,
}

/// Something that happened to a state machine.
#[derive(Clone, Debug)]
pub enum StateEvent {
    /// The state machine applied a command.
    Applied {
        /// The position of the entry.
        at: LogPosition,
        /// The command.
        command: Bytes,
        /// A digest of all replies since the last restore, including the reply to this command.
        replies_digest: u64,
        /// `None` unless the index is a multiple of [`DIGEST_INTERVAL_ENTRIES`].
        state_digest: Option<StateDigest>,
    },
    /// The state machine was restored from a snapshot.
    Restored {
        /// The digests of the restored state.
        state_digest: StateDigest,
    },
    /// The application reports that its state is wrong.
    Invalid {
        /// The last applied entry.
        at: LogPosition,
        /// What is wrong.
        reason: String,
    },
}

impl<A: App> ObservedState<A> {
    /// The empty state of a program that supports the levels up to `level_max`.
    pub(crate) fn up_to_level(level_max: u32) -> ObservedState<A> {
        ObservedState::of(A::empty_state_up_to_level(level_max))
    }

    pub(crate) fn of(inner: A::State) -> ObservedState<A> {
        ObservedState {
            inner,
            replies: Replies::default(),
            is_restoring: false,
            database: None,
            events: RefCell::default(),
            taken_effect: Cell::default(),
            restore_error: None,
            injected_failure: Arc::default(),
        }
    }

    /// Makes an empty state keep itself in `database`, and go on from what that holds.
    pub(crate) fn keep_in(&mut self, database: Database) -> Result<(), Malformed> {
        self.replies = database.replies;
        self.database.insert(database).load(&mut self.inner)
    }

    pub(crate) fn database(&self) -> Option<&Database> {
        self.database.as_ref()
    }

    /// Whether the state is incomplete, because it is being replaced by a snapshot.
    pub(crate) fn is_restoring(&self) -> bool {
        self.is_restoring
    }

    /// Why the state machine has refused an entry or a snapshot.
    pub(crate) fn refusal(&self) -> Option<&Malformed> {
        self.inner.failure().or(self.restore_error.as_ref())
    }

    /// Setting it fails the state machine.
    pub(crate) fn injected_failure(&self) -> Arc<OnceLock<Malformed>> {
        Arc::clone(&self.injected_failure)
    }

    /// The application's state.
    pub fn inner(&self) -> &A::State {
        &self.inner
    }

    /// Removes and returns the oldest event.
    pub fn take_event(&self) -> Option<StateEvent> {
        let (event, effect) = self.events.borrow_mut().pop_front()?;
        self.taken_effect.set(effect);
        Some(event)
    }

    /// The effect of the command in the event that was taken last.
    pub(crate) fn taken_effect(&self) -> Effect {
        self.taken_effect.get()
    }

    fn value_read_count(&self) -> Option<u64> {
        self.inner.value_store().map(|values| values.stats().reads)
    }
}

impl<A: App> Default for ObservedState<A> {
    fn default() -> ObservedState<A> {
        ObservedState::up_to_level(A::LEVEL_MAX)
    }
}

impl<A: App> StateMachine for ObservedState<A> {
    type Reply = <A::State as StateMachine>::Reply;

    fn apply(&mut self, at: LogPosition, command: &Bytes) -> Self::Reply {
        let read_count = self.value_read_count();
        let data = |state: &A::State| A::REPEATS_COMMANDS.then(|| A::digest_of_data(state));
        let data_before = data(&self.inner);
        let reply = self.inner.apply(at, command);
        assert_eq!(self.value_read_count(), read_count, "`apply` has read the disk at {at}");
        let reply_digest = A::digest_reply(&reply);
        self.replies.digest =
            self.replies.digest.rotate_left(5).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ reply_digest;
        let is_digest_due = at.index.0.is_multiple_of(DIGEST_INTERVAL_ENTRIES);
        let state_digest = is_digest_due.then(|| StateDigest::at_index::<A>(at.index, &self.inner));
        let replies_digest = self.replies.digest;
        let (has_changed_data, is_too_old) =
            (data(&self.inner) != data_before, A::is_too_old(&reply));
        let effect = Effect { reply_digest, has_changed_data, is_too_old };
        let applied =
            StateEvent::Applied { at, command: command.clone(), replies_digest, state_digest };
        self.events.get_mut().push_back((applied, effect));
        if is_digest_due && let Err(reason) = A::validate(&self.inner) {
            self.events
                .get_mut()
                .push_back((StateEvent::Invalid { at, reason }, Effect::default()));
        }
        let level = self.inner.cluster_level();
        if A::IS_EMBEDDED
            && level < A::LEVEL_MAX
            && self.inner.cluster_level_command(A::LEVEL_MAX).as_ref() == Some(command)
        {
            let goal = A::LEVEL_MAX;
            let reason = format!("`cluster_level` is {level} after the command for level {goal}");
            self.events
                .get_mut()
                .push_back((StateEvent::Invalid { at, reason }, Effect::default()));
        }
        if at.index.0.is_multiple_of(FLUSH_INTERVAL_ENTRIES) {
            self.set_applied_position(at);
        }
        reply
    }

    fn applied_position(&self) -> Option<LogPosition> {
        self.database.as_ref().map(|it| it.position)
    }

    fn set_applied_position(&mut self, at: LogPosition) {
        if std::mem::take(&mut self.is_restoring) {
            self.replies = Replies { after: at.index, digest: 0 };
        }
        self.database.iter_mut().for_each(|it| it.store(&self.inner, at, self.replies));
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        self.inner.snapshot()
    }

    fn failure(&self) -> Option<&Malformed> {
        self.injected_failure.get()
    }

    fn value_store(&self) -> Option<&ValueStore> {
        self.inner.value_store()
    }

    fn cluster_level(&self) -> u32 {
        self.inner.cluster_level()
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        self.inner.snapshot_bytes()
    }

    fn space_priority(&self, command: &Bytes) -> SpacePriority {
        self.inner.space_priority(command)
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        let is_last_step = step == RestoreStep::End;
        self.is_restoring = true;
        self.database.iter_mut().for_each(|it| *it = Database::default());
        self.inner.restore(step).inspect_err(|why| self.restore_error = Some(why.clone()))?;
        if is_last_step {
            self.replies.digest = 0;
            let state_digest = StateDigest::with_whole_digest::<A>(&self.inner);
            self.events
                .get_mut()
                .push_back((StateEvent::Restored { state_digest }, Effect::default()));
        }
        Ok(())
    }
}
