//! Compares state machines at equal log indexes. A node's state must equal that of the other nodes
//! (I5), and that of a *reference* state machine, which never crashes or restores a snapshot (I13).
//! After a restore, the node's state must equal the state from which the snapshot was taken (I14).
//! `rules.rs` defines the rule numbers.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, LogPosition};

use crate::app::App;
use crate::app::observed::{DIGEST_EVERY, StateDigest};
use crate::plan::{Machine, PerMachine};
use crate::rules::{CheckResult, Rule, ensure};

/// The digests of commands, replies and states in a cluster.
pub struct States<A: App> {
    reference: A::State,
    /// The last index that the reference has applied.
    reference_applied: Index,
    /// Partial digests of the state, at some indexes.
    partial_digests: BTreeMap<Index, u64>,
    /// Digests of the whole state, at fewer indexes.
    whole_digests: BTreeMap<Index, u64>,
    /// Digests of all commands, by index; 0 where there is no command.
    command_digests: Vec<u64>,
    /// `replies_digests[s][n]` is the digest of all replies of a node that restored the snapshot at
    /// index `s` and then applied the log up to index `s + n`. The value 0 stands for an unknown
    /// digest.
    replies_digests: BTreeMap<Index, Vec<u64>>,
    machines: PerMachine<AppliedRange>,
}

/// The entries that a state machine has applied since its process started or restored a snapshot.
#[derive(Clone, Copy, Default)]
struct AppliedRange {
    /// The index of the restored snapshot; 0 without one.
    restored: Index,
    applied: Index,
}

impl<A: App> Default for States<A> {
    fn default() -> States<A> {
        States {
            reference: A::empty_state(),
            reference_applied: Index::ZERO,
            partial_digests: BTreeMap::new(),
            whole_digests: BTreeMap::new(),
            command_digests: Vec::new(),
            replies_digests: BTreeMap::new(),
            machines: PerMachine::default(),
        }
    }
}

impl<A: App> States<A> {
    /// A process has started with an empty state.
    pub fn on_started(&mut self, machine: Machine) {
        self.machines[machine] = AppliedRange::default();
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
        let AppliedRange { restored, applied } = self.machines[machine];
        ensure(applied < at.index, Rule::I5, || format!("{machine} applies {at} after {applied}"))?;
        self.machines[machine].applied = at.index;
        self.apply_to_reference(at, command)?;
        let digest = command_digest(command);
        ensure(self.command_digests.get(at.index.0 as usize) == Some(&digest), Rule::I13, || {
            format!("{machine} applies a different command at {at} than the first node did")
        })?;
        let digests = self.replies_digests.entry(restored).or_default();
        let distance = (at.index.0 - restored.0) as usize;
        if digests.len() <= distance {
            digests.resize(distance + 1, 0);
        }
        let known_digest = digests[distance];
        ensure(known_digest == 0 || known_digest == replies_digest, Rule::I5, || {
            format!("{machine} gave a different reply than other nodes at {at} or before")
        })?;
        digests[distance] = replies_digest;
        state_digest.map_or(Ok(()), |digest| self.check_digest(at.index, digest))
    }

    /// I5: the state at this index has the same digest on all nodes.
    pub fn check_digest(&mut self, index: Index, digest: StateDigest) -> CheckResult {
        ensure(self.check_and_record_both(index, digest), Rule::I5, || {
            format!("nodes have different states at index {index}")
        })
    }

    /// I5: the bytes of a new snapshot agree with the states of other nodes at its index. Their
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
        self.machines[machine] = AppliedRange { restored: at.index, applied: at.index };
        ensure(self.check_and_record_both(at.index, digest), Rule::I14, || {
            format!("{machine} restored snapshot {at}, but not the state from which it was taken")
        })
    }

    /// Whether `digest` agrees with the earlier digests at this index. If there is none yet,
    /// records `digest`.
    fn check_and_record_both(&mut self, index: Index, digest: StateDigest) -> bool {
        check_and_record(&mut self.partial_digests, index, digest.partial)
            && digest.whole.is_none_or(|it| check_and_record(&mut self.whole_digests, index, it))
    }

    /// I13: the reference applies each command as soon as the first node has done so.
    fn apply_to_reference(&mut self, at: LogPosition, command: &Bytes) -> CheckResult {
        if at.index <= self.reference_applied {
            return Ok(());
        }
        self.reference_applied = at.index;
        self.command_digests.resize(at.index.0 as usize, 0);
        self.command_digests.push(command_digest(command));
        self.reference.apply(at, command);
        if at.index.0.is_multiple_of(DIGEST_EVERY) {
            let digest = StateDigest::at::<A>(at.index, &self.reference);
            return ensure(self.check_and_record_both(at.index, digest), Rule::I13, || {
                format!("the reference has a different state at {at} than a node had")
            });
        }
        Ok(())
    }
}

