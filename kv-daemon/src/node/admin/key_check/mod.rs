//! Keeps the data of an encrypted cluster from a new node without a key. This file asks the voters,
//! and `rule` decides.
//!
//! The new node checks each hello before its driver sees it, so it neither asks to be added nor
//! agrees to form a cluster. The leader checks too, because it can add a node that has not asked.

mod rule;

use std::collections::BTreeSet;
use std::sync::{Mutex, OnceLock, PoisonError};

use futures_util::stream::{FuturesUnordered, StreamExt};
use kv_service::admin::members::node_id_hex;
use raft_core::internal::bootstrap::{Hello, Identity, NodeState};
use raft_core::membership::Membership;
use raft_core::types::{ClusterId, NodeId};

use self::rule::{Verdict, Voter};
use super::settings::{fetch_settings, fetch_status};
use crate::node::KvNode;
use crate::transport::discovery::fetch_hello;

/// What a node has found out while it looks for its cluster.
#[derive(Default)]
pub struct KeyCheck {
    /// The clusters that need no key. `None` is the one that this node would form.
    cleared: Mutex<BTreeSet<Option<ClusterId>>>,
    refusal: OnceLock<String>,
    warning: OnceLock<()>,
}

impl KeyCheck {
    /// Why this node must not go on without a key.
    pub fn refusal(&self) -> Option<&str> {
        self.refusal.get().map(String::as_str)
    }

    /// Fails unless this node may act on the hello from `address`.
    pub async fn check(&self, node: &KvNode, address: &str, hello: &Hello) -> Result<(), String> {
        let cleared = || self.cleared.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, settings) = node.driver().address_and_settings();
        let cluster = match hello.state {
            NodeState::Formed { cluster } => Some(cluster),
            // This node forms no cluster with anybody.
            _ if !settings.join.is_empty() || settings.damaged_dir.is_some() => return Ok(()),
            NodeState::Fresh { .. } => None,
        };
        let me = node.me.node_id;
        if node.encrypts() || hello.identity.node_id == me || cleared().contains(&cluster) {
            return Ok(());
        }
        let contact = ask(node, address).await;
        let verdict = match cluster {
            None if contact == Voter::Plain => Verdict::Admit,
            None => {
                let peers = settings.peers.iter().map(|it| it.address.as_str());
                let founders = Vec::from_iter(peers.chain([address]).map(|it| (None, it)));
                rule::for_founder(&ask_all(node, founders, me, None).await)
            }
            Some(_) => {
                let voters = voters_of(node, address, hello).await;
                let known = Some((hello.identity.node_id, contact));
                rule::for_joiner(&ask_all(node, voters, me, known).await, contact)
            }
        };
        match verdict {
            Verdict::Admit => {
                cleared().insert(cluster);
                Ok(())
            }
            Verdict::Refuse => {
                Err(self.refusal.get_or_init(|| refusal(address, "this node")).clone())
            }
            Verdict::Wait => {
                let why = doubt("this node");
                // If voters hang, the driver has given up on this hello, and does not tell the reason.
                if contact == Voter::Encrypts {
                    self.warning.get_or_init(|| log::warn!("{why}; it waits for them"));
                }
                Err(why)
            }
        }
    }
}

/// On the leader: fails unless `new` may be added to `membership`.
pub async fn check_new_member(
    node: &KvNode,
    membership: &Membership,
    (new, address): (&Identity, &str),
) -> Result<(), String> {
    if !node.encrypts() || membership.contains(new.node_id) {
        return Ok(());
    }
    let name = format!("node {new}");
    match ask(node, address).await {
        Voter::Encrypts => return Ok(()),
        Voter::Plain => {}
        _ => return Err(format!("{name} does not say whether it encrypts its data: try again")),
    }
    let voters = membership.members().filter(|(id, _)| membership.is_voter(*id));
    let voters = Vec::from_iter(voters.map(|(id, it)| (Some(id), it.address.as_str())));
    let known = Some((node.me.node_id, Voter::Encrypts));
    match rule::for_joiner(&ask_all(node, voters, new.node_id, known).await, Voter::Encrypts) {
        Verdict::Admit => Ok(()),
        Verdict::Refuse => Err(refusal(&node.me.address, &name)),
        Verdict::Wait => Err(doubt(&name)),
    }
}

fn refusal(member: &str, new_node: &str) -> String {
    format!(
        "the cluster of {member} encrypts its data, and {new_node} has no key, so it gets none of \
         that data: start it with --encryption-key-file and an empty data directory"
    )
}

fn doubt(new_node: &str) -> String {
    format!(
        "{new_node} has no --encryption-key-file, and too few voters answer to tell whether it needs one"
    )
}

impl KvNode {
    pub fn encrypts(&self) -> bool {
        self.settings["encrypted"] == true
    }
}

/// The id and the address of each voter. Only the status tells the learners apart, so without it all
/// members count.
async fn voters_of<'a>(
    node: &KvNode,
    address: &str,
    hello: &'a Hello,
) -> Vec<(Option<NodeId>, &'a str)> {
    let members = fetch_status(node, address).await.unwrap_or_default().status.members;
    let is_learner = |id| members.iter().any(|it| it.learner && it.node_id == node_id_hex(id));
    let voters = hello.known_nodes.iter().filter(|it| !is_learner(it.node_id));
    Vec::from_iter(voters.map(|it| (Some(it.node_id), it.address.as_str())))
}

/// Asks all voters but the one that is `known`. Ends at the first without a key, which settles the question.
async fn ask_all(
    node: &KvNode,
    voters: Vec<(Option<NodeId>, &str)>,
    new_node: NodeId,
    known: Option<(NodeId, Voter)>,
) -> Vec<Voter> {
    let (mut questions, mut answers) = (FuturesUnordered::new(), Vec::new());
    for (id, address) in voters {
        match known {
            Some((known_id, answer)) if id == Some(known_id) => answers.push(answer),
            _ if id == Some(new_node) => answers.push(Voter::NewNode),
            _ => questions.push(identify_and_ask(node, id, address, new_node)),
        }
    }
    while !answers.contains(&Voter::Plain)
        && let Some(answer) = questions.next().await
    {
        answers.push(answer);
    }
    answers
}

/// Two wiped nodes without keys must not take each other for the voters whose addresses they have.
async fn identify_and_ask(
    node: &KvNode,
    expected: Option<NodeId>,
    address: &str,
    new_node: NodeId,
) -> Voter {
    let hello = fetch_hello(address, node.tls.between_nodes.as_deref(), node.deadlines()).await;
    match hello.map(|it| it.identity.node_id) {
        Ok(id) if id == new_node => Voter::NewNode,
        Ok(id) if expected.is_none_or(|it| it == id) => ask(node, address).await,
        _ => Voter::Silent,
    }
}

async fn ask(node: &KvNode, address: &str) -> Voter {
    match fetch_settings(node, address).await.and_then(|it| it["encrypted"].as_bool()) {
        Some(true) => Voter::Encrypts,
        Some(false) => Voter::Plain,
        None => Voter::Silent,
    }
}
