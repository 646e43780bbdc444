//! Runs `next_step` against a seeded model of Kubernetes and Raft. Nodes are killed, drained and
//! lose their volumes, the spec changes, the kubelet reports late, steps arrive late, and the
//! operator dies between a view and its step. After the faults, the cluster must reach its spec.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster;
use crate::resource::KvCluster;
use crate::step::{Step, next_step};
use crate::view::{Claim, Member, Node, Pod, Raft, Start, StatefulSet, View};

const SEEDS: u64 = 300;
const TICKS_WITH_FAULTS: u32 = 600;
const TICKS_TO_CONVERGE: u32 = 3000;

#[test]
fn the_rules_hold_under_faults_and_the_spec_is_reached() {
    let (mut kinds, mut converged) = (BTreeSet::new(), 0);
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        for _ in 0..TICKS_WITH_FAULTS {
            if world.chance(12) {
                world.disturb();
            }
            world.tick();
        }
        world.cluster.spec.image = "good".into();
        if (0..TICKS_TO_CONVERGE)
            .any(|_| world.tick() == Some(Step::Done) && world.is_as_specified())
        {
            converged += 1;
        } else {
            let step = next_step(&world.cluster, &world.view());
            assert!(world.has_lost_data(), "seed {seed}: stuck at {step:?}\n{:?}", world.view());
        }
        kinds.append(&mut world.kinds_of_steps);
    }
    assert!(SEEDS * 2 / 3 < converged, "only {converged} seeds have kept their data");
    assert_eq!(kinds.len(), 12, "some kind of step was never taken: {kinds:?}");
}

struct World {
    seed: u64,
    random: u64,
    next_id: u64,
    cluster: KvCluster,
    start: Option<Start>,
    recorded_id: Option<String>,
    set: Option<Set>,
    pods: BTreeMap<u32, Process>,
    volumes: BTreeMap<u32, Volume>,
    /// The id of the Raft cluster, which is that of its founder.
    founder: Option<u64>,
    /// The committed members, by node id.
    members: BTreeMap<u64, Seat>,
    /// A member whose removal is in the log, and may still be lost.
    leaving: Option<u64>,
    leader: u64,
    level: u32,
    /// A step that is on its way, with the view that it follows from.
    in_flight: Option<(Step, View)>,
    /// Whether something that the operator cannot know of has happened since that view.
    is_surprised: bool,
    kinds_of_steps: BTreeSet<String>,
}

struct Set {
    replicas: u32,
    image: String,
    volume_size: String,
}

#[derive(Default)]
struct Process {
    uid: u64,
    image: String,
    is_running: bool,
    has_caught_up: bool,
    is_terminating: bool,
    reported_running: bool,
    reported_ready: bool,
}

struct Volume {
    node_id: u64,
    has_joined: bool,
    size: String,
    is_terminating: bool,
}

#[derive(Clone, Copy)]
struct Seat {
    ordinal: u32,
    is_voter: bool,
}

impl World {
    fn new(seed: u64) -> World {
        World {
            seed,
            random: seed,
            next_id: 0,
            cluster: cluster([3, 3, 5, 1][seed as usize % 4]),
            start: None,
            recorded_id: None,
            set: None,
            pods: BTreeMap::new(),
            volumes: BTreeMap::new(),
            founder: None,
            members: BTreeMap::new(),
            leaving: None,
            leader: 0,
            level: 5,
            in_flight: None,
            is_surprised: false,
            kinds_of_steps: BTreeSet::new(),
        }
    }

    /// Returns the step that the operator has chosen, if it has looked.
    fn tick(&mut self) -> Option<Step> {
        for ordinal in 0..6 {
            self.run_controllers(ordinal);
            self.run_node(ordinal);
        }
        self.run_raft();
        if self.chance(2) {
            return None;
        }
        let Some((step, view)) = self.in_flight.take() else {
            let view = self.view();
            let step = next_step(&self.cluster, &view);
            (self.in_flight, self.is_surprised) = (Some((step.clone(), view)), false);
            return Some(step);
        };
        // Otherwise the operator is killed, and its successor knows nothing of the step.
        if !self.chance(8) {
            self.check_and_carry_out(&step, &view);
        }
        None
    }

