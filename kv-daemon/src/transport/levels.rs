//! What nodes tell each other about their programs and levels (`raft_core::level`): the bodies of
//! `/raft/level`, and the headers with which both sides of a stream introduce themselves.

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_service::admin::rise::{Answer, can_talk_to, too_old};
use raft_core::internal::bootstrap::hex_id;
use raft_core::level::LevelReport;
use raft_core::storage::LevelMark;
use raft_core::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::spawn;
use crate::version::with_build;

const KV_VERSION: HeaderName = HeaderName::from_static("kv-version");
const KV_MAX_LEVEL: HeaderName = HeaderName::from_static("kv-max-level");
const KV_LEADER_PRIORITY: HeaderName = HeaderName::from_static("kv-leader-priority");
const VERSION_BYTES_MAX: usize = 100;

/// The body of `POST /raft/level`.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PrepareLevel {
    /// The node that is meant, since another one may have taken over its address.
    #[serde(with = "hex_id")]
    pub(crate) node_id: NodeId,
    /// Level 0 changes nothing, and only asks for the report.
    pub(crate) level: u32,
}

/// The answer to `POST /raft/level`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeLevels {
    pub(crate) version: String,
    pub(crate) max_level: u32,
    pub(crate) prepared_level: u32,
    /// The lowest level at which the program serves. 0.7.0 serves at all, and does not say so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) floor: Option<u32>,
}

impl NodeLevels {
    /// Prepares a level on this node. The error says why the disk has refused.
    pub(crate) async fn prepare(mark: &LevelMark, level: u32) -> Result<NodeLevels, String> {
        let before = mark.report();
        if before.prepared() < level {
            let mark = mark.clone();
            let prepared = spawn::blocking(move || mark.prepare(level)).await;
            let after = prepared.map_err(|why| why.to_string())?.map_err(|why| why.to_string())?;
            if before.prepared() < after.prepared() {
                log::info!(
                    "the data directory is prepared for level {level}: older programs refuse it"
                );
            }
        }
        let (report, version) = (mark.report(), with_build().to_owned());
        let (max_level, prepared_level) = (report.level_max(), report.prepared());
        Ok(NodeLevels { version, max_level, prepared_level, floor: Some(LEVEL_FLOOR) })
    }

    pub(crate) fn report(&self) -> LevelReport {
        LevelReport::new(self.max_level, self.prepared_level)
    }

    pub(crate) fn answer(&self) -> Answer {
        Answer { report: self.report(), is_older_release: self.floor < Some(LEVEL_FLOOR) }
    }
}

/// The program that a node runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Program {
    pub(crate) version: String,
    pub(crate) max_level: u32,
    /// `None` if the program knows no priorities.
    pub(crate) leader_priority: Option<u32>,
}

impl Program {
    pub(crate) fn of_this_node(mark: &LevelMark, leader_priority: u32) -> Program {
        let (version, max_level) = (with_build().to_owned(), mark.report().level_max());
        Program { version, max_level, leader_priority: Some(leader_priority) }
    }

    pub(super) fn from_headers(headers: &HeaderMap) -> Program {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let version = text(KV_VERSION).filter(|version| version.len() <= VERSION_BYTES_MAX);
        Program {
            version: version.unwrap_or_default().to_owned(),
            max_level: text(KV_MAX_LEVEL).and_then(|level| level.parse().ok()).unwrap_or(0),
            leader_priority: text(KV_LEADER_PRIORITY).and_then(|it| it.parse().ok()),
        }
    }

    /// Older programs speak the same protocol, so only this keeps them out. `who` is the subject of the error.
    pub(super) fn check(&self, who: &str) -> Result<(), String> {
        if can_talk_to(self.max_level) { Ok(()) } else { Err(too_old(who)) }
    }

    pub(super) fn insert_headers(&self, headers: &mut HeaderMap) {
        headers.extend(HeaderValue::from_str(&self.version).map(|version| (KV_VERSION, version)));
        headers.insert(KV_MAX_LEVEL, self.max_level.into());
        headers.extend(self.leader_priority.map(|it| (KV_LEADER_PRIORITY, it.into())));
    }
}
