//! Runs the fuzz targets on the inputs in `sim-tests/fuzz/corpora`: a valid seed for each kind of
//! message, file and text, and the inputs that have shown a bug (see `docs/fuzzing.md`).
//!
//! The seeds are real encodings, made here. `UPDATE=1 cargo test -p sim-tests --test fuzz_corpora`
//! writes them again after a format has changed.
#![cfg(feature = "kv")]

#[path = "../fuzz/src/targets/mod.rs"]
mod targets;

use std::env;
use std::fs;
use std::panic::catch_unwind;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use carp::{Member, MemberId, Moved, Ownership, ShardMap, Slot, SlotBits};
use kv_proto::TxnRequest;
use kv_proto::encoding::Encoding;
use kv_service::backup::{BackupEncoder, BackupInfo};
use kv_service::codec::{encode_request, encode_result};
use kv_service::request::{
    Answer, Condition, Failure, LeaseAction, ListQuery, Outcome, ReadLevel, Reason, Request,
    RevisionMatch,
};
use kv_service::store::command::{Command, Reply};
use kv_service::store::ownership::ShardCommand;
use kv_service::store::{LeaseCommand, LogCommand};
use raft_core::bootstrap::{Hello, Identity, NodeState, PROTOCOL};
use raft_core::codec::encode_frame;
use raft_core::membership::{Member as Node, Membership};
use raft_core::message::{Body, Message};
use raft_core::state_machine::StateMachine;
use raft_core::storage::format::{
    PAGE, SegmentChecksum, SegmentHeader, read_batch_header, read_records,
};
use raft_core::storage::meta::{META, Meta};
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::storage::snapshot::SnapshotStore;
use raft_core::storage::{Storage, StorageOptions};
use raft_core::types::{
    ClusterId, Entry, HardState, Index, LogPosition, NodeId, Payload, Term, WriteId,
};
use raft_core::write::{SnapshotMeta, SnapshotWrite, Write};

use targets::files::OWNER;
use targets::messages::sample_store;

/// A target, the name of a file in its corpus, and the contents.
type Seed = (&'static str, &'static str, Vec<u8>);

/// One test, because the memory of a target is measured.
#[test]
fn the_corpora_show_no_bug() {
    let corpora = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpora");
    let seeds: Vec<Seed> = [messages(), commands(), files(), texts(), etcd()].concat();
    for (target, name, expected) in &seeds {
        let path = corpora.join(target).join(name);
        if env::var_os("UPDATE").is_some() {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, expected).unwrap();
        }
        let found = fs::read(&path).unwrap_or_default();
        assert!(found == *expected, "{target}/{name} is not current; UPDATE=1 writes it again");
    }
    for (name, target) in targets::TARGETS {
        let mut inputs = 0;
        for file in fs::read_dir(corpora.join(name)).expect("each target has a corpus") {
            let path = file.unwrap().path();
            let input = fs::read(&path).unwrap();
            let is_valid = catch_unwind(|| targets::run(target, &input))
                .unwrap_or_else(|_| panic!("{} shows a bug", path.display()));
            let is_seed = seeds.iter().any(|seed| path.ends_with(Path::new(seed.0).join(seed.1)));
            assert!(is_valid || !is_seed, "{} is refused", path.display());
            inputs += 1;
        }
        assert!(0 < inputs, "{name} has no inputs");
    }
}

fn at(index: u64, term: u64) -> LogPosition {
    LogPosition::new(Index(index), Term(term))
}

fn membership() -> Membership {
    let node = |name: &str| Node { name: name.into(), address: format!("{name}:1") };
    Membership::of_voters([(NodeId(1), node("a")), (NodeId(2), node("b"))])
}

fn entries() -> Vec<Entry> {
    let command = Payload::Command(Bytes::from_static(b"command"));
    let payloads = [Payload::Membership(membership()), Payload::Noop, command];
    (1..).zip(payloads).map(|(index, payload)| Entry { position: at(index, 1), payload }).collect()
}

