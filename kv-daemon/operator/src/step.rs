//! Chooses the operator's next step. There is no IO here, and no memory.
//!
//! The rules:
//!
//! 1. No step leaves fewer healthy voters than a majority. Only a linearizable read shows that a
//!    voter is healthy. The update of a single replica is the one exception.
//! 2. The spec says how many members there are, and not the pods that happen to run.
//! 3. A claim is deleted only after the removal of its member is committed, and only if it has the
//!    cluster's labels.
//! 4. A cluster is founded once, and only if nothing is left of an earlier one.
//! 5. No message advises deleting a claim, unless a majority serves without it.

use std::ops::ControlFlow::{self, Break, Continue};

use kube::ResourceExt;

use crate::resource::KvCluster;
use crate::view::{Pod, Raft, Start, StatefulSet, View, is_smaller};

/// The numbers are the ordinals of pods.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Lets the first pod found the cluster.
    Found {
        backup: Option<String>,
    },
    /// Makes empty nodes join from now on, and records the cluster's id if it is known.
    Join {
        cluster_id: Option<String>,
    },
    /// Writes the StatefulSet, with the template for pods that the spec asks for.
    ApplySet {
        replicas: u32,
    },
    /// Deletes the StatefulSet but not its pods, so that it can be made with larger volumes.
    OrphanPods,
    GrowClaim(u32),
    DeleteClaim(u32),
    /// Stops a ready pod, if the disruption budget allows that.
    EvictPod(u32),
    DeletePod(u32),
    TransferLeadership {
        to: u32,
    },
    AddMember(u32),
    RemoveMember {
        ordinal: u32,
        node_id: String,
    },
    FinishUpgrade,
    /// Waits for something that usually happens by itself.
    Wait(String),
    /// Says what a person has to do.
    Blocked(String),
    Paused,
    Done,
}

/// `Break` has the step. `Continue` means that this concern needs none.
type Choice<T = ()> = ControlFlow<Step, T>;

pub fn next_step(cluster: &KvCluster, view: &View) -> Step {
    Planner { cluster, view }.choose().break_value().unwrap_or(Step::Done)
}

/// Whether a member has no pod, once this step is taken. The disruption budget would not count it as down.
pub fn leaves_member_without_pod(view: &View, step: &Step) -> bool {
    let replicas = match step {
        Step::ApplySet { replicas } => Some(*replicas),
        _ => view.set.as_ref().map(|set| set.replicas),
    };
    replicas.is_some() && view.members().any(|member| replicas <= member.ordinal)
}

struct Planner<'a> {
    cluster: &'a KvCluster,
    view: &'a View,
}

impl<'a> Planner<'a> {
    fn choose(&self) -> Choice {
        if self.cluster.spec.paused {
            return Break(Step::Paused);
        }
        // These need no majority, and may bring it back.
        self.choose_start()?;
        let set = self.apply_set()?;
        self.replace_down_pods(set)?;
        self.grow_volumes(set)?;

        let raft = self.require_majority(set)?;
        self.shrink(set, raft)?;
        self.add_removed_members(raft)?;
        self.await_pods(set)?;
        self.replace_unready_pods()?;
        self.grow(set)?;
        self.replace_healthy_pods(raft)?;
        self.finish_upgrade(raft)?;
        self.await_volumes()?;
        self.require_room()
    }

    fn choose_start(&self) -> Choice {
        let View { start, cluster_id, set, pods, claims, .. } = self.view;
        let backup = self.cluster.spec.restore.as_ref().map(|restore| restore.file.clone());
        let has_remains = set.is_some() || !pods.is_empty() || !claims.is_empty();
        match start {
            Some(Start::Join) => Continue(()),
            _ if cluster_id.is_some() => Break(Step::Join { cluster_id: cluster_id.clone() }),
            Some(Start::Found { backup: chosen }) if *chosen == backup => Continue(()),
            None if has_remains && backup.is_some() => Break(Step::Blocked(format!(
                "claims or pods of an earlier cluster exist, such as {}, and may have newer data \
                 than the backup: remove spec.restore to use them, or restore under another name",
                self.cluster.claim_name(claims.keys().next().copied().unwrap_or(0))
            ))),
            None if has_remains => Break(Step::Join { cluster_id: None }),
            _ => Break(Step::Found { backup }),
        }
    }

