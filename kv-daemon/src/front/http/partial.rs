//! Marks the answers that cover only one of several clusters, so that no client takes a part of the
//! store for all of it.

use std::sync::Arc;

use carp::Ownership;
use kv_service::internal::View;
use kv_service::key_range::KeyRange;
use kv_service::store::command::routing_key;
use serde::Serialize;
use warp::http::HeaderName;

use super::reply::Response;
use crate::node::KvNode;

pub static PARTIAL: HeaderName = HeaderName::from_static("kv-partial");

/// Whether other clusters may have more of what a request asks for.
#[derive(Clone, Copy, Default)]
pub struct Partial(bool);

#[derive(Serialize)]
struct MarkedBody<T> {
    #[serde(flatten)]
    body: T,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    partial: bool,
}

/// What this cluster owned before a request. Slots that arrive during it may be missing from its answer.
pub struct OwnedBefore(Option<Arc<Ownership>>);

impl OwnedBefore {
    pub fn now(node: &KvNode) -> OwnedBefore {
        OwnedBefore(node.raft().and_then(|raft| raft.ownership()))
    }

    /// After a request that is about this cluster if `is_local`, and otherwise finds the owners of its keys.
    pub fn after_request(&self, node: &KvNode, is_local: bool) -> Partial {
        Partial(is_local && self.after_read(node, &KeyRange::default()).0)
    }

    /// After a read of what this cluster has of a range.
    pub fn after_read(&self, node: &KvNode, range: &KeyRange) -> Partial {
        Partial::between([self, &OwnedBefore::now(node)].map(|it| it.0.as_deref()), range)
    }
}

impl Partial {
    /// For what a view has of a range.
    pub fn of_view(store: &View, range: &KeyRange) -> Partial {
        Partial::between([store.ownership().map(Arc::as_ref), None], range)
    }

    fn between(ownerships: [Option<&Ownership>; 2], range: &KeyRange) -> Partial {
        Partial(ownerships.into_iter().flatten().any(|it| {
            it.has_other_clusters() && routing_key(range).is_none_or(|key| !it.serves(key))
        }))
    }

    /// Adds the field `partial` to a JSON object.
    pub fn mark_body(self, body: impl Serialize) -> impl Serialize {
        MarkedBody { body, partial: self.0 }
    }

    /// Adds the header `KV-Partial`.
    pub fn mark(self, mut response: Response) -> Response {
        if self.0 {
            response.headers_mut().insert(&PARTIAL, 1.into());
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use carp::ShardMap;

    use super::*;

    #[test]
    fn a_read_is_partial_if_its_slot_arrives_or_leaves_meanwhile() {
        let json = br#"{"carp":2,"name":"kv","members":[{"id":"a"},{"id":"b"}]}"#;
        let map = ShardMap::create_from_json(json).unwrap();
        let mut both = [0, 1].map(|i| {
            Ownership::after_installing(None, &map.members()[i].id, map.clone(), |_| 0).unwrap()
        });
        both.sort_by_key(|it| it.as_ref().unwrap().serves(b"{tag}/"));
        let [without, with] = both.each_ref().map(Option::as_ref);
        let is_partial = |ends| Partial::between(ends, &KeyRange::with_prefix(b"{tag}/")).0;
        let cases = [[without, with], [with, without], [with, with], [None, None]];
        assert_eq!(cases.map(is_partial), [true, true, false, false]);
    }
}
