//! `load::check` verifies the recorded requests and answers at the end of a load test. This test
//! makes sure that it runs each checker of the simulator. Those
//! have their own tests in `sim-tests/tests/kv_checkers.rs`.

use kv_api::keys::{ReadLevel, Record};
use kv_service::request::{Answer, Condition, Request};
use raft_core::types::{Index, Time};
use sim_tests::internal::kv::history::{Ending, History};

use crate::support::load::check;

// The names under which the checkers report a violation:
// - `VALUES_CHECKER`: a read returned a value that nobody wrote.
// - `BLACK_BOX_CHECKER`: no order of the operations explains the answers.
// - `WHITE_BOX_CHECKER`: an answer contradicts the order of the log.
const VALUES_CHECKER: &str = "I16 (values)";
const BLACK_BOX_CHECKER: &str = "B (black box)";
const WHITE_BOX_CHECKER: &str = "A (white box)";

type Operation = (Request, Answer);

/// An acknowledged write.
fn put(key: &str, value: &str, revision: u64, version: u64) -> Operation {
    let answer = Answer::Put { revision, created: version == 1, version };
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    (Request::Put { key, value, condition: Condition::default() }, answer)
}

fn get(key: &str, record: Option<Record>, revision: u64) -> Operation {
    let request =
        Request::Get { key: key.to_owned().into(), revision: None, level: ReadLevel::Linearizable };
    (request, Answer::Got { record, revision })
}

fn record(value: &str, revision: u64, version: u64) -> Option<Record> {
    let value = value.to_owned().into();
    Some(Record { value, create_revision: 1, mod_revision: revision, version, lease: 0 })
}

/// A history in which each request begins after the answer to the previous one. With
/// `is_concurrent`, all of them begin before the first answer.
fn history(operations: Vec<Operation>, is_concurrent: bool) -> History {
    let mut history = History::default();
    let mut unanswered = Vec::new();
    for (n, (request, answer)) in operations.into_iter().enumerate() {
        let now = Time(n as u64 + 1);
        let ending = Ending::Answered { answer, at: Index(now.0).into() };
        let id = history.begin(now, 0, request);
        if is_concurrent {
            unanswered.push((now, id, ending))
        } else {
            history.end(now, id, ending)
        }
    }
    unanswered.into_iter().for_each(|(now, id, ending)| history.end(now, id, ending));
    history
}

#[test]
fn wrong_answers_are_detected() {
    let first_put = || put("a", "1", 1, 1);
    let cases = [
        (
            VALUES_CHECKER,
            "a value that nobody wrote",
            vec![first_put(), get("a", record("x", 1, 1), 1)],
        ),
        (BLACK_BOX_CHECKER, "a lost write", vec![first_put(), get("a", None, 1)]),
        (
            WHITE_BOX_CHECKER,
            "a write below an earlier revision",
            vec![put("a", "1", 5, 1), put("b", "1", 4, 1)],
        ),
    ];
    let reporting_checker = |history| check(&history).expect_err("a wrong answer").checker;
    for (expected_checker, description, operations) in cases {
        assert_eq!(
            reporting_checker(history(operations, false)),
            expected_checker,
            "{description}"
        );
    }
    let same_revision = vec![put("a", "1", 1, 1), put("b", "1", 1, 1)];
    assert_eq!(
        reporting_checker(history(same_revision, true)),
        "revisions",
        "two writes at one revision"
    );
}
