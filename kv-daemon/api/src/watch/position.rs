//! How far a watch has got, as text: in one cluster `12.0`, and in several `a=12.0,b=7`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use carp::ClusterName;

use crate::keys::EventId;

/// For each cluster, the change after which a watch continues. Its text is like `a=12.0,b=7`, where a
/// number alone stands for all changes of that revision. A cluster that is not named is read from its
/// first revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchPosition(pub(super) BTreeMap<ClusterName, EventId>);

/// The position after all changes of a revision.
pub fn end_of_revision(revision: u64) -> EventId {
    EventId { revision, number: u32::MAX }
}

/// The position right before an event.
pub fn id_before(id: EventId) -> EventId {
    match id.number.checked_sub(1) {
        Some(number) => EventId { number, ..id },
        None => end_of_revision(id.revision.saturating_sub(1)),
    }
}

/// Parses a position in one cluster.
pub fn parse_id(text: &str) -> Option<EventId> {
    text.parse().map(end_of_revision).or_else(|_| text.parse()).ok()
}

/// Writes what [`parse_id`] reads.
pub fn format_id(id: EventId) -> String {
    if id == end_of_revision(id.revision) { id.revision.to_string() } else { id.to_string() }
}

/// The content of a position that names one cluster.
pub fn only_cluster(position: &WatchPosition) -> Option<(&ClusterName, EventId)> {
    position.0.first_key_value().filter(|_| position.0.len() == 1).map(|(name, id)| (name, *id))
}

impl fmt::Display for WatchPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.0.iter().map(|(cluster, id)| format!("{cluster}={}", format_id(*id)));
        f.write_str(&Vec::from_iter(parts).join(","))
    }
}

impl FromStr for WatchPosition {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<WatchPosition, &'static str> {
        let parse_part = |part: &str| {
            let (cluster, id) = part.split_once('=')?;
            Some((ClusterName::new(cluster)?, parse_id(id)?))
        };
        let parts: Option<BTreeMap<_, _>> = text.split(',').map(parse_part).collect();
        parts
            .filter(|it| it.len() == text.split(',').count())
            .map(WatchPosition)
            .ok_or("a position has the form a=12.0,b=7, as a list or a watch has given it")
    }
}
