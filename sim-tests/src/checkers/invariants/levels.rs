//! Checks that no program meets a level that it does not support (rule I20 in `rules.rs`).

use raft_core::state_machine::Malformed;

use crate::plan::Machine;
use crate::rules::{CheckResult, Rule, ensure};

/// The levels of a running node.
#[derive(Clone, Copy)]
pub struct NodeLevels<'a> {
    /// The level of its state.
    pub level: u32,
    /// The level that its data directory is prepared for.
    pub prepared: u32,
    /// Why its state machine has refused an entry or a snapshot.
    pub failure: Option<&'a Malformed>,
}

/// I20: a member's state machine refuses nothing, and its disk is prepared for the state's level.
pub fn check_levels(machine: Machine, node: NodeLevels<'_>) -> CheckResult {
    let NodeLevels { level, prepared, failure } = node;
    if let Some(why) = failure {
        return ensure(false, Rule::I20, || format!("the state machine of {machine} fails: {why}"));
    }
    ensure(level <= prepared, Rule::I20, || {
        format!("{machine} is at level {level}, but its disk is prepared for level {prepared}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::broken_rule;

    #[test]
    fn i20_a_member_has_prepared_its_level_and_refuses_nothing() {
        let check = |level, prepared, failure| {
            check_levels(Machine(0), NodeLevels { level, prepared, failure })
        };
        assert!(check(0, 1, None).is_ok() && check(1, 1, None).is_ok());
        assert_eq!(broken_rule(check(1, 0, None)), Rule::I20);
        let failure = Malformed::new("too new");
        assert_eq!(broken_rule(check(0, 0, Some(&failure))), Rule::I20);
    }
}
