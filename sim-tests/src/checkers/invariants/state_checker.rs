//! Compares state machines at equal log indexes. A node's state must equal that of the other nodes
//! (I5), and that of a *reference* state machine, which never crashes or restores a snapshot (I13).
//! After a restore, the node's state must equal the state from which the snapshot was taken (I14).
//! `rules.rs` defines the rule numbers.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, LogPosition};

use crate::app::App;
use crate::app::database::Database;
use crate::app::observed::{DIGEST_INTERVAL_ENTRIES, StateDigest};
use crate::plan::{Machine, PerMachine};
use crate::rules::{CheckResult, Rule, ensure};

/// Records and compares the digests (hashes) of commands, replies and states in a cluster.
pub struct StateChecker<A: App> {
    reference: A::State,
    /// The last index that the reference has applied.
    reference_applied: Index,
    /// Digests of a part of the state (`App::partial_digest`). Only some indexes have one.
    partial_digests: BTreeMap<Index, u64>,
    /// Digests of the whole state. They are taken less often than the partial digests.
    whole_digests: BTreeMap<Index, u64>,
    /// Digests of all commands, by index; 0 where there is no command.
    command_digests: Vec<u64>,
    /// Used to check that all nodes give the same replies. A node reports one running digest of all
    /// its replies since it last restored a snapshot. So the digests of two nodes are comparable
    /// only if both nodes began at the same snapshot.
    ///
    /// `replies_digests[s][n]` is the digest after restoring the snapshot at index `s` and applying
    /// the log up to index `s + n`. The value 0 means that no node has reported this digest yet.
    replies_digests: BTreeMap<Index, Vec<u64>>,
    applied_ranges: PerMachine<AppliedRange>,
}

/// The entries that a state machine has applied since its process started or restored a snapshot.
#[derive(Clone, Copy, Default)]
struct AppliedRange {
    /// The index of the restored snapshot; 0 without one.
    snapshot_index: Index,
    last_applied: Index,
}

impl<A: App> Default for StateChecker<A> {
    fn default() -> StateChecker<A> {
        StateChecker {
            reference: A::empty_state(),
            reference_applied: Index::ZERO,
            partial_digests: BTreeMap::new(),
            whole_digests: BTreeMap::new(),
            command_digests: Vec::new(),
            replies_digests: BTreeMap::new(),
            applied_ranges: PerMachine::default(),
        }
    }
}

impl<A: App> StateChecker<A> {
    /// A process has started with an empty state.
    pub fn on_started(&mut self, machine: Machine) {
        self.applied_ranges[machine] = AppliedRange::default();
    }

    /// The process that has just started goes on from this database.
    pub(super) fn on_resumed(&mut self, machine: Machine, database: &Database) {
        let (snapshot_index, last_applied) = (database.replies.after, database.position.index);
        self.applied_ranges[machine] = AppliedRange { snapshot_index, last_applied };
    }

    /// A node has applied a command. `replies_digest` covers all its replies since the last
    /// restore.
    pub fn on_applied(
        &mut self,
        machine: Machine,
        at: LogPosition,
        command: &Bytes,
        replies_digest: u64,
        state_digest: Option<StateDigest>,
    ) -> CheckResult {
        let AppliedRange { snapshot_index, last_applied } = self.applied_ranges[machine];
        ensure(last_applied < at.index, Rule::I5, || {
            format!("{machine} applies {at} after {last_applied}")
        })?;
        self.applied_ranges[machine].last_applied = at.index;
        self.apply_to_reference(at, command)?;
        let digest = command_digest(command);
        ensure(self.command_digests.get(at.index.0 as usize) == Some(&digest), Rule::I13, || {
            format!("{machine} applies a different command at {at} than the first node did")
        })?;
        let digests = self.replies_digests.entry(snapshot_index).or_default();
        let entries_since_snapshot = (at.index.0 - snapshot_index.0) as usize;
        if digests.len() <= entries_since_snapshot {
            digests.resize(entries_since_snapshot + 1, 0);
        }
        let known_digest = digests[entries_since_snapshot];
        ensure(known_digest == 0 || known_digest == replies_digest, Rule::I5, || {
            format!("{machine} gave a different reply than other nodes at {at} or before")
        })?;
        digests[entries_since_snapshot] = replies_digest;
        state_digest.map_or(Ok(()), |digest| self.check_digest(at.index, digest))
    }