    fn apply_set(&self) -> Choice<&'a StatefulSet> {
        // A second pod would found a second cluster.
        let is_founding = self.view.start != Some(Start::Join);
        match &self.view.set {
            None if is_founding => Break(Step::ApplySet { replicas: 1 }),
            None => Break(Step::ApplySet { replicas: self.replicas_with_data() }),
            Some(set) if set.is_pending => wait("Kubernetes to process the StatefulSet"),
            Some(set) if is_founding && set.replicas != 1 => Break(Step::ApplySet { replicas: 1 }),
            Some(set) if !set.is_current => Break(Step::ApplySet { replicas: set.replicas }),
            Some(set) => Continue(set),
        }
    }

    /// A pod that is down has no vote to lose. This is how the old spec undoes a bad one.
    fn replace_down_pods(&self, set: &StatefulSet) -> Choice {
        let is_outage = self.view.raft.is_none() && self.view.pods.values().all(|it| !it.is_ready);
        for (ordinal, pod) in self.pods_to_replace() {
            // A running node that does not answer may be slow, or the operator may be cut off.
            let hangs = is_outage && pod.is_long_unready;
            let is_down = pod.node.is_none() && (!pod.is_running || hangs);
            let is_alone = hangs && set.replicas == 1;
            if (is_down || is_alone) && !self.view.is_losing_volume(ordinal) {
                return Break(Step::DeletePod(ordinal));
            }
        }
        Continue(())
    }

    fn grow_volumes(&self, set: &StatefulSet) -> Choice {
        let size = &self.cluster.spec.storage.size;
        for (&ordinal, claim) in self.view.claims.range(..self.cluster.spec.replicas) {
            if claim.is_bound && !claim.is_terminating && is_smaller(&claim.size, size) {
                return Break(Step::GrowClaim(ordinal));
            }
        }
        if is_smaller(&set.volume_size, size) && self.await_volumes().is_continue() {
            return Break(Step::OrphanPods);
        }
        Continue(())
    }

    fn await_volumes(&self) -> Choice {
        let spec = &self.cluster.spec;
        for (&ordinal, claim) in self.view.claims.range(..spec.replicas) {
            if !claim.is_terminating && is_smaller(&claim.capacity, &spec.storage.size) {
                let name = self.cluster.claim_name(ordinal);
                let space = self.cluster.namespace().unwrap_or_default();
                return wait(format!(
                    "{name} to grow (see kubectl describe pvc {name} -n {space})"
                ));
            }
        }
        Continue(())
    }

    fn require_majority(&self, set: &StatefulSet) -> Choice<&'a Raft> {
        let Some(raft) = &self.view.raft else { return Break(self.without_majority(set)) };
        match &self.view.cluster_id {
            None => Break(Step::Join { cluster_id: Some(raft.cluster_id.clone()) }),
            Some(id) if *id != raft.cluster_id => Break(Step::Blocked(format!(
                "the pods serve the cluster {} instead of {id}: to accept that, delete this \
                 resource, which keeps the claims, and create it again",
                raft.cluster_id
            ))),
            Some(_) if !raft.is_committed => wait("a change of the members to end"),
            Some(_) => Continue(raft),
        }
    }

    fn without_majority(&self, set: &StatefulSet) -> Step {
        if self.view.start != Some(Start::Join) {
            return self.wait_for_pod(0);
        }
        // Somebody has scaled the StatefulSet down.
        if set.replicas < self.replicas_with_data() {
            return Step::ApplySet { replicas: self.replicas_with_data() };
        }
        let problems = (0..set.replicas).map(|ordinal| self.describe_pod(ordinal));
        let unlabeled = self.view.claims.range(set.replicas..).map(|(ordinal, _)| {
            format!(
                "{} lacks this cluster's label, so raise `replicas` if it has a member's data",
                self.cluster.claim_name(*ordinal)
            )
        });
        let problems = Vec::from_iter(problems.chain(unlabeled)).join("; ");
        // Only a node itself can tell that its volume is empty.
        let is_empty = |pod: &&Pod| {
            pod.is_long_unready && pod.node.as_ref().is_some_and(|it| it.cluster_id.is_none())
        };
        let empty_count = self.view.pods.values().filter(is_empty).count();
        // After a recovery, one node alone has the data.
        let have_all_answered = self.view.pods.values().all(|pod| pod.node.is_some());
        if have_all_answered && set.replicas as usize <= 2 * empty_count {
            return Step::Blocked(format!(
                "no majority has the data: see \"When something is lost\" in docs/kubernetes.md \
                 ({problems})"
            ));
        }
        Step::Wait(format!("a majority ({problems})"))
    }

    /// Stops a pod, then removes its member, then deletes its claim. A removed node refuses requests,
    /// so it must have left the Service before, unless the majority needs it until then.
    fn shrink(&self, set: &StatefulSet, raft: &Raft) -> Choice {
        let (view, replicas) = (self.view, self.cluster.spec.replicas);
        if let Some((&ordinal, _)) = view.pods.range(set.replicas..).next() {
            return Break(self.wait_for_pod(ordinal));
        }
        let is_shrinking =
            view.claims.range(replicas..).any(|(it, claim)| claim.is_own || view.has_member(*it));
        let mut staying = view.pods.range(..replicas).filter(|_| is_shrinking);
        if let Some((ordinal, _)) = staying.find(|(_, pod)| pod.is_damaged()) {
            let name = self.cluster.pod_name(*ordinal);
            return wait(format!("{name} to heal its damage, for which it may need the others"));
        }
        for (&ordinal, claim) in view.claims.range(set.replicas..).filter(|(_, it)| it.is_own) {
            if claim.is_terminating {
                return wait(format!("{} to be deleted", self.cluster.claim_name(ordinal)));
            } else if !view.has_member(ordinal) {
                return Break(Step::DeleteClaim(ordinal));
            }
        }
        if replicas < set.replicas && !view.has_member(set.replicas - 1) {
            return Break(Step::ApplySet { replicas: set.replicas - 1 });
        }

        // Members that are down go first, because the majority does not depend on them.
        let surplus = raft.members.iter().filter_map(|member| Some((member.ordinal?, member)));
        let surplus = surplus.filter(|(ordinal, _)| replicas <= *ordinal);
        let next = surplus.max_by_key(|(ordinal, member)| (!view.is_healthy(member), *ordinal));
        let Some((ordinal, member)) = next else { return Continue(()) };
        // A member that stays must not be left with a copy that vanishes when its pod stops.
        let is_doomed = |(it, _): &(u32, _)| *it < replicas && view.is_losing_volume(*it);
        if view.is_healthy(member)
            && let Some((doomed, pod)) = self.pods_to_replace().find(is_doomed)
        {
            return Break(self.stop(doomed, pod));
        }
        let others = Vec::from_iter(view.healthy_voters_without(ordinal).flat_map(|it| it.ordinal));
        if member.is_voter && others.len() < majority(view.voter_count() - 1) {
            return Continue(());
        }
        let can_stop = view.is_healthy(member) && majority(view.voter_count()) <= others.len();
        match others.into_iter().min() {
            Some(to) if raft.leader == Some(ordinal) => Break(Step::TransferLeadership { to }),
            _ if can_stop && ordinal + 1 == set.replicas => {
                Break(Step::ApplySet { replicas: ordinal })
            }
            _ => Break(Step::RemoveMember { ordinal, node_id: member.node_id.clone() }),
        }
    }

    /// An empty node joins by itself. One that was removed, and is wanted again, does not.
    fn add_removed_members(&self, raft: &Raft) -> Choice {
        for (&ordinal, pod) in self.view.pods.range(..self.cluster.spec.replicas) {
            let cluster_id = pod.node.as_ref().and_then(|node| node.cluster_id.as_ref());
            let was_removed =
                cluster_id == Some(&raft.cluster_id) && !self.view.has_member(ordinal);
            if was_removed && !pod.is_terminating {
                return Break(Step::AddMember(ordinal));
            }
        }
        Continue(())
    }

    /// A pod that does not come back stops the rollout.
    fn await_pods(&self, set: &StatefulSet) -> Choice {
        for ordinal in 0..set.replicas {
            let will_be_replaced = self.pods_to_replace().any(|(other, _)| other == ordinal);
            if !will_be_replaced && !self.view.has_healthy_member(ordinal) {
                return Break(self.wait_for_pod(ordinal));
            }
        }
        Continue(())
    }

    fn replace_unready_pods(&self) -> Choice {
        let unready = self.pods_to_replace().find(|(it, _)| !self.view.has_healthy_member(*it));
        unready.map_or(Continue(()), |(ordinal, pod)| Break(self.stop(ordinal, pod)))
    }

    /// All pods are healthy here, so the last one has caught up.
    fn grow(&self, set: &StatefulSet) -> Choice {
        let replicas = self.cluster.spec.replicas;
        if self.view.members().any(|member| Some(replicas) <= member.ordinal) {
            if set.replicas == 2 && self.view.voter_count() == 1 {
                let why =
                    "a sole voter hands over only to two others: raise spec.replicas to 3 first";
                return Break(Step::Blocked(why.to_owned()));
            }
            return wait("a majority of the members that remain");
        }
        if set.replicas < replicas {
            // A sole voter promotes only two learners together.
            return Break(Step::ApplySet { replicas: (set.replicas + 1).max(3).min(replicas) });
        }
        Continue(())
    }

    /// The leader is the last, so that the leadership moves only once. While a node is full, those with
    /// room stay: the new spec may be the cause, and they accept the writes.
    fn replace_healthy_pods(&self, raft: &Raft) -> Choice {
        let order = |(it, pod): &(u32, &Pod)| (!pod.is_full(), raft.leader == Some(*it));
        let Some((ordinal, pod)) = self.pods_to_replace().min_by_key(order) else {
            return Continue(());
        };
        if !pod.is_full() {
            self.require_room()?;
        }
        Break(self.stop(ordinal, pod))
    }

    fn require_room(&self) -> Choice {
        let full = self.view.pods.iter().filter(|(_, pod)| pod.is_full());
        match Vec::from_iter(full.map(|(ordinal, _)| self.describe_pod(*ordinal))).as_slice() {
            [] => Continue(()),
            full => Break(Step::Blocked(format!(
                "no room for writes ({}): delete keys, or raise storage.size for a full disk, or \
                 the memory in resources for a quota",
                full.join("; ")
            ))),
        }
    }

    fn finish_upgrade(&self, raft: &Raft) -> Choice {
        let spec = &self.cluster.spec;
        let is_wanted = spec.finish_upgrade_to.as_ref() == Some(&spec.image);
        if is_wanted && raft.level < raft.level_max {
            return Break(Step::FinishUpgrade);
        }
        Continue(())
    }

    /// Stops a pod that may have a vote.
    fn stop(&self, ordinal: u32, pod: &Pod) -> Step {
        let (view, name) = (self.view, self.cluster.pod_name(ordinal));
        let is_single = self.cluster.spec.replicas == 1 && view.voter_count() == 1;
        if is_single && view.is_losing_volume(ordinal) {
            return Step::Blocked(format!(
                "the claim of {name} was deleted, and has the only copy of the data: raise \
                 spec.replicas to 3 before the pod stops"
            ));
        }
        if !is_single && view.healthy_voters_without(ordinal).count() < majority(view.voter_count())
        {
            return Step::Wait(format!("a majority without {name}"));
        }
        // So far, a new pod is only known to reach the leader.
        let is_leader = view.raft.as_ref().is_some_and(|raft| raft.leader == Some(ordinal));
        if is_leader && view.pods.iter().any(|(other, it)| *other != ordinal && it.is_new) {
            return Step::Wait("the DNS to know the new pods".into());
        }
        if pod.is_ready { Step::EvictPod(ordinal) } else { Step::DeletePod(ordinal) }
    }

    /// The pods that are outdated, those whose deleted claim waits for them to stop, and those that
    /// cannot start without a claim. The StatefulSet makes a claim when it makes the pod.
    fn pods_to_replace(&self) -> impl Iterator<Item = (u32, &'a Pod)> {
        let pods = self.view.pods.iter().map(|(ordinal, pod)| (*ordinal, pod));
        pods.filter(|(ordinal, pod)| {
            let lacks_claim = !pod.is_running && !self.view.claims.contains_key(ordinal);
            let is_doomed = lacks_claim || self.view.is_losing_volume(*ordinal);
            !pod.is_terminating && (pod.is_outdated || is_doomed)
        })
    }

    /// How many replicas the StatefulSet needs so that everything that may be a member runs.
    fn replicas_with_data(&self) -> u32 {
        let claims = self.view.claims.iter();
        let claims = claims.filter(|(it, claim)| claim.is_own || **it < self.cluster.spec.replicas);
        let ordinals = self.view.pods.keys().chain(claims.map(|(ordinal, _)| ordinal));
        ordinals.max().map_or(1, |ordinal| ordinal + 1)
    }

    fn wait_for_pod(&self, ordinal: u32) -> Step {
        match self.view.pods.get(&ordinal) {
            Some(pod) if pod.is_stuck => Step::Blocked(self.describe_pod(ordinal)),
            _ => Step::Wait(self.describe_pod(ordinal)),
        }
    }

    fn describe_pod(&self, ordinal: u32) -> String {
        let (name, claim) = (self.cluster.pod_name(ordinal), self.cluster.claim_name(ordinal));
        let (set, space) = (self.cluster.name_any(), self.cluster.namespace().unwrap_or_default());
        match self.view.pods.get(&ordinal) {
            None => format!(
                "{name}, which is missing (see kubectl describe statefulset {set} -n {space})"
            ),
            Some(pod) if pod.is_stuck => {
                let has_copies = self.view.raft.is_some()
                    && majority(self.view.voter_count())
                        <= self.view.healthy_voters_without(ordinal).count();
                let volume = format!(
                    ", and if its volume is lost too, kubectl delete pvc {claim} -n {space}"
                );
                format!(
                    "{name} does not terminate: if its machine is off for good, run kubectl delete \
                     pod {name} --force -n {space}{}",
                    if has_copies { &volume } else { "" }
                )
            }
            Some(pod) if pod.is_terminating => format!("{name}, which is terminating"),
            Some(pod) if pod.problem.is_empty() => name,
            Some(pod) => format!("{name}: {}", pod.problem),
        }
    }
}

fn wait<T>(what: impl Into<String>) -> Choice<T> {
    Break(Step::Wait(what.into()))
}

fn majority(voter_count: usize) -> usize {
    voter_count / 2 + 1
}
