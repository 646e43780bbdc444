//! How all clusters of a store get the same rights.
//!
//! - The coordinator's log orders the changes. The node that a client has asked then sends the new rights to
//!   all other clusters, and names those that have not taken them.
//! - Each leader also polls the others, and adopts newer rights from any of them. While it relies on the
//!   coordinator for the map (`sharding::map_sync`), it asks that first, and the others only if that does not do.
//! - A new or restored cluster *awaits* the rights, and serves no client until a poll has brought them.
//!
//! A command is the byte 18, and a [`RightsCommand`] in bincode.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use carp::{ClusterName, Member, Ownership};
use kv_api::failure::{Denial, Failure};
use kv_api::keys::{OperationResult, Record, TransactionResult};
use raft_core::state_machine::Malformed;
use raft_core::types::Time;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::{Change, Rights};
use crate::request::{Answer, Request};
use crate::store::codec;
use crate::store::rights::awaits_rights;
use crate::store::shared::SharedStore;

pub(crate) const RIGHTS_TAG: u8 = 18;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Orders rights: their version, and a hash of their secret, which each restored cluster has renewed.
type Stamp = (u64, u64);

/// A command about the rights. Its answer is a `Report`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RightsCommand {
    /// For the coordinator.
    Change(Vec<Change>),
    /// Take these rights if they are newer.
    Adopt {
        /// `None` if no cluster has newer ones.
        rights: Option<Arc<Rights>>,
        /// Whether they are the newest of the store.
        ends_wait: bool,
    },
    /// Only reads.
    Fetch {
        /// The cluster that asks.
        asker: ClusterName,
        /// Its rights.
        known: Stamp,
    },
}

/// What a cluster says about its rights.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The version that it has.
    pub version: u64,
    /// Unless nobody needs them.
    pub rights: Option<Arc<Rights>>,
    /// Whether they are the coordinator's, which does not await any, and sends all later ones to the asker.
    pub is_current: bool,
    /// After a change: the other members, with their URLs.
    pub others: Vec<(ClusterName, Vec<String>)>,
}

/// What is left to do after a change.
pub struct Announcement {
    /// The version of the rights that have the change.
    pub version: u64,
    /// The clusters that still need them, and the request for those.
    pub to_send: Option<(Vec<Member>, Request)>,
}

/// When a leader polls.
#[derive(Default)]
pub struct PollTimer {
    due_at: Time,
}

impl PollTimer {
    /// Whether a poll begins now.
    pub fn begins_poll(&mut self, now: Time, store: &SharedStore) -> bool {
        let is_due = self.due_at <= now || awaits_rights(store, true);
        if is_due {
            self.due_at = now + POLL_INTERVAL;
        }
        is_due
    }
}

impl RightsCommand {
    /// Encodes the command for the log.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![RIGHTS_TAG];
        codec::encode(self, &mut out);
        out.into()
    }

    /// Decodes a command; `None` if it is of another kind.
    pub fn decode(bytes: &[u8]) -> Option<Result<RightsCommand, Malformed>> {
        let command = codec::decode(bytes.strip_prefix(&[RIGHTS_TAG])?);
        Some(command.map_err(|why| Malformed::new(format!("a malformed change of rights: {why}"))))
    }

    /// The request that carries the command.
    pub fn into_request(self) -> Request {
        Request::Rights(self.into())
    }

    /// The request for changes. Without certificates anybody can act as a node, so only a node without peers
    /// may turn rights on.
    pub fn request_for(
        changes: Vec<Change>,
        has_unverified_peers: bool,
    ) -> Result<Request, Denial> {
        if has_unverified_peers && changes.iter().any(|it| matches!(it, Change::Enable(_))) {
            return Err(Denial::needs_certificates());
        }
        Ok(RightsCommand::Change(changes).into_request())
    }
}

impl Rights {
    pub(crate) fn stamp(&self) -> Stamp {
        (self.version, XxHash64::oneshot(0, &self.secret))
    }
}

impl Report {
    /// The form in which it travels between nodes.
    pub fn into_result(self, revision: u64) -> TransactionResult {
        let mut value = Vec::new();
        codec::encode(&self, &mut value);
        let record = Record {
            value: value.into(),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: 0,
        };
        TransactionResult {
            succeeded: true,
            revision,
            operations: vec![OperationResult::Got(Some(record))],
        }
    }

