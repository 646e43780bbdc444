//! A *move* transfers slots (groups of keys) from a source cluster to a destination cluster, in
//! *pieces* of data. This module has the fuzz target for those pieces, and a sample move that other
//! targets use too.

use std::sync::LazyLock;

use bytes::Bytes;
use carp::moves::{ExportState, MoveId};
use carp::{Change, ClusterName, Member, ShardMap, SlotBits};
use kv_api::keys::Expiry;
use kv_api::transaction::{Command, Operation};
use kv_service::sharding::{ShardAnswer, ShardRequest};
use kv_service::store::LeaseCommand;
use kv_service::store::command::{CommandEncoding, Reply};
use kv_service::store::moves::{ExportStep, MoveCommand};
use kv_service::store::ownership::SetMap;
use kv_service::store::shared::SharedStore;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, LogPosition, Term};

use super::files::{check_snapshot, restore, snapshot_bytes};

/// Snapshots of the source and the destination at each stage of a move of all slots. The moved data
/// consists of keys, leases, and one answer that the store has saved in case a client retries its
/// write.
pub struct SampleMove {
    pub id: MoveId,
    /// The source store at three stages: while it exports the slots, after it has frozen them
    /// (stopped writes to them), and after it has released them to the destination.
    pub source_snapshots: [Bytes; 3],
    /// Pairs of (destination store before a piece, that piece). The first piece has the keys, the
    /// second has later changes, and the third is the final piece.
    pub pieces: [(Bytes, Bytes); 3],
    /// The destination store after the final piece.
    pub final_destination_snapshot: Bytes,
}

pub static SAMPLE_MOVE: LazyLock<SampleMove> = LazyLock::new(sample_move);

/// Fuzzes the pieces of a move. The input replaces each piece of the sample move in turn. The
/// destination's snapshot must be valid afterwards, and again after the commands that activate and
/// drop the slots. Returns whether the input was accepted as a piece.
pub fn pieces(input: &[u8]) -> bool {
    let SampleMove { id, pieces, .. } = &*SAMPLE_MOVE;
    let import_command = MoveCommand::ImportPiece(id.clone(), Bytes::copy_from_slice(input));
    let mut is_accepted = false;
    for (snapshot_before, _) in pieces {
        let mut store = restore([snapshot_before.clone()]).expect("the sample is valid");
        let reply = apply(&mut store, import_command.encode());
        if reply == (Reply::ImportStep { changed: false }) {
            continue;
        }
        is_accepted |= store.view().import_totals().failed == 0;
        check_snapshot(&store);
        apply(&mut store, MoveCommand::ActivateImport(id.clone(), 1).encode());
        apply(&mut store, MoveCommand::DropKeys.encode());
        apply(&mut store, put_command("{a}1", Expiry::Never).encode());
        check_snapshot(&store);
    }
    is_accepted
}

impl SampleMove {
    /// The source and the destination in all their states.
    pub fn stores(&self) -> impl Iterator<Item = SharedStore> {
        let destinations = self
            .pieces
            .iter()
            .map(|(snapshot_before, _)| snapshot_before)
            .chain([&self.final_destination_snapshot]);
        let snapshots = self.source_snapshots.iter().chain(destinations);
        snapshots.map(|bytes| restore([bytes.clone()]).expect("the sample is valid"))
    }
}

pub fn apply(store: &mut SharedStore, command: Bytes) -> Reply {
    store.apply(LogPosition::new(Index(1), Term(1)), &command)
}

fn put_command(key: &'static str, expiry: Expiry) -> Command {
    let (key, value) = (Bytes::from(key), Bytes::from_static(b"value"));
    let then = vec![Operation::Put { key: key.clone(), value }, Operation::Expire { key, expiry }];
    Command { then, ..Command::default() }
}

fn sample_move() -> SampleMove {
    let [from, to] = ["one", "two"].map(|name| ClusterName::new(name).expect("a valid name"));
    let member = |id: &ClusterName| Member::new(id.clone(), Vec::new());
    let slot_bits = SlotBits::new(4).expect("a valid number of slots");
    let mut map =
        ShardMap::with_members("kv", slot_bits, 0, vec![member(&from)]).expect("a valid map");
    for change in [Change::Add(member(&to)), Change::Drain(from.clone())] {
        map.start_plan(&map.plan(change).expect("a valid change")).expect("a current plan");
    }
    let [mut source, mut destination] = [&from, &to].map(|name| {
        let mut store = SharedStore::new();
        apply(
            &mut store,
            SetMap { cluster: name.clone(), map_json: map.to_json().into() }.encode(),
        );
        store
    });
    apply(&mut source, LeaseCommand::Grant { id: 7, ttl_ms: 60_000, key: "{a}".into() }.encode());
    apply(&mut source, put_command("{a}1", Expiry::WithLease { id: 7 }).encode());
    apply(&mut source, put_command("b", Expiry::After { ttl_ms: 60_000 }).encode());

    let (id, slots) = (MoveId { from, to, number: 1 }, Vec::from_iter(slot_bits.all_slots()));
    let apply_export_step = |source: &mut SharedStore, step| {
        let reply = apply(source, MoveCommand::Export(id.clone(), step).encode());
        (reply, snapshot_bytes(source))
    };
    let copy_piece = |source: &SharedStore, destination: &mut SharedStore| {
        let (snapshot_before, next_position) =
            (snapshot_bytes(destination), destination.view().import_progress().next);
        let request = ShardRequest::Piece { id: id.clone(), from: next_position, bytes_max: 4096 };
        let Ok(ShardAnswer::Piece(piece)) = request.read(&source.view()) else {
            panic!("the export is open")
        };
        apply(destination, MoveCommand::ImportPiece(id.clone(), piece.clone()).encode());
        (snapshot_before, piece)
    };
    apply(&mut destination, MoveCommand::BeginImport(id.clone(), slots.clone()).encode());
    apply_export_step(&mut source, ExportStep::Begin { slots, epoch: map.epoch() });
    let keys_piece = copy_piece(&source, &mut destination);
    // The first three bytes give the write the idempotency key "r", which makes the
    // store keep the write's answer.
    apply(
        &mut source,
        [&b"\x06\x01r"[..], &put_command("c", Expiry::Never).encode()].concat().into(),
    );
    let exporting = snapshot_bytes(&source);
    let changes_piece = copy_piece(&source, &mut destination);
    let (_, frozen) = apply_export_step(&mut source, ExportStep::Freeze);
    let final_piece = copy_piece(&source, &mut destination);
    let (reply, released) = apply_export_step(&mut source, ExportStep::Release);
    assert!(matches!(reply, Reply::ExportStep(Some(ExportState::Released { .. }))), "{reply:?}");
    let (source_snapshots, final_destination_snapshot) =
        ([exporting, frozen, released], snapshot_bytes(&destination));
    SampleMove {
        id,
        source_snapshots,
        pieces: [keys_piece, changes_piece, final_piece],
        final_destination_snapshot,
    }
}
