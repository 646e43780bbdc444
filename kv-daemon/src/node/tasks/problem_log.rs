//! Writes to the log when a [problem](crate::node::observe::problems) begins, and when it ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::node::KvNode;
use crate::node::access::client::without_prefix;
use crate::node::observe::problems::{self, Code};
use crate::node::ticks::next_tick;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A check fails for a moment at every start and election, which has its own lines.
const ROUNDS_FOR_CHECKS: u32 = 10;

/// A problem that lasts is logged again after this many rounds, since its details change.
const ROUNDS_PER_REPEAT: u32 = 3600;

pub async fn run(node: Arc<KvNode>) {
    // For each code, its number of entries and the round in which it is logged: how many rounds it has lasted.
    let mut rounds = BTreeMap::<(Code, usize, u32), u32>::new();
    while !node.is_stopping() {
        let (list, mut before) = (problems::list_for_admins(&node), std::mem::take(&mut rounds));
        for group in list.chunk_by(|a, b| a.code == b.code) {
            let first_round =
                if group.iter().all(|it| it.fails_check) { ROUNDS_FOR_CHECKS } else { 1 };
            let (code, key) = (group[0].code, (group[0].code, group.len(), first_round));
            let count = before.remove(&key).unwrap_or(0) + 1;
            if count % ROUNDS_PER_REPEAT == first_round {
                let hides_prefix = code == Code::PrefixQuota && node.load.hides_keys;
                let show = if hides_prefix { without_prefix } else { str::to_owned };
                group
                    .iter()
                    .for_each(|it| log::warn!("{}: {}", code.name(), show(&it.to_string())));
            }
            rounds.insert(key, count);
        }
        for ((code, _, first_round), count) in before {
            if first_round <= count && list.iter().all(|it| it.code != code) {
                log::info!("{}: this has ended", code.name());
            }
        }
        next_tick(CHECK_INTERVAL).await;
    }
}
