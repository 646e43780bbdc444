//! Finds out whether a damaged value belongs to a key. If only the history or a saved answer has it, an
//! operator has nothing left to do.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::node::KvNode;
use crate::node::ticks::next_tick;
use crate::spawn;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A search visits all keys, so the pause after it is this many times as long.
const PAUSE_FACTOR: u32 = 20;

pub async fn run(node: Arc<KvNode>) {
    let Some(raft) = node.raft() else { return };
    while !node.is_stopping() {
        next_tick(CHECK_INTERVAL).await;
        let (started_at, chunk_count) = (Instant::now(), raft.store.values().stats().damaged);
        let mut key = None;
        if chunk_count != 0 {
            let Ok(view) = raft.whole_view() else { continue };
            let Ok(found) = spawn::blocking(move || view.first_damaged_key()).await else { return };
            key = found;
        }
        {
            let mut known = node.integrity();
            if let Some(key) = key.as_ref().filter(|_| known.damaged_key != key) {
                log::error!("the value of \"{}\" is damaged", key.escape_ascii());
            }
            known.damaged_key = key;
        }
        if chunk_count != 0 {
            tokio::time::sleep(started_at.elapsed() * PAUSE_FACTOR).await;
        }
    }
}
