//! Explains to operators, in one sentence, why a node has not formed a cluster yet and what to do.
//! Most functions check for one reason, and return `None` if it does not apply.
//!
//! The texts are only for display, with one exception: no cluster forms while [`config_mistake`]
//! returns a reason.

use std::collections::{BTreeMap, BTreeSet};

use super::rounds::Bootstrap;
use super::{Hello, Identity, NodeState, PROTOCOL, Wording};

/// A mistake in the configuration that an operator has to correct before a cluster can form.
pub(super) fn config_mistake(bootstrap: &Bootstrap) -> Option<String> {
    different_protocol(bootstrap)
        .or_else(|| wrong_name(bootstrap))
        .or_else(|| duplicate_name(bootstrap))
}

/// Returns the most helpful reason that applies. Permanent reasons come before temporary ones.
pub(super) fn why_waiting(bootstrap: &Bootstrap) -> String {
    let cluster_reason = peer_has_a_cluster(bootstrap);
    if let Some(damaged_dir) = &bootstrap.damaged_dir {
        let reason = cluster_reason.or_else(|| config_mistake(bootstrap)).unwrap_or_else(|| {
            format!(
                "no member that has its data answers at {}: start the other members, or, if a \
                 majority has permanently lost its data, see {}",
                addresses(bootstrap),
                bootstrap.wording.recover
            )
        });
        return format!(
            "{damaged_dir} is damaged, so this node has to join its cluster again: {reason}"
        );
    }
    cluster_reason
        .or_else(|| config_mistake(bootstrap))
        .or_else(|| no_cluster_to_join(bootstrap))
        .or_else(|| no_other_node(bootstrap))
        .or_else(|| missing_answers(bootstrap))
        .or_else(|| different_sets(bootstrap))
        .unwrap_or_else(|| "waiting for all peers to agree on the set of nodes".to_owned())
}

fn peer_has_a_cluster(bootstrap: &Bootstrap) -> Option<String> {
    let formed = bootstrap.others().find_map(|(_, hello)| match hello.state {
        NodeState::Formed { cluster } => Some((hello, cluster)),
        NodeState::Fresh { .. } => None,
    });
    let (hello, cluster) = formed?;
    let may_ask = bootstrap.member_to_ask().is_some();
    if bootstrap.must_join && !may_ask {
        // This node already tries to join, so the advice below would not help. Let the caller
        // report another reason.
        return None;
    }
    if may_ask {
        let answer = match &bootstrap.refusal {
            Some(refusal) => format!("not added yet: {refusal}"),
            None => "waiting to be added".to_owned(),
        };
        return Some(format!("{} belongs to cluster {cluster}; {answer}", hello.identity));
    }
    let members = match hello.known_nodes.is_empty() {
        true => String::new(),
        false => format!(" with the members {}", listed(&hello.known_nodes)),
    };
    let how = (bootstrap.wording.add)(bootstrap.me(), &hello.identity.address);
    Some(format!(
        "{} already belongs to cluster {cluster}{members}, and this node's data \
         directory is new: to add it, {how}",
        hello.identity
    ))
}

fn no_cluster_to_join(bootstrap: &Bootstrap) -> Option<String> {
    if !bootstrap.must_join {
        return None;
    }
    let join = bootstrap.wording.join;
    let others: Vec<Identity> =
        bootstrap.others().map(|(_, hello)| hello.identity.clone()).collect();
    Some(match others.is_empty() {
        true => format!(
            "no other node answers at the address of {join} ({}): start a node of the cluster there, or \
             correct the address",
            addresses(bootstrap)
        ),
        false => format!(
            "there is no cluster to join yet: start exactly one node without {join}, which forms the \
             cluster (also waiting: {})",
            listed(&others)
        ),
    })
}

fn different_protocol(bootstrap: &Bootstrap) -> Option<String> {
    let (_, other) = bootstrap.others().find(|(_, hello)| hello.protocol != PROTOCOL)?;
    Some(format!(
        "{} runs version {}, which speaks protocol {}, but this node speaks {PROTOCOL}: run the \
         same version on all nodes",
        other.identity, other.version, other.protocol
    ))
}

