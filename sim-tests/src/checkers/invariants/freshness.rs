//! Rule I12 of `rules.rs`: a linearizable read sees every write that was acknowledged before the
//! read began.

use raft_core::types::Index;

use crate::app::OpId;
use crate::rules::{CheckResult, Rule, ensure};

/// Tracks, for one cluster, how recent a state must be to answer each operation from it.
#[derive(Debug, Default)]
pub struct Freshness {
    /// The highest log index that any answer so far has reflected.
    highest_answered: Index,
    /// For each operation: the lowest log index whose state is recent enough for the answer. This
    /// is the value of `highest_answered` when the operation began, or 0 for writes and stale
    /// reads.
    index_min: Vec<Index>,
}

impl Freshness {
    pub fn begin(&mut self, op: OpId, is_linearizable: bool) {
        self.index_min.resize(op.0 as usize + 1, Index::ZERO);
        self.index_min[op.0 as usize] =
            if is_linearizable { self.highest_answered } else { Index::ZERO };
    }

    /// Checks an operation that was answered from the state at `index`: that state must be recent
    /// enough, and not beyond the cluster's commit index `committed`.
    pub fn check_answer(&mut self, op: OpId, index: Index, committed: Index) -> CheckResult {
        let index_min = self.index_min.get(op.0 as usize).copied().unwrap_or_default();
        ensure(index_min <= index, Rule::I12, || {
            format!("{op} read at {index}; {index_min} had been acknowledged before it began")
        })?;
        ensure(index <= committed, Rule::I12, || {
            format!("{op} was answered from index {index}, but the commit index is {committed}")
        })?;
        self.highest_answered = self.highest_answered.max(index);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i12_a_read_sees_what_was_acknowledged_before_it() {
        let mut freshness = Freshness::default();
        freshness.begin(OpId(0), false);
        freshness.begin(OpId(1), true);
        assert!(freshness.check_answer(OpId(0), Index(7), Index(7)).is_ok());
        freshness.begin(OpId(2), true);
        freshness.begin(OpId(3), false);
        assert!(freshness.check_answer(OpId(1), Index(4), Index(7)).is_ok());
        assert!(freshness.check_answer(OpId(3), Index(4), Index(7)).is_ok());
        assert_eq!(
            freshness.check_answer(OpId(2), Index(6), Index(7)).expect_err("stale").rule,
            Rule::I12
        );
        freshness.begin(OpId(4), true);
        assert_eq!(
            freshness.check_answer(OpId(4), Index(9), Index(8)).expect_err("uncommitted").rule,
            Rule::I12
        );
    }
}
