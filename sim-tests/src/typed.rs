//! Simulates a [`TypedState`]: the shortest way to test your own state machine.

use std::error::Error;
use std::fmt;
use std::hash::Hash;
use std::io::{self, Write};

use bytes::Bytes;
use raft_core::state_machine::StateMachine;
use raft_core::typed::{Stamp, Typed, TypedState};
use raft_core::types::Time;
use twox_hash::XxHash64;

use crate::app::OpId;
use crate::app::simple::{Repeats, SimpleApp};
use crate::plan::{ClientOp, OpKind, generate};
use crate::rules::Violation;
use crate::run::run;

/// How much faster the clocks of a state with sessions run, so that a run sees its ids grow old.
const CLOCK_SPEED: u64 = 100;
/// By how much the clocks of two nodes differ.
const CLOCK_SKEW_MS_MAX: u64 = 2000;

/// How many seeds [`simulate`] tries for one run before it reports an unsupported cluster size.
/// Each seed generates a plan (the settings and faults of a run), but only some plans have the
/// requested number of voters.
const SEEDS_PER_RUN_MAX: usize = 1000;

/// A state that [`simulate`] can test. Its replies must implement `Hash`.
///
/// Equal states must serialize to equal bytes, because replicas are compared by these bytes. So use
/// `BTreeMap`, not `HashMap`.
pub trait Simulated: TypedState<Reply: Hash> + Default + fmt::Debug {
    /// Whether clients send a command again after an unknown outcome. A run then fails if such a command
    /// changes the state twice. With [`SESSIONS`](TypedState::SESSIONS), most commands get an id, and
    /// those are repeated anyway.
    const REPEATS_COMMANDS: bool = false;

    /// Builds a client command from 64 random bits. Implement either this method or
    /// [`command_for`](Simulated::command_for).
    fn command(_random: u64) -> Self::Command {
        panic!("{} implements neither `command` nor `command_for`", std::any::type_name::<Self>())
    }

    /// Like [`command`](Simulated::command), with a look at the state of the node that the client asks.
    /// That state may be out of date.
    fn command_for(&self, random: u64) -> Self::Command {
        Self::command(random)
    }

    /// Checks an invariant of the state. The simulator calls this on every node, at every 16th log
    /// entry.
    ///
    /// # Errors
    ///
    /// A description of the violated invariant.
    fn check(&self) -> Result<(), String> {
        Ok(())
    }
}

/// Why [`simulate`] has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SimulationError {
    /// The run with this seed violated an invariant. The same seed always reproduces the violation.
    InvariantViolated {
        /// Pass this to [`generate`] to get the plan of the run: its settings and faults.
        seed: u64,
        /// The violated invariant, and what was observed.
        violation: Violation,
    },
    /// The simulator generates no cluster with this many voters.
    UnsupportedSize(u8),
}

/// Runs `runs` simulations of a cluster that begins with `voters` voters (1 to 5, or 7), and
/// returns how many commands were acknowledged. While clients submit commands and read, nodes
/// crash, disks fail, the network is cut, and members change. Each run checks the rules of Raft and
/// [`Simulated::check`]. It also checks that all replicas have the same states and replies, and
/// that a snapshot restores the same state.
///
/// The nodes run the code behind `submit`, `read` and `read_stale`, with its batches and retries. No
/// command may be applied twice or after its refusal, none that was acknowledged may be lost, and
/// `read` must be linearizable. In half of the runs, the state keeps itself on disk like a database:
/// after a crash it resumes from what it has stored, instead of from a snapshot. In the others, each
/// start passes another first state, which must change nothing. With [`SESSIONS`](TypedState::SESSIONS),
/// the time of `apply_with` runs a hundred times as fast as that of the run, and begins in 1970.
///
/// A state with [levels](raft_core::level) begins each run at level 0 and rises to its
/// `CLUSTER_LEVEL_MAX`, with snapshots and crashes before and after. If there are levels in between,
/// most runs stay at one of them for a while. [`Simulated::command`] must not raise the level itself.
///
/// ```
/// use raft_core::prelude::*;
/// use sim_tests::{Simulated, simulate};
///
/// #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
/// struct Seats(u64);
///
/// impl TypedState for Seats {
///     type Command = u64;
///     type Reply = bool;
///     fn apply(&mut self, wanted: u64) -> bool {
///         let fits = self.0 + wanted <= 100;
///         self.0 += if fits { wanted } else { 0 };
///         fits
///     }
/// }
///
/// impl Simulated for Seats {
///     fn command(random: u64) -> u64 {
///         random % 5
///     }
///     fn check(&self) -> Result<(), String> {
///         if self.0 <= 100 { Ok(()) } else { Err(format!("overbooked: {self:?}")) }
///     }
/// }
///
/// let acknowledged = simulate::<Seats>(3, 2)?;
/// assert!(0 < acknowledged);
/// # Ok::<(), sim_tests::SimulationError>(())
/// ```
///
/// The runs use the lowest seeds that give a cluster of this size, so every call runs the same
/// simulations; [`simulate_from`] takes others. To examine a failure, add print statements to your
/// `apply` or `check`, and begin at its seed. After each tenth of the runs, a line on the standard
/// error shows the progress.
///
/// # Errors
///
/// Fails if a run violates an invariant, or `voters` is not a supported cluster size.
pub fn simulate<T: Simulated>(voters: u8, runs: usize) -> Result<u64, SimulationError> {
    simulate_from::<T>(1, voters, runs)
}

