//! Starts the Raft node and the background tasks.

use std::sync::{Arc, PoisonError};

use futures_util::FutureExt;
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_service::sharding::serving::Event;
use kv_service::store::legacy::MapState;
use kv_service::store::shared::SharedStore;
use raft_core::internal::{
    begin_aside, begin_empty, call_state_in_passes, set_replaced_dir, trust,
};
use raft_core::node as raft;
use raft_core::node::{Node, NodeEvent, NodeOptions, OpenedNode};
use raft_core::storage::StorageOptions;
use raft_core::storage::meta::DataDir;

use super::damaged_dir::open_kept_dir;
use super::data_dir::load_cluster;
use super::exit::{Exit, ExitCause, node_failure_exit, open_error_exit, storage_error_exit};
use super::{DamagedDir, SharedRaftNode, moved_dir, origin, repair, run_blocking};
use crate::config::Config;
use crate::config::data_dir_opener::DataDirOpener;
use crate::node::admin::join;
use crate::node::standing::legacy;
use crate::node::tasks::rise::{self, Founder};
use crate::node::tasks::{
    compare, damaged_keys, disk_reports, import, joining, map_sync, membership, peer_settings,
    rights, serving, stuck_moves, upkeep,
};
use crate::node::{ForwardedRequests, KvNode, RunningRaft};
use crate::spawn;
use crate::telemetry::log_lines::node_names;
use crate::transport::levels::Program;
use crate::transport::{PeerServer, PeerThreads, Peers, PeersConfig};

/// The task that starts the Raft node after the server has started to listen, and then waits until
/// the Raft node fails.
pub struct NodeTask {
    pub config: Config,
    /// The damaged data directory that this node replaces, if any.
    pub damaged_dir: Option<DamagedDir>,
    pub dir_opener: DataDirOpener,
    pub node: Arc<KvNode>,
    pub peer_server: PeerServer,
    pub raft_node: SharedRaftNode,
    pub peer_threads: PeerThreads,
}

