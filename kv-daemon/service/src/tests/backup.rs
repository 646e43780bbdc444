//! Tests of backups: a restore returns all data, and any corruption is detected.

use super::*;
use crate::backup::{BackupEncoder, BackupInfo, VerifiedBackup, put_block, restore, verify};
use crate::store::Store;
use raft_core::types::{Index, LogPosition, Term};

fn backup_of(store: &Store) -> Vec<u8> {
    let last = LogPosition::new(Index(9), Term(2));
    let info = BackupInfo::new(store, "c1".to_owned(), 1_700_000_000, last);
    let mut encoder = BackupEncoder::new(store, info);
    std::iter::from_fn(|| encoder.next_piece()).flatten().collect()
}

#[test]
fn a_backup_has_the_whole_store() {
    let mut store = Store::default();
    for n in 0..3000 {
        store.apply(&encode_as_command(&put(&format!("k{n}"), &"v".repeat(n))));
    }
    let file = backup_of(&store);
    let (info, restored) = restore(&file[..]).unwrap();
    assert_eq!(restored.view(), store.without_history());
    assert_eq!((info.revision, info.keys, info.last_entry().index), (3001, 3000, Index(9)));
    let digest = restored.view().digest();
    assert_eq!(verify(&file[..]), Ok(VerifiedBackup { info, digest }));
    assert_eq!(file.len() % 512, 32, "etcdctl requires a length of 32 modulo 512");
}

#[test]
fn a_backup_of_a_level_that_cannot_be_restored_does_not_verify() {
    let format_at = |level| {
        verify(&backup_of(&Store { level, ..Store::default() })[..]).map(|it| it.info.format)
    };
    assert_eq!([format_at(0), format_at(1)], [Ok(3), Ok(4)]);
    let error = format_at(crate::store::level::LEVEL_MAX + 1).unwrap_err();
    assert!(error.to_string().contains("a newer program"), "{error}");
}

#[test]
fn every_flipped_bit_and_every_truncation_is_detected() {
    let mut store = Store::default();
    store.apply(&encode_as_command(&put("a", "1")));
    let file = backup_of(&store);
    for offset in 0..file.len() {
        for bit in 0..8 {
            let mut damaged = file.clone();
            damaged[offset] ^= 1 << bit;
            let error = verify(&damaged[..]).expect_err("a bit is flipped");
            assert!(error.offset <= offset as u64, "{offset}: {error}");
        }
        verify(&file[..offset]).expect_err("the file is truncated");
    }
    let error = verify(&[&file[..], b"x"].concat()[..]).unwrap_err();
    assert_eq!(error.offset, file.len() as u64);
}

#[test]
fn an_incomplete_snapshot_is_reported_at_its_end() {
    let store = Store::default();
    let info = BackupInfo::new(&store, "c1".to_owned(), 0, LogPosition::default());
    let mut file = BackupEncoder::new(&store, info).next_piece().unwrap().to_vec();
    let snapshot_end = file.len() as u64;
    // The end marker and the digest of an empty snapshot, both with correct checksums.
    put_block(&mut file, 0, &[]);
    put_block(&mut file, 0, &twox_hash::XxHash64::oneshot(0, &[]).to_le_bytes());
    verify(&file[..]).expect("all checksums are correct");
    let error = restore(&file[..]).map(drop).unwrap_err();
    assert_eq!(error.offset, snapshot_end, "{error}");
}
