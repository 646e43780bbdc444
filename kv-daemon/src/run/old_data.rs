//! Holds back a node whose directory is below the floor, before it changes anything there. The rules are in
//! [`kv_service::admin::rise`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kv_service::admin::rise::{Answer, Answers, check_start, is_old_data, may_stand};
use raft_core::internal::bootstrap::NodeState;
use raft_core::membership::Membership;
use raft_core::storage::Storage;
use raft_core::storage::meta::DataDir;

use super::exit::ExitCause;
use super::node_task::NodeTask;
use super::run_blocking;
use crate::node::admin::upgrade::ask_node;
use crate::transport::discovery::fetch_hello;

const ASK_INTERVAL: Duration = Duration::from_millis(200);

impl NodeTask {
    /// Waits until this node may open its log. Returns whether it may stand for election then.
    pub(super) async fn wait_for_members(&self, dir: &DataDir) -> Result<bool, ExitCause> {
        let mark = dir.level_mark();
        if !is_old_data(mark.report()) {
            return Ok(true);
        }
        let (disk, meta) = (Arc::clone(dir.disk()), dir.meta().clone());
        // Damage is reported, or repaired, when the log is opened.
        let read = move || Storage::read(disk, &meta).ok()?.1.memberships().next().cloned();
        let membership = run_blocking(read).await?.unwrap_or_default();
        loop {
            let (answers, has_started) = self.ask_cluster(dir, &membership).await;
            // A leader that this node does not know may have prepared it.
            let has_started = has_started || !is_old_data(mark.report());
            let verdict = check_start(&membership, &answers, has_started);
            self.node.set_wait_for_members(verdict.clone().err());
            if verdict.is_ok() {
                return Ok(may_stand(&membership, &answers));
            }
            tokio::time::sleep(ASK_INTERVAL).await;
        }
    }

    /// Also asks the addresses of the flags, because members may have moved. Tells whether any node runs Raft.
    async fn ask_cluster(&self, dir: &DataDir, membership: &Membership) -> (Answers, bool) {
        let (node, deadlines) = (&*self.node, self.node.deadlines());
        let state = dir.meta().cluster.map(|cluster| NodeState::Formed { cluster });
        let others = || membership.members().filter(|(id, _)| *id != node.me.node_id);
        let of_flags = self.config.peers.iter().chain(&self.config.join).map(|it| &it.address);
        let addresses = BTreeSet::from_iter(others().map(|(_, it)| &it.address).chain(of_flags));
        let ask = async |address: &str| {
            let hello = fetch_hello(address, node.tls.between_nodes.as_deref(), deadlines).await?;
            if Some(hello.state) != state {
                return Err("a node of another cluster is at its address".to_owned());
            }
            let levels = ask_node(node, address, hello.identity.node_id, 0, deadlines).await?;
            Ok((hello, levels.answer()))
        };
        let results = join_all(Vec::from_iter(addresses.iter().map(|it| ask(it)))).await;
        let why_silent = |address: &String| {
            let result = addresses.iter().zip(&results).find(|it| *it.0 == address);
            let why = result.and_then(|it| it.1.as_ref().err().cloned());
            why.unwrap_or_else(|| "another node is at its address".to_owned())
        };
        let mut answers =
            Answers::from_iter(others().map(|(id, it)| (id, Err(why_silent(&it.address)))));
        let found = || results.iter().flatten();
        answers.extend(found().map(|(hello, answer)| (hello.identity.node_id, Ok(*answer))));
        let own = Answer { report: dir.level_mark().report(), is_older_release: false };
        answers.insert(node.me.node_id, Ok(own));
        (answers, found().any(|(hello, _)| !hello.known_nodes.is_empty()))
    }
}
