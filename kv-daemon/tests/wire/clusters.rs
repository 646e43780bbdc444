//! What surrounds a request to another cluster, and its answer.

use kv_service::codec::decode_request;

use super::*;
use crate::recording::{check, variants};

#[test]
fn a_request_keeps_its_checksum_and_its_names() {
    let encode = |request: &Request| add_checksum(&encode_request(request));
    let decode =
        |it: &Bytes| decode_request(&remove_checksum(it.clone()).unwrap()).unwrap().request;
    check("ask-body", [("compact", Request::Compact { revision: 7 })], encode, decode);
    let names = [
        ("path", ASK_PATH),
        ("hops", FORWARDED.as_str()),
        ("time-left", TIME_LEFT.as_str()),
        ("sender", SHARD_MAP.as_str()),
        ("receiver", CLUSTER.as_str()),
        ("served-by", SERVED_BY.as_str()),
        ("refusal", NOT_IN_MAP),
    ];
    check("ask", names.map(|(name, it)| (name, Bytes::from(it))), Bytes::clone, Bytes::clone);
}

fn answer_with_line(line: &Bytes) -> RemoteAnswer {
    let (name, value) = str::from_utf8(line).unwrap().split_once(": ").unwrap();
    let headers = HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
    RemoteAnswer::of(HttpResponse { status: StatusCode::OK, headers, body: Bytes::new() })
}

fn line_of(add: impl FnOnce(&mut HeaderMap)) -> String {
    let mut headers = HeaderMap::new();
    add(&mut headers);
    headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect()
}

#[test]
fn the_headers_of_an_answer_keep_their_text() {
    type Fact = (&'static str, String, fn(RemoteAnswer) -> bool);
    let details =
        |ttl_ms, last_contact_ms| line_of(|it| ReadDetails { ttl_ms, last_contact_ms }.add_to(it));
    let store_id = line_of(|it| add_store_id(it, Some(StoreId::new(0x51))));
    let facts: [Fact; 13] = [
        ("epoch", format!("{EPOCH}: 7"), |it| it.epoch == Some(7)),
        ("raft-cluster", format!("{RAFT_CLUSTER_HEADER}: 193"), |it| it.raft_cluster == Some(193)),
        ("level", format!("{LEVEL_HEADER}: 10"), |it| it.level == Some(10)),
        ("store", store_id, |it| it.store_id == Some(StoreId::new(0x51))),
        ("rights", format!("{RIGHTS_HEADER}: 1"), |it| it.has_rights),
        ("quotas", format!("{QUOTAS_HEADER}: 1"), |it| it.has_own_quotas),
        ("history", format!("{HISTORY_HEADER}: 1"), |it| it.has_history),
        ("not-the-member", format!("{NOT_MEMBER_HEADER}: 1"), |it| it.has_met_non_member),
        ("vouches", format!("{VOUCHES_HEADER}: 7"), |it| it.vouches_for.as_millis() == 7),
        ("follows", format!("{FOLLOWS_HEADER}: 1"), |it| it.is_from_follower),
        ("written-in", format!("{WRITTEN_IN}: b"), |it| it.written_in == ClusterName::new("b")),
        ("ttl", details(Some(7), None), |it| it.details.ttl_ms == Some(7)),
        ("last-contact", details(None, Some(7)), |it| it.details.last_contact_ms == Some(7)),
    ];
    let lines = facts.map(|(name, line, is_understood)| {
        let line = Bytes::from(line);
        assert!(is_understood(answer_with_line(&line)), "{name}");
        (name, line)
    });
    check("fact", lines, Bytes::clone, Bytes::clone);
    let kinds = variants!(ClientAccess:
        "tokens" => Tokens,
        "open" => Open,
        "open-by-choice" => OpenByChoice,
    );
    let encode = |access: &ClientAccess| line_of(|it| add_access(it, *access));
    check("access", kinds, encode, |it| answer_with_line(it).access.unwrap());
}
