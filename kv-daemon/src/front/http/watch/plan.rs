//! Decides where a watch begins, and whether this cluster can serve it alone. No IO.

use carp::{ClusterName, Ownership};
use kv_api::headers::position_after_event;
use kv_api::key_range::KeyRange;
use kv_api::keys::EventId;
use kv_api::transaction::routing_key;
use kv_api::watch::position::{format_id, only_cluster};

use crate::node::watches::Start;

/// What a client does by itself about other clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routing {
    /// Nothing, so the node follows the owners.
    None,
    /// It has sent `Carp-Epoch`, and follows redirects.
    FollowsRedirects,
    /// It has sent `KV-Cluster-Id`, which no other cluster would honour. The library of 0.7.0 does so, and
    /// would get each event from each cluster.
    MeansOneCluster,
    /// It has asked for the part of this cluster.
    OwnPart,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Plan {
    /// From the history of this cluster, at this event or else now.
    Local(Option<EventId>),
    Followed(Start),
}

impl Routing {
    /// Whether the node goes on with the watch when other clusters get some of its keys.
    pub fn is_followed(self, range: &KeyRange) -> bool {
        self == Routing::None || self == Routing::FollowsRedirects && routing_key(range).is_none()
    }
}

/// Parses the id of an event, or the position of a list.
pub fn parse_position(text: &str) -> Option<Start> {
    position_after_event(text).map(Start::At).or_else(|| text.parse().ok().map(Start::After))
}

/// The revision at which a watch would begin, in each cluster that the client has named.
pub fn revisions_in(start: &Start) -> Vec<u64> {
    match start {
        Start::Now => Vec::new(),
        Start::At(first) => vec![first.revision],
        Start::After(position) => next_revisions(&position.to_string()).collect(),
    }
}

/// The revision of the first event after a position, in each of its clusters.
pub fn next_revisions(position: &str) -> impl Iterator<Item = u64> {
    position
        .split(',')
        .filter_map(|it| Some(position_after_event(it.rsplit('=').next()?)?.revision))
}

/// The error says what the client has to do.
pub fn plan(
    start: Start,
    range: &KeyRange,
    routing: Routing,
    ownership: Option<&Ownership>,
) -> Result<Plan, String> {
    let Some(ownership) = ownership else {
        return local(start).ok_or_else(|| {
            "the store has one cluster, so its positions name none: list the keys again".to_owned()
        });
    };
    if let Some(key) = routing_key(range) {
        let owner = &ownership.shard_map().route(key).member.id;
        let start = without_cluster(start, owner).ok_or_else(|| {
            format!(
                "this key or tag is in cluster {owner} alone: begin at the position of a list of that tag, or \
                 after the KV-Revision of a read of that key"
            )
        })?;
        return Ok(match routing.is_followed(range) && !ownership.serves(key) {
            true => Plan::Followed(start),
            false => Plan::Local(first_event(&start)),
        });
    }
    let has_several = 1 < ownership.shard_map().members().len();
    match (routing, start) {
        (Routing::OwnPart, start) => Ok(Plan::Local(first_event_in(ownership.cluster(), &start))),
        (_, start) if !ownership.has_other_clusters() => Ok(match &start {
            // The library tells that a cluster has left with its last changes.
            Start::After(it) if only_cluster(it).is_none_or(|it| it.0 != ownership.cluster()) => {
                Plan::Followed(start)
            }
            _ => Plan::Local(first_event_in(ownership.cluster(), &start)),
        }),
        (Routing::MeansOneCluster, _) => Err(
            "the keys span several clusters, and `KV-Cluster-Id` means one: upgrade kv or the client \
             library to 0.8.0. In a program of your own, leave that header out, or add `cluster=NAME`"
                .to_owned(),
        ),
        (_, Start::At(first)) if has_several && 1 < first.revision => Err(
            "the keys span several clusters, and each has its own revisions: list the keys, and pass \
             the `position` of that list, as in `position=a=12,b=7`"
                .to_owned(),
        ),
        (_, start) => Ok(Plan::Followed(start)),
    }
}

