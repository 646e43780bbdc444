//! Fuzz targets for text from clients, operators and other clusters. Each returns whether its input
//! was valid.

use std::fmt::Debug;
use std::time::Duration;

use carp::draft::MembershipTable;
use carp::{Moved, Ownership, ShardMap};
use kv_api::headers::{parse_etags, position_after_event};
use kv_api::json::lease::GrantRequest;
use kv_api::json::members::{AddMemberRequest, TransferLeaderRequest, UpdateMemberRequest};
use kv_api::json::transaction::{parse, to_json};
use kv_api::params::{self, Params};
use kv_api::units::parse_duration;
use kv_api::url::key_path;
use kv_client::internal::token::Credentials;
use kv_service::store::LogCommand;
use kv_service::store::command::CommandEncoding;
use raft_core::internal::bootstrap::{Hello, PeerSpec, admit, hex_id};
use raft_core::membership::Membership;
use raft_core::types::ClusterId;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Transactions in JSON. A parsed transaction must survive round trips through the log encoding and
/// through JSON.
pub fn transaction(input: &[u8]) -> bool {
    let Ok(command) = parse(input) else { return false };
    let encoded = command.encode();
    // Decoding fails for transactions that are nested too deeply; they never reach the log.
    if let Ok(decoded) = LogCommand::decode(&encoded) {
        assert_eq!(decoded, LogCommand::Transaction(command.clone(), encoded.len()));
    }
    assert_eq!(parse(to_json(&command).unwrap().to_string().as_bytes()), Ok(command));
    true
}

/// Shard maps (which cluster owns which keys) in JSON: either a complete map, or one that lists
/// only the members.
pub fn shard_map(input: &[u8]) -> bool {
    let Ok(map) = ShardMap::create_from_json(input) else { return false };
    assert_eq!(ShardMap::from_json(map.to_json().as_bytes()).as_ref(), Ok(&map));
    let updated = map.update_from_json(input);
    assert!(updated.is_err() || updated == Ok(map), "the same text gives another map");
    true
}

/// The record of which slots (groups of keys) a cluster owns, as stored in its snapshots. This
/// function parses the record, completes its pending slot moves, and begins the next move. The
/// record must survive a round trip through JSON both before and after these changes.
pub fn ownership(input: &[u8]) -> bool {
    let Ok(mut ownership) = Ownership::from_json(input) else { return false };
    let check_round_trip = |ownership: &Ownership| {
        assert_eq!(Ownership::from_json(ownership.to_json().as_bytes()).as_ref(), Ok(ownership));
    };
    check_round_trip(&ownership);
    for id in Vec::from_iter(ownership.open_exports().map(|(id, _)| id)) {
        ownership.release(&id, 1);
    }
    if let Some(id) = ownership.import().map(|import| import.id.clone()) {
        ownership.activate_import(&id);
    }
    if let Some((id, slots)) = ownership.next_import(2) {
        assert!(ownership.begin_import(id, slots), "the import that was chosen is refused");
    }
    check_round_trip(&ownership);
    true
}

/// The JSON body of a redirect, which names the cluster that owns a key.
pub fn redirect(input: &[u8]) -> bool {
    let Some(moved) = Moved::from_json(input) else { return false };
    assert_eq!(Moved::from_json(moved.to_json().as_bytes()), Some(moved));
    true
}

/// Membership tables in the format of the Internet draft on CARP (Cache Array Routing Protocol).
pub fn carp_table(input: &[u8]) -> bool {
    let Ok(table) = MembershipTable::parse(input) else { return false };
    if let Ok(text) = table.to_text() {
        assert_eq!(MembershipTable::parse(text.as_bytes()), Ok(table));
    }
    true
}

/// The key in the path of a request URL, and the query parameters after it.
pub fn query(input: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(input) else { return false };
    let (path, query) = text.split_once('?').unwrap_or((text, ""));
    let key = params::decode_key(path);
    if let Ok(key) = &key {
        let path = key_path(key);
        assert_eq!(path.strip_prefix("/kv/").map(params::decode_key), Some(Ok(key.clone())));
    }
    let Ok(mut params) = Params::parse(query) else { return false };
    let revision = params.take_number("rev");
    key.is_ok() && revision.is_ok() && params.finish().is_ok()
}

/// HTTP header values. The input is parsed as ETags, as credentials, as the position of a watch, as
/// a node id, and as a node address.
pub fn headers(input: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(input) else { return false };
    let revisions = parse_etags(text, true).inspect(|revisions| {
        let tags: Vec<String> = revisions.iter().map(|it| format!("\"{it}\"")).collect();
        assert_eq!(parse_etags(&tags.join(","), false).as_ref(), Some(revisions));
    });
    let credentials = Credentials::parse(text)
        .inspect(|it| assert!(it.name.is_some() || text.contains(&it.token)));
    let next_position =
        position_after_event(text).inspect(|next| assert!(text.parse().ok() < Some(*next)));
    let is_node_id_or_address = hex_id::parse(text).is_some() | text.parse::<PeerSpec>().is_ok();
    revisions.is_some() || credentials.is_some() || next_position.is_some() || is_node_id_or_address
}

/// Small JSON bodies: lease and member requests, and the `Hello` in which a node describes itself.
pub fn bodies(input: &[u8]) -> bool {
    let is_admitted = |hello: Hello| {
        admit(&hello, ClusterId(1), &Membership::default(), true, |_| Duration::ZERO).is_ok()
    };
    parse_body(input).is_some_and(|it: GrantRequest| parse_duration(&it.ttl).is_ok())
        | parse_body(input)
            .is_some_and(|it: AddMemberRequest| it.address.parse::<PeerSpec>().is_ok())
        | parse_body::<UpdateMemberRequest>(input).is_some()
        | parse_body::<TransferLeaderRequest>(input).is_some()
        | parse_body(input).is_some_and(is_admitted)
}

/// Parses the input as JSON. If that succeeds, checks that the value survives a round trip.
fn parse_body<T: Serialize + DeserializeOwned + PartialEq + Debug>(input: &[u8]) -> Option<T> {
    let body: T = serde_json::from_slice(input).ok()?;
    let serialized = serde_json::to_vec(&body).expect("a parsed body can be serialized");
    assert_eq!(serde_json::from_slice(&serialized).ok().as_ref(), Some(&body));
    Some(body)
}
