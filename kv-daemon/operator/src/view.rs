//! What Kubernetes and the nodes say about one cluster. The operator decides on nothing else.

use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub struct View {
    /// The id of the Raft cluster, once the operator has recorded it.
    pub cluster_id: Option<String>,
    pub start: Option<Start>,
    pub set: Option<StatefulSet>,
    /// A step that writes one of those two fails if it no longer has this `resourceVersion`.
    pub start_version: Option<String>,
    pub set_version: Option<String>,
    /// By ordinal.
    pub pods: BTreeMap<u32, Pod>,
    /// By ordinal.
    pub claims: BTreeMap<u32, Claim>,
    /// `None` if no node has done a linearizable read.
    pub raft: Option<Raft>,
}

/// What a node with an empty volume does. The pods read this from a ConfigMap.
#[derive(Clone, Debug, PartialEq)]
pub enum Start {
    /// It founds a cluster, which is empty or has the data of this backup.
    Found { backup: Option<String> },
    /// It waits until the cluster adds it.
    Join,
}

#[derive(Clone, Debug, Default)]
pub struct StatefulSet {
    pub uid: String,
    pub replicas: u32,
    /// The size in its template for claims, which cannot be changed.
    pub volume_size: String,
    /// Whether its template for pods agrees with the spec.
    pub is_current: bool,
    /// Whether Kubernetes has yet to notice its last change, or to finish deleting it.
    pub is_pending: bool,
}

/// `is_running` and `is_ready` are the kubelet's report, and may be out of date.
#[derive(Clone, Debug, Default)]
pub struct Pod {
    pub uid: String,
    pub is_outdated: bool,
    pub is_running: bool,
    pub is_ready: bool,
    /// Whether it has been unready for longer than an election or a pause of its machine takes.
    pub is_long_unready: bool,
    /// Whether it became ready so recently that caches of DNS may still have an earlier address.
    pub is_new: bool,
    pub is_terminating: bool,
    /// Whether it should have terminated long ago, which means that its machine does not answer.
    pub is_stuck: bool,
    /// `None` if its node does not answer.
    pub node: Option<Node>,
    /// Why it does not serve or refuses writes, in the words of the kubelet or of the node.
    pub problem: String,
    /// How its last process has ended, if that was a failure in the last hour.
    pub last_exit: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct Node {
    /// The id of its data directory.
    pub id: String,
    pub cluster_id: Option<String>,
    /// Whether it has caught up, and has just done a linearizable read.
    pub serves: bool,
    /// Why it refuses requests for keys all the same, as a restored shard does until it is
    /// attached. It still votes, so no step depends on this.
    pub refusal: Option<String>,
    /// Whether it refuses writes for lack of room, on its disk or in a quota.
    pub is_full: bool,
    /// Whether it lacks a file or a value.
    pub is_damaged: bool,
    /// Its own list of what is wrong.
    pub problems: Vec<String>,
}

#[derive(Clone, Debug, Default)]
pub struct Claim {
    pub uid: String,
    /// Whether its labels say that it was made for this cluster.
    pub is_own: bool,
    /// The size that was requested.
    pub size: String,
    /// The size that its volume has; empty if it has none.
    pub capacity: String,
    pub is_bound: bool,
    pub is_terminating: bool,
}

/// The state of the cluster, as a node has reported it after a linearizable read.
#[derive(Clone, Debug, Default)]
pub struct Raft {
    pub cluster_id: String,
    pub leader: Option<u32>,
    pub members: Vec<Member>,
    /// Whether this list of members is committed, and is not a joint configuration.
    pub is_committed: bool,
    pub level: u32,
    /// The highest level of that node's program.
    pub level_max: u32,
}

#[derive(Clone, Debug, Default)]
pub struct Member {
    pub node_id: String,
    /// `None` for a member that somebody has added by hand, under another name.
    pub ordinal: Option<u32>,
    pub is_voter: bool,
}

impl Pod {
    pub fn is_damaged(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.is_damaged)
    }

    pub fn is_full(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.is_full)
    }
}

impl View {
    /// Whether this very member serves. A terminating pod still does so for some seconds, but
    /// counts as down.
    pub fn is_healthy(&self, member: &Member) -> bool {
        let pod = member.ordinal.and_then(|ordinal| self.pods.get(&ordinal));
        let node = pod.filter(|pod| !pod.is_terminating).and_then(|pod| pod.node.as_ref());
        node.is_some_and(|node| node.serves && node.id == member.node_id)
    }

    /// Why the node of this member refuses requests for keys, although it is healthy.
    pub fn refusal_of(&self, member: &Member) -> Option<&str> {
        self.pods.get(&member.ordinal?)?.node.as_ref()?.refusal.as_deref()
    }

    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.raft.iter().flat_map(|raft| &raft.members)
    }

    pub fn has_member(&self, ordinal: u32) -> bool {
        self.members().any(|member| member.ordinal == Some(ordinal))
    }

    pub fn has_healthy_member(&self, ordinal: u32) -> bool {
        self.members().any(|member| member.ordinal == Some(ordinal) && self.is_healthy(member))
    }

    pub fn voter_count(&self) -> usize {
        self.members().filter(|member| member.is_voter).count()
    }

    /// The voters that still serve when the pod with this ordinal is gone.
    pub fn healthy_voters_without(&self, ordinal: u32) -> impl Iterator<Item = &Member> {
        self.members()
            .filter(move |it| it.is_voter && it.ordinal != Some(ordinal) && self.is_healthy(it))
    }

    /// Whether the pod's claim was deleted, so that its data is gone as soon as the pod is.
    pub fn is_losing_volume(&self, ordinal: u32) -> bool {
        self.claims.get(&ordinal).is_some_and(|claim| claim.is_terminating)
    }
}

/// Compares two sizes such as `20Gi`. False if either has a form that is not known here.
pub fn is_smaller(size: &str, other: &str) -> bool {
    bytes(size).zip(bytes(other)).is_some_and(|(size, other)| size < other)
}

fn bytes(size: &str) -> Option<u64> {
    let (number, unit) = size.split_at(size.find(char::is_alphabetic).unwrap_or(size.len()));
    let (base, units): (u64, _) = match unit.ends_with('i') {
        true => (1024, ["", "Ki", "Mi", "Gi", "Ti", "Pi"]),
        false => (1000, ["", "k", "M", "G", "T", "P"]),
    };
    let (exponent, _) = (0..).zip(units).find(|(_, name)| *name == unit)?;
    number.parse::<u64>().ok()?.checked_mul(base.pow(exponent))
}