fn wrong_name(bootstrap: &Bootstrap) -> Option<String> {
    let Wording { peers, join, name, .. } = bootstrap.wording;
    let flag = if bootstrap.must_join { join } else { peers };
    bootstrap.peers.iter().find_map(|peer| {
        let wanted = peer.spec.name.as_ref()?;
        let (_, hello) = peer.answer.as_ref()?;
        (*wanted != hello.identity.name).then(|| {
            format!(
                "{flag} gives the node at {} the name {wanted}, but its own name is {}: correct \
                 {flag} here or {name} there",
                peer.spec.address, hello.identity.name
            )
        })
    })
}

fn duplicate_name(bootstrap: &Bootstrap) -> Option<String> {
    let mut by_name: BTreeMap<&str, &Identity> = BTreeMap::new();
    for identity in bootstrap.known().into_values() {
        if let Some(other) = by_name.insert(&identity.name, identity) {
            return Some(format!(
                "two nodes are called {}, at {} and at {}: start one of them with a different {}",
                identity.name, other.address, identity.address, bootstrap.wording.name
            ));
        }
    }
    None
}

fn no_other_node(bootstrap: &Bootstrap) -> Option<String> {
    let all_answered = bootstrap.peers.iter().all(|peer| peer.answer.is_some());
    let peers = bootstrap.wording.peers;
    (all_answered && !bootstrap.peers.is_empty() && bootstrap.known().len() < 2).then(|| {
        format!(
            "every address of {peers} ({}) is this node itself: list the other nodes, or omit \
             {peers} to form a cluster of one",
            addresses(bootstrap)
        )
    })
}

fn missing_answers(bootstrap: &Bootstrap) -> Option<String> {
    let silent =
        bootstrap.peers.iter().filter(|peer| peer.answer.is_none() || peer.failure.is_some());
    let silent: Vec<String> = silent
        .map(|peer| match &peer.failure {
            Some(error) => format!("{} ({error})", peer.spec.address),
            None => peer.spec.address.clone(),
        })
        .collect();
    (!silent.is_empty()).then(|| {
        format!("all nodes must be running to form the cluster: waiting for {}", silent.join(", "))
    })
}

/// Applies if the nodes disagree on which nodes form the cluster. The text lists the different
/// sets, and the flags that would make them equal.
fn different_sets(bootstrap: &Bootstrap) -> Option<String> {
    let setting = bootstrap.wording.peers;
    let ours: BTreeSet<Identity> = bootstrap.known().into_values().cloned().collect();
    let hellos = bootstrap.others().map(|(_, hello)| hello);
    let differing: Vec<&Hello> = hellos.filter(|hello| known_nodes_of(hello) != ours).collect();
    let first = differing.first()?;
    if let NodeState::Fresh { digest: None } = first.state
        && known_nodes_of(first).is_subset(&ours)
    {
        // That node is still waiting for answers.
        return Some(format!(
            "{} has heard from {} so far; its {setting} are {}",
            first.identity,
            listed(&first.known_nodes),
            first.peers.join(",")
        ));
    }
    let mut union = ours.clone();
    let mut sets = vec![format!("{} would form with {}", bootstrap.me(), listed(&ours))];
    for hello in &differing {
        sets.push(format!("{} with {}", hello.identity, listed(&hello.known_nodes)));
        union.extend(hello.known_nodes.iter().cloned());
    }
    let mut corrections = Vec::new();
    let with_sets = differing.iter().map(|hello| (&hello.identity, known_nodes_of(hello)));
    for (node, set) in with_sets.chain([(bootstrap.me(), ours.clone())]) {
        if set != union {
            let others = union.iter().filter(|other| other.node_id != node.node_id);
            let peers: Vec<&str> = others.map(|other| other.address.as_str()).collect();
            corrections.push(format!("{} with {setting} {}", node.name, peers.join(",")));
        }
    }
    Some(format!(
        "the nodes were started with different sets of peers: {}; start {}",
        sets.join(", "),
        corrections.join(" and ")
    ))
}

fn known_nodes_of(hello: &Hello) -> BTreeSet<Identity> {
    hello.known_nodes.iter().cloned().collect()
}

fn listed<'a>(set: impl IntoIterator<Item = &'a Identity>) -> String {
    set.into_iter().map(Identity::to_string).collect::<Vec<_>>().join(", ")
}

fn addresses(bootstrap: &Bootstrap) -> String {
    let listed: Vec<&str> = bootstrap.peers.iter().map(|peer| peer.spec.address.as_str()).collect();
    listed.join(",")
}
