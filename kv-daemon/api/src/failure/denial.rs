//! Why a request is not allowed, or a change of the rights is not possible.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Reason;

/// `Display` gives sentences for the client. Between nodes it travels as JSON, so its names are fixed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum Denial {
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
    OverQuota(Box<OverQuota>),
}

/// A write that does not fit into the quota of its prefix. The numbers are bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the message describes them")]
pub struct OverQuota {
    pub prefix: String,
    pub used: u64,
    pub limit: u64,
    pub needed: u64,
    /// Whether the write would not fit into an empty prefix either.
    #[serde(default)]
    pub never_fits: bool,
}

impl Denial {
    /// For whatever would give a store with rights a peer without a certificate.
    pub fn needs_certificates() -> Denial {
        let why = "With rights on, nodes must authenticate each other: restart all of them with \
                   --peer-cert, --peer-key and --peer-ca, which kv dev certs makes.";
        Denial::NotPossible(why.to_owned())
    }
}

impl From<Denial> for Reason {
    fn from(denial: Denial) -> Reason {
        Reason::Denied(denial)
    }
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Denial::NoToken => "Send `Authorization: Bearer TOKEN`; for kv, set KV_TOKEN.",
            Denial::UnknownToken => "The token is not known. It may have ended, or been revoked.",
            Denial::Forbidden(why) | Denial::Invalid(why) | Denial::NotPossible(why) => why,
            Denial::Awaited => {
                "This cluster is new or restored, and waits for the rights of the other clusters. Start \
                 them. If they are lost, restart this node with an --auth-file from `kv token new NAME --role \
                 admin`, and use that token to give up their keys with kv carp forget, or to attach their \
                 backups. To serve a backup by itself, restore it with --restore-alone."
            }
            Denial::NoUser(name) => return write!(f, "There is no user {name:?}; see kv user list."),
            Denial::UserExists(name) => return write!(f, "The user {name:?} exists already."),
            Denial::NoRole(name) => return write!(f, "There is no role {name:?}; see kv role list."),
            Denial::RoleExists(name) => return write!(f, "The role {name:?} exists already."),
            Denial::NoSuchToken => "There is no token with this id; see kv user show NAME.",
            Denial::RoleNotGranted => "The user does not have this role; see kv user show NAME.",
            Denial::RangeNotGranted => "The role has no grant for exactly these keys; see kv role show.",
            Denial::NoRoot { has_root_user: false } => "No user has the role `root`: add one first.",
            Denial::NoRoot { has_root_user: true } => {
                "The user `root` lacks the role `root`: grant it, or delete that user."
            }
            Denial::NoQuota => "There is no quota for exactly this prefix; see kv quota list.",
            Denial::OverQuota(it) => { let OverQuota { prefix, used, limit, needed, never_fits } = &**it;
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
            Denial::LastRoot => {
                "While rights are on, a user must have the role `root`: give it to another one first."
            }
        })
    }
}