fn messages() -> Vec<Seed> {
    let frame = |body| {
        let (mut frame, from, to) = (BytesMut::new(), NodeId(1), NodeId(2));
        let message = Message { from, to, term: Term(2), id: 3, body };
        encode_frame(ClusterId(4), &message, &mut frame);
        frame.to_vec()
    };
    let snapshot =
        SnapshotMeta { position: at(5, 2), membership: membership(), body_bytes: 9, digest: 1 };
    let data = Bytes::from_static(b"data");
    let append = frame(Body::Append { prev: at(0, 0), entries: entries(), commit: Index(1) });
    let heartbeat = frame(Body::Heartbeat { round: 7, commit: Index(5), leader_commit: Index(5) });
    let chunk = frame(Body::InstallSnapshot { meta: snapshot, offset: 5, data });
    let reply =
        frame(Body::PreVoteReply { granted: true, request_term: Term(3), removed: Some(at(1, 1)) });

    let key = Bytes::from_static(b"key");
    let condition = Condition {
        if_match: Some(RevisionMatch::Revisions(vec![7])),
        if_none_match: Some(RevisionMatch::Any),
        retry_key: Some(Bytes::from_static(b"retry")),
    };
    let put = Request::Put { key: key.clone(), value: key.clone(), condition };
    let level = ReadLevel::Linearizable;
    let list = Request::List {
        query: ListQuery { limit: 10, ..ListQuery::default() },
        revision: Some(7),
        level,
    };
    let action = LeaseAction::Grant { id: 7, ttl_ms: 60_000 };
    let lease = Request::Lease { action, key: Some(key.clone()), retry_key: None };

    let store = sample_store().view();
    let record = store.get(b"a").unwrap();
    let got = Ok(Answer::Got { record, revision: store.revision() });
    let query = ListQuery { limit: 2, ..ListQuery::default() };
    let Reply::Transaction(result) = store.clone().apply(&transaction().encode()) else {
        panic!("a valid transaction")
    };
    let failure = Failure { reason: Reason::LeaderLost, outcome: Some(Outcome::Unknown) };
    vec![
        ("frames", "stream", [&append[..], &heartbeat].concat()),
        // The head and payloads alone: the target adds length and checksum.
        ("frames", "append", append[8..].to_vec()),
        ("frames", "heartbeat", heartbeat[8..].to_vec()),
        ("frames", "snapshot-chunk", chunk[8..].to_vec()),
        ("frames", "pre-vote-reply", reply[8..].to_vec()),
        ("forwarding", "put", [&[1; 37][..], &encode_request(&put).to_bytes()].concat()),
        ("requests", "put", encode_request(&put).to_bytes().to_vec()),
        ("requests", "list", encode_request(&list).to_bytes().to_vec()),
        ("requests", "lease", encode_request(&lease).to_bytes().to_vec()),
        (
            "requests",
            "transaction",
            encode_request(&transaction().into_request()).to_bytes().into(),
        ),
        ("results", "got", encode_result(&got).to_bytes().to_vec()),
        (
            "results",
            "listed",
            encode_result(&Ok(Answer::Listed(store.list(&query)))).to_bytes().into(),
        ),
        (
            "results",
            "transaction",
            encode_result(&Ok(Answer::Transaction(result))).to_bytes().into(),
        ),
        ("results", "failure", encode_result(&Err(failure)).to_bytes().to_vec()),
    ]
}

/// Every kind of operation.
const TRANSACTION: &str = r#"{
"compare": [{"key":"a","target":"version","op":">","value":0}, {"prefix":"b","value":"x","op":"!="}],
"success": [{"put":{"key":"a","value":"1"}}, {"get":{"key":"b"}}, {"expire":{"key":"a","ttl":"9s"}},
 {"list":{"prefix":"","limit":2,"reverse":true,"keys":true}}, {"expire":{"key":"b","lease":7}}],
"failure": [{"delete":{"start":"a","end":"c"}},
 {"transaction":{"success":[{"put":{"key_b64":"/w==","value_b64":""}}]}}]}"#;

fn transaction() -> Command {
    kv_client::json::transaction::parse(TRANSACTION.as_bytes()).unwrap()
}

