//! The disk is full, has a quota, or has ample room.

use std::time::Duration;

use kv_service::store::shared::SharedStore;
use raft_core::internal::Shortage;
use raft_core::storage::simulated_disk::OpKind;

use super::{Checked, Directory, Node, contents, expect_failure, restored, text};
use crate::disk::mounts::Quota;

const ROOM_BYTES: u64 = 64 << 20;

/// A start has no room to copy a torn log.
#[test]
fn a_torn_batch_is_erased_and_synced_before_another_takes_its_place() -> Checked {
    let (dir, keys) = &restored()?;
    let mut node = dir.start()?;
    node.idle()?;
    let path = &dir.paths_with(".log")[0];
    let log = || dir.disk.contents(path).unwrap_or_default();
    let before = log();
    node.append_put(101, vec![101; 12_000].into()).map_err(text)?;
    node.pass().map_err(text)?;
    drop(node);
    let sector = log().chunks(512).rposition(|it| it == [101; 512]).ok_or("nothing is written")?;
    dir.disk.overwrite(path, 512 * sector as u64, &[0; 512]);

    dir.disk.set_free_bytes(Some(0));
    let mut node = dir.load(SharedStore::new()).map_err(text)?;
    dir.disk.set_free_bytes(None);
    dir.disk.fail_nth(OpKind::Sync, 1);
    expect_failure(node.settle(), "Sync failed")?;
    ensure!(log() == before, "a batch is written over a torn one");
    dir.expect(keys)
}

/// With copy on write, a batch fits, but the zeroes ahead of it do not.
#[test]
fn a_batch_does_not_wait_for_room_for_zeroes() -> Checked {
    let (dir, keys) = &restored()?;
    dir.disk.enable_direct_io();
    dir.disk.enable_copy_on_write();
    let mut node = dir.load(SharedStore::new()).map_err(text)?;
    dir.disk.resize(16 << 10);
    node.run_until("it has tried to zero its log", |_, _| dir.disk.has_refused_overwrite())?;
    // A refused batch would be retried only after three passes.
    node.pass().map_err(text)?;
    let log = node.replica.raft().log();
    ensure!(log.committed() == log.last().index, "a batch waits for room that it does not need");
    dir.disk.resize(1 << 30);
    dir.expect(keys)
}

#[test]
fn a_snapshot_that_exceeds_a_quota_names_it_and_loses_nothing() -> Checked {
    let (original, _) = &restored()?;
    for (quota, cause) in [(Quota::Files, Shortage::FileQuota), (Quota::Bytes, Shortage::ByteQuota)]
    {
        let dir = original.copy();
        let mut node = dir.start()?;
        node.put(101, vec![101; 2000].into())?;
        dir.mounts.use_up(quota);
        ensure_matches!("a quota", node.take_snapshot(), Err(it) if it.contains(&cause.to_string()));
        dir.expect(&contents(node.replica.state())?)?;
    }
    Ok(())
}

#[test]
fn an_idle_node_measures_its_disk_rarely_only_with_its_reserve_and_ample_room() -> Checked {
    let (dir, _) = &restored()?;
    dir.disk.resize(4 << 30);
    let mut node = dir.start()?;
    for (free_bytes, sleeps) in [(4 << 30, false), (4 << 30, true), (1 << 29, false)] {
        dir.disk.resize(free_bytes);
        node.idle()?;
        let pause = node.log.deadline().since(node.now);
        ensure!(
            (Duration::from_secs(4) < pause) == sleeps,
            "a log with {free_bytes} free bytes sleeps for {pause:?}"
        );
        while let Some(job) = node.log.reserve_job() {
            job.run();
            node.idle()?;
        }
    }
    Ok(())
}

/// Returns a node whose log has not been able to grow for two seconds.
fn blocked(dir: &Directory, block: impl FnOnce()) -> Checked<Node> {
    dir.disk.resize(ROOM_BYTES);
    let mut node = dir.start()?;
    node.idle()?;
    node.append_put(101, vec![101; 300_000].into()).map_err(text)?;
    block();
    node.idle()?;
    let usage = node.log.space_gauge().usage();
    ensure!(usage.is_some_and(|it| it.report().is_full()), "the log has found room");
    Ok(node)
}

fn has_limit(node: &Node) -> bool {
    node.log.space_gauge().usage().is_some_and(|it| it.capacity_bytes() < it.free_bytes())
}

/// The disk is freed at each point between two measurements and two attempts.
#[test]
fn a_disk_that_is_freed_is_not_taken_for_one_with_a_hidden_limit() -> Checked {
    let (original, _) = &restored()?;
    for pass_count in 0..6 {
        let dir = original.copy();
        let mut node = blocked(&dir, || dir.disk.resize(0))?;
        (0..pass_count).try_for_each(|_| node.pass().map(drop)).map_err(text)?;
        dir.disk.resize(ROOM_BYTES);
        for _ in 0..10 {
            node.pass().map_err(text)?;
            ensure!(!has_limit(&node), "a limit is assumed, {pass_count} passes later");
        }
        node.put(102, "fits".into())?;
    }
    Ok(())
}

#[test]
fn a_disk_that_refuses_although_it_reports_room_has_a_hidden_limit() -> Checked {
    let (dir, _) = &restored()?;
    let node = blocked(dir, || dir.mounts.use_up(Quota::Bytes))?;
    ensure!(has_limit(&node), "the reported room is trusted");
    Ok(())
}