    /// I5: the state at this index has the same digest on all nodes.
    pub fn check_digest(&mut self, index: Index, digest: StateDigest) -> CheckResult {
        ensure(self.check_and_record_both(index, digest), Rule::I5, || {
            format!("nodes have different states at index {index}")
        })
    }

    /// I5: a new snapshot holds the same state that other nodes had at its index. The snapshot's
    /// digest is recorded for `on_restored`.
    pub fn on_snapshot_written(
        &mut self,
        machine: Machine,
        at: LogPosition,
        whole_digest: u64,
    ) -> CheckResult {
        ensure(check_and_record(&mut self.whole_digests, at.index, whole_digest), Rule::I5, || {
            format!("snapshot {at} of {machine} differs from the state of other nodes")
        })
    }

    /// I14: a node has restored a snapshot, and has the state from which the snapshot was taken.
    pub fn on_restored(
        &mut self,
        machine: Machine,
        at: LogPosition,
        digest: StateDigest,
    ) -> CheckResult {
        self.applied_ranges[machine] =
            AppliedRange { snapshot_index: at.index, last_applied: at.index };
        ensure(self.check_and_record_both(at.index, digest), Rule::I14, || {
            format!("{machine} restored snapshot {at}, but not the state from which it was taken")
        })
    }

    /// Calls `check_and_record` for the partial digest, and for the whole digest if there is one.
    /// Returns whether both agree with the digests recorded at this index.
    fn check_and_record_both(&mut self, index: Index, digest: StateDigest) -> bool {
        check_and_record(&mut self.partial_digests, index, digest.partial)
            && digest.whole.is_none_or(|it| check_and_record(&mut self.whole_digests, index, it))
    }

    /// Applies a command to the reference, unless the reference has passed that index already. At
    /// regular intervals, compares the reference's state with that of the nodes (I13).
    fn apply_to_reference(&mut self, at: LogPosition, command: &Bytes) -> CheckResult {
        if at.index <= self.reference_applied {
            return Ok(());
        }
        self.reference_applied = at.index;
        self.command_digests.resize(at.index.0 as usize, 0);
        self.command_digests.push(command_digest(command));
        self.reference.apply(at, command);
        if at.index.0.is_multiple_of(DIGEST_INTERVAL_ENTRIES) {
            let digest = StateDigest::at_index::<A>(at.index, &self.reference);
            return ensure(self.check_and_record_both(at.index, digest), Rule::I13, || {
                format!("the reference has a different state at {at} than a node had")
            });
        }
        Ok(())
    }
}

/// Records `digest` if this index has none yet. Returns whether `digest` equals the recorded one.
fn check_and_record(digests: &mut BTreeMap<Index, u64>, index: Index, digest: u64) -> bool {
    *digests.entry(index).or_insert(digest) == digest
}

fn command_digest(command: &Bytes) -> u64 {
    // Set the lowest bit, because the digest 0 stands for "no command".
    twox_hash::XxHash64::oneshot(0, command) | 1
}

#[cfg(all(test, feature = "kv"))]
mod tests {
    use super::*;
    use crate::kv::Kv;
    use crate::rules::broken_rule;
    use raft_core::types::Term;

    const FIRST_MACHINE: Machine = Machine(0);
    const SECOND_MACHINE: Machine = Machine(1);

