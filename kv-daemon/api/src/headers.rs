//! The names of the HTTP headers that both clients and servers use. `docs/http-reference.md`
//! describes them.

use http::header::{HeaderName, HeaderValue};

use crate::keys::EventId;

/// The revision of the store that a response reflects, or that a write created.
pub static REVISION: HeaderName = HeaderName::from_static("kv-revision");
/// The revision of the store when the key was created.
pub static CREATE_REVISION: HeaderName = HeaderName::from_static("kv-create-revision");
/// The number of writes to the key since it was created.
pub static VERSION: HeaderName = HeaderName::from_static("kv-version");
/// The id of the lease of the key, if it has one.
pub static LEASE: HeaderName = HeaderName::from_static("kv-lease");
/// The name of the node that answers. A response without this header comes from something else,
/// such as a proxy.
pub static SERVED_BY: HeaderName = HeaderName::from_static("kv-served-by");
/// In a request: the id of the Raft cluster that it is meant for, or [`ANY_CLUSTER`]. In the
/// response to such a request: the id of the cluster that answers.
pub static CLUSTER_ID: HeaderName = HeaderName::from_static("kv-cluster-id");
/// The value of [`CLUSTER_ID`] that only asks for the id.
pub const ANY_CLUSTER: &str = "any";
/// The kind of problem with which a node refuses a request that is meant for another cluster.
pub const ANOTHER_CLUSTER: &str = "another-cluster";
/// The kind of problem with which a request is refused that could be answered only for one of several clusters.
pub const SEVERAL_CLUSTERS: &str = "several-clusters";
/// The kind of problem for a lease that lives in another cluster than the key.
pub const LEASE_ELSEWHERE: &str = "lease-elsewhere";
/// A unique id that the client gives to a write. A write that is resent with the same id is applied
/// only once.
pub static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// How many times a request was forwarded.
pub static FORWARDED: HeaderName = HeaderName::from_static("kv-forwarded");
/// In a forwarded request: how many more milliseconds the sender will wait for the answer.
pub static TIME_LEFT: HeaderName = HeaderName::from_static("kv-time-left-ms");
/// The epoch (version) of the sender's shard map, in requests and responses.
pub static EPOCH: HeaderName = HeaderName::from_static("carp-epoch");
/// The name of the shard map from which the sender has the address.
pub static SHARD_MAP: HeaderName = HeaderName::from_static("kv-shard-map");
/// In a request: the id of the store whose map that is. With the map, and between clusters: the id of
/// the store that answers.
pub static STORE_ID: HeaderName = HeaderName::from_static("kv-store-id");
/// In the request for a backup: a number that all files of one set share.
pub static BACKUP_SET: HeaderName = HeaderName::from_static("kv-backup-set");
/// On a backup: the index of the pause during which it was taken.
pub static PAUSED_AT: HeaderName = HeaderName::from_static("kv-paused-at");
/// On a watch: the node has no leader, so its silence does not mean that nothing changes.
pub static CUT_OFF: HeaderName = HeaderName::from_static("kv-cut-off");
/// In a request: the sender asks each cluster itself, so the node is to answer only for its own.
pub static OWN_PART: HeaderName = HeaderName::from_static("kv-own-part");
/// On a list: the revision of each cluster, after which a watch can begin.
pub static POSITION: HeaderName = HeaderName::from_static("kv-position");
/// The name of the cluster that answers.
pub static CLUSTER: HeaderName = HeaderName::from_static("carp-cluster");

/// Parses the hexadecimal id in a [`CLUSTER_ID`] header.
pub fn parse_cluster_id(value: &HeaderValue) -> Option<u64> {
    u64::from_str_radix(value.to_str().ok()?, 16).ok()
}

/// The value of a [`CLUSTER_ID`] header.
pub fn cluster_id_value(id: Option<u64>) -> HeaderValue {
    match id {
        Some(id) => HeaderValue::try_from(format!("{id:016x}")).expect("digits are visible ASCII"),
        None => HeaderValue::from_static(ANY_CLUSTER),
    }
}

/// Parses the revisions in an `If-Match` or `If-None-Match` header, such as `"7", W/"9"`. `None` if
/// the header is not a list of ETags. Weak tags (`W/`) are skipped unless `accepts_weak` is set.
pub fn parse_etags(header_value: &str, accepts_weak: bool) -> Option<Vec<u64>> {
    // A list may have empty elements (RFC 9110, 5.6.1).
    let separators = [',', ' ', '\t'];
    let (mut revisions, mut rest) =
        (Vec::new(), header_value.trim().trim_start_matches(separators));
    while !rest.is_empty() {
        let after_weak_prefix = rest.strip_prefix("W/");
        let (tag, after_tag) =
            after_weak_prefix.unwrap_or(rest).strip_prefix('"')?.split_once('"')?;
        // Our ETags are revisions. Any other tag is valid syntax, but matches no key.
        let tag_revision = tag.parse::<u64>().ok().filter(|revision| revision.to_string() == tag);
        revisions.extend(tag_revision.filter(|_| accepts_weak || after_weak_prefix.is_none()));
        rest = after_tag.trim_start();
        if !rest.is_empty() {
            rest = rest.strip_prefix(',')?.trim_start_matches(separators);
        }
    }
    Some(revisions)
}

/// Where a watch resumes: the position right after the event in `Last-Event-ID`. An event id has
/// the form `revision.number`, where `number` counts the events within the revision. For example,
/// `7.2` resumes at `7.3`, and a bare `7` resumes at `8.0`.
pub fn position_after_event(last_event_id: &str) -> Option<EventId> {
    let EventId { revision, number } = match last_event_id.parse() {
        Ok(revision) => EventId { revision, number: u32::MAX },
        Err(_) => last_event_id.parse().ok()?,
    };
    Some(match number.checked_add(1) {
        Some(number) => EventId { revision, number },
        None => EventId { revision: revision.checked_add(1)?, number: 0 },
    })
}
