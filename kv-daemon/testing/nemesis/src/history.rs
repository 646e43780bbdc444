//! What the clients have seen of each key, and whether some order of their requests explains it.
//!
//! Only the operator can excuse a lost write, by declaring a [`Loss`] with its cause.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use sim_tests::internal::kv::linearizability::{Call, Model, Verdict, search};

use crate::Result;

/// Each write has a value of its own, which begins with this number.
pub type Value = u64;
pub const ABSENT: Value = 0;

/// Nanoseconds since the start of the round.
pub type Time = u64;

const SEARCH_STEPS_MAX: u64 = 5_000_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Read(Value),
    /// With `expected`, only if the key has that value.
    Write {
        value: Value,
        expected: Option<Value>,
    },
    /// The key may go back to one of these values.
    Rewind(Vec<Value>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    NotApplied,
    Unknown,
}

#[derive(Debug)]
pub struct Request {
    pub client: &'static str,
    pub op: Op,
    pub outcome: Outcome,
    pub begin: Time,
    pub end: Time,
}

/// Between `begin` and `killed_at`, the operator has destroyed all copies of what was written after `since`.
/// At `end`, the store is whole again.
pub struct Loss {
    pub cause: &'static str,
    pub has_key: Box<dyn Fn(&str) -> bool + Send>,
    pub since: Time,
    pub begin: Time,
    pub killed_at: Time,
    pub end: Time,
}

#[derive(Default)]
pub struct History {
    pub requests: BTreeMap<String, Vec<Request>>,
    pub losses: Vec<Loss>,
}

impl History {
    pub fn has_loss_after(&self, time: Time) -> bool {
        self.losses.iter().any(|loss| time <= loss.end)
    }

    pub fn check(&self) -> Result {
        for (key, requests) in &self.requests {
            let losses = Vec::from_iter(self.losses.iter().filter(|it| (it.has_key)(key)));
            let calls = History::calls(requests, &losses);
            let result = search(&Register, &calls, SEARCH_STEPS_MAX);
            if result.verdict != Verdict::Linearizable {
                let last = &result.order[result.order.len().saturating_sub(3)..];
                let describe = |indexes: &[usize]| -> String {
                    let calls = indexes.iter().take(5).map(|it| &calls[*it]);
                    calls.map(|it| format!("\n  {} {:?}", span(it.begin, it.end), it.op)).collect()
                };
                let (last, next) = (describe(last), describe(&result.next_candidates));
                let verdict = result.verdict;
                let why =
                    format!("{key}: {verdict:?}. After{last}\nnone of these can follow:{next}");
                return Err(why.into());
            }
        }
        Ok(())
    }

    fn calls(requests: &[Request], losses: &[&Loss]) -> Vec<Call<Op>> {
        let read_values = requests.iter().filter_map(|it| match it.op {
            Op::Read(value) => Some(value),
            _ => None,
        });
        let read_values = BTreeSet::from_iter(read_values);
        let call = |op, begin, end: Option<Time>| Call { op, begin, end, order_hint: begin };
        let calls = requests.iter().filter_map(|it| match (it.outcome, &it.op) {
            (Outcome::Done, op) => Some(call(op.clone(), it.begin, Some(it.end))),
            // A write that nobody has seen explains nothing.
            (Outcome::Unknown, op @ Op::Write { value, .. }) if read_values.contains(value) => {
                Some(call(op.clone(), it.begin, None))
            }
            _ => None,
        });
        let rewinds = losses.iter().map(|loss| {
            let mut values = History::values_after(loss, losses, requests);
            values.retain(|value| read_values.contains(value));
            call(Op::Rewind(values), loss.begin, Some(loss.killed_at))
        });
        calls.chain(rewinds).collect()
    }