    fn at(index: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(1))
    }

    fn partial(partial: u64) -> StateDigest {
        StateDigest { partial, whole: None }
    }

    /// A malformed command: only its first byte, the kind, is valid. Applying it changes nothing.
    fn command(text: &'static str) -> Bytes {
        Bytes::from([b"\x0a", text.as_bytes()].concat())
    }

    #[test]
    fn i5_replies_and_states_are_equal_at_equal_indexes() {
        let mut states = StateChecker::<Kv>::default();
        assert!(states.on_applied(FIRST_MACHINE, at(2), &command("a"), 7, None).is_ok());
        assert!(states.on_applied(SECOND_MACHINE, at(2), &command("a"), 7, None).is_ok());
        assert_eq!(
            broken_rule(states.on_applied(FIRST_MACHINE, at(2), &command("a"), 7, None)),
            Rule::I5
        );
        assert!(states.on_applied(FIRST_MACHINE, at(3), &command("b"), 8, None).is_ok());
        assert_eq!(
            broken_rule(states.on_applied(SECOND_MACHINE, at(3), &command("b"), 9, None)),
            Rule::I5
        );
        assert!(states.check_digest(Index(5), partial(1)).is_ok());
        assert_eq!(broken_rule(states.check_digest(Index(5), partial(2))), Rule::I5);
    }

    #[test]
    fn i5_states_that_differ_only_in_the_whole_digest_are_different() {
        let mut states = StateChecker::<Kv>::default();
        let whole = |whole| StateDigest { partial: 1, whole: Some(whole) };
        for digest in [partial(1), whole(2), partial(1), whole(2)] {
            assert!(states.check_digest(Index(5), digest).is_ok());
        }
        assert_eq!(broken_rule(states.check_digest(Index(5), whole(3))), Rule::I5);
    }

    #[test]
    fn i13_nodes_agree_with_the_reference_state_machine() {
        let mut states = StateChecker::<Kv>::default();
        assert!(states.on_applied(FIRST_MACHINE, at(2), &command("a"), 7, None).is_ok());
        // The second node applies a different command at index 2. After a restart, it applies a
        // command at index 1, where the first node had none.
        assert_eq!(
            broken_rule(states.on_applied(SECOND_MACHINE, at(2), &command("b"), 7, None)),
            Rule::I13
        );
        states.on_started(SECOND_MACHINE);
        assert_eq!(
            broken_rule(states.on_applied(SECOND_MACHINE, at(1), &command("c"), 7, None)),
            Rule::I13
        );
        // No other node has reached index 16, so only the comparison with the reference can reveal
        // the wrong digest.
        let reference_digest = Kv::partial_digest(&states.reference);
        assert_eq!(
            broken_rule(states.on_applied(
                FIRST_MACHINE,
                at(16),
                &command("d"),
                8,
                Some(partial(reference_digest ^ 1))
            )),
            Rule::I5
        );
    }

    #[test]
    fn i14_a_restored_state_equals_the_one_in_the_snapshot() {
        let mut states = StateChecker::<Kv>::default();
        assert!(states.check_digest(Index(9), partial(5)).is_ok());
        assert!(states.on_restored(SECOND_MACHINE, at(9), partial(5)).is_ok());
        assert!(states.on_applied(SECOND_MACHINE, at(10), &command("a"), 1, None).is_ok());
        // Entries that the snapshot covers must not be applied again.
        assert_eq!(
            broken_rule(states.on_applied(SECOND_MACHINE, at(8), &command("a"), 1, None)),
            Rule::I5
        );
        assert_eq!(broken_rule(states.on_restored(SECOND_MACHINE, at(9), partial(6))), Rule::I14);
    }

    #[test]
    fn i14_a_restored_state_must_also_match_the_whole_digest() {
        let mut states = StateChecker::<Kv>::default();
        assert!(states.check_digest(Index(9), partial(5)).is_ok());
        assert!(states.on_snapshot_written(FIRST_MACHINE, at(9), 7).is_ok());
        let restored_digest = StateDigest { partial: 5, whole: Some(8) };
        assert_eq!(
            broken_rule(states.on_restored(SECOND_MACHINE, at(9), restored_digest)),
            Rule::I14
        );
    }
}
