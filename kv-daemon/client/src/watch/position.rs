//! How far a watch of a range has got in each of several clusters.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use carp::ClusterName;
use kv_service::request::EventId;

/// For each cluster, the change after which a watch continues; see [`Watcher::position`](super::Watcher::position).
/// Its text is like `a=12.0,b=7`, where a number alone stands for all changes of that revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchPosition(pub(super) BTreeMap<ClusterName, EventId>);

/// The clusters that a watch of a range follows, each with its position once that is known. All parts of
/// the watch share this.
#[derive(Clone, Debug, Default)]
pub(super) struct WatchedClusters(Arc<Mutex<BTreeMap<ClusterName, Option<EventId>>>>);

impl WatchedClusters {
    /// Returns whether the cluster is new.
    pub fn add(&self, cluster: &ClusterName, resume_after: Option<&str>) -> bool {
        let mut clusters = self.lock();
        let is_new = !clusters.contains_key(cluster);
        clusters.entry(cluster.clone()).or_insert(resume_after.and_then(parse_id));
        is_new
    }

    pub fn remove(&self, cluster: &ClusterName) {
        self.lock().remove(cluster);
    }

    /// Sets the position of a cluster that has none yet.
    pub fn begin(&self, cluster: &ClusterName, id: Option<EventId>) {
        self.lock().get_mut(cluster).into_iter().for_each(|known| *known = known.or(id));
    }

    pub fn advance(&self, cluster: &ClusterName, id: Option<EventId>) {
        self.lock().get_mut(cluster).into_iter().for_each(|known| *known = id.max(*known));
    }

    pub fn position(&self) -> Option<WatchPosition> {
        let clusters = self.lock();
        let known = BTreeMap::from_iter(
            clusters.iter().filter_map(|(name, id)| Some((name.clone(), (*id)?))),
        );
        (1 < clusters.len() && !known.is_empty()).then_some(WatchPosition(known))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ClusterName, Option<EventId>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Parses the id of a message.
pub(crate) fn parse_id(text: &str) -> Option<EventId> {
    text.parse()
        .map(|revision| EventId { revision, number: u32::MAX })
        .or_else(|_| text.parse())
        .ok()
}

impl fmt::Display for WatchPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = |(cluster, id): (&ClusterName, &EventId)| match id.number {
            u32::MAX => format!("{cluster}={}", id.revision),
            _ => format!("{cluster}={id}"),
        };
        f.write_str(&Vec::from_iter(self.0.iter().map(part)).join(","))
    }
}

impl FromStr for WatchPosition {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<WatchPosition, &'static str> {
        let parse_part = |part: &str| {
            let (cluster, id) = part.split_once('=')?;
            Some((ClusterName::new(cluster)?, parse_id(id)?))
        };
        let parts: Option<_> = text.split(',').map(parse_part).collect();
        parts
            .map(WatchPosition)
            .ok_or("a position has the form a=12.0,b=7, as a watch has given it")
    }
}
