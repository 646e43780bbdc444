//! Lets the default quotas follow the memory and the disk, which can change under a running node, and
//! notices if the node may no longer write to its folders.

use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;
use crate::node::KvNode;
use crate::node::ticks::next_tick;
use crate::spawn;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub async fn run(node: Arc<KvNode>, config: Config) {
    let config = Arc::new(config);
    while !node.is_stopping() {
        next_tick(CHECK_INTERVAL).await;
        let config = Arc::clone(&config);
        let measure = move || (config.shares(), config.unwritable_folder());
        let Ok((shares, unwritable)) = spawn::blocking(measure).await else { return };
        node.note_attempt("write to its data directory", unwritable);
        let old = node.current_shares();
        node.set_shares(shares);
        for (flag, old, new) in [
            ("--quota", Some(old.store), Some(shares.store)),
            ("--disk-quota", old.disk, shares.disk),
        ] {
            // The size of some file systems changes a little all the time.
            if let Some((_, new)) = old.zip(new).filter(|(old, new)| old / 20 < old.abs_diff(*new))
            {
                log::info!(
                    "the machine has changed, and the default of {flag} is now {} MiB",
                    new >> 20
                );
            }
        }
    }
}
