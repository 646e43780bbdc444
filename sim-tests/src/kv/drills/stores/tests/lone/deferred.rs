//! The state machine is called in jobs, as in the library, and commands cannot wait for room.

use kv_service::store::shared::SharedStore;
use raft_core::consensus::event::ProposalRefusal::{Busy, NoSpace};
use raft_core::internal::{STALL_TIMEOUT, Setup};

use super::{Checked, Directory, Node, restored, text};

#[test]
fn a_full_disk_is_busy_until_the_state_says_that_a_command_frees_nothing() -> Checked {
    let (dir, _) = &restored()?;
    dir.disk.resize(1 << 20);
    let mut node = start(dir)?;
    dir.disk.resize(0);
    for due in [Busy, NoSpace] {
        (0..5).try_for_each(|_| node.pass().map(drop)).map_err(text)?;
        let result = node.append_put(101, vec![101; 2000].into());
        ensure_matches!("a command on a full disk", result, Err(it) if *it == due);
    }
    Ok(())
}

#[test]
fn a_long_log_stops_growing_while_the_source_of_its_snapshot_hangs() -> Checked {
    let (dir, _) = &restored()?;
    let mut node = start(dir)?;
    node.finishes_snapshots = false;
    node.replica.set_source_busy_since(Some(node.now));
    node.fill_segment(10)?;
    node.put(101, "in time".into())?;
    node.now = node.now + STALL_TIMEOUT;
    ensure_matches!("a source that hangs", node.append_put(101, "late".into()), Err(Busy));
    node.replica.set_source_busy_since(None);
    node.put(101, "after".into())
}

fn start(dir: &Directory) -> Checked<Node> {
    let adjust = |setup: &mut Setup| {
        setup.defers_state_calls = true;
        (setup.config.snapshot_bytes, setup.config.uncommitted_bytes_max) = (30_000, 30_000);
    };
    let mut node = dir.load_with(SharedStore::new(), adjust).map_err(text)?;
    node.settle().map(|()| node)
}
