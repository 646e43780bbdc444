//! The pieces in which slots move.

use kv_api::keys::{OperationResult, TransactionResult};
use serde_json::json;

use super::*;
use crate::recording::check;
use crate::shard_messages::Position;

#[test]
fn pieces_keep_their_bytes() {
    let key = |text: &str| Key::new(text.as_bytes());
    let stored =
        Record { value: "v".into(), create_revision: 1, mod_revision: 2, version: 3, lease: 4 };
    let digest = Store::default().digest_of(b"k", &stored.clone().into(), Some(1000));
    let first = Piece {
        next: Cursor(Position::AfterKey(key("k"))),
        revision: 300,
        records: vec![(key("k"), Some(MovedRecord { stored, ttl_ms: Some(1000) }))],
        ..Piece::default()
    };
    let operations = vec![OperationResult::Deleted { deleted: 1 }];
    let replies = [
        json!({ "Transaction": TransactionResult { succeeded: true, revision: 2, operations } }),
        json!({ "Granted": { "id": 4, "ttl_ms": 1000 } }),
        json!({ "LeasesEnded": { "deleted": 1, "revision": 2 } }),
    ];
    let answers = replies.map(|reply| {
        let answer = json!({
            "index": 5, "command_fingerprint": 6, "routing_key": key("k"), "reply": reply
        });
        (key("once"), serde_json::from_value(answer).unwrap())
    });
    let lease = Lease { id: 4, ttl_ms: 1000, routing_key: Some(key("r")), key_count: 0 };
    let (slots, leases) = (vec![(Slot(7), 8)], vec![(lease, vec![key("k")])]);
    let last = Piece {
        start: first.next.clone(),
        next: Cursor(Position::Changes {
            last_change: 1,
            answer_position: None,
            initial_digest: 2,
        }),
        revision: 300,
        records: vec![(key("deleted"), None)],
        answers: answers.into(),
        is_up_to_date: true,
        trailer: Some(Trailer { slots, leases, digest }),
    };
    let encode = |piece: &Piece| {
        let mut out = Vec::new();
        codec::encode(piece, &mut out);
        out
    };
    check("piece", [("first", first), ("last", last)], encode, |it| codec::decode(it).unwrap());
}
