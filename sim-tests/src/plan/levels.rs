//! Which programs the machines run, and when the level of their clusters rises
//! (`raft_core::level`).

use serde::{Deserialize, Serialize};

use super::Machine;

/// The programs and upgrades of a plan. By default, all machines run the newest program, and the
/// clusters stay at level 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LevelSettings {
    /// The first program of each machine. Machines beyond the end of the list run the newest one.
    pub programs: Vec<Program>,
    /// Whether the leaders try to raise the level from the beginning, as in a new cluster.
    pub rises_at_once: bool,
    /// Whether the upgrade has to finish after the faults, when all machines run the newest program.
    pub finishes_at_end: bool,
    /// Whether the newest program keeps to the application's floor: it serves only from that level
    /// on, and gets there by itself. Otherwise it serves at every level, like the older programs.
    pub has_floor: bool,
    /// Whether the log begins with a command that has to be confirmed before the rise, which is a
    /// shard map of ac9c422. Needs a floor, a formed cluster, and older programs of level 0.
    pub has_unconfirmed_map: bool,
}

/// A version of the application. A plan does not know how many levels the application has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Program {
    /// Supports all levels.
    #[default]
    Newest,
    /// Supports the levels up to this one. Numbers wrap around below the application's highest
    /// level.
    Older(u8),
}

impl LevelSettings {
    pub(crate) fn first_program_of(&self, machine: Machine) -> Program {
        self.programs.get(usize::from(machine.0)).copied().unwrap_or_default()
    }
}

impl Program {
    /// The highest level that this program supports, if the newest supports `newest_level_max`.
    pub(crate) fn level_max(self, newest_level_max: u32) -> u32 {
        match self {
            Program::Newest => newest_level_max,
            Program::Older(level) => u32::from(level).checked_rem(newest_level_max).unwrap_or(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_programs_have_every_level_below_the_newest() {
        let levels = |newest| [0, 1, 2, 3].map(|it| Program::Older(it).level_max(newest));
        assert_eq!([levels(0), levels(1), levels(3)], [[0; 4], [0; 4], [0, 1, 2, 0]]);
        assert_eq!(Program::Newest.level_max(3), 3);
    }
}