fn commands() -> Vec<Seed> {
    let condition =
        Condition { retry_key: Some(Bytes::from_static(b"retry")), ..Condition::default() };
    let delete = Request::Delete { key: Bytes::from_static(b"a"), condition };
    let once = Command::encode_request(&delete).unwrap();
    let end = LeaseCommand::End { term: Term(0), numbers: vec![1] };
    let text = Bytes::from(shard_map().to_json());
    let set_map = ShardCommand::SetMap { cluster: cluster("one"), text };
    let handoffs = ShardCommand::CompleteHandoffs {
        reports: [(cluster("two"), ownership().progress())].into(),
    };
    vec![
        ("commands", "transaction", transaction().encode().to_vec()),
        ("commands", "once", once.to_vec()),
        ("commands", "end-leases", end.encode().to_vec()),
        ("commands", "set-map", set_map.encode().to_vec()),
        ("commands", "handoffs", handoffs.encode().to_vec()),
        ("commands", "compact", vec![4, 3]),
        ("commands", "checkpoint", LogCommand::encode_checkpoint().to_vec()),
    ]
}

fn files() -> Vec<Seed> {
    let disk = SimulatedDisk::default();
    let meta = Meta { node_id: OWNER.node, cluster: Some(OWNER.cluster), ..Meta::create("n", 0) };
    meta.store(&*disk.handle()).unwrap();

    let snapshots = SnapshotStore::open(disk.handle(), OWNER).unwrap();
    let mut writer = snapshots.writer(at(5, 2), &membership()).unwrap();
    writer.write_piece(b"one").unwrap();
    writer.write_piece(b"two").unwrap();
    let snapshot = writer.finish().unwrap();
    let file = disk.contents("snap/5-2.snap").unwrap();
    let header_end = 40 + u32::from_le_bytes(file[32..36].try_into().unwrap()) as usize;
    let snapshot_file = [&file[..header_end], &file[PAGE..]].concat();

    let store = sample_store();
    let mut source = store.snapshot();
    let contents = std::iter::from_fn(|| source.next_piece()).collect::<Vec<_>>().concat();
    let info = BackupInfo::new(&store.view(), "cluster".into(), 7, at(9, 2));
    let mut encoder = BackupEncoder::new(&store.view(), info);
    let backup = std::iter::from_fn(|| encoder.next_piece()).collect::<Vec<_>>().concat();
    vec![
        ("meta", "formed", disk.contents(META).unwrap()),
        ("log", "two-segments", log_steps(&disk, &meta, snapshot)),
        ("snapshot-file", "two-pieces", snapshot_file),
        ("store", "with-history", contents),
        ("backup", "three-keys", backup),
    ]
}

/// Writes a real log, and returns the steps from which the target makes it again.
fn log_steps(disk: &SimulatedDisk, meta: &Meta, snapshot: SnapshotMeta) -> Vec<u8> {
    let options = StorageOptions {
        segment_bytes_first: 16 << 10,
        segment_bytes_max: 16 << 10,
        ..StorageOptions::new(1)
    };
    let hard_state = HardState { term: Term(1), vote: Some(NodeId(2)) };
    Storage::create(disk.handle(), meta, &options, (hard_state, entries())).unwrap();
    let (mut storage, _) = Storage::open(disk.handle(), meta, options).unwrap();
    let entry = |index| Entry { position: at(index, 2), payload: Payload::Noop };
    let write = |id, first: u64| Write {
        id: WriteId(id),
        snapshots: Vec::new(),
        hard_state: Some(HardState { term: Term(2), vote: None }),
        truncate_from: Some(Index(first)),
        entries: (first..first + 3).map(entry).collect(),
    };
    storage.write(&[write(1, 3)]).unwrap();
    let snapshots = vec![SnapshotWrite::Mark(snapshot)];
    storage.write(&[Write { snapshots, ..write(2, 6) }]).unwrap();
    storage.write(&[write(3, 9)]).unwrap();

    let mut steps = Vec::new();
    for path in disk.paths().iter().filter(|path| path.starts_with("wal/")) {
        let file = disk.contents(path).unwrap();
        let checksum = SegmentChecksum::new(SegmentHeader::decode(&file[..PAGE]).unwrap().salt);
        let mut offset = PAGE as u64;
        if !steps.is_empty() {
            steps.push(7);
        }
        while offset < file.len() as u64
            && let Some(batch) = read_batch_header(&checksum, &file, offset).unwrap()
        {
            for record in read_records(&checksum, &file, offset, &batch).unwrap() {
                steps.extend([record.kind as u8, record.sub_kind]);
                steps.extend(record.index.to_le_bytes());
                steps.extend(record.term.to_le_bytes());
                steps.extend((record.payload.len() as u16).to_le_bytes());
                steps.extend(record.payload);
            }
            steps.push(0);
            offset += batch.extent();
        }
    }
    steps
}

