//! The cases of a lock's queue that the simulator meets rarely or never.

use bytes::Bytes;
use kv_api::keys::KEY_BYTES_MAX;
use kv_api::transaction::{Command, Operation};

use super::{bytes, delete, encode_as_command, put};
use crate::lock::{Contender, Input, LockError, Step};
use crate::request::{Answer, LeaseAction, Request};
use crate::store::Store;
use crate::store::command::CommandEncoding;
use crate::store::command::Reply;

/// Leaves out the leases, which no rule of the queue reads.
fn execute(store: &mut Store, step: Step) -> Input {
    let Step::Execute(mut command) = step else { panic!("{step:?}") };
    command.then.retain(|it| !matches!(it, Operation::Expire { .. }));
    let Reply::Transaction(result) = store.apply(&command.encode()) else { panic!("{command:?}") };
    Input::Answered(Ok(Answer::Transaction(result)))
}

/// A contender with the key `x/a`, and its first query.
fn enter(store: &mut Store) -> (Contender, Step) {
    let mut contender = Contender::new(bytes("x"), 10, Bytes::new());
    let entered = execute(store, contender.step(Input::Done));
    let query = contender.step(entered);
    (contender, query)
}

/// The same contender, once it waits for the holder.
fn enter_and_wait(store: &mut Store) -> Contender {
    let (mut contender, query) = enter(store);
    contender.step(execute(store, query));
    contender.step(Input::Done);
    let holder =
        Answer::Got { record: store.get(b"x/holder").unwrap(), revision: store.revision() };
    assert!(matches!(contender.step(Input::Answered(Ok(holder))), Step::WaitForChange(_)));
    contender
}

/// Runs a withdrawal up to its deletion.
fn give_up(store: &mut Store, contender: &mut Contender) -> Step {
    let mut input = Input::Aborted;
    loop {
        input = match contender.step(input) {
            Step::Sleep(_) => Input::Done,
            Step::Execute(it) if !it.only_reads() => return Step::Execute(it),
            query => execute(store, query),
        };
    }
}

/// A call timed out at a frozen node, and deleted the key of its retry when that node woke up.
#[test]
fn a_late_call_leaves_the_key_to_its_retry() {
    let store = &mut Store::default();
    store.apply(&encode_as_command(&put("x/holder", "")));
    enter_and_wait(store);
    let (mut late, _) = enter(store);
    assert_eq!(late.step(Input::Aborted), Step::End);
}

#[test]
fn a_contender_without_a_lease_gets_one_and_is_named_after_it() {
    let mut contender = Contender::new(bytes("x"), 0, Bytes::new());
    let Step::Serve(Request::Lease { action, .. }) = contender.step(Input::Done) else { panic!() };
    assert_eq!(action, LeaseAction::Grant { id: 0, ttl_ms: 60_000 });
    let granted = Answer::LeaseGranted { id: -26_i64 as u64, ttl_ms: 60_000 };
    let store = &mut Store::default();
    execute(store, contender.step(Input::Answered(Ok(granted))));
    assert!(store.get(b"x/-1a").unwrap().is_some());
}

#[test]
fn a_name_that_is_too_long_is_refused() {
    let mut contender = Contender::new(vec![b'x'; KEY_BYTES_MAX - 1].into(), 10, Bytes::new());
    assert!(matches!(contender.step(Input::Done), Step::Answer(Err(LockError::Failed(_)))));
    assert_eq!(contender.step(Input::Done), Step::End);
}

#[test]
fn a_repeated_call_leaves_the_key_if_its_turn_comes_while_it_withdraws() {
    let store = &mut Store::default();
    store.apply(&encode_as_command(&put("x/holder", "")));
    enter(store);
    let mut repeated = enter_and_wait(store);
    let deletion = give_up(store, &mut repeated);
    store.apply(&encode_as_command(&delete("x/holder")));
    let deleted = execute(store, deletion);
    assert_eq!(repeated.step(deleted), Step::End);
    assert!(store.get(b"x/a").unwrap().is_some());
}

#[test]
fn a_key_of_the_same_revision_does_not_hide_the_holder() {
    for twin in ["x/9", "x/b"] {
        let store = &mut Store::default();
        store.apply(&encode_as_command(&put("x/holder", "")));
        let then = ["x/a", twin].map(|key| Operation::Put { key: bytes(key), value: bytes("") });
        store.apply(&Command { then: then.into(), ..Command::default() }.encode());
        let (mut contender, query) = enter(store);
        assert!(!matches!(contender.step(execute(store, query)), Step::Answer(Ok(_))));
    }
}
