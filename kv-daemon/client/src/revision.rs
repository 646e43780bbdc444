//! Names a past state of the store, also if it has several clusters.

use std::fmt;
use std::str::FromStr;

use carp::{ClusterName, ShardMap};
use kv_api::transaction::routing_key;
use kv_api::watch::position::parse_id;

use crate::{Error, KeyRange, Problem};

/// A revision, written as `12`. Each of several clusters has its own revisions, so there it also names its
/// cluster: `a=12`. A list of those is a *position*.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision {
    /// May be left out if the keys in question belong to one cluster.
    pub cluster: Option<ClusterName>,
    /// The revision of that cluster.
    pub number: u64,
}

impl From<u64> for Revision {
    fn from(number: u64) -> Revision {
        Revision { cluster: None, number }
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.cluster {
            Some(cluster) => write!(f, "{cluster}={}", self.number),
            None => write!(f, "{}", self.number),
        }
    }
}

impl FromStr for Revision {
    type Err = &'static str;

    /// Also takes a part of a [`WatchPosition`](crate::WatchPosition), such as `a=12.0`.
    fn from_str(text: &str) -> Result<Revision, &'static str> {
        let why = "expected a revision such as 12, or with several clusters a=12; see kv history";
        let (cluster, number) = match text.split_once('=') {
            Some((name, id)) => {
                let number = parse_id(id).map(|it| it.revision);
                (Some(ClusterName::new(name).ok_or(why)?), number)
            }
            None => (None, text.parse().ok()),
        };
        Ok(Revision { cluster, number: number.filter(|it| *it != 0).ok_or(why)? })
    }
}

/// The text of a position, such as `a=12,b=7`.
pub fn format_position(position: &[Revision]) -> String {
    Vec::from_iter(position.iter().map(Revision::to_string)).join(",")
}

/// Reads what [`format_position`] has written.
pub fn parse_position(text: &str) -> Result<Vec<Revision>, &'static str> {
    text.split(',').map(str::parse).collect()
}

impl Revision {
    /// The same revision with a cluster if there is a shard map, and without one otherwise.
    pub(super) fn resolve(&self, map: Option<&ShardMap>, range: &KeyRange) -> Result<Self, Error> {
        let cluster = match (map, &self.cluster) {
            (None, None) => None,
            (None, Some(_)) => {
                return Err(invalid(format!(
                    "the store has one cluster; give only {}",
                    self.number
                )));
            }
            (Some(map), Some(name)) if map.members().iter().all(|it| it.id != *name) => {
                return Err(invalid(format!(
                    "the store has no cluster `{name}`; see kv carp show"
                )));
            }
            (Some(_), Some(name)) => Some(name),
            (Some(map), None) => Some(only_owner(map, range).ok_or_else(|| {
                several_clusters(format!(
                    "each cluster has its own revisions; write CLUSTER={}, with the cluster that kv history KEY shows",
self.number
                ))
            })?),
        };
        Ok(Revision { cluster: cluster.cloned(), number: self.number })
    }
}

/// Resolves each revision of a position, and refuses two for one cluster.
pub(super) fn resolve_position(
    position: &[Revision],
    map: Option<&ShardMap>,
    range: &KeyRange,
) -> Result<Vec<Revision>, Error> {
    let resolved: Result<Vec<_>, _> = position.iter().map(|it| it.resolve(map, range)).collect();
    let mut resolved = resolved?;
    resolved.sort();
    match resolved.windows(2).any(|pair| pair[0].cluster == pair[1].cluster) {
        true => Err(invalid("give only one revision for each cluster".to_owned())),
        false => Ok(resolved),
    }
}

/// Like [`resolve_position`], and refuses a position that leaves out a cluster with keys of the range.
pub(super) fn resolve_whole_position(
    position: &[Revision],
    map: Option<&ShardMap>,
    range: &KeyRange,
) -> Result<Vec<Revision>, Error> {
    let resolved = resolve_position(position, map, range)?;
    let Some(map) = map.filter(|_| !position.is_empty()) else { return Ok(resolved) };
    let owner = only_owner(map, range);
    let is_left_out = |name: &&ClusterName| {
        owner.is_none_or(|it| it == *name)
            && resolved.iter().all(|it| it.cluster.as_ref() != Some(name))
    };
    match map.members().iter().map(|it| &it.id).find(is_left_out) {
        Some(name) => Err(several_clusters(format!(
            "cluster {name} may have such keys too; add {name}=REV, with a revision that kv history shows"
        ))),
        None => Ok(resolved),
    }
}

/// The cluster that has all keys of the range.
pub(super) fn only_owner<'a>(map: &'a ShardMap, range: &KeyRange) -> Option<&'a ClusterName> {
    match map.members() {
        [only] => Some(&only.id),
        _ => Some(&map.owner(map.slot(routing_key(range)?))?.id),
    }
}

/// What a node of 0.8.0 answers where one of 0.7.0 would answer for its own cluster.
pub(super) fn several_clusters(title: String) -> Error {
    let kind = kv_api::headers::SEVERAL_CLUSTERS.into();
    Error::InvalidRequest(Problem { status: 400, kind, title, detail: "".into() })
}

/// Whether a node of 0.7.0 has answered for only one of several clusters.
pub fn is_part_from_old_node(headers: &hyper::HeaderMap) -> bool {
    headers.contains_key("kv-partial")
}

pub(super) fn invalid(title: String) -> Error {
    Error::InvalidRequest(Problem { status: 400, kind: "invalid".into(), title, detail: "".into() })
}