/// Like [`simulate`], with the seeds from `first_seed` on.
///
/// # Errors
///
/// The same as for [`simulate`].
pub fn simulate_from<T: Simulated>(
    first_seed: u64,
    voters: u8,
    runs: usize,
) -> Result<u64, SimulationError> {
    let (mut seeds, mut acknowledged_count) = ((0..).map(|it| first_seed.wrapping_add(it)), 0);
    for number in 1..=runs {
        let mut plans = seeds.by_ref().take(SEEDS_PER_RUN_MAX).map(generate);
        let plan = plans.find(|plan| (plan.clusters, plan.voters) == (1, voters));
        let plan = plan.ok_or(SimulationError::UnsupportedSize(voters))?;
        let (seed, summary) = (plan.seed, run::<Typed<T>>(plan));
        if let Some(violation) = summary.failure {
            return Err(SimulationError::InvariantViolated { seed, violation });
        }
        acknowledged_count += summary.counts.writes_acknowledged;
        if number % runs.div_ceil(10) == 0 || number == runs {
            // `eprintln!` would be held back until a test has ended.
            let _ = writeln!(io::stderr(), "simulated {number} of {runs} runs, up to seed {seed}");
        }
    }
    Ok(acknowledged_count)
}

impl<T: Simulated> SimpleApp for Typed<T> {
    const USES_SUBMIT: bool = true;
    const HIGHEST_LEVEL: u32 = T::CLUSTER_LEVEL_MAX;
    const REPEATS: Option<Repeats<Self>> = match T::REPEATS_COMMANDS || T::SESSIONS.is_some() {
        true => Some(Repeats {
            of_all_commands: T::REPEATS_COMMANDS,
            is_too_old: Result::is_err,
            digest_of_data: |state| XxHash64::oneshot(0, &T::save(state).unwrap_or_default()),
        }),
        false => None,
    };

    fn command(op: &ClientOp, id: OpId) -> Option<Bytes> {
        Typed::<T>::default().command_at(Time(0), op, id)
    }

    fn command_at(&self, now: Time, op: &ClientOp, id: OpId) -> Option<Bytes> {
        if matches!(op.kind, OpKind::Get | OpKind::GetStale) {
            return None;
        }
        let random =
            XxHash64::oneshot(u64::from(op.size) << 16 | u64::from(op.key), &id.0.to_le_bytes());
        let command = Typed::<T>::encode_plain(&self.command_for(random));
        let command = command.expect("a command can be encoded");
        if !self.has_sessions() {
            return Some(command);
        }
        let issued_ms = now.since(Time(0)).as_millis() as u64 * CLOCK_SPEED;
        let has_id = T::REPEATS_COMMANDS || !id.0.is_multiple_of(8);
        let id = has_id.then(|| format!("{issued_ms}-{id}").parse().expect("the id is valid"));
        let time_ms = issued_ms + random % CLOCK_SKEW_MS_MAX;
        Some(Stamp { level: T::SESSIONS?.level, time_ms, id }.encode(&command))
    }

    fn validate(&self) -> Result<(), String> {
        match self.failure().cloned().or_else(|| self.snapshot().try_next_piece().err()) {
            Some(failure) => Err(failure.to_string()),
            None => T::check(self),
        }
    }
}

