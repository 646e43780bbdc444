//! The requests between the members of an embedded cluster, and their answers.

use serde_json::json;

use super::*;
use crate::recording::{check, variants};
use crate::types::{Index, Term};

fn node(id: u64, name: &str) -> Identity {
    Identity { node_id: NodeId(id), name: name.into(), address: format!("{name}:1") }
}

#[test]
fn requests_keep_their_bytes() {
    let caller = Caller { identity: node(1, "a"), cluster: ClusterId(0xc1), expects_member: true };
    let requests = variants!(Request:
        "hello" => Hello(None),
        "hello-of-member" => Hello(Some(caller)),
        "admit" => Admit { node: node(1, "a"), wants_to_vote: true, is_forwarded: false },
        "remove" => Remove { leader: NodeId(1), id: NodeId(2) },
        "append" => AppendCommands { leader: NodeId(1), lengths: vec![3, 5] },
        "prepare-level" => PrepareLevel { node: NodeId(1), level: 2 },
        "finish-upgrade" => FinishUpgrade { leader: NodeId(1) },
        "repair" => Repair("query".into()),
        "stored-types" => StoredTypes,
    );
    let with_commands = |request| match request {
        Request::AppendCommands { .. } => (request, vec!["one".into(), "three".into()]),
        _ => (request, Vec::new()),
    };
    check(
        "member-request",
        requests.map(|(name, request)| (name, with_commands(request))),
        |(request, commands)| request.encode(commands),
        |it| Request::decode(it).unwrap(),
    );
}

#[test]
fn answers_keep_their_bytes() {
    let hello = |state| {
        BinaryHello::from(Hello {
            identity: node(1, "a"),
            state,
            known_nodes: vec![node(2, "b")],
            peers: vec!["c:1".into()],
            protocol: 3,
            version: "0.7.0".into(),
        })
    };
    let refusals = variants!(ProposalRefusal:
        "not-leader" => NotLeader { leader: Some(NodeId(1)) },
        "transferring" => Transferring { to: NodeId(2) },
        "too-large" => TooLarge { bytes: 4, bytes_max: 3 },
        "busy" => Busy,
        "no-space" => NoSpace,
        "deadline" => Deadline,
        "stopped" => Stopped,
    );
    let kinds = ["Unknown", "Primitive", "Option", "Sequence", "Fields", "Enum"];
    let parts = json!([{ "names": ["p"], "content": 1 }]);
    let shape = kinds.map(|kind| json!({ "kind": kind, "name": "t", "parts": parts }));
    let types = serde_json::from_value(json!({ "commands": [shape], "states": [] })).unwrap();
    let answers = variants!(Answer:
        "fresh" => Hello(hello(NodeState::Fresh { proposed_cluster: Some(ClusterId(0xc1)) })),
        "formed" => Hello(hello(NodeState::Formed { cluster: ClusterId(0xc1) })),
        "done" => Done,
        "refused" => Refused("why".into()),
        "try-later" => TryLater("why".into()),
        "appended" => Appended(vec![Ok(LogPosition::new(Index(9), Term(3)))]),
        "not-appended" => Appended(refusals.map(|(_, it)| Err(it)).into()),
        "levels" => Levels { level_max: 2, prepared: 1 },
        "upgraded" => Upgraded(2),
        "stored-types" => StoredTypes(types),
    );
    check("member-answer", answers, Answer::encode, |it| Answer::decode(it).unwrap());
}
