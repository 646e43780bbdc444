//! Files change while a pack is made, and packs are unreadable for a while.

use std::sync::mpsc;

use kv_service::store::shared::SharedStore;
use raft_core::internal::SnapshotWriter;
use raft_core::state_machine::StateMachine;

use super::{Checked, Node, contents, expect_failure, membership, restored, text};

/// A snapshot's thread stalls just after it has linked a segment, until the log has removed that segment.
#[test]
fn the_link_to_a_removed_segment_is_given_up() -> Checked {
    let (dir, _) = &restored()?;
    let mut node = dir.start()?;
    node.fill_segment(10)?;
    let (keys, mut writer) = (contents(node.replica.state())?, node.begin_snapshot()?);
    let (sender, receiver) = mpsc::channel();
    dir.mounts.after_next_link(move || _ = sender.send(node.shorten_log().map(|()| node)));
    writer.pack_next_values().map_err(text)?;
    let _node = receiver.try_recv().map_err(|_| "no segment is linked")??;
    ensure_matches!("linking a removed segment", dir.paths_with(".segment")[..], []);
    dir.expect(&keys)
}

#[test]
fn a_file_that_takes_the_name_of_an_unfinished_pack_stays() -> Checked {
    let (dir, _) = &restored()?;
    let mut node = dir.start()?;
    node.put(101, vec![101; 2000].into())?;
    let mut writer = node.begin_snapshot()?;
    writer.pack_next_values().map_err(text)?;
    let unfinished = dir.paths_with(".pack.tmp").pop().ok_or("no pack is being written")?;
    let path = unfinished.trim_end_matches(".tmp");
    dir.disk.put_file(path, b"put back");
    expect_failure(writer.pack_next_values(), "AlreadyExists")?;
    drop(writer);
    node.take_snapshot()?;
    let files = [path, &unfinished].map(|it| dir.disk.contents(it));
    ensure_matches!("giving up a pack", files, [Some(it), None] if it == b"put back");
    dir.expect(&contents(node.replica.state())?)
}

/// Four values are lost at the start, and each fills a pack.
#[test]
fn a_search_brings_only_two_packs_into_memory() -> Checked {
    let (dir, keys) = &restored()?;
    let packs = dir.paths_with(".pack");
    packs.iter().for_each(|it| dir.disk.set_unreadable_pages(it, 0..32));
    let mut node = dir.load(SharedStore::new()).map_err(text)?;
    packs.iter().for_each(|it| dir.disk.set_unreadable_pages(it, []));
    let values = node.replica.state().values().clone();
    values.set_pack_bytes(19_000);
    node.run_until("it has found a value", |_, _| 0 < values.stats().unpacked_bytes)?;
    ensure_matches!("one search", values.stats().unpacked_bytes, 38_000..41_000);
    node.await_keys(keys)
}

impl Node {
    /// A snapshot of which the replica knows nothing, before its values are packed.
    fn begin_snapshot(&self) -> Checked<SnapshotWriter> {
        let position = self.replica.raft().log().last();
        let mut writer = self.snapshots.new_writer(position, &membership()).map_err(text)?;
        writer.name_values(self.replica.state().snapshot().value_ids()).map_err(text)?;
        Ok(writer)
    }
}