/// Whether `digest` equals the first digest that was recorded at this index.
fn check_and_record(digests: &mut BTreeMap<Index, u64>, index: Index, digest: u64) -> bool {
    *digests.entry(index).or_insert(digest) == digest
}

fn command_digest(command: &Bytes) -> u64 {
    // Never 0, which stands for no command.
    twox_hash::XxHash64::oneshot(0, command) | 1
}

#[cfg(all(test, feature = "kv"))]
mod tests {
    use super::*;
    use crate::kv::Kv;
    use crate::rules::broken_rule;
    use raft_core::types::Term;

    const ONE: Machine = Machine(0);
    const TWO: Machine = Machine(1);

    fn at(index: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(1))
    }

    fn partial(partial: u64) -> StateDigest {
        StateDigest { partial, whole: None }
    }

    /// A malformed command with a valid kind byte. Applying it changes nothing.
    fn command(text: &'static str) -> Bytes {
        Bytes::from([b"\x0a", text.as_bytes()].concat())
    }

    #[test]
    fn i5_replies_and_states_are_equal_at_equal_indexes() {
        let mut states = States::<Kv>::default();
        assert!(states.on_applied(ONE, at(2), &command("a"), 7, None).is_ok());
        assert!(states.on_applied(TWO, at(2), &command("a"), 7, None).is_ok());
        assert_eq!(broken_rule(states.on_applied(ONE, at(2), &command("a"), 7, None)), Rule::I5);
        assert!(states.on_applied(ONE, at(3), &command("b"), 8, None).is_ok());
        assert_eq!(broken_rule(states.on_applied(TWO, at(3), &command("b"), 9, None)), Rule::I5);
        assert!(states.check_digest(Index(5), partial(1)).is_ok());
        assert_eq!(broken_rule(states.check_digest(Index(5), partial(2))), Rule::I5);
    }

    #[test]
    fn i5_states_that_differ_only_in_the_whole_digest_are_different() {
        let mut states = States::<Kv>::default();
        let whole = |whole| StateDigest { partial: 1, whole: Some(whole) };
        for digest in [partial(1), whole(2), partial(1), whole(2)] {
            assert!(states.check_digest(Index(5), digest).is_ok());
        }
        assert_eq!(broken_rule(states.check_digest(Index(5), whole(3))), Rule::I5);
    }

    #[test]
    fn i13_nodes_agree_with_the_reference_state_machine() {
        let mut states = States::<Kv>::default();
        assert!(states.on_applied(ONE, at(2), &command("a"), 7, None).is_ok());
        // A different command at 2, and a command at 1, where the first node had none.
        assert_eq!(broken_rule(states.on_applied(TWO, at(2), &command("b"), 7, None)), Rule::I13);
        states.on_started(TWO);
        assert_eq!(broken_rule(states.on_applied(TWO, at(1), &command("c"), 7, None)), Rule::I13);
        // No other node has reached index 16, so the wrong digest is detected by comparing it with
        // that of the reference.
        let state = Kv::partial_digest(&states.reference);
        assert_eq!(
            broken_rule(states.on_applied(ONE, at(16), &command("d"), 8, Some(partial(state ^ 1)))),
            Rule::I5
        );
    }

    #[test]
    fn i14_a_restored_state_equals_the_one_in_the_snapshot() {
        let mut states = States::<Kv>::default();
        assert!(states.check_digest(Index(9), partial(5)).is_ok());
        assert!(states.on_restored(TWO, at(9), partial(5)).is_ok());
        assert!(states.on_applied(TWO, at(10), &command("a"), 1, None).is_ok());
        // Entries that the snapshot covers must not be applied again.
        assert_eq!(broken_rule(states.on_applied(TWO, at(8), &command("a"), 1, None)), Rule::I5);
        assert_eq!(broken_rule(states.on_restored(TWO, at(9), partial(6))), Rule::I14);
    }

    #[test]
    fn i14_a_restored_state_must_also_match_the_whole_digest() {
        let mut states = States::<Kv>::default();
        assert!(states.check_digest(Index(9), partial(5)).is_ok());
        assert!(states.on_snapshot_written(ONE, at(9), 7).is_ok());
        let restored = StateDigest { partial: 5, whole: Some(8) };
        assert_eq!(broken_rule(states.on_restored(TWO, at(9), restored)), Rule::I14);
    }
}
