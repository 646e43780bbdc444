//! New clusters from a backup, and from the directories of a lost one.

use kv_service::backup::{BackupEncoder, BackupInfo, restore_into};
use kv_service::store::files::Layout;
use kv_service::store::shared::SharedStore;
use raft_core::internal::trust::DISTRUSTED_FILE;
use raft_core::internal::{Sources, set_replaced_dir};
use raft_core::node::{
    Node, RecoverError, StoppedNode, create_recovered_node, form_with_state, packs_for_new_cluster,
};
use raft_core::storage::meta::META_FILE;
use raft_core::storage::simulated_disk::OpKind;
use raft_core::typed::{Typed, TypedState};
use raft_core::types::{Index, LogPosition, Term};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{
    Checked, Directory, Keys, NAME, OPTIONS, contents, expect_failure, membership,
    plain_and_encrypted, text,
};

/// The entry after which the log of a restored cluster begins.
pub(super) const LAST: LogPosition = LogPosition { index: Index(50), term: Term(5) };

#[derive(Default, Serialize, Deserialize)]
struct Register<T>(T);

impl<T: Serialize + DeserializeOwned + Send + 'static> TypedState for Register<T> {
    type Command = T;
    type Reply = ();

    fn apply(&mut self, value: T) {
        self.0 = value;
    }
}

#[test]
fn a_recovery_takes_a_damaged_value_from_another_directory() -> Checked {
    plain_and_encrypted(|dir, keys| {
        (1..=4).try_for_each(|byte| {
            let (good, damaged) = good_and_damaged(dir, keys, byte)?;
            recover(&damaged, &good, keys)
        })
    })
}

/// Each old directory lacks a value that the other has.
#[test]
fn a_crash_at_any_step_of_node_recover_leaves_all_keys_or_no_cluster() -> Checked {
    plain_and_encrypted(|dir, keys| {
        let (first, second) = good_and_damaged(dir, keys, 1)?;
        first.rot(2)?;
        let old = [first.open().map_err(text)?, second.open().map_err(text)?];
        let op_counts = || [&first, &second].map(|it| it.disk.op_count());
        let (op_counts_before, mut refused_count) = (op_counts(), 0);
        for step in 0..1000 {
            let new = Directory { secret: dir.secret, ..Directory::default() }.copy();
            let disk = new.open().map_err(text)?;
            new.disk.stop_after_ops(Some(step));
            let result = Node::recover_on(&old, disk, SharedStore::new());
            ensure!(op_counts() == op_counts_before, "an old directory was changed");
            if let Ok(report) = result {
                ensure!(report.lost_values.is_empty() && 0 < refused_count, "{report:?}");
                return new.expect(keys);
            }
            ensure!(new.disk.has_stopped(), "a recovery fails by itself: {result:?}");
            // The unsynced changes are lost, survive in turn, or all survive.
            for pattern in [[false, false], [false, true], [true, false], [true, true]] {
                let mut survives = pattern.into_iter().cycle();
                let disk = new.disk.crash_image(|_| survives.next() == Some(true));
                let image = Directory { disk, ..new.copy() };
                match image.copy().lock().map(|it| it.meta().cluster) {
                    Ok(Some(_)) => image.expect(keys)?,
                    Ok(None) => ensure!(image.paths_with("/").is_empty(), "{step} passes for new"),
                    Err(_) => refused_count += 1,
                }
            }
        }
        Err("a recovery does not end".to_owned())
    })
}

#[test]
fn a_recovery_finds_values_that_only_the_log_has() -> Checked {
    plain_and_encrypted(|dir, keys| {
        dir.delete("values/");
        let (node, mut state) = (dir.stopped()?, SharedStore::new());
        node.restore(&mut state).map_err(text)?;
        Sources::of([&node]).map_err(text)?.replace_damaged_values(&state);
        ensure!(contents(&state)? == keys, "a recovery takes other values from the log");
        Ok(())
    })
}

#[test]
fn a_node_finds_a_damaged_value_in_the_packs_or_the_log_of_the_directory_that_it_replaces()
-> Checked {
    plain_and_encrypted(|dir, keys| {
        for byte in 1..=4 {
            let ((good, damaged), only_log) = (good_and_damaged(dir, keys, byte)?, dir.copy());
            only_log.delete("values/");
            for replaced in [good, only_log] {
                let mut node = damaged.copy().start()?;
                set_replaced_dir(node.replica.state().values(), replaced.open().map_err(text)?);
                node.await_keys(keys)?;
            }
        }
        Ok(())
    })
}

