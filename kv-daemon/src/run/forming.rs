//! Gives a new data directory its cluster. [`raft_core::cluster`] decides which.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use raft_core::cluster::{Driver, Settings};
use raft_core::internal::bootstrap::{BootstrapDecision, Formation};
use raft_core::node as raft;
use raft_core::storage::LevelMark;
use raft_core::storage::meta::DataDir;

use super::damaged_dir::clear_new_dir;
use super::data_dir::other_nodes_hint;
use super::exit::{Exit, ExitCause, open_error_exit, storage_error_exit};
use super::node_task::NodeTask;
use super::restore::{prepare, restore};
use super::{origin, run_blocking};
use crate::config::Config;
use crate::node::admin::key_check::KeyCheck;
use crate::node::tasks::membership;
use crate::telemetry::log_lines::node_names;

const BACKUP_CHECK_INTERVAL: Duration = Duration::from_millis(50);

pub fn cluster_settings(config: &Config, is_damaged: bool) -> Settings {
    let mut settings = Settings::default();
    (settings.peers, settings.join) = (config.peers.clone(), config.join.clone());
    settings.wants_to_vote = !config.flags.learner;
    settings.damaged_dir = is_damaged.then(|| config.data_dir.display().to_string());
    settings.restores_backup = config.flags.restore.is_some();
    settings.shares_backup = settings.restores_backup;
    settings.formation_delay = config.formation_delay();
    settings.version = env!("CARGO_PKG_VERSION");
    if config.security.client_tls.is_some() {
        settings.option_names = raft_core::internal::FLAGS_WITH_TLS;
    }
    settings
}

impl NodeTask {
    /// Makes a new data directory part of a cluster.
    pub(super) async fn bootstrap(
        &self,
        mut dir: DataDir,
        decision: BootstrapDecision,
    ) -> Result<DataDir, ExitCause> {
        let (founding, disk) = (self.node.driver().founding(), Arc::clone(dir.disk()));
        run_blocking(move || origin::forget(&*disk).and_then(|()| founding.store(&*disk)))
            .await?
            .map_err(|it| storage_error_exit(&it))?;
        match (&decision, self.config.flags.restore.clone()) {
            (BootstrapDecision::Form(formation), Some(backup)) => {
                let formation = formation.clone();
                let (config, options) = (self.config.clone(), self.storage_options());
                let restoring = move || restore(dir, &formation, &backup, &config, &options);
                let restored = run_blocking(restoring).await??;
                log::info!("restored {}", restored.summary);
                self.node.surroundings().use_of_restore =
                    Some("this start has restored the backup of --restore");
                let loaded = self.node.load_rights_state(&restored.dir, &self.peer_server);
                loaded.map_err(|error| storage_error_exit(&error))?;
                return Ok(restored.dir);
            }
            (&BootstrapDecision::Join(cluster), Some(_))
                if self.node.driver().proposed_cluster() == Some(cluster) =>
            {
                let remark = "another node has restored the backup of --restore, and sends its data to this one";
                log::info!("{remark}");
                self.node.surroundings().use_of_restore = Some(remark);
            }
            (_, Some(_)) => {
                let remark = "--restore is ignored, and nothing was restored here: the cluster exists already, and \
                              sends its data to this node. To restore, empty the data directories of all nodes";
                log::warn!("{remark}");
                self.node.surroundings().use_of_restore = Some(remark);
            }
            (_, None) => {}
        }
        let options = self.storage_options();
        let persist_task = run_blocking(move || {
            raft::persist_decision(&mut dir, &decision, &options).map(|_| dir)
        });
        persist_task.await?.map_err(|error| open_error_exit(&error))
    }

    /// Finds the cluster for a new data directory, and tells the operator what is happening.
    pub(super) async fn find_cluster(
        &self,
        data_dir: &DataDir,
    ) -> Result<BootstrapDecision, ExitCause> {
        let disk = data_dir.disk();
        let (node, dir) = (&*self.node, self.config.data_dir.display());
        let key_check = KeyCheck::default();
        let was_alone = node.driver().is_alone();
        let has_waited =
            |it: &Driver| !it.is_alone() || it.decision().is_some() || it.has_given_up(node.now());
        membership::drive_until(node, &self.peer_server, disk, Some(&key_check), has_waited).await;
        let is_alone = node.driver().is_alone();
        match &self.damaged_dir {
            Some(damaged) if is_alone => return Err(damaged.give_up().into()),
            Some(damaged) => damaged.log_replacement(),
            None if was_alone && !is_alone => log::warn!(
                "{dir} is new, but another node expects a member of its cluster here: this node joins \
                 that cluster again, and gets all data from it"
            ),
            None => {}
        }
        let is_over = |it: &Driver| it.decision().is_some() || key_check.refusal().is_some();
        tokio::select! {
            () = membership::drive_until(node, &self.peer_server, disk, Some(&key_check), is_over) => {}
            Err(exit) = self.offer_backup(data_dir.level_mark().clone()) => return Err(exit),
        }
        if let Some(why) = key_check.refusal() {
            // A start with a key would refuse the files that this one has made.
            match &self.damaged_dir {
                Some(damaged) => damaged.remove_replacement(),
                None => clear_new_dir(&self.config.data_dir),
            }
            return Err(Exit::usage(why).into());
        }
        node_names::register(node.hello().known_nodes.iter().map(|it| (it.node_id, &*it.name)));
        let decision = node.driver().decision().cloned().expect("the driver has decided");
        match &decision {
            _ if is_alone && self.config.flags.restore.is_none() => {
                let config = self.config.clone();
                let hint = run_blocking(move || other_nodes_hint(&config)).await?;
                log::info!(
                    "created a new, empty cluster with one node in {dir} (to add more nodes, start them \
                     with --join {}){hint}",
                    node.me.address
                );
            }
            BootstrapDecision::Form(Formation { cluster, .. }) if !is_alone => {
                log::info!("all peers agree: forming cluster {cluster}")
            }
            BootstrapDecision::AlreadyFormed(Formation { cluster, .. })
            | BootstrapDecision::Join(cluster) => log::info!("joining cluster {cluster}"),
            _ => {}
        }
        Ok(decision)
    }

    /// Reads the backup once the driver needs it. Returns only if that fails.
    async fn offer_backup(&self, mark: LevelMark) -> Result<Infallible, ExitCause> {
        if let Some(backup) = self.config.flags.restore.clone() {
            while !self.node.driver().needs_backup(self.node.now()) {
                tokio::time::sleep(BACKUP_CHECK_INTERVAL).await;
            }
            log::info!("all peers are new: verifying {}", backup.display());
            let flags = self.config.flags.clone();
            let digest = run_blocking(move || prepare(&mark, &backup, &flags)).await??;
            self.node.driver().set_backup(digest);
        }
        std::future::pending().await
    }
}