fn cluster(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

fn shard_map() -> ShardMap {
    let member = |name| Member::new(cluster(name), vec![format!("http://{name}:1")]);
    let slots = SlotBits::new(4).expect("a valid number of slots");
    ShardMap::with_members("kv", slots, 0, vec![member("one"), member("two")]).unwrap()
}

fn ownership() -> Ownership {
    Ownership::install(None, &cluster("one"), shard_map(), |_| 0).unwrap().unwrap()
}

fn texts() -> Vec<Seed> {
    let members =
        r#"{"carp":2,"name":"kv","slot_bits":4,"members":[{"id":"one"},{"id":"two","weight":3}]}"#;
    let moved = Moved {
        slot: Slot(7),
        owner: cluster("two"),
        slot_epoch: 2,
        epoch: shard_map().epoch(),
        urls: vec!["http://two:1".into()],
    };
    let table = "Proxy Array Information/1.0\r\nArrayEnabled: 1\r\nConfigID: 7\r\nArrayName: kv\r\n\
                 ListTTL: 600\r\n\r\none 10.0.0.1 7001 http://10.0.0.1/t agent/1 60 UP 100 0\r\n";
    let identity = Identity { node_id: NodeId(4), name: "node4".into(), address: "four:1".into() };
    let hello = Hello {
        set: vec![identity.clone()],
        identity,
        state: NodeState::Fresh { digest: None },
        peers: vec!["one:1".into()],
        protocol: PROTOCOL,
        version: "1".into(),
    };
    vec![
        ("transaction", "every-operation", TRANSACTION.into()),
        ("shard-map", "complete", shard_map().to_json().into()),
        ("shard-map", "members", members.into()),
        ("ownership", "one-of-two", ownership().to_json().into()),
        ("redirect", "two", moved.to_json().into()),
        ("carp-table", "one-member", table.into()),
        ("query", "revision", "app/a%20b%FF?rev=%37".into()),
        ("headers", "tags", r#""7", W/"9""#.into()),
        ("headers", "basic", "Basic d2ViOnNlY3JldA==".into()),
        ("headers", "bearer", "Bearer secret".into()),
        ("headers", "event", "7.4294967295".into()),
        ("headers", "address", "[::1]:8001".into()),
        ("bodies", "grant", r#"{"ttl":"30s","id":7}"#.into()),
        ("bodies", "add", r#"{"address":"localhost:8004","id":"node4","voter":false}"#.into()),
        ("bodies", "hello", serde_json::to_vec(&hello).unwrap()),
    ]
}

fn etcd() -> Vec<Seed> {
    let transaction = r#"{"compare":[{"key":"YQ==","target":"MOD","mod_revision":"7"}],
        "success":[{"request_put":{"key":"YQ==","lease":7}},{"request_range":{"sort_order":2}}],
        "failure":[{"request_txn":{"success":[{"request_delete_range":{"prev_kv":null}}]}}]}"#;
    let watch = r#"{"create_request":{"key":"YQ==","filters":["NOPUT"]}} {"cancel_request":{}}"#;
    let decoded: TxnRequest = Encoding::Json.decode(transaction.into()).unwrap();
    let frame = Encoding::Grpc.encode(&decoded);
    vec![
        ("etcd-json", "transaction", transaction.into()),
        ("etcd-json", "watch", watch.into()),
        ("etcd-grpc", "transaction", frame[5..].to_vec()),
        ("etcd-grpc", "frame", frame),
    ]
}
