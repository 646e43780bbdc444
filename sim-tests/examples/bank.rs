//! Runs a custom state machine, a bank, in the simulator. No matter how nodes crash, transfers must
//! neither create nor lose money. Run it with `cargo run --release -p sim-tests --example bank`

use bytes::Bytes;
use raft_core::state_machine::{Malformed, RestoreStep, SnapshotSource, StateMachine};
use raft_core::types::LogPosition;
use sim_tests::app::{OpId, simple::SimpleApp};
use sim_tests::plan::{ClientOp, OpKind, generate};
use sim_tests::run;

/// The balances of eight accounts. Each starts at 100.
#[derive(Debug)]
struct Bank([u8; 8]);

impl Default for Bank {
    fn default() -> Bank {
        Bank([100; 8])
    }
}

impl StateMachine for Bank {
    /// Whether the transfer was possible.
    type Reply = bool;
    fn apply(&mut self, _: LogPosition, command: &Bytes) -> bool {
        let (from, to, amount) =
            (command[0] as usize % 8, command[1] as usize % 8, command[2] % 32);
        let is_possible =
            from != to && amount <= self.0[from] && self.0[to].checked_add(amount).is_some();
        if is_possible {
            (self.0[from], self.0[to]) = (self.0[from] - amount, self.0[to] + amount);
        }
        is_possible
    }
    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        Box::new(std::iter::once(Bytes::copy_from_slice(&self.0)))
    }
    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        if let RestoreStep::Piece(piece) = step {
            self.0 =
                piece.as_ref().try_into().map_err(|_| Malformed::new("expected 8 accounts"))?;
        }
        Ok(())
    }
}

impl SimpleApp for Bank {
    const USES_SUBMIT: bool = true;

    /// Turns each simulated write into a transfer of three bytes: from, to and amount. Any numbers
    /// will do, so they are taken from the operation's key, id and size.
    fn command(op: &ClientOp, id: OpId) -> Option<Bytes> {
        (op.kind != OpKind::Get).then(|| Bytes::from(vec![op.key as u8, id.0 as u8, op.size as u8]))
    }
    fn validate(&self) -> Result<(), String> {
        let sum: u32 = self.0.iter().map(|it| u32::from(*it)).sum();
        if sum == 800 { Ok(()) } else { Err(format!("the total is {sum}, not 800: {self:?}")) }
    }
}

#[expect(clippy::print_stdout, reason = "an example prints its results")]
fn main() {
    for seed in 1..=20 {
        let summary = run::run::<Bank>(generate(seed));
        assert_eq!(summary.failure, None, "seed {seed}");
        println!("seed {seed}: {} faults, no money lost", summary.counts.faults);
    }
}
