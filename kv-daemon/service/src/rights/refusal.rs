//! Why a request is not allowed, or a change of the rights is not possible. [`Reason`] and [`Reply`] are
//! frozen, so a refusal travels in their texts.

use std::fmt;

use raft_core::state_machine::Malformed;
use serde::{Deserialize, Serialize};

use crate::request::Reason;
use crate::store::command::Reply;

const TEXT_PREFIX: &str = "rights: ";

/// `Display` gives sentences for the client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum Refusal {
    NoToken,
    UnknownToken,
    Forbidden(String),
    /// This cluster may lack the newest rights of its store.
    Awaited,
    NoUser(String),
    UserExists(String),
    NoRole(String),
    RoleExists(String),
    NoSuchToken,
    RoleNotGranted,
    RangeNotGranted,
    NoRoot {
        has_root_user: bool,
    },
    LastRoot,
    Invalid(String),
    /// The text says what the operator has to do first.
    NotPossible(String),
    NoQuota,
    OverQuota {
        prefix: String,
        used: u64,
        limit: u64,
        needed: u64,
        /// Whether the write would not fit into an empty prefix either.
        #[serde(default)]
        never_fits: bool,
    },
}

impl Refusal {
    /// The refusal that a reason carries.
    pub fn of(reason: &Reason) -> Option<Refusal> {
        let Reason::Invalid { why } = reason else { return None };
        serde_json::from_str(why.strip_prefix(TEXT_PREFIX)?).ok()
    }

    fn encode(&self) -> String {
        format!("{TEXT_PREFIX}{}", serde_json::to_string(self).expect("texts can be encoded"))
    }
}

impl From<Refusal> for Reason {
    fn from(refusal: Refusal) -> Reason {
        Reason::invalid(refusal.encode())
    }
}

impl From<Refusal> for Reply {
    fn from(refusal: Refusal) -> Reply {
        Reply::Malformed(Malformed::new(refusal.encode()))
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::NoToken => "Send `Authorization: Bearer TOKEN`; for kv, set KV_TOKEN.",
            Refusal::UnknownToken => "The token is not known. It may have ended, or been revoked.",
            Refusal::Forbidden(why) | Refusal::Invalid(why) | Refusal::NotPossible(why) => why,
            Refusal::Awaited => {
                "This cluster is new or restored, and waits for the rights of the other clusters. Start \
                 them. If they are lost, restart this node with an --auth-file from `kv token new NAME --role \
                 admin`, and use that token to give up their keys with kv carp forget, or to attach their \
                 backups. To serve a backup by itself, restore it with --restore-alone."
            }
            Refusal::NoUser(name) => return write!(f, "There is no user {name:?}; see kv user list."),
            Refusal::UserExists(name) => return write!(f, "The user {name:?} exists already."),
            Refusal::NoRole(name) => return write!(f, "There is no role {name:?}; see kv role list."),
            Refusal::RoleExists(name) => return write!(f, "The role {name:?} exists already."),
            Refusal::NoSuchToken => "There is no token with this id; see kv user show NAME.",
            Refusal::RoleNotGranted => "The user does not have this role; see kv user show NAME.",
            Refusal::RangeNotGranted => "The role has no grant for exactly these keys; see kv role show.",
            Refusal::NoRoot { has_root_user: false } => "No user has the role `root`: add one first.",
            Refusal::NoRoot { has_root_user: true } => {
                "The user `root` lacks the role `root`: grant it, or delete that user."
            }
            Refusal::NoQuota => "There is no quota for exactly this prefix; see kv quota list.",
            Refusal::OverQuota { prefix, used, limit, needed, never_fits } => {
                let advice = match never_fits {
                    true => "It is larger than the whole quota: write less",
                    false => "Delete keys there",
                };
                return write!(
                    f,
                    "The prefix \"{prefix}\" uses {used} of its quota of {limit} bytes, and this write needs \
                     {needed} more. {advice}, or have an administrator raise the quota; see kv quota list."
                );
            }
            Refusal::LastRoot => {
                "While rights are on, a user must have the role `root`: give it to another one first."
            }
        })
    }
}
