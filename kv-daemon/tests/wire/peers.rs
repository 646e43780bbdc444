//! The headers and the JSON that the members of a cluster send each other.

use bytes::Bytes;
use hyper::HeaderMap;
use kv_api::json::members::{AddMemberRequest, UpdateMemberRequest};
use kv_service::admin::token_gate::TokenGate;
use kv_service::rights::{Principal, Proof};
use raft_core::transport::stream::PeerLink;
use raft_core::types::{ClusterId, NodeId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::headers::{
    FRAMES_CONTENT_TYPE, KV_ADDRESS, PeerHeaders, UPGRADE_PROTOCOL, insert_peer_headers,
};
use super::levels::{NodeLevels, PrepareLevel, Program};
use crate::connection::user_header;
use crate::recording::{check, variants};

/// The headers that `insert` adds, in one line.
fn line_of(insert: impl FnOnce(&mut HeaderMap)) -> String {
    let mut headers = HeaderMap::new();
    insert(&mut headers);
    let fields = headers.iter().map(|(name, it)| format!("{name}: {}", it.to_str().unwrap()));
    let mut fields = Vec::from_iter(fields);
    fields.sort();
    fields.join("; ")
}

fn headers_in(line: &Bytes) -> HeaderMap {
    let fields = str::from_utf8(line).unwrap().split("; ").filter_map(|it| it.split_once(": "));
    fields.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
}

#[test]
fn headers_keep_their_text() {
    let link = PeerLink { cluster: ClusterId(0xc1), from: NodeId(0xa1), to: NodeId(0xb2) };
    let encode = |link: &PeerLink| line_of(|it| insert_peer_headers(*link, it));
    check("link", [("all", link)], encode, |line| {
        let PeerHeaders { cluster, from, to, .. } = PeerHeaders::read(&headers_in(line)).unwrap();
        PeerLink { cluster: cluster.unwrap(), from: from.unwrap(), to: to.unwrap() }
    });
    let program = Program { version: "0.7.0".into(), max_level: 10, leader_priority: Some(5) };
    let encode = |program: &Program| line_of(|it| program.insert_headers(it));
    check("program", [("all", program)], encode, |it| Program::from_headers(&headers_in(it)));
    let users = [("login", Principal::user("u", Proof::Login(7), true))];
    let encode = |user: &Principal| line_of(|it| user_header::add(it, user));
    check("user", users, encode, |it| user_header::read(&headers_in(it)));
    let words = [
        ("address-header", Bytes::copy_from_slice(KV_ADDRESS.as_ref())),
        ("content-type", Bytes::copy_from_slice(FRAMES_CONTENT_TYPE.as_bytes())),
        ("upgrade", Bytes::copy_from_slice(UPGRADE_PROTOCOL.as_bytes())),
    ];
    check("stream", words, Bytes::clone, Bytes::clone);
}

#[track_caller]
fn check_json<T: std::fmt::Debug + PartialEq + Serialize + DeserializeOwned>(
    group: &str,
    samples: impl IntoIterator<Item = (&'static str, T)>,
) {
    let encode = |it: &T| serde_json::to_string(it).unwrap();
    check(group, samples, encode, |it| serde_json::from_slice(it).unwrap());
}

#[test]
fn bodies_keep_their_json() {
    check_json("level-request", [("prepare", PrepareLevel { node_id: NodeId(0xa1), level: 10 })]);
    let levels =
        NodeLevels { version: "0.7.0".into(), max_level: 10, prepared_level: 9, floor: None };
    check_json("level-answer", [("prepared", levels)]);
    let (id, address) = (Some("00000000000000a1".into()), "a:1".to_owned());
    let update = UpdateMemberRequest { address: Some(address.clone()), voter: None };
    check_json("admission", [("voter", AddMemberRequest { address, id, voter: true })]);
    check_json("announcement", [("address", update)]);
    let gates = variants!(TokenGate: "open" => Open, "asking" => Asking, "closed" => Closed,);
    check_json("token-gate", gates);
}
