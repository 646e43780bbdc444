//! Rule I12 of `rules.rs`: a linearizable read sees every write that was acknowledged before the
//! read began.

use raft_core::types::Index;

use crate::app::OpId;
use crate::rules::{CheckResult, Rule, ensure};

/// Tracks the oldest state from which one cluster may answer each client operation.
#[derive(Debug, Default)]
pub struct Freshness {
    /// Each operation is answered from the state at some log index. This is the highest such index
    /// so far.
    highest_answered_index: Index,
    /// For each operation: the lowest log index at which the state is recent enough to answer the
    /// operation. This is the value of `highest_answered_index` when the operation began, or 0 for
    /// writes and stale reads.
    index_min_by_op: Vec<Index>,
}

impl Freshness {
    pub fn begin_op(&mut self, op: OpId, is_linearizable_read: bool) {
        self.index_min_by_op.resize(op.0 as usize + 1, Index::ZERO);
        self.index_min_by_op[op.0 as usize] =
            if is_linearizable_read { self.highest_answered_index } else { Index::ZERO };
    }

    /// Checks an operation that was answered from the state at `index`: that state must be recent
    /// enough, and not beyond the cluster's commit index `committed`.
    pub fn check_answer(&mut self, op: OpId, index: Index, committed: Index) -> CheckResult {
        let index_min = self.index_min_by_op.get(op.0 as usize).copied().unwrap_or_default();
        ensure(index_min <= index, Rule::I12, || {
            format!("{op} read at {index}; {index_min} had been acknowledged before it began")
        })?;
        ensure(index <= committed, Rule::I12, || {
            format!("{op} was answered from index {index}, but the commit index is {committed}")
        })?;
        self.highest_answered_index = self.highest_answered_index.max(index);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i12_a_read_sees_what_was_acknowledged_before_it() {
        let mut freshness = Freshness::default();
        freshness.begin_op(OpId(0), false);
        freshness.begin_op(OpId(1), true);
        assert!(freshness.check_answer(OpId(0), Index(7), Index(7)).is_ok());
        freshness.begin_op(OpId(2), true);
        freshness.begin_op(OpId(3), false);
        assert!(freshness.check_answer(OpId(1), Index(4), Index(7)).is_ok());
        assert!(freshness.check_answer(OpId(3), Index(4), Index(7)).is_ok());
        assert_eq!(
            freshness.check_answer(OpId(2), Index(6), Index(7)).expect_err("stale").rule,
            Rule::I12
        );
        freshness.begin_op(OpId(4), true);
        assert_eq!(
            freshness.check_answer(OpId(4), Index(9), Index(8)).expect_err("uncommitted").rule,
            Rule::I12
        );
    }
}