fn local(start: Start) -> Option<Plan> {
    (!matches!(start, Start::After(_))).then(|| Plan::Local(first_event(&start)))
}

fn first_event(start: &Start) -> Option<EventId> {
    if let Start::At(first) = start { Some(*first) } else { None }
}

/// A cluster that a position does not name has joined since, and is read from its beginning.
fn first_event_in(cluster: &ClusterName, start: &Start) -> Option<EventId> {
    let Start::After(position) = start else { return first_event(start) };
    let (text, name) = (position.to_string(), format!("{cluster}="));
    position_after_event(text.split(',').find_map(|it| it.strip_prefix(&name)).unwrap_or("0"))
}

/// `None` for a position that names any other cluster. It does not say whether that owned the slot then.
fn without_cluster(start: Start, owner: &ClusterName) -> Option<Start> {
    let Start::After(position) = &start else { return Some(start) };
    let (_, id) = only_cluster(position).filter(|it| it.0 == owner)?;
    position_after_event(&format_id(id)).map(Start::At)
}

#[cfg(test)]
mod tests {
    use carp::ShardMap;

    use super::Routing::{FollowsRedirects, MeansOneCluster, OwnPart};
    use super::*;

    /// That of the cluster `a`.
    fn ownership(members: &str) -> Option<Ownership> {
        let members = Vec::from_iter(members.chars().map(|it| format!(r#"{{"id":"{it}"}}"#)));
        let json = format!(r#"{{"carp":2,"name":"kv","members":[{}]}}"#, members.join(","));
        let map = ShardMap::create_from_json(json.as_bytes()).ok()?;
        Ownership::after_installing(None, &ClusterName::new("a")?, map, |_| 0).unwrap()
    }

    #[test]
    fn a_watch_is_local_only_if_that_is_all_that_its_client_has_asked_for() {
        let both = ownership("ab").unwrap();
        let [own, foreign] = [true, false].map(|is_own| {
            (0..)
                .map(|it| format!("{{{it}}}"))
                .find(|it| both.serves(it.as_bytes()) == is_own)
                .unwrap()
        });
        for (members, prefix, position, routing, expected) in [
            ("", "p", "7", Routing::None, "local 8.0"),
            ("", "p", "a=7", Routing::None, "refused"),
            ("a", "p", "7.1", MeansOneCluster, "local 7.2"),
            ("a", "p", "a=7", Routing::None, "local 8.0"),
            ("a", "p", "a=7,b=3", Routing::None, "followed"),
            ("ab", "p", "", Routing::None, "followed"),
            ("ab", "p", "0", Routing::None, "followed"),
            ("ab", "p", "7", Routing::None, "refused"),
            ("ab", "p", "a=7", FollowsRedirects, "followed"),
            ("ab", "p", "", MeansOneCluster, "refused"),
            ("ab", "p", "7", OwnPart, "local 8.0"),
            ("ab", "p", "a=7.1,b=3", OwnPart, "local 7.2"),
            ("ab", "p", "b=3", OwnPart, "local 1.0"),
            ("ab", &own, "a=7", Routing::None, "local 8.0"),
            ("ab", &own, "b=7", Routing::None, "refused"),
            ("ab", &foreign, "a=7", Routing::None, "refused"),
            ("ab", &own, "a=7,b=3", Routing::None, "refused"),
            ("ab", &foreign, "7", Routing::None, "followed"),
            ("ab", &foreign, "7", FollowsRedirects, "local 8.0"),
            ("ab", &foreign, "7", MeansOneCluster, "local 8.0"),
        ] {
            let start = parse_position(position).unwrap_or(Start::Now);
            let range = KeyRange::with_prefix(prefix.as_bytes());
            let found = match plan(start, &range, routing, ownership(members).as_ref()) {
                Ok(Plan::Local(first)) => format!("local {}", first.unwrap()),
                Ok(Plan::Followed(_)) => "followed".to_owned(),
                Err(_) => "refused".to_owned(),
            };
            assert_eq!(found, expected, "{members} {prefix} {position} {routing:?}");
        }
    }
}
