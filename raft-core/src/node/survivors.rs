//! Reads and merges the directories that are left of a cluster, for the library and for the server.
//! Nothing here writes.

use std::cmp::Reverse;
use std::sync::Arc;

use super::sources::{Exclusion, Sources};
use super::{LogSummary, NewClusterError, RecoverError, Remains, StoppedNode};
use crate::state_machine::StateMachine;
use crate::storage::disk::Disk;
use crate::storage::error::StorageError;
use crate::storage::meta::Meta;
use crate::values::ValueId;

/// One or more locked directories of one cluster.
pub struct Survivors {
    /// In the order in which they were named.
    pub nodes: Vec<(StoppedNode, LogSummary)>,
    /// What is damaged in them.
    pub damage: Vec<String>,
}

/// What the directories hold together.
pub struct Merge {
    /// The index of the node with the newest log, a trusted one if possible.
    pub newest: usize,
    /// One for each node.
    pub exclusions: Vec<Option<Exclusion>>,
    /// The merged log.
    pub log: LogSummary,
    /// What that log lacks.
    pub losses: Vec<String>,
    pub(super) lost_values: Vec<ValueId>,
}

impl Survivors {
    /// Shows `inspect` what each directory holds by itself.
    pub fn open(
        disks: &[Arc<dyn Disk>],
        mut inspect: impl FnMut(&StoppedNode, Remains<'_>) -> Result<(), RecoverError>,
    ) -> Result<Survivors, NewClusterError> {
        let first = disks.first().ok_or(NewClusterError::NoData)?;
        let (mut nodes, mut damage, mut first_cluster) = (Vec::new(), Vec::new(), None);
        for disk in disks {
            let (dir, earlier) = (path_of(&**disk), &disks[..nodes.len()]);
            let is_repeated = |id| earlier.iter().any(|it| it.identity("") == Some(id));
            let refuse = |error| match error {
                RecoverError::Storage(StorageError::Locked { .. })
                    if disk.identity("").is_some_and(is_repeated) =>
                {
                    NewClusterError::NamedTwice(dir.clone())
                }
                error => NewClusterError::Source(dir.clone(), Box::new(error)),
            };
            let node = StoppedNode::open_damaged(Arc::clone(disk)).map_err(refuse)?;
            let cluster = *first_cluster.get_or_insert(node.cluster());
            if cluster != node.cluster() {
                let both = [(path_of(&**first), cluster), (dir, node.cluster())];
                return Err(NewClusterError::DifferentClusters(both));
            }
            let remains = Remains::of([&node]).map_err(refuse)?;
            let log = remains.summary();
            inspect(&node, remains).map_err(refuse)?;
            if !matches!(Meta::load_up_to_level(&**disk, u32::MAX), Ok(Some(_))) {
                damage.push(format!("{dir} has no readable META"));
            }
            if let Err(RecoverError::Storage(error)) = node.read_log() {
                damage.push(error.message_without_advice());
            }
            nodes.push((node, log));
        }
        Ok(Survivors { nodes, damage })
    }

    /// Applies everything to the empty `state`, unless `check` refuses it. [`Sources::remains`] and
    /// [`Remains::restore`] explain the other arguments.
    pub fn merge<S: StateMachine>(
        &self,
        state: &mut S,
        fills_gaps: bool,
        check: impl FnOnce(&[Option<Exclusion>], &Remains<'_>) -> Result<(), NewClusterError>,
        after_loss: impl FnMut(&mut S, u32) -> String,
    ) -> Result<Merge, NewClusterError> {
        let sources = Sources::of(self.nodes.iter().map(|(node, _)| node))?;
        let (exclusions, remains) = (sources.exclusions(), sources.remains(fills_gaps)?);
        check(&exclusions, &remains)?;
        let (log, losses) = (remains.summary(), remains.restore(state, after_loss)?);
        let lost_values = sources.replace_damaged_values(state);
        let rank = |index: &usize| {
            let (node, log) = &self.nodes[*index];
            let place = (&node.meta().name, path_of(&*node.disk));
            (exclusions[*index].is_none(), log.last_entry, Reverse(place))
        };
        let newest = (0..self.nodes.len()).max_by_key(rank).expect("a directory was named");
        Ok(Merge { newest, exclusions, log, losses, lost_values })
    }
}

pub(super) fn path_of(disk: &dyn Disk) -> String {
    disk.display_path("").trim_end_matches('/').to_owned()
}
