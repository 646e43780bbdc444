//! Fuzz targets for values in files: the store's commands, packs, the manifests of snapshots, and
//! the messages that carry values.

use bytes::Bytes;
use kv_api::transaction::{Command, Operation};
use kv_service::store::command::CommandEncoding;
use kv_service::store::files::{FILES_LEVEL, FileCommand, Layout};
use kv_service::store::shared::SharedStore;
use kv_service::upload::Proposal;
use raft_core::internal::ManifestDecoder;
use raft_core::internal::packs::Packs;
use raft_core::state_machine::StateMachine;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::values::{ValueId, ValueMessage, ValueStore};

use super::files::{OWNER, check_snapshot};
use super::moves::apply;

pub const LAYOUT: Layout = Layout { threshold_bytes: 2, chunk_bytes: 4 };
pub const PACK_PATH: &str = "values/0000000001.pack";

/// A store before it uses files, and one that has a value to convert, upload 1 with two chunks, and
/// references in its keys, its history and a saved answer.
pub fn sample_stores() -> [SharedStore; 2] {
    let put = |key: &'static str, value: &'static str| {
        let put = Operation::Put { key: key.into(), value: value.into() };
        Command { then: vec![Operation::Get(key.into()), put], ..Command::default() }.encode()
    };
    let commands = [
        SharedStore::new().cluster_level_command(FILES_LEVEL).expect("the store has levels"),
        put("a", "unconverted"),
        FileCommand::Start(LAYOUT).encode(),
        put("b", "old value"),
        [&b"\x06\x01r"[..], &put("b", "new value")].concat().into(),
        FileCommand::Stage { upload: 1, first: 0, chunks: vec!["four".into(), "1".into()] }
            .encode(),
    ];
    [2, commands.len()].map(|count| {
        let mut store = SharedStore::new();
        commands[..count].iter().for_each(|command| drop(apply(&mut store, command.clone())));
        store
    })
}

/// A command leaves a store valid, and with all the values that it names.
pub fn file_commands(input: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(input);
    let Some(Ok(command)) = FileCommand::decode(&bytes) else { return false };
    assert_eq!(FileCommand::decode(&command.encode()), Some(Ok(command)));
    for mut store in sample_stores() {
        if let Ok(mut proposal) = Proposal::new(&bytes, &store.view(), 2) {
            assert!(matches!(FileCommand::decode(&proposal.next_entry(1)), Some(Ok(_))));
        }
        for command in [bytes.clone(), FileCommand::Convert.encode()] {
            apply(&mut store, command);
            check_snapshot(&store);
            assert!(store.view().value_ids().iter().all(|id| store.values().read(*id).is_ok()));
        }
    }
    true
}

/// A pack gives no value that differs from its id. It is read as it is, and with a correct checksum
/// of its index.
pub fn pack(input: &[u8]) -> bool {
    let Some((rest, &[a, b, c, d, ..])) = input.split_last_chunk::<8>() else {
        return read_pack(input, &[]);
    };
    let index_bytes = (u32::from_le_bytes([a, b, c, d]) as usize).saturating_mul(ValueId::BYTES);
    let (index_start, crc_start) = (rest.len().saturating_sub(index_bytes), input.len() - 4);
    let crc = crc32fast::hash(&input[index_start..crc_start]).to_le_bytes();
    let ids = &rest[index_start..];
    read_pack(input, ids) | read_pack(&[&input[..crc_start], &crc].concat(), ids)
}

fn read_pack(file: &[u8], ids: &[u8]) -> bool {
    let (disk, store) = (SimulatedDisk::default(), ValueStore::default());
    disk.put_file(PACK_PATH, file);
    let Ok(_opened) = Packs::open(disk.start_process(), OWNER, &store) else { return false };
    let values = ValueId::list(ids).filter_map(|id| Some((id, store.read_once(id).ok()?)));
    0 < values.inspect(|(id, value)| assert_eq!(ValueId::of(value), *id)).count()
}

/// The ids at the head of a snapshot do not depend on how its body is cut, or on repeated chunks.
pub fn manifest(input: &[u8]) -> bool {
    let from_whole = ManifestDecoder::default().feed(0, input);
    let (mut decoder, mut from_chunks) = (ManifestDecoder::default(), Vec::new());
    for (offset, chunk) in (0..).step_by(7).zip(input.chunks(7)) {
        from_chunks.extend(decoder.feed(offset, chunk));
        from_chunks.extend(decoder.feed(offset, chunk));
    }
    assert_eq!(from_chunks, from_whole);
    !from_whole.is_empty()
}

/// A request for values, or its answer, has exactly one encoding.
pub fn value_messages(input: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(input);
    let Ok(message) = ValueMessage::decode(&bytes) else { return false };
    assert_eq!(message.encode().side().map(|it| &it.0), Some(&bytes));
    true
}