    fn disturb(&mut self) {
        let ordinal = self.below(5) as u32;
        let was_surprised = std::mem::replace(&mut self.is_surprised, true);
        match self.below(40) {
            0..10 => _ = self.pods.entry(ordinal).and_modify(|pod| pod.is_running = false),
            10..14 => self.terminate(ordinal),
            14..19 => {
                // A drain is no excuse if the disruption budget knows the truth.
                let is_accurate =
                    self.pods.keys().all(|it| self.pods[it].reported_ready == self.serves(*it));
                let is_eviction = matches!(self.in_flight, Some((Step::EvictPod(_), _)));
                self.is_surprised = was_surprised || !is_accurate || !is_eviction;
                self.evict(ordinal);
            }
            19..25 => self.cluster.spec.replicas = [1, 3, 3, 4, 5, 5][self.below(6) as usize],
            25..33 => {
                let images = ["good", "better", "best", "crashes", "hangs"];
                self.cluster.spec.image = images[self.below(5) as usize].into();
            }
            33 => self.cluster.spec.storage.size = format!("{}Gi", self.next_id + 1),
            34 => self.cluster.spec.finish_upgrade_to = Some(self.cluster.spec.image.clone()),
            35 => _ = self.volumes.entry(ordinal).and_modify(|it| it.is_terminating = true),
            36 if self.recorded_id.is_some() => self.lose_volume(ordinal),
            37 if self.recorded_id.is_some() && self.chance(8) => {
                (0..6).for_each(|ordinal| self.lose_volume(ordinal));
                if self.chance(2) {
                    (self.start, self.set, self.in_flight) = (None, None, None);
                }
            }
            // The resource is deleted and created again.
            38 if self.recorded_id.is_some()
                && !self.volumes.is_empty()
                && !self.has_lost_data() =>
            {
                (self.start, self.recorded_id, self.set, self.in_flight) = (None, None, None, None);
                self.volumes.values_mut().for_each(|volume| volume.is_terminating = false);
                self.pods.clear();
            }
            _ => {}
        }
    }

    /// The StatefulSet controller and the kubelet, each of which is often late.
    fn run_controllers(&mut self, ordinal: u32) {
        if self.chance(2) {
            return;
        }
        if !self.pods.contains_key(&ordinal) {
            self.volumes.retain(|other, volume| *other != ordinal || !volume.is_terminating);
        }
        let (serves, reports, proceeds) = (self.serves(ordinal), self.chance(2), self.chance(3));
        let set = self.set.as_ref();
        match self.pods.get_mut(&ordinal) {
            None => {
                let Some(set) = set.filter(|set| ordinal < set.replicas) else { return };
                self.next_id += 1;
                let (id, size) = (self.next_id, set.volume_size.clone());
                let volume = Volume { node_id: id, has_joined: false, size, is_terminating: false };
                self.volumes.entry(ordinal).or_insert(volume);
                self.pods.insert(
                    ordinal,
                    Process { uid: id, image: set.image.clone(), ..Process::default() },
                );
            }
            Some(pod) if pod.is_terminating && proceeds => drop(self.pods.remove(&ordinal)),
            Some(pod) => {
                pod.is_terminating |= set.is_some_and(|set| set.replicas <= ordinal);
                if !pod.is_running && proceeds && pod.image != "crashes" && self.start.is_some() {
                    (pod.is_running, pod.has_caught_up) = (true, false);
                }
                if reports {
                    (pod.reported_running, pod.reported_ready) = (pod.is_running, serves);
                }
            }
        }
    }

    /// A node founds, joins, catches up and is promoted by itself.
    fn run_node(&mut self, ordinal: u32) {
        if !self.is_up(ordinal) || !self.chance(3) {
            return;
        }
        let Volume { node_id, has_joined, .. } = self.volumes[&ordinal];
        if !has_joined && matches!(self.start, Some(Start::Found { .. })) {
            let is_first = self.founder.is_none() || !self.kinds_of_steps.contains("Join");
            assert!(is_first && ordinal == 0, "seed {}: a second cluster was founded", self.seed);
            (self.founder, self.leader) = (Some(node_id), node_id);
            self.members = BTreeMap::from([(node_id, Seat { ordinal, is_voter: true })]);
        } else if !self.has_quorum() || self.leaving.is_some() {
            return;
        } else if !has_joined {
            self.members.retain(|_, seat| seat.is_voter || seat.ordinal != ordinal);
            self.members.insert(node_id, Seat { ordinal, is_voter: false });
        } else if self.members.contains_key(&node_id) {
            self.pods.get_mut(&ordinal).unwrap().has_caught_up = true;
        }
        self.volumes.get_mut(&ordinal).unwrap().has_joined = true;
    }

