//! Keeps a node in line with the rights of its store, and polls the other clusters for newer ones.
//! `kv_service::rights` has the rules.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kv_service::rights::PollTimer;
use raft_core::storage::disk::Disk;

use crate::node::KvNode;
use crate::node::access::rights::store_state;
use crate::node::ticks::next_tick;
use crate::spawn;
use crate::transport::PeerServer;

const INTERVAL: Duration = Duration::from_secs(1);
/// While clients wait.
const SHORT_INTERVAL: Duration = Duration::from_millis(25);
/// How often a leader looks whether a poll is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

pub async fn follow(node: Arc<KvNode>, disk: Arc<dyn Disk>, peer_server: PeerServer) {
    let Some(raft) = node.raft() else { return };
    let (state, mut recorded) = (&node.rights, None);
    while !node.is_stopping() {
        if state.is_unsure.load(Ordering::Relaxed)
            && !node.catch_up_with_leader(true, INTERVAL).await
        {
            tokio::time::sleep(SHORT_INTERVAL).await;
            continue;
        }
        let (version, is_on) = (node.rights().version(), node.has_rights_on());
        state.needs_certificates.store(is_on, Ordering::Relaxed);
        peer_server.refuse_peers(is_on && !node.has_certificates());
        if recorded != Some(is_on) {
            let (disk, store) = (Arc::clone(&disk), raft.store.clone());
            let Ok(stored) = spawn::blocking(move || store_state(&*disk, &store)).await else {
                return;
            };
            recorded = stored.is_ok().then_some(is_on).filter(|it| *it == node.has_rights_on());
            node.note_attempt(
                "record whether rights are on",
                stored.err().map(|it| it.to_string()),
            );
        }
        state.followed.send_replace(version);
        tokio::select! {
            () = next_tick(INTERVAL) => {}
            () = state.changed.notified() => {}
        }
    }
}

pub async fn spread(node: Arc<KvNode>) {
    let Some(raft) = node.raft() else { return };
    let mut timer = PollTimer::default();
    while !node.is_stopping() {
        next_tick(CHECK_INTERVAL).await;
        if raft.handle.status().is_leader() && timer.begins_poll(raft.handle.now(), &raft.store) {
            node.poll_rights(usize::MAX, INTERVAL).await;
        }
    }
}