impl NodeTask {
    /// Forms a cluster if the data directory is new, starts the Raft node, and returns when that
    /// node fails. The result is `Ok` for a failure of the running node, and `Err` for any other
    /// error. The caller stops the server in both cases.
    pub async fn run(mut self, mut dir: DataDir) -> Result<ExitCause, ExitCause> {
        if let Some(damaged) = &self.damaged_dir {
            self.node.integrity().replaced = Some(damaged.damage().to_owned());
            damaged.disk().into_iter().for_each(|disk| self.offer_copies(disk));
        }
        let (mut founder, had_cluster) = (None, dir.meta().cluster.is_some());
        if !had_cluster {
            // Before any founder can count on it.
            let mark = dir.level_mark().clone();
            run_blocking(move || mark.prepare(LEVEL_FLOOR))
                .await?
                .map_err(|it| storage_error_exit(&it))?;
            let decision = self.find_cluster(&dir).await?;
            founder = Founder::of(&decision);
            dir = self.bootstrap(dir, decision).await?;
        }
        if let Some(damaged) = self.damaged_dir.take() {
            dir = run_blocking(move || damaged.replace(dir)).await??;
            self.offer_levels(&dir);
        }
        let cluster = dir
            .meta()
            .cluster
            .ok_or_else(|| Exit::other("the data directory does not belong to a cluster"))?;
        load_cluster(&self.node, &dir)?;
        let may_stand = self.wait_for_members(&dir).await?;
        let disk = Arc::clone(dir.disk());
        self.offer_copies(Arc::clone(&disk));
        let program = Program::of_this_node(dir.level_mark(), self.config.flags.leader_priority);
        let (opened_node, origin_disk) = (self.read_log(dir).await?, Arc::clone(&disk));
        let (began_empty, mut opened_node) = run_blocking(move || {
            (origin::began_empty(&opened_node, cluster, &*origin_disk), opened_node)
        })
        .await?;
        let began_empty = began_empty.map_err(|error| storage_error_exit(&error))?;
        origin::check(&self.config, began_empty)?;
        if had_cluster && self.config.flags.restore.is_some() {
            let remark = "--restore is ignored, because this node already has data. Only if you mean to replace that \
                          data with the backup: stop all nodes, move their data directories away, and start them again";
            log::warn!("{remark}");
            self.node.surroundings().use_of_restore = Some(remark);
        }
        let shares = self.node.shares;
        opened_node.limit_log(shares.log);
        call_state_in_passes(&mut opened_node);
        begin_empty(&mut opened_node);
        if !may_stand {
            begin_aside(&mut opened_node);
        }
        opened_node.set_scrub_interval(self.config.flags.scrub_interval());

        let membership = opened_node.membership();
        node_names::register(membership.members().map(|(id, member)| (id, &*member.name)));
        let peers_config = PeersConfig {
            answer_timeout: self.config.flags.election_timeout,
            tls: self.node.tls.between_nodes.clone(),
            ..PeersConfig::new(self.node.me.node_id, cluster)
        };
        let peers = Peers::new(peers_config, self.peer_threads.clone());
        peers.set_program(program);
        peers.set_own_address(self.node.me.address.clone());
        if self.node.driver().is_fenced(self.node.now()) {
            peers.stop();
        }
        let store = SharedStore::new();
        store.pins().limit(shares.store, shares.pinned);
        store.values().set_cache_bytes(shares.values);
        if let Some(kept) = open_kept_dir(&self.config.data_dir, &self.dir_opener) {
            set_replaced_dir(store.values(), kept);
        }
        let (state_machine, transport) = (store.clone(), peers.transport());
        let start_result =
            run_blocking(move || Node::start(opened_node, state_machine, transport)).await?;
        let raft = start_result.map_err(|error| open_error_exit(&error))?;
        let handle = raft.handle();
        let mut events = handle.events();
        *self.raft_node.lock().unwrap_or_else(PoisonError::into_inner) = Some(raft);

        let (node, background) = (Arc::clone(&self.node), tokio::runtime::Handle::current());
        peers.attach(Arc::new(handle.clone()), Arc::new(ForwardedRequests { node, background }));
        self.peer_server.accept_peer_messages(peers.clone());
        handle.set_leader_priority(self.config.flags.leader_priority);
        self.node.set_raising_level(founder.is_some());
        let repair_timeout = self.node.deadlines_for_client().work;
        let raft = RunningRaft::new(cluster, handle.clone(), store, peers, shares, repair_timeout);
        self.node.set_raft(raft);
        let node = || Arc::clone(&self.node);
        let retention = self.config.retention();
        let peer_server = || self.peer_server.clone();
        for (task, work) in [
            ("follow the shard map", map_sync::run(node()).boxed()),
            ("import slots", import::run(node()).boxed()),
            ("watch moves of slots", stuck_moves::run(node()).boxed()),
            ("get the rights of other clusters", rights::spread(node()).boxed()),
            ("check its place in the shard map", serving::run(node(), Arc::clone(&disk)).boxed()),
        ] {
            self.node.spawn_watched(task, rise::after_floor(node(), work));
        }
        for (task, work) in [
            ("raise its level", rise::run(node(), founder).boxed()),
            ("name damaged keys", damaged_keys::run(node()).boxed()),
            ("end leases and compact", upkeep::run(node(), retention).boxed()),
            ("report its disk", disk_reports::run(node(), peer_server(), shares.history).boxed()),
            (
                "follow its members",
                membership::run(node(), peer_server(), Arc::clone(&disk)).boxed(),
            ),
            ("follow the rights", rights::follow(node(), Arc::clone(&disk), peer_server()).boxed()),
            ("compare settings", peer_settings::run(node(), Arc::clone(&disk)).boxed()),
        ] {
            self.node.spawn_watched(task, work);
        }
        spawn::task(joining::log_why_not_voter(Arc::clone(&self.node)));
        log::info!(
            "{} ({}) serves cluster {cluster}: {membership}",
            self.node.me.name,
            self.node.me.node_id
        );

        let failure = async {
            // The node may have failed before we subscribed to its events, so check its status too.
            if let Some(failure) = &handle.status().failure {
                return node_failure_exit(failure);
            }
            while let Some(event) = events.next().await {
                if let NodeEvent::Failed(failure) = event {
                    return node_failure_exit(&failure);
                }
            }
            std::future::pending().await
        };
        tokio::select! {
            exit = failure => {
                moved_dir::leave_note(&self.node, &self.config).await?;
                Ok(exit)
            }
            why = join::follow_flag(&self.node) => Ok(Exit::usage(why).into()),
            why = compare::until_outvoted(&self.node, &self.peer_server, self.config.flags.compare_interval()) => {
                let exit = storage_error_exit(&trust::error(&*disk, &why));
                self.node.refuse_new_requests();
                drop(handle.transfer_leadership(None));
                run_blocking(move || trust::distrust(&*disk, &why)).await?;
                // The others should see the difference too.
                tokio::time::sleep(2 * compare::POLL_INTERVAL).await;
                Ok(exit)
            }
        }
    }

