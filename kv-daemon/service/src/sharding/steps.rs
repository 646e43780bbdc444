//! What [`MapSync`](super::map_sync::MapSync) and [`MapChanger`](crate::admin::map_changer::MapChanger)
//! ask of their driver, which is the server or the simulator, and what they get back.

use std::time::Duration;

use bytes::Bytes;
use carp::{Epoch, Member};
use kv_api::failure::Failure;
use kv_api::store_id::StoreId;

use super::Report;
use crate::rights::Principal;

/// How long a node may take for a report in a poll. Like the other timeouts here, it is a constant,
/// because a new map has to spread within a second.
pub const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long to wait for the coordinator in the place of all clusters. If it is slower, all are asked.
pub const COORDINATOR_TIMEOUT: Duration = Duration::from_millis(150);

/// How long to wait for a cluster that is told of a new map. A slower one fetches the map itself.
pub(crate) const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);

/// What to do next. A member with the name of the driver's own cluster is asked without the network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Ask all these clusters for a report. Result: [`Input::Surveyed`].
    Survey {
        /// The clusters.
        members: Vec<Member>,
        /// A report has its map only if that is newer.
        known_epoch: Epoch,
        /// For each node. The nodes of a cluster are asked in turn.
        timeout: Duration,
    },
    /// Send a map to all these clusters. Result: [`Input::Sent`].
    Send {
        /// The clusters.
        members: Vec<Member>,
        /// For [`Request::SetMap`](crate::request::Request::SetMap).
        map_json: Bytes,
        /// Who asks for it: an operator until the map is in force, and then the node.
        user: Principal,
        /// For all of them together.
        timeout: Duration,
    },
    /// Run an [`Attach`](super::attach::Attach) that names nobody, and so gives all members their ids. Result:
    /// [`Input::Sent`], with one entry.
    FillIds,
    /// Result: [`Input::Done`].
    Wait(Duration),
}

/// The result of a [`Step`]. Lists have the order of its members.
#[derive(Clone, Debug)]
pub enum Input {
    /// The wait is over. Also the first input.
    Done,
    /// What was found at the URLs of each cluster.
    Surveyed(Vec<Finding>),
    /// Whether each cluster has the map now.
    Sent(Vec<Result<(), Failure>>),
}

/// What answers at the URLs of a cluster.
#[derive(Clone, Debug)]
pub struct Finding {
    /// `None` if the cluster has no shard map.
    pub report: Result<Option<Report>, Absence>,
    /// The id of the Raft cluster that has answered.
    pub cluster_id: Option<u64>,
    /// Read after the report.
    pub store_id: Option<StoreId>,
    /// That of the node that has answered, or 0.
    pub level: u64,
    /// `None` if no node has answered.
    pub access: Option<ClientAccess>,
    /// Whether the node that has answered encrypts its data.
    pub encrypts: Option<bool>,
    /// Whether its rights are on, which `access` does not consider.
    pub has_rights: bool,
    /// Whether it has quotas for prefixes, and no map yet.
    pub has_own_quotas: bool,
    /// Whether it has ever had a key or a slot.
    pub has_history: bool,
    /// How much longer it vouches for all clusters. Zero unless it is the coordinator, and has just found that
    /// all agree with it.
    pub vouches_for: Duration,
}

/// Why a cluster gives no report. The text is for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Absence {
    /// No node takes the request.
    Down(String),
    /// A node does not answer in time, has no leader, or is below the floor of the levels.
    Slow(String),
    /// Another cluster answers, or one of another store.
    Stranger(String),
}

/// Whom a node serves. Through any node, its clients reach the keys of all clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAccess {
    /// Those with a token.
    Tokens,
    /// Everybody.
    Open,
    /// Everybody, and its operator has allowed that also beside nodes with tokens.
    OpenByChoice,
}

impl Finding {
    /// The finding for a cluster that has not answered.
    pub fn absent(absence: Absence) -> Finding {
        Finding {
            report: Err(absence),
            cluster_id: None,
            store_id: None,
            level: 0,
            access: None,
            encrypts: None,
            has_rights: false,
            has_own_quotas: false,
            has_history: false,
            vouches_for: Duration::ZERO,
        }
    }

    /// The report of a cluster that has answered, and has a map.
    pub(crate) fn with_map(&self) -> Option<&Report> {
        self.report.as_ref().ok()?.as_ref()
    }
}

impl Absence {
    /// For a cluster that answers in the place of a member, without being it.
    pub fn not_the_member() -> Absence {
        Absence::Stranger("the cluster that answers there is not the member".to_owned())
    }

    /// The text.
    pub fn why(&self) -> String {
        let (Absence::Down(why) | Absence::Slow(why) | Absence::Stranger(why)) = self;
        why.clone()
    }
}