/// Two directories from a backup of `original`. In the second, the value of this byte is damaged.
fn good_and_damaged(
    original: &Directory,
    keys: &Keys,
    byte: u8,
) -> Checked<(Directory, Directory)> {
    let (source, mut state) = (original.copy(), SharedStore::new());
    source.stopped()?.restore(&mut state).map_err(text)?;
    let good = Directory::restored(&state, original.secret)?;
    good.expect(keys)?;
    let damaged = good.copy();
    damaged.rot(byte).map(|()| (good, damaged))
}

/// The new node has random ids, on which nothing here depends.
fn recover(damaged: &Directory, good: &Directory, keys: &Keys) -> Checked {
    damaged.delete(META_FILE);
    let (nodes, mut state) = ([damaged.stopped()?, good.stopped()?], SharedStore::new());
    ensure!(nodes[0].meta().name == NAME, "a node without META is {:?}", nodes[0].meta());
    let sources = Sources::of(&nodes[..1]).map_err(text)?;
    ensure_matches!("judging the only directory", sources.exclusions()[..], [None]);
    let remains = sources.remains(false).map_err(text)?;
    let summary = remains.summary();
    remains.restore(&mut state, |_, _| String::new()).map_err(text)?;
    expect_failure(contents(&state), "DamagedValue")?;
    Sources::of(&nodes).map_err(text)?.replace_damaged_values(&state);
    let new = Directory::default();
    let disk = new.open().map_err(text)?;
    let meta = create_recovered_node(&disk, &nodes[0], &summary, &state, &OPTIONS);
    ensure_matches!("a recovery", meta, Ok(it) if it.cluster != Some(nodes[0].cluster()));

    good.disk.put_file(DISTRUSTED_FILE, b"it is an old copy");
    good.disk.fail_nth(OpKind::Read, 1);
    // An encrypted file can do without its first read.
    let result = Sources::of(&nodes).map(|it| it.exclusions()[1]);
    match good.secret {
        None => expect_failure(result, "Read failed")?,
        Some(_) => ensure_matches!("a failed read of a mark", result, Ok(Some(_))),
    }
    new.expect(keys)
}

#[test]
fn other_types_are_refused_unless_their_record_is_lost() -> Checked {
    let (dir, state) = (Directory::default(), Typed::new(Register(7_u64)));
    form_with_state(&mut dir.lock().map_err(text)?, &membership(), LAST, &state, &OPTIONS)
        .map_err(text)?;
    let (node, mut same) = (dir.stopped()?, Typed::new(Register(0_u64)));
    node.restore(&mut same).map_err(text)?;
    ensure_matches!("a recovery of 7", same.0, 7);
    let as_signed = || node.restore(&mut Typed::new(Register(0_i64)));
    ensure_matches!("a recovery with other types", as_signed(), Err(RecoverError::Restore(_)));
    let record = dir.disk.contents("TYPES").ok_or("the types are not recorded")?;
    for bit in 0..8 * record.len() as u64 {
        dir.disk.flip_bit("TYPES", bit);
        ensure_matches!(format!("a flip of bit {bit} of TYPES"), as_signed(), Ok(_));
        dir.disk.put_file("TYPES", &record);
    }
    dir.disk.set_unreadable_pages("TYPES", [0]);
    ensure_matches!("a recovery with unreadable TYPES", as_signed(), Ok(_));
    dir.delete("TYPES");
    ensure_matches!("a recovery without TYPES", as_signed(), Ok(_));
    Ok(())
}

impl Directory {
    /// A new cluster from a backup of `store`. Its values are only in packs.
    pub(super) fn restored(store: &SharedStore, secret: Option<[u8; 32]>) -> Checked<Directory> {
        let mut encoder = backup_of(store);
        let file = Vec::from_iter(std::iter::from_fn(|| encoder.next_piece())).concat();
        let (new, mut state) = (Directory { secret, ..Directory::default() }, SharedStore::new());
        let mut dir = new.lock().map_err(text)?;
        state.values().set_pack_bytes(30_000);
        let packs =
            packs_for_new_cluster(&dir, &membership(), state.values(), &OPTIONS).map_err(text)?;
        let spill = || packs.spill().map_err(text);
        restore_into(&mut state, &file[..], Some(Layout::STANDARD), spill).map_err(text)?;
        form_with_state(&mut dir, &membership(), LAST, &state, &OPTIONS).map_err(text)?;
        Ok(new)
    }

    pub(super) fn stopped(&self) -> Checked<StoppedNode> {
        StoppedNode::open_damaged(self.open().map_err(text)?).map_err(text)
    }
}

pub(super) fn backup_of(store: &SharedStore) -> BackupEncoder {
    BackupEncoder::new(&store.view(), BackupInfo::new(&store.view(), NAME.into(), 0, LAST))
}
