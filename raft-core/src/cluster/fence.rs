//! A node that starts alone on an empty disk cannot know whether it was a member before. If its old
//! cluster is down, it forms a new one, and the two must not both serve.
//!
//! When another cluster takes such a node for a member, the node stops serving and calls back:
//!
//! - If that cluster lists the node's address, the node is *fenced* until an operator decides.
//! - If it lists neither the address nor the name, its request has gone astray, for example through
//!   stale DNS, and the node serves again.
//! - Otherwise the node does not serve for as long as the requests keep coming.

use std::time::Duration;

use super::io::{Action, Call, Contact, Purpose};
use crate::bootstrap::address::is_same_address;
use crate::bootstrap::{Hello, Identity};
use crate::types::{ClusterId, Time};

/// A cluster contacts a silent member about once a second.
const CLAIM_LIFETIME: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Fence {
    /// False for a node that was restored from a backup: its old cluster is the one that must stop.
    may_be_permanent: bool,
    /// The cluster that expects a member here, and until when that counts.
    claim: Option<(ClusterId, Time)>,
    /// The last cluster whose claim was wrong.
    stranger: Option<ClusterId>,
}

impl Fence {
    pub fn new(may_be_permanent: bool, fenced_by: Option<ClusterId>) -> Fence {
        Fence { may_be_permanent, claim: fenced_by.map(|it| (it, Time::NEVER)), stranger: None }
    }

    pub fn claimant(&self, now: Time) -> Option<ClusterId> {
        self.claim.filter(|(_, until)| now < *until).map(|(cluster, _)| cluster)
    }

    pub fn on_claim(&mut self, now: Time, contact: Contact) -> Option<Action> {
        if self.is_permanent() {
            return None;
        }
        if self.stranger != Some(contact.cluster) {
            self.claim = Some((contact.cluster, now + CLAIM_LIFETIME));
        }
        let purpose = Purpose::CheckClaim(contact.cluster);
        contact.address.map(|address| Action::Call(Call { address, purpose }))
    }

    /// A member of `cluster` has answered the call back.
    pub fn on_answer(
        &mut self,
        me: &Identity,
        cluster: ClusterId,
        hello: &Hello,
    ) -> Option<Action> {
        let members = &hello.known_nodes;
        if self.is_permanent() || members.is_empty() {
            return None;
        }
        let lists_address = members.iter().any(|it| is_same_address(&it.address, &me.address));
        if lists_address && self.may_be_permanent {
            self.claim = Some((cluster, Time::NEVER));
            return Some(Action::Fence(cluster));
        }
        let is_stranger = !lists_address && members.iter().all(|it| it.name != me.name);
        self.stranger = is_stranger.then_some(cluster);
        self.claim.take_if(|(claimant, _)| is_stranger && *claimant == cluster);
        None
    }

    fn is_permanent(&self) -> bool {
        self.claim.is_some_and(|(_, until)| until == Time::NEVER)
    }
}