    pub(crate) fn of(answer: &Answer) -> Option<Report> {
        let Answer::Transaction(result) = answer else { return None };
        let [OperationResult::Got(Some(record))] = &result.operations[..] else { return None };
        codec::decode(&record.value).ok()
    }
}

impl Announcement {
    /// From the coordinator's answer to a change; `None` if that is malformed.
    pub fn of(answer: &Answer) -> Option<Announcement> {
        let Report { version, rights, others, .. } = Report::of(answer)?;
        let members =
            Vec::from_iter(others.into_iter().map(|(name, urls)| Member::new(name, urls)));
        let request = rights.map(|it| RightsCommand::Adopt { rights: Some(it), ends_wait: false });
        Some(Announcement { version, to_send: request.map(|it| (members, it.into_request())) })
    }

    /// Whether the cluster that has given this answer has the change.
    pub fn is_taken(&self, result: &Result<Answer, Failure>) -> bool {
        result.as_ref().ok().and_then(Report::of).is_some_and(|it| self.version <= it.version)
    }
}

/// Whom a leader polls, and with which request. Without certificates, a store cannot have turned rights on.
pub fn poll(store: &SharedStore, has_certificates: bool) -> Option<(Vec<Member>, Request)> {
    let view = store.view();
    let ownership = view.ownership().filter(|it| it.has_other_clusters())?;
    let may_have_rights = has_certificates || view.rights.is_awaited || view.rights().version != 0;
    let fetch =
        RightsCommand::Fetch { asker: ownership.cluster().clone(), known: view.rights().stamp() };
    may_have_rights.then(|| (ownership.other_clusters().cloned().collect(), fetch.into_request()))
}

/// Whether a poll can end with these results of its first cluster, because they have the newest rights.
pub fn ends_poll(results: &[Result<Answer, Failure>]) -> bool {
    results.iter().flatten().filter_map(Report::of).any(|it| it.is_current)
}

/// Whether each poll has to ask all. Without certificates, a cluster does not poll before it has rights, so it
/// learns of a first quota that it has missed only by being asked.
pub fn must_ask_all(store: &SharedStore, has_certificates: bool) -> bool {
    !has_certificates && store.with_store(|it| it.rights().quotas().next().is_some())
}

/// What a leader sends to a cluster that has answered its poll with `result`; see [`must_ask_all`].
pub fn first_rights_for(
    store: &SharedStore,
    has_certificates: bool,
    result: &Result<Answer, Failure>,
) -> Option<Request> {
    let rights = store.with_store(|it| Arc::clone(it.rights()));
    let lacks_quotas =
        must_ask_all(store, has_certificates) && Report::of(result.as_ref().ok()?)?.version == 0;
    lacks_quotas
        .then(|| RightsCommand::Adopt { rights: Some(rights), ends_wait: false }.into_request())
}

/// What a leader asks of its own cluster after a poll that has a result for each cluster, or that [`ends_poll`].
///
/// Any cluster but the coordinator may have missed a change. So a wait ends with the coordinator's rights, or
/// with the newest of all others.
pub fn conclude_poll(store: &SharedStore, results: &[Result<Answer, Failure>]) -> Option<Request> {
    let reports = Vec::from_iter(results.iter().flatten().filter_map(Report::of));
    let view = store.view();
    let is_complete = reports.iter().any(|it| it.is_current) || reports.len() == results.len();
    let newest = reports.into_iter().filter_map(|it| it.rights).max_by_key(|it| it.stamp());
    let rights = newest.filter(|it| view.rights.would_adopt(it));
    let ends_wait =
        is_complete && view.rights.is_awaited && (rights.is_some() || !view.rights.are_foreign());
    (rights.is_some() || ends_wait)
        .then(|| RightsCommand::Adopt { rights, ends_wait }.into_request())
}

/// The coordinator, if that is another cluster.
pub(crate) fn other_coordinator(ownership: &Ownership) -> Option<&Member> {
    Some(ownership.shard_map().coordinator()).filter(|it| it.id != *ownership.cluster())
}