    /// Lets other nodes ask for the levels of this directory, and prepare one.
    pub fn offer_levels(&self, dir: &DataDir) {
        dir.level_mark().limit(self.node.level_max);
        self.peer_server.set_level_mark(dir.level_mark().clone());
    }

    /// Reads the log, and warns if the log's membership disagrees with the flags.
    async fn read_log(&self, dir: DataDir) -> Result<OpenedNode, ExitCause> {
        let (options, disk) = (self.node_options(), Arc::clone(dir.disk()));
        let (node, peer_server, waiter) =
            (Arc::clone(&self.node), self.peer_server.clone(), Arc::new(()));
        let mut peers = repair::Peers { node, peer_server, waiter: Arc::downgrade(&waiter) };
        let opened =
            run_blocking(move || OpenedNode::read_or_repair(options, dir, &mut peers)).await?;
        self.node.integrity().repair = None;
        let opened = opened.map_err(|error| open_error_exit(&error))?;
        let (map_state, opened) =
            run_blocking(move || (legacy::map_state(&opened), opened)).await?;
        match map_state.map_err(|error| storage_error_exit(&error))? {
            MapState::SlotsArriving(count) => {
                let message = legacy::slots_arriving_message(count);
                return Err(Exit { code: 14, message }.into());
            }
            MapState::Settled | MapState::Unconfirmed | MapState::Dropped => {}
        }
        let (is_old, mut opened) =
            run_blocking(move || (legacy::record_origin(&opened, &*disk), opened)).await?;
        self.node.set_comes_from_ac9c422(is_old.map_err(|error| storage_error_exit(&error))?);
        let membership = opened.membership();
        self.node
            .sharding
            .serving
            .tell(crate::node::events::members_event(&self.node, &membership));
        let new_address = self.node.driver().check_restart(&membership);
        let Some(address) = new_address.filter(|_| membership.members().count() == 1) else {
            return Ok(opened);
        };
        self.node.sharding.serving.tell(Event::Moved);
        log::info!("the address of this single-node cluster has changed to {address}");
        let opened = run_blocking(move || opened.change_address(&address).map(|()| opened)).await?;
        opened.map_err(|error| storage_error_exit(&error))
    }

    fn node_options(&self) -> NodeOptions {
        let (mut inbox, queue_bytes) =
            (NodeOptions::default().inbox, self.node.shares.queue(self.node.value_bytes_max));
        inbox.message_bytes_max = inbox.message_bytes_max.min(queue_bytes);
        inbox.proposal_bytes_max = inbox.proposal_bytes_max.min(queue_bytes);
        NodeOptions {
            inbox,
            config: self.config.raft_config(self.node.me.node_id),
            storage: self.storage_options(),
            // With `step_on_caller`, the thread that proposes or reads runs Raft itself. That is
            // safe here, because no caller proposes or reads while it holds a lock.
            step_on_caller: true,
            ..NodeOptions::default()
        }
    }

    pub fn storage_options(&self) -> StorageOptions {
        let defaults = StorageOptions::new(raft::random_bits());
        // Round down, because the size of a log file (segment) must be a multiple of the page size.
        let segment_bytes_max =
            self.config.flags.segment_bytes.min(self.node.shares.segment()) & !4095;
        let segment_bytes_first = defaults.segment_bytes_first.min(segment_bytes_max);
        StorageOptions { segment_bytes_first, segment_bytes_max, ..defaults }
    }
}
