//! A *move* transfers slots (groups of keys) from a source cluster to a destination cluster, in
//! *pieces* of data. This module has the fuzz target for those pieces, and a sample move that other
//! targets use too.

use std::sync::LazyLock;

use bytes::Bytes;
use carp::moves::{ExportState, MoveId};
use carp::{Change, Member, MemberId, ShardMap, SlotBits};
use kv_service::request::Expiry;
use kv_service::sharding::{ShardAnswer, ShardRequest};
use kv_service::store::LeaseCommand;
use kv_service::store::command::{Command, Operation, Reply};
use kv_service::store::moves::{ExportStep, MoveCommand};
use kv_service::store::ownership::SetMap;
use kv_service::store::shared::SharedStore;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, LogPosition, Term};

use super::files::{check_snapshot, restore, snapshot_bytes};

/// A move of all slots, including keys, leases and an answer that is stored for retries. The fields
/// contain snapshots of the two stores at each stage.
pub struct SampleMove {
    pub id: MoveId,
    /// The source store at three stages: while it exports the slots, after it has frozen them
    /// (stopped writes to them), and after it has released them to the destination.
    pub sources: [Bytes; 3],
    /// Pairs of (destination store before a piece, that piece). The first piece has the keys, the
    /// second has later changes, and the third is the final piece.
    pub pieces: [(Bytes, Bytes); 3],
    /// The destination store after the final piece.
    pub ready: Bytes,
}

pub static SAMPLE_MOVE: LazyLock<SampleMove> = LazyLock::new(sample_move);

/// Fuzzes the pieces of a move. The input replaces each piece of the sample move in turn. The
/// destination's snapshot must be valid afterwards, and again after the commands that activate and
/// drop the slots. Returns whether the input was accepted.
pub fn pieces(input: &[u8]) -> bool {
    let SampleMove { id, pieces, .. } = &*SAMPLE_MOVE;
    let stage = MoveCommand::Stage(id.clone(), Bytes::copy_from_slice(input));
    let mut is_valid = false;
    for (before, _) in pieces {
        let mut store = restore([before.clone()]).expect("the sample is valid");
        let reply = apply(&mut store, stage.encode());
        if reply == (Reply::Import { changed: false }) {
            continue;
        }
        is_valid |= store.view().import_totals().failed == 0;
        check_snapshot(&store);
        apply(&mut store, MoveCommand::Activate(id.clone(), 1).encode());
        apply(&mut store, MoveCommand::Drop.encode());
        apply(&mut store, put("{a}1", Expiry::Never).encode());
        check_snapshot(&store);
    }
    is_valid
}

impl SampleMove {
    /// The source and the destination in all their states.
    pub fn stores(&self) -> impl Iterator<Item = SharedStore> {
        let destinations = self.pieces.iter().map(|(before, _)| before).chain([&self.ready]);
        let snapshots = self.sources.iter().chain(destinations);
        snapshots.map(|bytes| restore([bytes.clone()]).expect("the sample is valid"))
    }
}

pub fn apply(store: &mut SharedStore, command: Bytes) -> Reply {
    store.apply(LogPosition::new(Index(1), Term(1)), &command)
}

fn put(key: &'static str, expiry: Expiry) -> Command {
    let (key, value) = (Bytes::from(key), Bytes::from_static(b"value"));
    let then = vec![Operation::Put { key: key.clone(), value }, Operation::Expire { key, expiry }];
    Command { then, ..Command::default() }
}

fn sample_move() -> SampleMove {
    let [from, to] = ["one", "two"].map(|name| MemberId::new(name).expect("a valid name"));
    let member = |id: &MemberId| Member::new(id.clone(), Vec::new());
    let slots = SlotBits::new(4).expect("a valid number of slots");
    let mut map = ShardMap::with_members("kv", slots, 0, vec![member(&from)]).expect("a valid map");
    for change in [Change::Add(member(&to)), Change::Drain(from.clone())] {
        map.start_plan(&map.plan(change).expect("a valid change")).expect("a current plan");
    }
    let [mut source, mut destination] = [&from, &to].map(|name| {
        let mut store = SharedStore::new();
        apply(&mut store, SetMap { cluster: name.clone(), text: map.to_json().into() }.encode());
        store
    });
    apply(&mut source, LeaseCommand::Grant { id: 7, ttl_ms: 60_000, key: "{a}".into() }.encode());
    apply(&mut source, put("{a}1", Expiry::WithLease { id: 7 }).encode());
    apply(&mut source, put("b", Expiry::After { ttl_ms: 60_000 }).encode());

    let (id, slots) = (MoveId { from, to, number: 1 }, Vec::from_iter(slots.all()));
    let export = |source: &mut SharedStore, step| {
        let reply = apply(source, MoveCommand::Export(id.clone(), step).encode());
        (reply, snapshot_bytes(source))
    };
    let copy_piece = |source: &SharedStore, destination: &mut SharedStore| {
        let (before, from) =
            (snapshot_bytes(destination), destination.view().import_progress().next);
        let request = ShardRequest::Piece { id: id.clone(), from, bytes_max: 4096 };
        let Ok(ShardAnswer::Piece(piece)) = request.read(&source.view()) else {
            panic!("the export is open")
        };
        apply(destination, MoveCommand::Stage(id.clone(), piece.clone()).encode());
        (before, piece)
    };
    apply(&mut destination, MoveCommand::Import(id.clone(), slots.clone()).encode());
    export(&mut source, ExportStep::Begin { slots, epoch: map.epoch() });
    let keys = copy_piece(&source, &mut destination);
    // The first three bytes give the write the retry key "r".
    apply(&mut source, [&b"\x06\x01r"[..], &put("c", Expiry::Never).encode()].concat().into());
    let exporting = snapshot_bytes(&source);
    let changes = copy_piece(&source, &mut destination);
    let (_, frozen) = export(&mut source, ExportStep::Freeze);
    let last = copy_piece(&source, &mut destination);
    let (reply, released) = export(&mut source, ExportStep::Release);
    assert!(matches!(reply, Reply::Export(Some(ExportState::Released { .. }))), "{reply:?}");
    let (sources, ready) = ([exporting, frozen, released], snapshot_bytes(&destination));
    SampleMove { id, sources, pieces: [keys, changes, last], ready }
}
