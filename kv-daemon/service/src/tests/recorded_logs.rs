//! Replays a recorded log for each level, so that no change to `apply` or to the snapshot goes
//! unnoticed. Such a change needs a new level: a recorded digest never changes.
//!
//! The file `recorded_logs/level-N.txt` has a line for each entry: the digest of the store after the
//! entry, the name of the store, the index, and the command in hex. All entries have term 1. The
//! digests of level 0 come from release 21019b6f.

use std::collections::BTreeMap;

use raft_core::state_machine::StateMachine;

use super::snapshot::{collect_pieces, position_at, restore};
use super::*;
use crate::store::level::LEVEL_MAX;
use crate::store::shared::SharedStore;

/// Stands for a digest that is not recorded yet.
const NO_DIGEST: &str = "?";

/// The log of each level.
const RECORDINGS: &[&str] = &[
    include_str!("recorded_logs/level-0.txt"),
    include_str!("recorded_logs/level-1.txt"),
    include_str!("recorded_logs/level-2.txt"),
    include_str!("recorded_logs/level-3.txt"),
    include_str!("recorded_logs/level-4.txt"),
    include_str!("recorded_logs/level-5.txt"),
    include_str!("recorded_logs/level-6.txt"),
    include_str!("recorded_logs/level-7.txt"),
    include_str!("recorded_logs/level-8.txt"),
    include_str!("recorded_logs/level-9.txt"),
    include_str!("recorded_logs/level-10.txt"),
    include_str!("recorded_logs/level-11.txt"),
];

fn recording_of(level: u32) -> &'static str {
    RECORDINGS.get(level as usize).unwrap_or_else(|| {
        panic!(
            "level {level} has no recorded log. Copy the log of the level before, add the copy to \
             RECORDINGS, let its raise commands name the new level, add commands that show what the \
             level changes, and replace each digest by {NO_DIGEST}. This test then prints the file."
        )
    })
}

fn decode_hex(hex: &str) -> Bytes {
    let byte = |offset| u8::from_str_radix(&hex[offset..offset + 2], 16).unwrap();
    (0..hex.len()).step_by(2).map(byte).collect()
}

/// Replays the log of `level` with a program that supports `level_max`, and compares all digests.
/// After each line that `restores_after` selects, a new store continues from a snapshot.
fn replay(level: u32, level_max: u32, restores_after: impl Fn(usize) -> bool) {
    let recording = recording_of(level);
    let new_store = || SharedStore::up_to_level(level_max);
    let (mut stores, mut completed) = (BTreeMap::new(), String::new());
    for (number, line) in (1..).zip(recording.lines()) {
        if line.starts_with('#') {
            completed += &format!("{line}\n");
            continue;
        }
        let place = format!("level {level}, line {number}, program with level {level_max}");
        let [recorded, name, index, command] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{place}: an entry has four fields");
        };
        let store = stores.entry(name).or_insert_with(new_store);
        store.apply(position_at(index.parse().unwrap()), &decode_hex(command));
        assert_eq!(store.failure(), None, "{place}");
        if restores_after(number) {
            let pieces = collect_pieces(store.snapshot());
            *store = new_store();
            assert_eq!(restore(store, &pieces), Ok(()), "{place}");
        }
        let digest = format!("{:016x}", store.view().digest());
        assert!(
            recorded == digest || recorded == NO_DIGEST,
            "{place}: the digest is {digest}, not {recorded}. Replicas with an earlier program \
             would diverge: keep the old behaviour at this level, and give the change a new one."
        );
        completed += &format!("{digest} {name} {index} {command}\n");
    }
    assert!(completed.lines().eq(recording.lines()), "save this as level {level}:\n{completed}");
    let levels = Vec::from_iter(stores.values().map(SharedStore::cluster_level));
    assert!(2 <= levels.len(), "a move has two sides");
    assert_eq!(levels, vec![level; levels.len()], "every store must reach the level");
}

#[test]
fn every_program_computes_the_recorded_digests_of_its_levels() {
    for level in 0..=LEVEL_MAX {
        (level..=LEVEL_MAX).for_each(|level_max| replay(level, level_max, |_| false));
    }
}

#[test]
fn restored_stores_continue_with_the_recorded_digests() {
    for level in 0..=LEVEL_MAX {
        for interval in [1, 7] {
            replay(level, LEVEL_MAX, |number| number.is_multiple_of(interval));
        }
    }
}
