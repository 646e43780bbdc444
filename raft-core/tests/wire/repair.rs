//! What a damaged node asks, and what it is told.

use super::*;
use crate::membership::{Member, Membership};
use crate::recording::{check, variants};
use crate::types::{Index, NodeId, Payload};

#[test]
fn queries_and_answers_keep_their_bytes() {
    let (cluster, position) = (ClusterId(0xc1), LogPosition::new(Index(9), Term(3)));
    let queries = variants!(Query:
        "leader" => Leader,
        "entries" => Entries(position),
        "chunk" => Chunk(position, 16),
        "values" => Values("request".into()),
    );
    check(
        "repair-query",
        queries.map(|(name, query)| (name, (cluster, query))),
        |(cluster, query)| query.clone().encode(*cluster),
        |it| Query::decode(it).unwrap(),
    );

    let members = [(NodeId(1), Member { name: "a".into(), address: "a:1".into() })].into();
    let membership = Membership::new(members, [NodeId(1)].into(), [].into(), [].into()).unwrap();
    let payload = Some(Payload::Command("set x".into()));
    let copies = Answer {
        has_leader: true,
        addresses: vec!["b:1".into()],
        snapshots: vec![SnapshotMeta { position, membership, body_bytes: 5, digest: 6 }],
        copies: vec![
            EntryCopy { position, previous_term: Some(Term(2)), payload },
            EntryCopy { position, previous_term: None, payload: None },
        ],
        chunk: "bytes".into(),
    };
    let answers =
        [("copies", copies), ("one-voter", Answer { chunk: ONE_VOTER, ..Answer::default() })];
    check("repair-answer", answers, Answer::encode, |it| Answer::decode(it).unwrap());
}
