//! Explains to operators, in one sentence, why a node has not formed a cluster yet and what to do.
//! Most functions check for one reason, and return `None` if it does not apply. The reasons are
//! derived from each peer's [`Hello`], the message in which a node describes itself.
//!
//! The texts are only for display, with one exception: no cluster forms while [`config_mistake`]
//! returns a reason.

use std::collections::{BTreeMap, BTreeSet};

use super::origin::Origin;
use super::rounds::{Bootstrap, Peer};
use super::{Hello, Identity, NodeState, OptionNames, PROTOCOL_VERSION};

/// A mistake in the configuration that an operator has to correct before a cluster can form.
pub(super) fn config_mistake(bootstrap: &Bootstrap) -> Option<String> {
    different_protocol(bootstrap)
        .or_else(|| wrong_name(bootstrap))
        .or_else(|| duplicate_name(bootstrap))
}

/// Returns the most helpful reason why this node is still waiting. Permanent reasons come before
/// temporary ones.
pub(super) fn why_waiting(bootstrap: &Bootstrap) -> String {
    let cluster_reason = peer_has_a_cluster(bootstrap);
    if let Some(damaged_dir) = &bootstrap.damaged_dir {
        let advice = format!(
            "if a majority has permanently lost its data, see {}",
            bootstrap.option_names.recover_command
        );
        let reason = cluster_reason.map(|reason| format!("{reason} ({advice})"));
        let reason = reason.or_else(|| config_mistake(bootstrap)).unwrap_or_else(|| {
            format!(
                "no member that has its data answers at {}: start the other members, or, {advice}",
                peer_addresses(bootstrap)
            )
        });
        return format!(
            "{damaged_dir} is damaged, so this node has to join its cluster again: {reason}"
        );
    }
    cluster_reason
        .or_else(|| config_mistake(bootstrap))
        .or_else(|| no_cluster_to_join(bootstrap))
        .or_else(|| all_peers_are_this_node(bootstrap))
        .or_else(|| missing_answers(bootstrap))
        .or_else(|| different_node_sets(bootstrap))
        .or_else(|| different_backups(bootstrap))
        .or_else(|| {
            let restorer = bootstrap.other_restorer()?;
            Some(match bootstrap.origin {
                Origin::FirstState => format!("waiting for {restorer} to store the first state"),
                _ => format!("waiting for {restorer} to restore the backup"),
            })
        })
        .unwrap_or_else(|| "waiting for all peers to agree on the set of nodes".to_owned())
}

fn peer_has_a_cluster(bootstrap: &Bootstrap) -> Option<String> {
    let peers_with_cluster =
        bootstrap.answers_of_others().filter_map(|(_, hello)| match hello.state {
            NodeState::Formed { cluster } => Some((hello, cluster)),
            NodeState::Fresh { .. } => None,
        });
    let (hello, cluster) = peers_with_cluster.min_by_key(|(it, _)| it.known_nodes.is_empty())?;
    let can_ask_to_join = bootstrap.member_to_ask().is_some();
    if bootstrap.must_join && !can_ask_to_join {
        // This node was already told to join, so the advice below on how to add it would not help.
        // Let the caller report another reason.
        return None;
    }
    if can_ask_to_join {
        let join_status = match &bootstrap.last_refusal {
            Some(refusal) => format!("not added yet: {refusal}"),
            None => "waiting to be added".to_owned(),
        };
        return Some(format!("{} belongs to cluster {cluster}; {join_status}", hello.identity));
    }
    if hello.known_nodes.is_empty() {
        return Some(format!(
            "{} already belongs to cluster {cluster}, but no peer knows its members yet. Wait if they are reading \
             their logs. If that cluster was being restored, and this node has lost the data before another had it: \
             stop all nodes, move their data directories away, and restore again",
            hello.identity
        ));
    }
    let members = format!(" with the members {}", comma_separated(&hello.known_nodes));
    let instructions = (bootstrap.option_names.how_to_add)(bootstrap.me(), &hello.identity.address);
    Some(format!(
        "{} already belongs to cluster {cluster}{members}, and this node's data \
         directory is new: to add it, {instructions}",
        hello.identity
    ))
}

fn no_cluster_to_join(bootstrap: &Bootstrap) -> Option<String> {
    if !bootstrap.must_join {
        return None;
    }
    let join_flag = bootstrap.option_names.join;
    let others: Vec<Identity> =
        bootstrap.answers_of_others().map(|(_, hello)| hello.identity.clone()).collect();
    Some(match others.is_empty() {
        true => format!(
            "no other node answers at the address of {join_flag} ({}): start a node of the cluster there, or \
             correct the address",
            peer_addresses(bootstrap)
        ),
        false => format!(
            "there is no cluster to join yet: start exactly one node without {join_flag}, which forms the \
             cluster (also waiting: {})",
            comma_separated(&others)
        ),
    })
}

fn different_protocol(bootstrap: &Bootstrap) -> Option<String> {
    let (_, other) =
        bootstrap.answers_of_others().find(|(_, hello)| hello.protocol != PROTOCOL_VERSION)?;
    Some(format!(
        "{} runs version {}, which speaks protocol {}, but this node speaks {PROTOCOL_VERSION}: run the \
         same version on all nodes",
        other.identity, other.version, other.protocol
    ))
}

