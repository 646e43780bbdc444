//! Generates pairs of histories of a register that differ in one answer.
//!
//! In the right history, each call takes effect at one moment after its begin and before its end.
//! If its outcome is unknown, it may take effect at any later time, or never.
//!
//! Among the random calls, one more client makes the calls of an [`Anomaly`]. In the wrong history,
//! one of these has an impossible answer. No other client writes their values, so no order of the
//! other calls can explain that answer.

use sim_tests::internal::kv::linearizability::Call;
use sim_tests::rng::Rng;

use self::Planted::{Answered, Falsified, Unknown};
use crate::register::RegisterOp::{self, CompareAndSwap, Read, Write};

const CLIENTS: usize = 5;
/// A call takes three steps: it begins, takes effect, and ends.
const STEPS: u64 = 240;
/// Random calls use few values, so that many calls are equal and many orders are possible.
const RANDOM_VALUES: u64 = 4;
const A: u64 = RANDOM_VALUES;
const B: u64 = A + 1;
const C: u64 = A + 2;

pub struct Anomaly {
    pub name: &'static str,
    calls: &'static [Planted],
}

enum Planted {
    Answered(RegisterOp),
    /// Takes effect, but never ends.
    Unknown(RegisterOp),
    /// The call in the right history, and in the wrong one.
    Falsified(RegisterOp, RegisterOp),
}

const fn read(value: u64) -> RegisterOp {
    Read { saw: Some(value) }
}

const fn write(value: u64) -> RegisterOp {
    Write { value }
}

const fn swap(from: u64, to: u64, matched: bool) -> RegisterOp {
    CompareAndSwap { from, to, matched }
}

pub const ANOMALIES: [Anomaly; 9] = [
    Anomaly {
        name: "a value that nobody wrote",
        calls: &[Answered(write(A)), Falsified(read(A), read(B))],
    },
    Anomaly {
        name: "a lost write",
        calls: &[Answered(write(A)), Falsified(read(A), Read { saw: None })],
    },
    Anomaly {
        name: "a stale read",
        calls: &[Answered(write(A)), Answered(write(B)), Falsified(read(B), read(A))],
    },
    Anomaly {
        name: "a read that is older than the read before it",
        calls: &[
            Answered(write(A)),
            Unknown(swap(A, B, true)),
            Answered(read(B)),
            Falsified(read(B), read(A)),
        ],
    },
    Anomaly {
        name: "a read of a write that has not begun",
        calls: &[Answered(write(A)), Falsified(read(A), read(B)), Unknown(write(B))],
    },
    Anomaly {
        name: "a write that takes effect twice",
        calls: &[
            Unknown(write(A)),
            Answered(read(A)),
            Answered(write(B)),
            Falsified(read(B), read(A)),
        ],
    },
    Anomaly {
        name: "a swap that fails although the value matches",
        calls: &[
            Answered(write(A)),
            Falsified(swap(B, C, false), swap(A, C, false)),
            Answered(read(A)),
        ],
    },
    Anomaly {
        name: "a failed swap that takes effect",
        calls: &[Answered(write(A)), Answered(swap(B, C, false)), Falsified(read(A), read(C))],
    },
    Anomaly {
        name: "two swaps of the same value that both succeed",
        calls: &[
            Answered(write(A)),
            Answered(swap(A, B, true)),
            Falsified(swap(A, C, false), swap(A, C, true)),
        ],
    },
];

pub struct Twins {
    pub right: Vec<Call<RegisterOp>>,
    pub wrong: Vec<Call<RegisterOp>>,
}

impl Twins {
    pub fn generate(seed: u64, anomaly: &Anomaly) -> Twins {
        let mut run = Run { rng: Rng::new(seed), now: 0, value: None, calls: Vec::new() };
        let (mut clients, mut late_calls) = ([Client::Idle; CLIENTS], Vec::new());
        let (anomaly_step, mut falsified) = (run.rng.below(STEPS), None);
        for step in 0..STEPS {
            if step == anomaly_step {
                falsified = run.plant(anomaly);
            }
            if run.rng.below(40) == 0
                && let Some(call) = late_calls.pop()
            {
                run.execute(call);
            }
            let client = &mut clients[run.rng.below(CLIENTS as u64) as usize];
            let gives_up = run.rng.below(16) == 0;
            *client = match *client {
                Client::Idle => Client::Sent(run.begin_random()),
                Client::Sent(call) if gives_up => {
                    late_calls.push(call);
                    Client::Idle
                }
                Client::Sent(call) => Client::Executed(call, run.execute(call)),
                Client::Executed(..) if gives_up => Client::Idle,
                Client::Executed(call, answered) => {
                    run.end(call, answered);
                    Client::Idle
                }
            };
        }
        let (call, op) = falsified.expect("an anomaly has a wrong answer");
        let mut wrong = run.calls.clone();
        wrong[call].op = op;
        Twins { right: run.calls, wrong }
    }
}

/// A call is given by its index in `Run::calls`.
#[derive(Clone, Copy)]
enum Client {
    Idle,
    Sent(usize),
    Executed(usize, RegisterOp),
}

/// A real register, and the calls that it has received.
struct Run {
    rng: Rng,
    now: u64,
    value: Option<u64>,
    calls: Vec<Call<RegisterOp>>,
}

impl Run {
    /// Returns the call to falsify, and its wrong form.
    fn plant(&mut self, anomaly: &Anomaly) -> Option<(usize, RegisterOp)> {
        let mut falsified = None;
        for planted in anomaly.calls {
            let (Answered(op) | Unknown(op) | Falsified(op, _)) = *planted;
            let call = self.begin(op);
            assert_eq!(self.execute(call), op, "{}", anomaly.name);
            if !matches!(planted, Unknown(_)) {
                self.end(call, op);
            }
            if let Falsified(_, wrong) = *planted {
                falsified = Some((call, wrong));
            }
        }
        falsified
    }

    /// A swap without an answer counts as matched: if it did not match, it never took effect.
    fn begin_random(&mut self) -> usize {
        let [from, to] = [(); 2].map(|()| self.rng.below(RANDOM_VALUES));
        let op = [read(from), write(to), swap(from, to, true)][self.rng.below(3) as usize];
        self.begin(op)
    }

    fn begin(&mut self, op: RegisterOp) -> usize {
        self.now += 1;
        self.calls.push(Call { op, begin: self.now, end: None, order_hint: self.rng.bits() });
        self.calls.len() - 1
    }

    /// Returns the operation with its answer.
    fn execute(&mut self, call: usize) -> RegisterOp {
        match self.calls[call].op {
            Read { .. } => Read { saw: self.value },
            Write { value } => {
                self.value = Some(value);
                write(value)
            }
            CompareAndSwap { from, to, .. } => {
                let matched = self.value == Some(from);
                if matched {
                    self.value = Some(to);
                }
                swap(from, to, matched)
            }
        }
    }

    fn end(&mut self, call: usize, answered: RegisterOp) {
        self.now += 1;
        (self.calls[call].op, self.calls[call].end) = (answered, Some(self.now));
    }
}
