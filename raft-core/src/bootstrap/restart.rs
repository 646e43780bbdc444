//! Compares the flags of a restarting member with the membership in its log.

use std::collections::BTreeSet;

use super::address::canonical;
use super::{Identity, PeerSpec, Wording};
use crate::membership::Membership;

/// What the caller of [`check_restart`] has to do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestartCheck {
    /// A warning to log if `--peers` or `--join` does not match the stored membership.
    pub warning: Option<String>,
    /// This node's new address, if the membership still lists an old address and must be updated.
    pub new_address: Option<String>,
}

/// Compares the flags of a restarting node with the newest membership on its disk. Reports nothing
/// if the log contains no membership yet, or if the membership does not list this node. A
/// membership without this node might be uncommitted, so it does not prove that the node was
/// removed. The node finds that out once it is running.
pub fn check_restart(
    me: &Identity,
    peers: &[PeerSpec],
    join: &[PeerSpec],
    membership: &Membership,
    wording: Wording,
) -> RestartCheck {
    let Some(member) = membership.member(me.node_id) else { return RestartCheck::default() };
    let moved = canonical(&member.address) != canonical(&me.address);
    let new_address = moved.then(|| me.address.clone());
    let warning = peers_mismatch(me, peers, membership, wording.peers)
        .or_else(|| join_mismatch(join, membership, wording.join));
    RestartCheck { warning, new_address }
}

/// A warning if none of the `--join` addresses belongs to a member: a node that has data cannot
/// join another cluster.
fn join_mismatch(join: &[PeerSpec], membership: &Membership, setting: &str) -> Option<String> {
    let is_member = |peer: &PeerSpec| {
        membership
            .members()
            .any(|(_, member)| canonical(&member.address) == canonical(&peer.address))
    };
    if join.is_empty() || join.iter().any(is_member) {
        return None;
    }
    let given: Vec<String> = join.iter().map(PeerSpec::to_string).collect();
    Some(format!(
        "{setting} names {}, but this node has the data of a cluster with the members {}, and \
         stays in that cluster: to join another cluster, stop the node, delete its data directory, \
         and start it again",
        given.join(","),
        listed(membership)
    ))
}

/// If `--peers` differs from the membership, returns a warning that lists both.
fn peers_mismatch(
    me: &Identity,
    peers: &[PeerSpec],
    membership: &Membership,
    setting: &str,
) -> Option<String> {
    if peers.is_empty() {
        return None;
    }
    let given: BTreeSet<String> = peers.iter().map(|peer| canonical(&peer.address)).collect();
    let own = canonical(&me.address);
    let others = membership.members().filter(|(id, _)| *id != me.node_id);
    let members: BTreeSet<String> = others.map(|(_, member)| canonical(&member.address)).collect();
    let same = given.iter().filter(|address| **address != own).eq(members.iter());
    (!same).then(|| {
        let given: Vec<String> = peers.iter().map(PeerSpec::to_string).collect();
        format!(
            "{setting} names {}, but the members of the cluster are {}: the node uses this member \
             list, and {setting} only helps to find members that have moved",
            given.join(","),
            listed(membership)
        )
    })
}

fn listed(membership: &Membership) -> String {
    let members = membership.members();
    members
        .map(|(_, member)| format!("{} ({})", member.name, member.address))
        .collect::<Vec<_>>()
        .join(", ")
}
