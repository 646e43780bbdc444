//! Tests of the quota: which writes a full store refuses.

use super::*;
use crate::quota::needs_more_memory;
use crate::request::LeaseAction;
use crate::store::command::Operation;
use crate::store::shared::SharedStore;

#[test]
fn writes_that_free_memory_need_no_room() {
    let mut store = SharedStore::new();
    raft_core::state_machine::StateMachine::apply(
        &mut store,
        Default::default(),
        &encode_as_command(&put("a", "123")),
    );
    let transaction = |then: Vec<Operation>| Command { then, ..Command::default() }.into_request();
    let put_operation =
        |key: &str, value: &str| Operation::Put { key: bytes(key), value: bytes(value) };
    let delete_a = Operation::Delete(crate::store::command::KeyOrRange::One(bytes("a")));
    let nested_transaction = Command { then: vec![put_operation("b", "1")], ..Command::default() };
    let grant = LeaseAction::Grant { id: 0, ttl_ms: 1000 };
    for (request, should_need_memory) in [
        (put("a", "1234"), true),
        (put("a", "123"), false),
        (put("b", ""), true),
        (delete("a"), false),
        (transaction(vec![put_operation("b", "1"), delete_a.clone()]), false),
        (transaction(vec![put_operation("bc", "123"), delete_a]), true),
        (transaction(vec![Operation::Transaction(Box::new(nested_transaction))]), true),
        (Request::Lease { action: grant, key: None, idempotency_key: None }, true),
    ] {
        assert_eq!(needs_more_memory(&request, &store), should_need_memory, "{request:?}");
    }
    // The key and its value have 4 bytes, and each key has an overhead of 200 bytes.
    assert_eq!(store.view().used_bytes(), 204);
}
