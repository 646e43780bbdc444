//! When a running node may give up its own cluster to join another. The errors are for operators.

use raft_core::internal::bootstrap::address::canonical_address;
use raft_core::internal::bootstrap::{Hello, Identity, NodeState, PROTOCOL_VERSION, PeerSpec};
use raft_core::membership::Membership;
use raft_core::types::ClusterId;

use crate::store::Store;

/// Fails unless nothing is lost with the node's cluster.
pub fn check_nothing_to_lose(membership: &Membership, store: &Store) -> Result<(), String> {
    if membership.members().count() != 1 {
        return Err(
            "this node is already in a cluster with other members, which kv member list shows. If \
                    that is the wrong one, remove the node from it, and start it with --join and an empty data directory".to_owned(),
        );
    }
    let data = match (store.key_count(), store.lease_count()) {
        (0, 0) if store.rights().quotas().next().is_some() => {
            "quotas for prefixes (see kv quota list)".to_owned()
        }
        (0, 0) if store.ownership().is_none() => return Ok(()),
        (0, 0) => "a shard map".to_owned(),
        (0, count) => format!("leases ({count})"),
        (count, _) => format!("keys ({count})"),
    };
    Err(format!(
        "this node has {data}, which it would lose: stop it, move its data directory away (kv debug \
         keys reads it), and start it with --join"
    ))
}

/// The one cluster at these addresses, and those of them at which a member has answered.
pub fn choose_target(
    me: &Identity,
    answers: impl Iterator<Item = (PeerSpec, Result<Hello, String>)>,
) -> Result<(ClusterId, Vec<PeerSpec>), String> {
    let (mut target, mut members, mut problems) = (None, Vec::new(), Vec::new());
    for (member, hello) in answers {
        let hello = hello.map_err(|why| format!("no node answers at {member} ({why})"));
        match hello.and_then(|hello| check_target(me, &hello)) {
            Ok(cluster) if *target.get_or_insert(cluster) == cluster => members.push(member),
            Ok(_) => {
                return Err(format!(
                    "the nodes at {} and {member} are in different clusters: name one",
                    members[0]
                ));
            }
            Err(why) => problems.push(why),
        }
    }
    target.map(|cluster| (cluster, members)).ok_or_else(|| problems.join("; "))
}

/// The cluster of the node that sent `hello`, unless `me` certainly cannot join it.
fn check_target(me: &Identity, hello: &Hello) -> Result<ClusterId, String> {
    let other = &hello.identity;
    let has_our_name = |it: &&Identity| {
        it.name == me.name && canonical_address(&it.address) != canonical_address(&me.address)
    };
    match (hello.state, hello.known_nodes.iter().find(has_our_name)) {
        _ if other.node_id == me.node_id => {
            Err(format!("node {other} is this node itself: give a member of the other cluster"))
        }
        _ if hello.protocol != PROTOCOL_VERSION => {
            Err(format!("node {other} speaks another protocol: run the same version on all nodes"))
        }
        (NodeState::Fresh { .. }, _) => {
            Err(format!("node {other} has no cluster yet: its /health says what it waits for"))
        }
        (_, Some(member)) => Err(format!(
            "the member {member} has the name of this node: start this one with another --id and --join"
        )),
        (NodeState::Formed { cluster }, None) => Ok(cluster),
    }
}
