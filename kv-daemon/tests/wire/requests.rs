//! The requests that nodes forward or send to other clusters, their contents, and their results.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use carp::moves::{CancelReason, ExportState, Import, MoveId};
use carp::slots::SlotBits;
use carp::{ClusterName, Epoch, Member, Moved, ShardMap, Slot};
use kv_api::failure::{Denial, Failure, Outcome, OverQuota, Reason, Unready};
use kv_api::json::rights::Modes;
use kv_api::key_range::KeyRange;
use kv_api::keys::{
    Expiry, LeaseInfo, ListQuery, ListResult, ListShape, OperationResult, ReadLevel, Record,
    TransactionResult,
};
use kv_api::store_id::{Sender, StoreId};
use kv_api::transaction::{
    Command, Compare, KeyOrRange, Operation, Predicate, Query, RecordField, Relation, SortBy,
};
use raft_core::transport::stream::PeerLink;
use raft_core::types::{ClusterId, NodeId};
use serde_json::json;

use super::*;
use crate::frame;
use crate::key::Key;
use crate::recording::{check, variants};
use crate::request::*;
use crate::rights::{
    self, Access, Change, Principal, Proof, Rights, RightsCommand, Role, Token, TokenId,
};
use crate::shard_messages::*;
use crate::store::answers::fingerprint;
use crate::store::command::CommandEncoding;
use crate::store::command::CommandRules;
use crate::store::files::{FileCommand, Finish, Layout};
use crate::store::fingerprint::Fingerprint;
use crate::store::lineage::Claim;
use crate::store::map_order::{self, MapOrder, Promise};