    fn run_raft(&mut self) {
        if !self.has_quorum() || !self.chance(3) {
            return;
        }
        if let Some(id) = self.leaving.take() {
            if !self.chance(4) {
                self.members.remove(&id);
            }
            return;
        }
        if !self.members.contains_key(&self.leader) || !self.member_is_up(self.leader) {
            let successor = self.voters().find(|id| self.member_is_up(*id));
            self.leader = successor.unwrap();
        }
        let learners = self.members.iter().filter(|(id, seat)| {
            !seat.is_voter && self.member_is_up(**id) && self.pods[&seat.ordinal].has_caught_up
        });
        let learners = Vec::from_iter(learners.map(|(id, seat)| (*id, seat.ordinal)));
        if learners.len() == 1 && self.voters().count() == 1 {
            return;
        }
        for (id, ordinal) in learners {
            self.is_surprised |= self.pods[&ordinal].is_terminating;
            self.members.retain(|_, seat| seat.ordinal != ordinal);
            self.members.insert(id, Seat { ordinal, is_voter: true });
        }
    }

    fn check_and_carry_out(&mut self, step: &Step, view: &View) {
        let (seed, had_majority) = (self.seed, self.has_lasting_majority());
        let is_single =
            self.voters().count() == 1 && self.set.as_ref().is_some_and(|it| it.replicas == 1);
        // A pod may start while the step that deletes it is on its way.
        let was_down = matches!(step, Step::DeletePod(it) if view.pods[it].node.is_none());
        self.carry_out(step, view);
        let is_excused = self.is_surprised || was_down || is_single;
        assert!(
            !had_majority || self.has_lasting_majority() || is_excused,
            "seed {seed}: {step:?} has taken the majority away\n{view:?}"
        );
    }

    fn carry_out(&mut self, step: &Step, view: &View) {
        let (seed, spec) = (self.seed, self.cluster.spec.clone());
        let is_same_pod =
            |it| self.pods.get(it).is_some_and(|pod| pod.uid.to_string() == view.pods[it].uid);
        let can_change = self.has_quorum() && self.leaving.is_none();
        match step {
            Step::Found { backup } => self.start = Some(Start::Found { backup: backup.clone() }),
            Step::Join { cluster_id } => {
                (self.start, self.recorded_id) = (Some(Start::Join), cluster_id.clone());
            }
            Step::ApplySet { replicas } => {
                let volume_size = self.set.take().map_or(spec.storage.size, |set| set.volume_size);
                self.set = Some(Set { replicas: *replicas, image: spec.image, volume_size });
                self.pods.range_mut(replicas..).for_each(|(_, pod)| pod.is_terminating = true);
            }
            Step::OrphanPods => self.set = None,
            Step::GrowClaim(it) => {
                _ = self.volumes.entry(*it).and_modify(|it| it.size = spec.storage.size)
            }
            Step::DeleteClaim(it) => {
                let Some(volume) = self.volumes.get_mut(it) else { return };
                let is_member = self.members.contains_key(&volume.node_id);
                assert!(!is_member, "seed {seed}: the claim of a member was deleted\n{view:?}");
                volume.is_terminating = true;
            }
            Step::EvictPod(it) if is_same_pod(it) => self.evict(*it),
            Step::DeletePod(it) if is_same_pod(it) => self.terminate(*it),
            Step::TransferLeadership { to } if self.serves(*to) => {
                self.leader = self.volumes[to].node_id
            }
            Step::AddMember(it) if can_change && self.is_up(*it) => {
                let seat = Seat { ordinal: *it, is_voter: false };
                self.members.entry(self.volumes[it].node_id).or_insert(seat);
            }
            Step::RemoveMember { ordinal, node_id } if can_change => {
                let is_surplus = spec.replicas <= *ordinal || self.is_surprised;
                assert!(is_surplus, "seed {seed}: a member of the spec was removed\n{view:?}");
                self.leaving = node_id.parse().ok();
            }
            Step::FinishUpgrade => self.level = 6,
            _ => return,
        }
        let name = format!("{step:?}");
        self.kinds_of_steps.insert(name.chars().take_while(char::is_ascii_alphabetic).collect());
    }

