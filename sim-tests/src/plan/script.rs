//! A [`Plan`], together with the settings and faults for which it has no room.

use super::app_drills::add_app_drills;
use super::damage::add_damage;
use super::generate_floor::add_floor;
use super::generate_levels::add_levels;
use super::sequences::{add_cut_off_submitters, add_sequences};
use super::space::add_space_limits;
use super::user_code::add_user_code_faults;
use super::values::add_values;
use super::{AnyFault, Fault, LevelSettings, Plan, SpaceSettings, Timed, ValueSettings, generate};

/// A [`Plan`] that can also mix old and new programs, and raise the level of its clusters. Its text
/// is that of a plan, with more settings and more kinds of faults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    /// Has no faults: they are all in `faults`, because their order matters.
    pub(crate) plan: Plan,
    pub(crate) levels: LevelSettings,
    pub(crate) space: SpaceSettings,
    pub(crate) values: Option<ValueSettings>,
    pub(crate) faults: Vec<Timed<AnyFault>>,
}

impl Script {
    /// The plan of [`generate()`] for `seed`, with programs, upgrades, small disks, quotas,
    /// sequences of faults, values in files, more damage, and faults of the state machine.
    pub fn generate(seed: u64) -> Script {
        let mut script = Script::from(generate(seed));
        if !add_floor(&mut script) {
            add_levels(&mut script);
        }
        add_space_limits(&mut script);
        add_sequences(&mut script);
        add_values(&mut script);
        add_damage(&mut script);
        add_user_code_faults(&mut script);
        add_app_drills(&mut script);
        script
    }

    /// The plan for `seed`, with those added faults that need no key-value service.
    pub(crate) fn generate_for_library(seed: u64) -> Script {
        let mut script = Script::from(generate(seed));
        add_cut_off_submitters(&mut script);
        add_user_code_faults(&mut script);
        script
    }

    /// See [`Plan::seed`].
    pub fn seed(&self) -> u64 {
        self.plan.seed
    }

    /// How many clusters there are.
    pub fn cluster_count(&self) -> u8 {
        self.plan.clusters
    }

    /// How many faults and requests there are.
    pub fn line_count(&self) -> usize {
        self.faults.len() + self.plan.ops.len()
    }

    /// See [`Plan::validation_error`].
    pub fn validation_error(&self) -> Option<String> {
        self.plan.validation_error_with(&self.faults)
    }

    /// The part of the script that a plan can hold.
    pub(crate) fn into_plan(self) -> Plan {
        let basic = |it: &Timed<AnyFault>| Some(Timed { at: it.at, what: *it.what.basic()? });
        Plan { faults: self.faults.iter().filter_map(basic).collect(), ..self.plan }
    }
}

/// All machines run the newest program, and the clusters stay at level 0.
impl From<Plan> for Script {
    fn from(mut plan: Plan) -> Script {
        let faults = std::mem::take(&mut plan.faults).into_iter().map(Timed::from).collect();
        Script {
            plan,
            levels: LevelSettings::default(),
            space: SpaceSettings::default(),
            values: None,
            faults,
        }
    }
}

impl From<Timed<Fault>> for Timed<AnyFault> {
    fn from(Timed { at, what }: Timed<Fault>) -> Timed<AnyFault> {
        Timed { at, what: what.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_scripts_mix_the_kinds_of_upgrades() {
        let levels = Vec::from_iter((0..400).map(|seed| Script::generate(seed).levels));
        let count = |holds: fn(&&LevelSettings) -> bool| levels.iter().filter(holds).count();
        assert!((110..190).contains(&count(|it| it.rises_at_once && !it.has_floor)));
        assert!((80..160).contains(&count(|it| it.finishes_at_end && !it.rises_at_once)));
        assert!((20..60).contains(&count(|it| it.has_floor && it.programs.is_empty())));
        assert!((50..100).contains(&count(|it| it.has_floor && !it.programs.is_empty())));
    }

    #[test]
    fn a_script_keeps_the_whole_plan() {
        assert!(Script::from(generate(3)).into_plan() == generate(3));
    }
}