    /// What was not overwritten for good before `loss.since`. That includes later writes that were
    /// refused, because `kv recover` applies entries that were never committed.
    fn values_after(loss: &Loss, losses: &[&Loss], requests: &[Request]) -> Vec<Value> {
        let writes = requests.iter().filter_map(|it| match it.op {
            Op::Write { value, .. } if it.begin < loss.killed_at => Some((value, it)),
            _ => None,
        });
        let is_lasting = |write: &Request| {
            let may_undo = |it: &&Loss| it.since <= write.end && write.begin <= it.killed_at;
            write.outcome == Outcome::Done && !losses.iter().any(may_undo)
        };
        let lasting = writes.clone().filter(|(_, it)| it.end < loss.since && is_lasting(it));
        let overwritten_at = lasting.map(|(_, it)| it.begin).max();
        let left = writes.filter(|(_, it)| match it.outcome {
            Outcome::Done => overwritten_at <= Some(it.end),
            Outcome::NotApplied => loss.since <= it.end,
            Outcome::Unknown => true,
        });
        left.map(|(value, _)| value).chain(overwritten_at.is_none().then_some(ABSENT)).collect()
    }

    pub fn text(&self) -> String {
        let mut text = String::new();
        for Loss { cause, since, begin, killed_at, .. } in &self.losses {
            let (span, since) = (span(*begin, Some(*killed_at)), seconds(*since));
            let _ = writeln!(text, "{span} {cause} may lose the writes since {since:.3}");
        }
        for (key, requests) in &self.requests {
            for Request { client, op, outcome, begin, end } in requests {
                let span = span(*begin, Some(*end));
                let _ = writeln!(text, "{key} {span} {client}: {op:?} {outcome:?}");
            }
        }
        text
    }
}

fn seconds(time: Time) -> f64 {
    time as f64 / 1e9
}

fn span(begin: Time, end: Option<Time>) -> String {
    format!("{:.3}..{:.3}", seconds(begin), end.map_or(f64::INFINITY, seconds))
}

struct Register;

impl Model for Register {
    type State = Value;
    type Op = Op;

    fn initial(&self) -> Value {
        ABSENT
    }

    fn step(&self, state: &Value, op: &Op, next_states: &mut Vec<Value>) {
        match op {
            Op::Read(value) => next_states.extend((value == state).then_some(state)),
            Op::Write { value, expected } => {
                next_states.extend(expected.is_none_or(|it| it == *state).then_some(value));
            }
            Op::Rewind(values) => next_states.extend(values.iter().chain([state])),
        }
    }

    fn is_read_only(&self, op: &Op) -> bool {
        matches!(op, Op::Read(_))
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Done, NotApplied, Unknown};
    use super::*;

    /// Whether the values 1, 2 ... can be written at the times 10, 20 ..., and `read` be read later.
    fn allows(writes: &[Outcome], loss_since: Option<Time>, read: Value) -> bool {
        let request = |op, outcome, at| Request { client: "", op, outcome, begin: at, end: at + 1 };
        let write = |(value, it)| request(Op::Write { value, expected: None }, it, 10 * value);
        let requests = (1..).zip(writes.iter().copied()).map(write);
        let requests = requests.chain([request(Op::Read(read), Done, 200)]).collect();
        let loss = loss_since.map(|since| Loss {
            cause: "",
            has_key: Box::new(|key| key == "key"),
            since,
            begin: 100,
            killed_at: 110,
            end: 300,
        });
        let losses = Vec::from_iter(loss);
        History { requests: [("key".into(), requests)].into(), losses }.check().is_ok()
    }

    #[test]
    fn a_read_returns_the_last_acknowledged_write_or_one_with_an_unknown_outcome() {
        let allowed = (0..6).filter(|it| allows(&[Done, Done, NotApplied, Unknown], None, *it));
        assert_eq!(Vec::from_iter(allowed), [2, 4]);
    }

    #[test]
    fn a_loss_excuses_only_the_writes_that_it_names() {
        let allowed = |since| (0..6).filter(move |it| allows(&[Done; 4], Some(since), *it));
        assert_eq!(Vec::from_iter(allowed(25)), [2, 3, 4]);
        assert_eq!(Vec::from_iter(allowed(5)), [ABSENT, 1, 2, 3, 4]);
        assert!(!allows(&[Done; 12], Some(25), 11), "the new cluster has acknowledged 12");
    }
}