    fn view(&self) -> View {
        let cluster_id = self.founder.map(|id| id.to_string());
        let pod = |(&ordinal, pod): (&u32, &Process)| {
            let volume = &self.volumes[&ordinal];
            let node = Node {
                id: volume.node_id.to_string(),
                cluster_id: cluster_id.clone().filter(|_| volume.has_joined),
                serves: self.serves(ordinal),
                ..Node::default()
            };
            let pod = Pod {
                uid: pod.uid.to_string(),
                is_outdated: self.set.as_ref().is_none_or(|set| set.image != pod.image),
                is_running: pod.reported_running,
                is_ready: pod.reported_ready,
                is_long_unready: !pod.reported_ready,
                is_terminating: pod.is_terminating,
                node: self.is_up(ordinal).then_some(node),
                ..Pod::default()
            };
            (ordinal, pod)
        };
        let claim = |(&ordinal, it): (&u32, &Volume)| {
            (
                ordinal,
                Claim {
                    size: it.size.clone(),
                    capacity: it.size.clone(),
                    is_bound: true,
                    is_terminating: it.is_terminating,
                    is_own: true,
                    ..Claim::default()
                },
            )
        };
        let members = self.members.iter().filter(|(id, _)| self.leaving != Some(**id));
        let members = members.map(|(id, seat)| Member {
            node_id: id.to_string(),
            ordinal: Some(seat.ordinal),
            is_voter: seat.is_voter,
        });
        View {
            cluster_id: self.recorded_id.clone(),
            start: self.start.clone(),
            set: self.set.as_ref().map(|set| StatefulSet {
                replicas: set.replicas,
                volume_size: set.volume_size.clone(),
                is_current: set.image == self.cluster.spec.image,
                ..StatefulSet::default()
            }),
            pods: self.pods.iter().map(pod).collect(),
            claims: self.volumes.iter().map(claim).collect(),
            raft: self.pods.keys().any(|ordinal| self.serves(*ordinal)).then(|| Raft {
                cluster_id: cluster_id.clone().unwrap(),
                leader: self.members.get(&self.leader).map(|seat| seat.ordinal),
                members: members.collect(),
                is_committed: self.leaving.is_none(),
                level: self.level,
                level_max: 6,
            }),
            ..View::default()
        }
    }

    /// The disruption budget goes by the reports of the kubelet.
    fn evict(&mut self, ordinal: u32) {
        let others = self.pods.iter().filter(|(other, _)| **other != ordinal);
        let ready = others.filter(|(_, pod)| pod.reported_ready && !pod.is_terminating).count();
        if self.set.as_ref().is_some_and(|set| set.replicas as usize <= ready + 1) {
            self.terminate(ordinal);
        }
    }

    fn terminate(&mut self, ordinal: u32) {
        self.pods.entry(ordinal).and_modify(|pod| pod.is_terminating = true);
    }

    fn lose_volume(&mut self, ordinal: u32) {
        self.pods.remove(&ordinal);
        self.volumes.remove(&ordinal);
    }

    fn voters(&self) -> impl Iterator<Item = u64> {
        self.members.iter().filter(|(_, seat)| seat.is_voter).map(|(id, _)| *id)
    }

    fn is_up(&self, ordinal: u32) -> bool {
        self.pods.get(&ordinal).is_some_and(|pod| pod.is_running && pod.image != "hangs")
    }

    fn member_is_up(&self, id: u64) -> bool {
        let ordinal = self.members[&id].ordinal;
        self.is_up(ordinal) && self.volumes[&ordinal].node_id == id
    }

    /// Whether this holds for a majority of the voters, both with and without one that is leaving.
    fn majority(&self, holds: impl Fn(u64) -> bool) -> bool {
        [None, self.leaving].into_iter().all(|without| {
            let voters = || self.voters().filter(|id| Some(*id) != without);
            voters().count() / 2 < voters().filter(|id| holds(*id)).count()
        })
    }

    fn has_quorum(&self) -> bool {
        self.majority(|id| self.member_is_up(id))
    }

    fn has_lasting_majority(&self) -> bool {
        self.majority(|id| {
            self.member_is_up(id) && !self.pods[&self.members[&id].ordinal].is_terminating
        })
    }

    fn serves(&self, ordinal: u32) -> bool {
        let seat = self.volumes.get(&ordinal).and_then(|it| self.members.get(&it.node_id));
        let has_role = seat.is_some_and(|seat| seat.is_voter || self.voters().count() == 1);
        has_role && self.is_up(ordinal) && self.pods[&ordinal].has_caught_up && self.has_quorum()
    }

    /// Whether the faults have left no majority of volumes that will last.
    fn has_lost_data(&self) -> bool {
        let is_kept = |id| self.volumes.values().any(|it| it.node_id == id && !it.is_terminating);
        !self.majority(is_kept)
    }

    fn is_as_specified(&self) -> bool {
        let spec = &self.cluster.spec;
        let counts =
            [self.pods.len(), self.volumes.len(), self.members.len(), self.voters().count()];
        counts == [spec.replicas as usize; 4]
            && self.pods.iter().all(|(it, pod)| pod.image == spec.image && self.serves(*it))
            && self.volumes.values().all(|it| it.size == spec.storage.size && !it.is_terminating)
    }

    /// SplitMix64.
    fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    /// True in one of `count` cases.
    fn chance(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }
}
