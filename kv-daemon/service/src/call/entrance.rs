//! Who a client is, and whether its node lets it in. The node asks [`Entrance::step`], carries out the wait that
//! this names, notes it in [`Waits`], and asks again.
//!
//! - What the node lacks is decided by [`Readiness::verdict`], as it is for the probes.
//! - A client gives up after a refusal. So one that newer rights may let in is told to wait instead.
//! - Nodes and the tokens of the file do not depend on the rights, and never wait for them.
//! - An [`Outsider`] gets in only as a user, and is out again as soon as rights are turned off.

use std::fmt;

use kv_api::failure::{Denial, Unready};
use kv_api::text::tokens::{LOGIN_PREFIX, TOKEN_PREFIX};

use super::readiness::{Purpose, Readiness};
use crate::admin::token_gate::TokenGate;
use crate::rights::{Access, Principal, Proof, Rights, Role, Secret};
use crate::store::shared::SharedStore;

/// A route of a node.
#[derive(Clone, Debug)]
pub struct Entrance {
    /// What the node knows.
    pub readiness: Readiness,
    /// Whether its cluster is no member of its shard map, so that nobody tells it of new rights.
    pub is_outside_map: bool,
    /// What the route needs.
    pub role: Role,
    /// See [`Exemption`].
    pub exemption: Exemption,
}

/// Whether a route is served by a node that waits for its rights, and then by the rights that it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exemption {
    /// It is not.
    None,
    /// It shows the nodes, which an operator needs to know while a cluster waits for the others.
    ShowsLayout,
    /// It shows or attaches the clusters. Unlike the status, that is not for an [`Outsider`].
    ConcernsMap,
    /// It tells what the node waits for.
    TellsWhy,
}

/// What a client shows. Each of the first three fields goes before the next.
#[derive(Default)]
pub struct Applicant<'a> {
    /// Who it is by the word of another node, or by the file of tokens.
    pub known_as: Option<Principal>,
    /// The default stands for one that is malformed.
    pub token: Option<ShownToken>,
    /// The name in its certificate.
    pub common_name: Option<&'a str>,
    /// Why the node is not open to it while rights are off.
    pub outsider: Option<Outsider>,
}

/// A client that a node serves only while rights are on, because nothing in the node's settings checks clients, and
/// nobody has opened it. `Display` gives sentences for that client. This never travels between nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outsider {
    /// It has connected from another machine. It may still see the status.
    OtherMachine,
    /// It asks for a host that is not the node's, as a web page does whose name has come to resolve to the node.
    OtherHost(String),
}

/// A token or a login in a request.
#[derive(Default)]
pub struct ShownToken {
    /// The secret.
    pub text: String,
    /// Its SHA-256.
    pub digest: Secret,
    /// Whose it is, if the client says so.
    pub name: Option<String>,
    /// When it is shown.
    pub unix_time: u64,
}

/// The waits that a client has behind it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Waits {
    /// After [`EntryStep::CatchUp`] or [`EntryStep::AskLeader`]: whether that has worked.
    pub has_caught_up: Option<bool>,
    /// After [`EntryStep::AwaitRights`].
    pub has_awaited_rights: bool,
}

/// What the node does next. The first four are final.
#[derive(Debug, PartialEq, Eq)]
pub enum EntryStep {
    /// Let the client in.
    Admit(Principal),
    /// Refuse it. The principal is for the audit log.
    Refuse(Principal, Denial),
    /// Refuse it, because rights are off.
    TurnAway(Outsider),
    /// Tell it to wait, or to ask another node.
    Defer(Unready),
    /// Try to get all acknowledged rights.
    CatchUp {
        /// Whether to wait for an election.
        waits_for_leader: bool,
    },
    /// Try to get those of this cluster, if it has a leader.
    AskLeader,
    /// Wait a moment for the rights of the other clusters.
    AwaitRights,
}

impl Entrance {
    /// The next step, by the present state of `store`; `None` until the node has one.
    pub fn step(
        &self,
        store: Option<&SharedStore>,
        who: &Applicant<'_>,
        waits: Waits,
    ) -> EntryStep {
        // A forwarded request has passed the gate of its first node.
        let readiness = match who.known_as {
            Some(_) => &Readiness { token_gate: TokenGate::Open, ..self.readiness.clone() },
            None => &self.readiness,
        };
        let Some(store) = store else {
            // The store may have rights, or that name among its members or in its shard map.
            if let Some(why) = &readiness.lacks_store
                && let EntryStep::TurnAway(_) = self.check(&Rights::default(), who)
            {
                return EntryStep::Defer(Unready::Store(why.clone()));
            }
            return self.decide(
                &Rights::default(),
                readiness.verdict(None, Purpose::Entry),
                who,
                waits,
            );
        };
        store.with_store(|it| {
            self.decide(it.rights(), readiness.verdict(Some(it), Purpose::Entry), who, waits)
        })
    }