/// Checks the requests that `wrap` makes of the samples.
#[track_caller]
fn check_requests<T, const N: usize>(
    group: &str,
    samples: [(&'static str, T); N],
    wrap: impl Fn(T) -> Request,
) {
    let requests = samples.map(|(name, it)| (name, wrap(it)));
    check(
        group,
        requests,
        |it| encode_request(it).to_bytes(),
        |it| decode_request(it).unwrap().request,
    );
}

/// Checks the results that `wrap` makes of the samples.
#[track_caller]
fn check_results<T, const N: usize>(
    group: &str,
    samples: [(&'static str, T); N],
    wrap: impl Fn(T) -> Result<Answer, Failure>,
) {
    let results = samples.map(|(name, it)| (name, wrap(it)));
    check(group, results, |it| encode_result(it).to_bytes(), |it| decode_result(it).unwrap());
}

fn name(text: &str) -> ClusterName {
    ClusterName::new(text).unwrap()
}

fn key() -> Bytes {
    "k".into()
}

fn range() -> KeyRange {
    KeyRange { start: "a".into(), end: "z".into() }
}

fn record() -> Record {
    Record { value: "v".into(), create_revision: 1, mod_revision: 2, version: 3, lease: 4 }
}

fn list_query(shape: ListShape) -> ListQuery {
    ListQuery { range: range(), reverse: true, after: Some(key()), limit: 9, shape }
}

fn shapes() -> [(&'static str, ListShape); 3] {
    variants!(ListShape: "items" => Items, "keys" => Keys, "count" => Count,)
}

fn listed() -> ListResult {
    let items = vec![("a".into(), record()), ("b".into(), record())];
    let (shape, next) = (ListShape::Items, Some(key()));
    ListResult { shape, items, count: 5, next, revision: 6, slots_digest: 7 }
}

fn move_id() -> MoveId {
    MoveId { from: name("a"), to: name("b"), number: 3 }
}

#[test]
fn requests_keep_their_bytes() {
    let [(_, if_match), (_, if_none_match)] =
        variants!(RevisionMatch: "listed" => Revisions(vec![7, 8]), "any" => Any,)
            .map(|(name, it)| (name, Some(it)));
    let once = || Some(Bytes::from("once"));
    let condition = Condition { if_match, if_none_match, idempotency_key: once() };
    let level = ReadLevel::Linearizable;
    let requests = variants!(WireRequest:
        "get" => Get { key: key(), revision: Some(7), level },
        "put" => Put { key: key(), value: "value".into(), condition: condition.clone() },
        "delete" => Delete { key: key(), condition },
        "transaction" => Transaction {
            command: "c".into(), only_reads: true, idempotency_key: once()
        },
        "lease" => Lease {
            action: LeaseAction::Revoke { id: 7 }, key: Some(key()), idempotency_key: once()
        },
        "list" => List { query: list_query(ListShape::Items), revision: Some(7), level },
        "set-map" => SetMap { cluster: name("a"), map_json: "{}".into() },
        "compact" => Compact { revision: 7 },
        "shard" => Shard(Box::new(ShardRequest::Outcome(move_id()))),
    );
    let encode_wire = |it: &WireRequest| encode(it.clone(), WireRequest::values).to_bytes();
    check("request", requests, encode_wire, |it| {
        decode("request", it, WireRequest::values).unwrap()
    });
    let levels = variants!(ReadLevel:
        "linearizable" => Linearizable,
        "stale" => Stale { max_stale: None },
        "bounded" => Stale { max_stale: Some(Duration::from_millis(1500)) },
    );
    check_requests("get", levels, |level| Request::Get { key: key(), revision: None, level });
    let list = |shape| Request::List { query: list_query(shape), revision: None, level };
    check_requests("list", shapes(), list);
    let actions = variants!(LeaseAction:
        "grant" => Grant { id: 7, ttl_ms: 1000 },
        "revoke" => Revoke { id: 7 },
        "renew" => Renew { id: 7, with_keys: true },
        "show" => Show { id: 7 },
        "list" => List { after: 7 },
    );
    let lease = |action| Request::Lease { action, key: None, idempotency_key: None };
    check_requests("lease", actions, lease);
    check_requests("renewal", [("without-keys", 7)], |id| {
        let action = LeaseAction::Renew { id, with_keys: false };
        Request::Lease { action, key: Some(key()), idempotency_key: None }
    });
}

fn carrying(command: Bytes, only_reads: bool) -> Bytes {
    let wire = WireRequest::Transaction { command, only_reads, idempotency_key: None };
    encode(wire, WireRequest::values).to_bytes()
}

/// A write that passed for a read would be repeated after a timeout.
#[test]
fn what_travels_as_a_transaction_is_told_apart_and_has_to_say_whether_it_writes() {
    let get = Command { then: vec![Operation::Get(key())], ..Command::default() };
    let delete = Command { then: vec![Operation::Delete(KeyOrRange::One(key()))], ..get.clone() };
    let change = RightsCommand::Change(vec![Change::EnsureRoot]);
    let fetch = RightsCommand::Fetch { asker: name("a"), known: (1, 2) };
    for (command, only_reads, request) in [
        (get.encode(), true, get.into_request()),
        (delete.encode(), false, delete.into_request()),
        (change.encode(), false, change.into_request()),
        (fetch.encode(), true, fetch.into_request()),
        (FileCommand::Abandon(7).encode(), false, FileCommand::Abandon(7).into_request()),
    ] {
        let bytes = carrying(command.clone(), only_reads);
        assert_eq!(encode_request(&request).to_bytes(), bytes);
        assert_eq!(decode_request(&bytes), Ok(request.into()));
        assert!(
            decode_request(&carrying(command, !only_reads))
                .unwrap_err()
                .0
                .contains("read-only flag")
        );
    }
    decode_request(&carrying("?".into(), false)).expect_err("no command begins like this");
    let guarded = |rest: &[u8]| carrying(Principal::Trusted.guard(&[rest]), false);
    let compact = encode_request(Request::Compact { revision: 7 }).to_bytes();
    decode_request(&guarded(&guarded(&compact))).expect_err("a request has one user");
}

#[test]
fn answers_keep_their_bytes() {
    let results = variants!(OperationResult:
        "put" => Put { created: true, version: 2 },
        "deleted" => Deleted { deleted: 2 },
        "got" => Got(Some(record())),
        "listed" => Listed(Box::new(listed())),
        "expiry-set" => ExpirySet { found: true },
        "transaction" => Transaction { succeeded: true, result_count: 2 },
    );
    let transaction = |operations| TransactionResult { succeeded: true, revision: 9, operations };
    check_results("result", results, |it| Ok(Answer::Transaction(transaction(vec![it]))));
    let lease =
        LeaseInfo { id: 7, ttl_ms: 1000, left_ms: Some(8), keys: vec![key()], key_count: 2 };
    let answers = variants!(Answer:
        "got" => Got { record: Some(record()), revision: 9 },
        "absent" => Got { record: None, revision: 9 },
        "put" => Put { revision: 9, created: true, version: 2 },
        "deleted" => Deleted { deleted: 1, revision: 9 },
        "condition-failed" => ConditionFailed { current: Some(8), revision: 9 },
        "transaction" => Transaction(transaction(Vec::new())),
        "lease-granted" => LeaseGranted { id: 7, ttl_ms: 1000 },
        "lease-revoked" => LeaseRevoked { deleted: 2, revision: 9 },
        "lease" => Lease(lease),
        "leases" => Leases(vec![7, 8]),
        "listed" => Listed(listed()),
        "map-set" => MapSet { epoch: 2, changed: true },
        "compacted" => Compacted { oldest: 7 },
        "shard" => Shard(ShardAnswer::Export(None)),
    );
    check_results("answer", answers, Ok);
}

#[test]
fn failures_keep_their_bytes() {
    let urls = vec!["http://b:1".to_owned()];
    let moved = Moved { slot: Slot(1), owner: name("b"), slot_epoch: 2, epoch: Epoch(3), urls };
    let reasons = variants!(Reason:
        "no-leader" => NoLeader,
        "leader-lost" => LeaderLost,
        "busy" => Busy,
        "deadline" => Deadline,
        "no-space" => NoSpace,
        "quota" => Quota,
        "too-large" => TooLarge { bytes_max: 7 },
        "too-stale" => TooStale { last_contact: Some(Duration::from_millis(1500)) },
        "compacted" => Compacted { oldest: 7 },
        "future-revision" => FutureRevision { current: 7 },
        "no-lease" => NoLease { id: 7 },
        "lease-exists" => LeaseExists { id: 7 },
        "idempotency-key-reused" => IdempotencyKeyReused,
        "too-many-idempotency-keys" => TooManyIdempotencyKeys,
        "too-many-hops" => TooManyHops,
        "shutting-down" => ShuttingDown,
        "forming" => Forming,
        "restoring" => Restoring,
        "invalid" => Invalid { why: "why".into() },
        "range-needs-tag" => RangeNeedsTag,
        "too-many-keys" => TooManyKeys,
        "moved" => Moved(Box::new(moved)),
        "several-clusters" => SeveralClusters { owners: [(name("b"), vec![key()])].into() },
        "moving" => Moving,
        "unreachable" => Unreachable { cluster: name("b") },
        "map-behind" => MapBehind { epoch: 7 },
        "map-missing" => MapMissing { cluster: name("b") },
        "map-refused" => MapRefused { why: "why".into() },
        "expected-by-other-cluster" => ExpectedByOtherCluster { cluster: "c1".into() },
        "removed" => Removed { others: vec!["http://b:1".into()] },
        "key-not-found" => KeyNotFound,
        "duplicate-key" => DuplicateKey { key: key() },
        // These are checked below.
        "" => Denied(Denial::NoToken),
        "" => DamagedValue { key: None },
        "" => PartOfStore { advice: String::new() },
        "" => Unready(Unready::Floor),
    );
    let encode = |failure: &Failure| encode_result(&Err(failure.clone())).to_bytes();
    let decode = |bytes: &Bytes| decode_result(bytes).unwrap().unwrap_err();
    let reasons = reasons.into_iter().filter(|it| !it.0.is_empty());
    check("reason", reasons.map(|(name, it)| (name, it.into())), encode, decode);
    let part = Failure::from(Reason::PartOfStore { advice: "so ask each, or all".into() });
    let why = "This store has several clusters, so ask each, or all";
    assert_eq!(encode(&part), encode(&Reason::invalid(why).into()));
    assert_eq!(decode(&encode(&part)), part);
    for (unready, reason) in [
        (Unready::Floor, Reason::Restoring),
        (Unready::Tokens, Reason::NoLeader),
        (Unready::NotTheMember(name("b")), Reason::MapMissing { cluster: name("b") }),
    ] {
        assert_eq!(decode(&encode(&Reason::from(unready).into())), reason.into());
    }
    let outcomes = variants!(Outcome: "not-applied" => NotApplied, "unknown" => Unknown,);
    check_results("outcome", outcomes, |it| {
        Err(Failure { reason: Reason::Busy, outcome: Some(it) })
    });

    let damage = [("damaged-value", Failure::damaged(None).after_write())];
    check("fault", damage, encode, decode);
    let refusals = variants!(Denial:
        "no-token" => NoToken,
        "unknown-token" => UnknownToken,
        "forbidden" => Forbidden("why".into()),
        "awaited" => Awaited,
        "no-user" => NoUser("u".into()),
        "user-exists" => UserExists("u".into()),
        "no-role" => NoRole("r".into()),
        "role-exists" => RoleExists("r".into()),
        "no-such-token" => NoSuchToken,
        "role-not-granted" => RoleNotGranted,
        "range-not-granted" => RangeNotGranted,
        "no-root" => NoRoot { has_root_user: true },
        "last-root" => LastRoot,
        "invalid" => Invalid("why".into()),
        "not-possible" => NotPossible("why".into()),
        "no-quota" => NoQuota,
        "over-quota" => OverQuota(Box::new(OverQuota {
            prefix: "p".into(), used: 1, limit: 2, needed: 3, never_fits: true
        })),
    );
    check("refusal", refusals.map(|(name, it)| (name, Reason::Denied(it).into())), encode, decode);
}

#[test]
fn the_messages_of_moves_keep_their_bytes() {
    let requests = variants!(ShardRequest:
        "report" => Report { known_epoch: Epoch(7) },
        "export" => Export(move_id(), ExportStep::Freeze),
        "piece" => Piece { id: move_id(), from: Cursor::default(), bytes_max: 9 },
        "outcome" => Outcome(move_id()),
        "holdings" => Holdings,
    );
    check_requests("shard-request", requests, Request::from);
    let steps = variants!(ExportStep:
        "begin" => Begin { slots: vec![Slot(1), Slot(2)], epoch: Epoch(7) },
        "freeze" => Freeze,
        "release" => Release,
    );
    check_requests("export-step", steps, |it| ShardRequest::Export(move_id(), it).into());
    let positions = variants!(Position:
        "beginning" => Beginning,
        "after-key" => AfterKey(Key::new(b"k")),
        "changes" => Changes {
            last_change: 1, answer_position: Some((2, Key::new(b"once"))), initial_digest: 4
        },
    );
    let piece = |it| ShardRequest::Piece { id: move_id(), from: Cursor(it), bytes_max: 9 }.into();
    check_requests("cursor", positions, piece);

    let report = |error| {
        let last_failure = Some((move_id(), error));
        let received = Some(vec![(Slot(6), 7)]);
        Some(Box::new(Report {
            cluster: name("b"),
            epoch: Epoch(1),
            map: Some("{}".into()),
            gained_slots: vec![(Slot(2), 3)],
            slots_serving: 4,
            keys: 5,
            import: Some(Import { id: move_id(), slots: vec![Slot(6)], received }),
            imported: ImportTotals { completed: 8, failed: 9, keys: 10, bytes: 11, last_failure },
        }))
    };
    let holdings = |contents| {
        Box::new(Holdings {
            cluster_id: 0xc1,
            name: Some(name("b")),
            level: 11,
            store_id: 0x51.try_into().ok(),
            promised: Epoch(7),
            is_member: true,
            contents,
            callers: Some(vec![(name("a"), vec!["http://a:1".to_owned()])]),
        })
    };
    let contents = variants!(Contents:
        "sharded" => Sharded("{}".into()),
        "empty" => Empty,
        "backup" => Backup,
        "backup-alone" => BackupAlone,
        "own-keys" => OwnKeys,
    );
    check_results("holdings", contents, |it| {
        Ok(Answer::Shard(ShardAnswer::Holdings(holdings(it))))
    });
    let answers = variants!(ShardAnswer:
        "holdings" => Holdings(holdings(Contents::Empty)),
        "no-map" => Report(None),
        "no-export" => Export(None),
        "piece" => Piece("piece".into()),
    );
    check_results("shard-answer", answers, |it| Ok(Answer::Shard(it)));
    let errors = variants!(ImportError:
        "cancelled" => Cancelled(CancelReason::NotPlanned),
        "no-room" => NoRoom,
        "too-large" => TooLarge,
        "lease-exists" => LeaseExists(7),
        "corrupt" => Corrupt,
    );
    check_results("report", errors, |it| Ok(Answer::Shard(ShardAnswer::Report(report(it)))));
    let export = |state| Ok(Answer::Shard(ShardAnswer::Export(Some(state))));
    let states = variants!(ExportState:
        "exporting" => Exporting,
        "frozen" => Frozen,
        "released" => Released { revision: 7 },
        "cancelled" => Cancelled(CancelReason::NotPlanned),
    );
    check_results("export-state", states, export);
    let reasons = variants!(CancelReason:
        "not-planned" => NotPlanned,
        "frozen-too-long" => FrozenTooLong,
        "too-many-changes" => TooManyChanges,
        "lease" => Lease(7),
    );
    check_results("cancelled", reasons, |it| export(ExportState::Cancelled(it)));
}

#[test]
fn maps_and_their_senders_keep_their_text() {
    let members = ["a", "b"].map(|it| Member::new(name(it), vec![format!("http://{it}:1")]));
    let map = ShardMap::with_members("kv", SlotBits::new(2).unwrap(), 7, members.into()).unwrap();
    let claims = variants!(Claim:
        "replaces" => Replaces,
        "inherits" => Inherits,
        "skips" => Skips,
        "confirms" => Confirms,
    );
    let (map_name, store_id) = (Some("kv"), Some(StoreId::new(0x51)));
    let maps = claims.map(|(name, claim)| (name, (map.clone(), store_id, Some(claim))));
    let decode = |json: &Bytes| {
        let extras: serde_json::Value = serde_json::from_slice(json).unwrap();
        let store_id = extras["store_id"].as_str().and_then(StoreId::parse);
        let claim = serde_json::from_value(extras["claim"].clone()).unwrap();
        (ShardMap::from_json(json).unwrap(), store_id, claim)
    };
    let maps = maps.into_iter().chain([("plain", (map.clone(), None, None))]);
    // Only release 0.7.0 sends a claim.
    let encode = |(map, id, claim): &(ShardMap, _, Option<Claim>)| {
        let mut json = String::from_utf8(MapOrder::follow(map, *id).encode().into()).unwrap();
        let field = claim.map(|it| format!(r#","claim":"{it:?}""#).to_lowercase());
        json.insert_str(json.len() - 1, &field.unwrap_or_default());
        json
    };
    check("map", maps, encode, decode);

    let mut with_id = map.clone();
    with_id.set_cluster_id(&name("a"), 0xc1);
    let orders = variants!(MapOrder:
        "candidate" => Take(map.into(), None, map_order::Role::Candidate),
        "newcomer" => Take(with_id.into(), store_id, map_order::Role::Newcomer),
        "promise" => Promise(Promise { term: Epoch(7), cluster_id: 0xc1, stays: true }),
        "resign" => Resign(Epoch(7)),
    );
    check("map-order", orders, MapOrder::encode, |it| MapOrder::decode(it, 11).unwrap());

    let senders = [("member", (true, store_id)), ("stranger", (false, store_id))];
    let encode = |&(is_member, store_id): &(bool, _)| {
        Sender { map_name: map_name.filter(|_| is_member), store_id }.text()
    };
    check("sender", senders, encode, |text| {
        let sender = Sender::parse(str::from_utf8(text).unwrap());
        (sender.map_name == map_name, sender.store_id)
    });
}

#[track_caller]
fn check_commands<T, const N: usize>(
    group: &str,
    samples: [(&'static str, T); N],
    wrap: impl Fn(T) -> Command,
) {
    let commands = samples.map(|(name, it)| (name, wrap(it)));
    check(group, commands, Command::encode, |it| Command::decode(it).unwrap());
}

#[test]
fn transactions_keep_their_bytes() {
    let when = |keys, predicate| Command {
        compares: vec![Compare { keys, predicate }],
        then: vec![Operation::Get("then".into())],
        otherwise: vec![Operation::Get("else".into())],
    };
    let when_key = |predicate| when(KeyOrRange::One(key()), predicate);
    let keys = variants!(KeyOrRange: "one" => One(key()), "range" => Range(range()),);
    check_commands("compare", keys.clone(), |it| when(it, Predicate::EXISTS));
    let predicates = [
        ("number", Predicate::Number(RecordField::Version, Relation::Equal, 300)),
        ("value", Predicate::Value(Relation::Equal, "v".into())),
        ("among", Predicate::RevisionAmong(vec![7, 300])),
        ("not-among", Predicate::RevisionNotAmong(vec![7, 300])),
        ("unchanged-since", Predicate::UnchangedSince(7)),
    ];
    check_commands("predicate", predicates, when_key);
    check_commands("ttl", [("has-none", Predicate::HasNoTtl)], when_key);
    let fields = variants!(RecordField:
        "version" => Version,
        "create-revision" => CreateRevision,
        "mod-revision" => ModRevision,
        "lease" => Lease,
    );
    check_commands("field", fields, |it| when_key(Predicate::Number(it, Relation::Equal, 7)));
    let relations = variants!(Relation:
        "equal" => Equal,
        "not-equal" => NotEqual,
        "greater" => Greater,
        "less" => Less,
    );
    check_commands("relation", relations, |it| when_key(Predicate::Value(it, "v".into())));

    let only = |operation| Command { then: vec![operation], ..Command::default() };
    let operations = variants!(Operation:
        "put" => Put { key: key(), value: "value".into() },
        "delete" => Delete(KeyOrRange::One(key())),
        "delete-range" => Delete(KeyOrRange::Range(range())),
        "get" => Get(key()),
        "list" => List(Box::new(list_query(ListShape::Items))),
        "expire" => Expire { key: key(), expiry: Expiry::Never },
        "transaction" => Transaction(Box::new(when_key(Predicate::ABSENT))),
        "query" => Query(Box::new(Query::of(range()))),
        "put-keeping-expiry" => PutKeepingExpiry { key: key(), value: Some("value".into()) },
        "put-keeping-value" => PutKeepingExpiry { key: key(), value: None },
    );
    check_commands("operation", operations, only);
    check_commands("shape", shapes(), |it| only(Operation::List(Box::new(list_query(it)))));
    let expiries = variants!(Expiry:
        "never" => Never,
        "after" => After { ttl_ms: 1000 },
        "with-lease" => WithLease { id: 7 },
    );
    check_commands("expiry", expiries, |expiry| only(Operation::Expire { key: key(), expiry }));
    let orders = variants!(SortBy:
        "key" => Key,
        "version" => Version,
        "create-revision" => CreateRevision,
        "mod-revision" => ModRevision,
        "value" => Value,
    );
    let query = |sort_by| Query {
        range: range(),
        revision: Some(7),
        create_revisions: 1..=2,
        mod_revisions: 3..=4,
        sort_by,
        reverse: true,
        limit: 9,
        shape: ListShape::Keys,
    };
    check_commands("query", orders, |it| only(Operation::Query(Box::new(query(it)))));
}

/// A saved answer holds a hash of its command, so a retry at a newer node must give the same one.
#[test]
fn the_command_of_a_write_keeps_its_bytes_and_its_hash() {
    let condition = Condition {
        if_match: Some(RevisionMatch::Any),
        if_none_match: Some(RevisionMatch::Revisions(vec![7])),
        idempotency_key: Some("once".into()),
    };
    let put = Request::Put { key: key(), value: "v".into(), condition: condition.clone() };
    let writes = [("put", put), ("delete", Request::Delete { key: key(), condition })];
    let commands = writes.map(|(name, it)| (name, Command::encode_request(&it).unwrap()));
    let hashes = commands.clone().map(|(name, it)| (name, fingerprint(&it)));
    check("write", commands, Bytes::clone, Bytes::clone);
    check("hash", hashes, u64::to_string, |it| str::from_utf8(it).unwrap().parse().unwrap());
}

#[test]
fn the_steps_of_an_upload_keep_their_bytes() {
    let (ranking, command) = ("ranking".into(), Command::default().encode());
    let steps = variants!(FileCommand:
        "start" => Start(Layout::STANDARD),
        "convert" => Convert,
        "stage" => Stage { upload: 7, first: 1, chunks: vec!["one".into(), "three".into()] },
        "abandon" => Abandon(7),
        "finish" => Finish(Finish {
            upload: 7, fingerprint: 8, chunk_counts: vec![2], ranking, command
        }),
    );
    check("files", steps, FileCommand::encode, |it| FileCommand::decode(it).unwrap().unwrap());
}

#[test]
fn users_and_rights_keep_their_bytes() {
    let declared = |role| {
        let access = Access::of_line("t".into(), role, [0; 32], vec!["p".into()]);
        Principal::Declared(Arc::new(Access { line: None, ..access }))
    };
    let roles = variants!(Role: "reader" => Read, "writer" => Write, "admin" => Admin,);
    let proofs = variants!(Proof:
        "token" => Token { id: TokenId(7), ends_at: Some(8) },
        "login" => Login(7),
        "certificate" => Certificate,
    );
    let claim = json!({ "name": "u", "proof": "Certificate", "needs_rights": false });
    let others = variants!(Principal:
        "anonymous" => Anonymous,
        "trusted" => Trusted,
        "declared" => Declared(Arc::new(Access { stamp: 0, ..Access::of_stranger() })),
        "user" => User(Arc::new(serde_json::from_value(claim).unwrap())),
    );
    let users = proofs.map(|(name, it)| (name, Principal::user("u", it, true)));
    let users = others.into_iter().chain(roles.map(|(name, it)| (name, declared(it)))).chain(users);
    let request = Request::Compact { revision: 7 };
    let encode = |user: &Principal| user.guard(&[&encode_request(&request).to_bytes()]);
    check("guard", users, encode, |guard| {
        let bytes = carrying(guard.clone(), false);
        let envelope = decode_request(&bytes).unwrap();
        assert_eq!(encode_request(envelope.clone()).to_bytes(), bytes);
        assert_eq!(envelope.request, request);
        envelope.user.unwrap()
    });

    let (user, role) = (|| "u".to_owned(), || "r".to_owned());
    let token = Token { user: user(), digest: [2; 32], ends_at: Some(8) };
    let add_token = Change::AddToken { token: token.clone(), unix_time: 7 };
    let changes = variants!(Change:
        "enable" => Enable([1; 32]),
        "disable" => Disable,
        "ensure-root" => EnsureRoot,
        "add-user" => AddUser(user()),
        "delete-user" => DeleteUser(user()),
        "set-password" => SetPassword { user: user(), hash: Some("hash".into()) },
        "grant-role" => GrantRole { user: user(), role: role() },
        "revoke-role" => RevokeRole { user: user(), role: role() },
        "add-token" => AddToken { token, unix_time: 7 },
        "revoke-token" => RevokeToken(TokenId(7)),
        "add-role" => AddRole(role()),
        "ensure-role" => EnsureRole(role()),
        "delete-role" => DeleteRole(role()),
        "grant" => Grant { role: role(), range: range(), modes: Modes::READ, replaces: true },
        "revoke" => Revoke { role: role(), range: range(), modes: Modes::WRITE },
        "set-quota" => SetQuota { prefix: "p".into(), limit: 7 },
        "remove-quota" => RemoveQuota("p".into()),
    );
    let decode = |it: &Bytes| RightsCommand::decode(it).unwrap().unwrap();
    let changes = changes.map(|(name, it)| (name, RightsCommand::Change(vec![it])));
    check("change", changes, RightsCommand::encode, decode);
    let rights = Rights::default().after([
        Change::EnsureRoot,
        Change::Enable([1; 32]),
        Change::AddUser(user()),
        Change::SetPassword { user: user(), hash: Some("hash".into()) },
        Change::AddRole(role()),
        Change::Grant { role: role(), range: range(), modes: Modes::READ, replaces: false },
        Change::GrantRole { user: user(), role: role() },
        add_token,
        Change::SetQuota { prefix: "p".into(), limit: 7 },
    ]);
    let rights = Arc::new(rights.unwrap());
    let commands = variants!(RightsCommand:
        "change" => Change(Vec::new()),
        "adopt" => Adopt { rights: Some(rights.clone()), ends_wait: true },
        "fetch" => Fetch { asker: name("a"), known: rights.stamp() },
    );
    check("rights", commands, RightsCommand::encode, decode);
    let report = || rights::spread::Report {
        version: 7,
        rights: Some(rights.clone()),
        is_current: true,
        others: vec![(name("b"), vec!["http://b:1".into()])],
    };
    let answer = Answer::Transaction(report().into_result(9));
    assert_eq!(rights::spread::Report::of(&answer), Some(report()));
    check_results("rights-report", [("all", answer)], Ok);
}

#[test]
fn a_fingerprint_keeps_its_bytes() {
    let ranges = json!([{ "first": "a", "last": "z", "hash": 3 }]);
    let sample =
        serde_json::from_value(json!({ "index": 1, "rest": 2, "ranges": ranges })).unwrap();
    let decode = |it: &Bytes| Fingerprint::decode(it).unwrap();
    check("fingerprint", [("one-range", sample)], Fingerprint::encode, decode);
}

#[test]
fn the_frames_of_forwarding_keep_their_bytes() {
    let unframed = |bytes: &Bytes| frame::take_frame(&mut bytes[..].into()).unwrap().unwrap();
    let message = |head: &Bytes| EncodedMessage { head: head.clone(), values: Bytes::new() };
    let request = frame::ForwardedRequest {
        link: PeerLink { cluster: ClusterId(0xc1), from: NodeId(1), to: NodeId(2) },
        id: 3,
        time_left: Duration::from_millis(4),
        hops: 5,
        request: "request".into(),
    };
    let encode = |it: &frame::ForwardedRequest| {
        let (mut out, request) = (BytesMut::new(), message(&it.request));
        frame::append_request_frame(&mut out, it.link, it.id, it.time_left, it.hops, &request);
        out
    };
    let decode = |it: &Bytes| frame::read_request(unframed(it)).unwrap();
    check("request-frame", [("forwarded", request)], encode, decode);
    let encode = |(id, result): &(u64, Bytes)| {
        let mut out = BytesMut::new();
        frame::append_answer_frame(&mut out, *id, &message(result));
        out
    };
    let decode = |it: &Bytes| frame::read_answer(unframed(it)).unwrap();
    check("answer-frame", [("forwarded", (3, "result".into()))], encode, decode);
}