impl fmt::Display for SimulationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SimulationError::InvariantViolated { seed, violation } => write!(
                f,
                "seed {seed}: {}. To see the run: \
                 sim_tests::run::run_with_transcript::<Typed<YourState>>(sim_tests::plan::generate({seed}))",
                violation.details
            ),
            SimulationError::UnsupportedSize(voters) => {
                write!(f, "cannot simulate a cluster of {voters} voters; use 1 to 5, or 7")
            }
        }
    }
}

impl Error for SimulationError {}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
    use std::time::SystemTime;

    use raft_core::{ApplyContext, Sessions};
    use serde::{Deserialize, Serialize};

    use super::*;

    /// Whether `apply` depends on something outside the state.
    static IS_NONDETERMINISTIC: AtomicBool = AtomicBool::new(false);
    static APPLY_CALLS: AtomicU64 = AtomicU64::new(0);

    /// A sum that should stay even.
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Sum(u64);

    impl TypedState for Sum {
        type Command = u8;
        type Reply = ();
        fn apply(&mut self, amount: u8) {
            self.0 += match IS_NONDETERMINISTIC.load(Ordering::Relaxed) {
                true => 2 * APPLY_CALLS.fetch_add(1, Ordering::Relaxed),
                false => u64::from(amount),
            };
        }
    }

    impl Simulated for Sum {
        fn command(random: u64) -> u8 {
            random as u8
        }
        fn check(&self) -> Result<(), String> {
            if self.0.is_multiple_of(2) { Ok(()) } else { Err("the sum is odd".to_owned()) }
        }
    }

    /// Counts its commands. `SESSIONS_LEVEL` 2 stands for none.
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Tally<const SESSIONS_LEVEL: u32> {
        count: u64,
        level: u32,
        latest: Option<SystemTime>,
        has_time_gone_back: bool,
    }

    impl<const SESSIONS_LEVEL: u32> TypedState for Tally<SESSIONS_LEVEL> {
        /// A level, or the count that the client has seen.
        type Command = Result<u64, u32>;
        type Reply = u64;
        const CLUSTER_LEVEL_MAX: u32 = SESSIONS_LEVEL % 2;
        const SESSIONS: Option<Sessions<u64>> =
            if SESSIONS_LEVEL < 2 { Some(Sessions::from_level(SESSIONS_LEVEL)) } else { None };

        fn apply_with(&mut self, command: Result<u64, u32>, context: ApplyContext) -> u64 {
            let time = (SESSIONS_LEVEL <= self.level).then(|| context.time());
            self.has_time_gone_back |= time < std::mem::replace(&mut self.latest, time);
            match command {
                Ok(_) => self.count += 1,
                Err(level) => self.level = self.level.max(level),
            }
            self.count
        }
        fn cluster_level(&self) -> u32 {
            self.level
        }
        fn cluster_level_command(level: u32) -> Option<Result<u64, u32>> {
            Some(Err(level))
        }
    }

    impl<const SESSIONS_LEVEL: u32> Simulated for Tally<SESSIONS_LEVEL> {
        const REPEATS_COMMANDS: bool = SESSIONS_LEVEL == 2;

        fn command_for(&self, _: u64) -> Result<u64, u32> {
            Ok(self.count)
        }
        fn check(&self) -> Result<(), String> {
            if self.has_time_gone_back { Err("the time went back".to_owned()) } else { Ok(()) }
        }
    }

    /// `SIMULATED_RUNS` asks for more than a few.
    fn runs() -> usize {
        std::env::var("SIMULATED_RUNS").map_or(6, |it| it.parse().unwrap())
    }

    #[test]
    fn a_state_with_sessions_applies_each_command_once_on_one_first_state() {
        assert!(0 < simulate::<Tally<0>>(3, runs()).unwrap());
    }

    #[test]
    fn sessions_can_begin_at_a_level() {
        assert!(0 < simulate_from::<Tally<1>>(1000, 3, runs()).unwrap());
    }

    #[test]
    fn simulate_finds_a_state_that_applies_a_repeat() {
        let error = simulate::<Tally<2>>(3, 20).unwrap_err().to_string();
        assert!(error.contains("repeated after an unknown outcome"), "{error}");
    }

    #[test]
    fn simulate_reports_a_broken_invariant_and_nondeterminism() {
        assert!(simulate::<Sum>(3, 5).unwrap_err().to_string().contains("the sum is odd"));
        IS_NONDETERMINISTIC.store(true, Ordering::Relaxed);
        assert!(matches!(simulate::<Sum>(3, 5), Err(SimulationError::InvariantViolated { .. })));
        assert_eq!(simulate::<Sum>(8, 1), Err(SimulationError::UnsupportedSize(8)));
    }
}
