//! Compares the flags of a restarting member with the membership in its log.

use std::collections::BTreeSet;

use super::address::canonical_address;
use super::{Identity, OptionNames, PeerSpec};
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
/// if the log contains no membership yet.
///
/// Also reports nothing if the membership does not list this node. Such a membership might be
/// uncommitted, so it does not prove that the node was removed. A node that really was removed
/// learns of its removal once it is running.
pub fn check_restart(
    me: &Identity,
    peers: &[PeerSpec],
    join_peers: &[PeerSpec],
    membership: &Membership,
    option_names: OptionNames,
) -> RestartCheck {
    let Some(member) = membership.member(me.node_id) else { return RestartCheck::default() };
    let has_moved = canonical_address(&member.address) != canonical_address(&me.address);
    let new_address = has_moved.then(|| me.address.clone());
    let warning = peers_mismatch_warning(me, peers, membership, option_names.peers)
        .or_else(|| join_mismatch_warning(join_peers, membership, option_names.join));
    RestartCheck { warning, new_address }
}

/// Returns a warning if none of the `--join` addresses belongs to a member. The operator then
/// may want to join another cluster. Nobody knows yet which data matters, so there is no advice.
fn join_mismatch_warning(
    join_peers: &[PeerSpec],
    membership: &Membership,
    setting_name: &str,
) -> Option<String> {
    let is_member = |peer: &PeerSpec| {
        membership.members().any(|(_, member)| {
            canonical_address(&member.address) == canonical_address(&peer.address)
        })
    };
    if join_peers.is_empty() || join_peers.iter().any(is_member) {
        return None;
    }
    let configured_peers: Vec<String> = join_peers.iter().map(PeerSpec::to_string).collect();
    Some(format!(
        "{setting_name} names {}, but this node has the data of a cluster with the members {}",
        configured_peers.join(","),
        format_members(membership)
    ))
}

/// If `--peers` differs from the membership, returns a warning that lists both.
fn peers_mismatch_warning(
    me: &Identity,
    peers: &[PeerSpec],
    membership: &Membership,
    setting_name: &str,
) -> Option<String> {
    if peers.is_empty() {
        return None;
    }
    let configured_addresses: BTreeSet<String> =
        peers.iter().map(|peer| canonical_address(&peer.address)).collect();
    let own_address = canonical_address(&me.address);
    let others = membership.members().filter(|(id, _)| *id != me.node_id);
    let other_addresses: BTreeSet<String> =
        others.map(|(_, member)| canonical_address(&member.address)).collect();
    let is_same = configured_addresses
        .iter()
        .filter(|address| **address != own_address)
        .eq(other_addresses.iter());
    (!is_same).then(|| {
        let configured_peers: Vec<String> = peers.iter().map(PeerSpec::to_string).collect();
        format!(
            "{setting_name} names {}, but the members of the cluster are {}: the node uses this member \
             list, and {setting_name} only helps to find members that have moved",
            configured_peers.join(","),
            format_members(membership)
        )
    })
}

fn format_members(membership: &Membership) -> String {
    let members = membership.members();
    members
        .map(|(_, member)| format!("{} ({})", member.name, member.address))
        .collect::<Vec<_>>()
        .join(", ")
}