fn wrong_name(bootstrap: &Bootstrap) -> Option<String> {
    let OptionNames { peers, join, name, .. } = bootstrap.option_names;
    let flag = if bootstrap.must_join { join } else { peers };
    bootstrap.peers.iter().find_map(|peer| {
        let expected_name = peer.spec.name.as_ref()?;
        let (_, hello) = peer.answer.as_ref()?;
        (*expected_name != hello.identity.name).then(|| {
            format!(
                "{flag} gives the node at {} the name {expected_name}, but its own name is {}: correct \
                 {flag} here or {name} there",
                peer.spec.address, hello.identity.name
            )
        })
    })
}

fn duplicate_name(bootstrap: &Bootstrap) -> Option<String> {
    let mut by_name: BTreeMap<&str, &Identity> = BTreeMap::new();
    for identity in bootstrap.known_nodes().into_values() {
        if let Some(other) = by_name.insert(&identity.name, identity) {
            return Some(format!(
                "two nodes are called {}, at {} and at {}: start one of them with a different {}",
                identity.name, other.address, identity.address, bootstrap.option_names.name
            ));
        }
    }
    None
}

fn all_peers_are_this_node(bootstrap: &Bootstrap) -> Option<String> {
    let all_answered = bootstrap.peers.iter().all(|peer| peer.answer.is_some());
    let peers_flag = bootstrap.option_names.peers;
    (all_answered && !bootstrap.peers.is_empty() && bootstrap.known_nodes().len() < 2).then(|| {
        format!(
            "every address of {peers_flag} ({}) is this node itself: list the other nodes, or omit \
             {peers_flag} to form a cluster of one",
            peer_addresses(bootstrap)
        )
    })
}

fn missing_answers(bootstrap: &Bootstrap) -> Option<String> {
    let silent_peers =
        bootstrap.peers.iter().filter(|peer| peer.answer.is_none() || peer.last_error.is_some());
    let silent_addresses: Vec<String> = silent_peers.map(address_and_error).collect();
    (!silent_addresses.is_empty()).then(|| {
        format!(
            "all nodes must be running to form the cluster: waiting for {}",
            silent_addresses.join(", ")
        )
    })
}

/// Applies if the nodes disagree on which nodes form the cluster. The text lists the different
/// sets, and the flags that would make the sets equal.
fn different_node_sets(bootstrap: &Bootstrap) -> Option<String> {
    let peers_flag = bootstrap.option_names.peers;
    let our_nodes: BTreeSet<Identity> = bootstrap.known_nodes().into_values().cloned().collect();
    let hellos = bootstrap.answers_of_others().map(|(_, hello)| hello);
    let differing_hellos: Vec<&Hello> =
        hellos.filter(|hello| known_nodes_of(hello) != our_nodes).collect();
    let peer_hello = differing_hellos.first()?;
    if let NodeState::Fresh { proposed_cluster: None } = peer_hello.state
        && known_nodes_of(peer_hello).is_subset(&our_nodes)
    {
        // A node proposes a cluster only after all its peers have answered, so that peer still
        // waits for answers. Its set of nodes may yet grow to equal ours. Do not advise the
        // operator to change a flag yet.
        return Some(format!(
            "{} has heard from {} so far; its {peers_flag} are {}",
            peer_hello.identity,
            comma_separated(&peer_hello.known_nodes),
            peer_hello.peers.join(",")
        ));
    }
    let mut all_nodes = our_nodes.clone();
    let mut set_descriptions =
        vec![format!("{} would form with {}", bootstrap.me(), comma_separated(&our_nodes))];
    for hello in &differing_hellos {
        set_descriptions.push(format!(
            "{} with {}",
            hello.identity,
            comma_separated(&hello.known_nodes)
        ));
        all_nodes.extend(hello.known_nodes.iter().cloned());
    }
    let mut corrections = Vec::new();
    let nodes_with_sets =
        differing_hellos.iter().map(|hello| (&hello.identity, known_nodes_of(hello)));
    for (node, set) in nodes_with_sets.chain([(bootstrap.me(), our_nodes.clone())]) {
        if set != all_nodes {
            let others = all_nodes.iter().filter(|other| other.node_id != node.node_id);
            let peers: Vec<&str> = others.map(|other| other.address.as_str()).collect();
            corrections.push(format!("{} with {peers_flag} {}", node.name, peers.join(",")));
        }
    }
    Some(format!(
        "the nodes were started with different sets of peers: {}; start {}",
        set_descriptions.join(", "),
        corrections.join(" and ")
    ))
}

/// With equal sets of nodes, only another origin leads to another cluster id.
fn different_backups(bootstrap: &Bootstrap) -> Option<String> {
    let ours = bootstrap.proposed_cluster()?;
    let (_, other) = bootstrap.answers_of_others().find(|(_, hello)| {
        matches!(hello.state, NodeState::Fresh { proposed_cluster: Some(theirs) } if theirs != ours)
    })?;
    let advice = match bootstrap.origin {
        Origin::FirstState => "form the cluster with one version of the program",
        _ => "give all nodes the same backup and the same flags to restore it, or none",
    };
    Some(format!("this node and {} would begin with different data: {advice}", other.identity))
}

fn known_nodes_of(hello: &Hello) -> BTreeSet<Identity> {
    hello.known_nodes.iter().cloned().collect()
}

fn comma_separated<'a>(set: impl IntoIterator<Item = &'a Identity>) -> String {
    set.into_iter().map(Identity::to_string).collect::<Vec<_>>().join(", ")
}

fn peer_addresses(bootstrap: &Bootstrap) -> String {
    Vec::from_iter(bootstrap.peers.iter().map(address_and_error)).join(",")
}

fn address_and_error(peer: &Peer) -> String {
    match &peer.last_error {
        Some(error) => format!("{} ({error})", peer.spec.address),
        None => peer.spec.address.clone(),
    }
}