    fn decide(
        &self,
        rights: &Rights,
        verdict: Result<(), Unready>,
        who: &Applicant<'_>,
        waits: Waits,
    ) -> EntryStep {
        let by_copy = self.check(rights, who);
        if let Some(Principal::Trusted | Principal::Declared(_)) = who.known_as {
            return by_copy;
        }
        let (is_on, tells_why) = (rights.is_enabled(), self.exemption == Exemption::TellsWhy);
        let has_token = who.token.as_ref().is_some_and(ShownToken::is_of_store);
        let is_admitted = matches!(by_copy, EntryStep::Admit(_));
        // An open node ignores tokens, but rights may have been turned on a moment ago.
        let may_be_new = has_token && !is_on;
        let needs_newest = self.role == Role::Admin
            || self.is_outside_map
            || self.readiness.may_lack_rights && self.exemption == Exemption::None;

        let is_current = match waits.has_caught_up {
            None if is_admitted && verdict.is_ok() && !needs_newest && !may_be_new => {
                return by_copy;
            }
            None if tells_why => return EntryStep::AskLeader,
            None => return EntryStep::CatchUp { waits_for_leader: has_token },
            Some(has_caught_up) => has_caught_up && !(tells_why && self.is_outside_map),
        };
        let doubt = match (verdict, self.exemption) {
            (Err(Unready::RightsOfStore), Exemption::None) if !waits.has_awaited_rights => {
                return EntryStep::AwaitRights;
            }
            (Err(why), Exemption::None) => return EntryStep::Defer(why),
            (Err(why @ (Unready::RightsOfStore | Unready::NotTheMember(_))), _) => why,
            (Err(why), Exemption::ShowsLayout | Exemption::ConcernsMap) if !is_on => {
                return EntryStep::Defer(why);
            }
            _ if is_current => return by_copy,
            _ => Unready::RightsOfCluster,
        };
        let must_wait = match is_admitted {
            true => !is_current && !tells_why && (may_be_new || needs_newest && is_on),
            false => {
                let has_name =
                    who.common_name.is_some() || matches!(who.known_as, Some(Principal::User(_)));
                has_token || has_name && (is_on || self.readiness.may_lack_rights)
            }
        };
        if must_wait { EntryStep::Defer(doubt) } else { by_copy }
    }

    /// Admits or refuses, as if these rights were the newest.
    fn check(&self, rights: &Rights, who: &Applicant<'_>) -> EntryStep {
        let is_status = matches!(self.exemption, Exemption::ShowsLayout | Exemption::TellsWhy);
        let identified = match who.outsider.as_ref().filter(|_| !rights.is_enabled()) {
            None => self.identify(rights, who),
            // An anonymous client would get the reports for administrators.
            Some(Outsider::OtherMachine) if is_status => {
                Ok(Principal::Declared(Access::of_stranger().into()))
            }
            Some(outsider) => return EntryStep::TurnAway(outsider.clone()),
        };
        let principal = match identified {
            Ok(principal) => principal,
            Err(refusal) => return EntryStep::Refuse(Principal::Anonymous, refusal),
        };
        let access = rights.access_of(&principal);
        match access.and_then(|it| it.map_or(Ok(()), |it| it.check_role(self.role))) {
            Ok(()) => EntryStep::Admit(principal),
            Err(refusal) => EntryStep::Refuse(principal, refusal),
        }
    }

    fn identify(&self, rights: &Rights, who: &Applicant<'_>) -> Result<Principal, Denial> {
        let (has_file, is_on) = (self.readiness.has_token_file, rights.is_enabled());
        let needs_rights =
            has_file || self.readiness.token_gate != TokenGate::Open || who.outsider.is_some();
        let (name, proof) = match (&who.known_as, &who.token, who.common_name) {
            (Some(principal), ..) => return Ok(principal.clone()),
            (_, Some(token), _) if has_file || is_on => {
                token.owner(rights).ok_or(Denial::UnknownToken)?
            }
            (.., Some(name)) if !has_file || is_on => (name, Proof::Certificate),
            _ if has_file => return Err(Denial::NoToken),
            _ => return Ok(Principal::Anonymous),
        };
        Ok(Principal::user(name, proof, needs_rights))
    }
}

impl fmt::Display for Outsider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outsider::OtherMachine => f.write_str(
                "Rights are off, so this node serves only its own machine. Run `kv auth enable` on a node, with \
                 that node's https:// address in -s and with --ca, and then send a token. For clients that have \
                 only certificates, start the nodes with --tls-client-ca; to let everybody in, with --insecure.",
            ),
            Outsider::OtherHost(host) => write!(
                f,
                "Rights are off, and `{host}` is not a name of this node, so a foreign web page may have sent \
                 this request. Use the node's IP address or the name in its --advertise, also in the Host header \
                 of a proxy. For any name, run `kv auth enable` on a node, or start the nodes with --insecure."
            ),
        }
    }
}

impl ShownToken {
    /// Whether it has the form of those that a store hands out.
    pub fn is_of_store(&self) -> bool {
        self.text.starts_with(TOKEN_PREFIX) || self.text.starts_with(LOGIN_PREFIX)
    }

    /// Its user, if these rights are on.
    pub fn owner<'a>(&self, rights: &'a Rights) -> Option<(&'a str, Proof)> {
        let (name, proof) = match self.text.starts_with(LOGIN_PREFIX) {
            true => rights.find_login(&self.text, self.unix_time)?,
            false => rights.find_token(&self.digest, self.unix_time)?,
        };
        let is_owner = self.name.as_deref().is_none_or(|it| it == name);
        (rights.is_enabled() && is_owner).then_some((name, proof))
    }
}
