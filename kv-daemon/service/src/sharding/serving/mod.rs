//! Whether this cluster may serve, as one of its nodes sees it. This module does no IO: the server and the simulator
//! carry out the same [`Step`]s, and report the same [`Event`]s.
//!
//! | state | keys | other clusters | ends in | when |
//! |---|---|---|---|---|
//! | `Unsharded` | unless a map is awaited | yes | `Member`, `NotTheMember` | it gets a map, or a store asks for it as a member |
//! | `Restarted` | no | yes | any other | it has asked the others for their maps, or found that it has none |
//! | `Member` | yes | yes | `NotTheMember` | a newer map does not list its id |
//! | `NotTheMember` | no | only `kv carp attach` | `Member` | it is attached |
//!
//! Silence is no evidence, or no cluster could restart while another is down.

mod steps;

use std::collections::VecDeque;
use std::mem;
use std::time::Duration;

use carp::{ClusterName, Epoch, Member, Ownership, ShardMap};
use raft_core::types::Time;

pub use self::steps::{Event, Input, Node, Record, Step};
use super::gate::lost_data;
use super::membership::{ousting_map, ousts};
use super::own_urls::{after_change, is_among};
pub use super::verdict::{State, Verdict};
use crate::shard_messages::{Contents, Holdings};
use crate::store::Store;
use crate::store::level::MEMBER_ID_LEVEL;
use crate::store::place::{Seat, has_own_id};

/// How often a node that waits tries again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How often a leader tries to put its nodes into the map.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(2);
/// The other clusters ask one node each second, and take the nodes in turn.
const REQUEST_LIFETIME: Duration = Duration::from_secs(10);
/// Within this time, each cluster that runs has asked for a report, even if another member keeps it waiting.
const ROUND_TIME: Duration = Duration::from_secs(2);
/// The most URLs of former nodes, and the most callers, that a node remembers.
const REMEMBERED_MAX: usize = 256;

/// See the top of this module.
#[derive(Debug, Default)]
pub struct Serving {
    round: Round,
    retry_at: Time,
    /// That of `--cluster-name`.
    name: Option<ClusterName>,
    has_file: bool,
    has_map: bool,
    is_new: bool,
    is_alone: bool,
    record: Record,
    recorded: Record,
    record_at: Time,
    /// Whether its log says that it is not the member.
    has_resigned: bool,
    must_ask: bool,
    asked_at: Option<Epoch>,
    /// A map that seems to oust this cluster, by a state that may lag behind the log.
    suspected: Option<ShardMap>,
    twin: Twin,
    /// The name by which it is asked without a map, and the times of the first and the last request.
    asked: Option<(ClusterName, Time, Time)>,
    /// The latest last.
    callers: VecDeque<(Member, Time)>,
    first_step_at: Option<Time>,
    nodes: Nodes,
}

/// What the step that is under way belongs to.
#[derive(Debug, Default)]
enum Round {
    #[default]
    Idle,
    Recording(Record),
    FindingTwin,
    Asking(Epoch),
    /// With the map that was suspected when it began.
    CatchingUp(Option<Box<ShardMap>>),
    Following,
}

/// Whether another process runs on a copy of this node's directory, at a URL of the map. Both have the same id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Twin {
    #[default]
    None,
    Unknown {
        has_moved: bool,
    },
    Found,
}

#[derive(Debug, Default)]
struct Nodes {
    urls: Option<Vec<String>>,
    /// All since this process started, the latest last.
    known_urls: Vec<String>,
    /// Also set by a change that was taken back, of which the map may have caught the first half.
    have_changed: bool,
    follow_at: Time,
}

impl Serving {
    /// For a node with this `--cluster-name`, and perhaps with `--carp`.
    pub fn new(name: Option<ClusterName>, has_file: bool) -> Serving {
        Serving { name, has_file, ..Serving::default() }
    }

    /// What it has concluded so far.
    pub fn verdict(&self) -> Verdict {
        let in_file = self.name.as_ref().filter(|_| self.has_file);
        let awaits_map_as = in_file.or(self.lost_map_as()).or(self.asked.as_ref().map(|it| &it.0));
        Verdict {
            state: self.state(),
            asked_at: self.asked_at,
            may_have_twin: self.twin == Twin::Unknown { has_moved: true },
            awaits_map_as: awaits_map_as.filter(|_| !self.has_map).cloned(),
        }
    }

    fn state(&self) -> State {
        if self.record != Record::default() || self.has_resigned || self.twin == Twin::Found {
            State::NotTheMember
        } else if self.must_ask || self.suspected.is_some() {
            State::Restarted
        } else if self.has_map {
            State::Member
        } else {
            State::Unsharded
        }
    }

    /// See [`Record::lost_map_as`].
    pub fn lost_map_as(&self) -> Option<&ClusterName> {
        self.record.lost_map_as.as_ref()
    }

    /// See [`Record::replaced_at`].
    pub fn replaced_at(&self) -> Option<Epoch> {
        self.record.replaced_at
    }

    /// What is wrong beyond the state, and what to do about it. Requests count once they have come for `delay`.
    pub fn problem(&self, now: Time, delay: Duration) -> Option<String> {
        if self.twin == Twin::Found {
            let why = "this node runs on a copy of the directory of another, which answers at its URL in the shard \
                       map: stop one of the two. If that is the other, restart this one";
            return Some(why.to_owned());
        }
        let as_member = self.lost_map_as().map(|name| {
            format!(
                "{}. To export the keys that it has taken alone, or if it is a store of its own, restart it with \
                 another --cluster-name, and keep the clients of the sharded store away from it",
                lost_data(name)
            )
        });
        let asked = self.asked.as_ref().filter(|(_, since, _)| *since + delay <= now);
        as_member.or(asked.map(|it| lost_data(&it.0)))
    }

    /// The answer to [`ShardRequest::Holdings`](crate::sharding::ShardRequest::Holdings). `store` has to be current.
    pub fn holdings(&mut self, now: Time, store: &Store, cluster_id: u64) -> Holdings {
        let own = store.ownership();
        if let Some(own) = own {
            self.follow_store(store, own);
        }
        let is_member =
            own.is_some_and(|it| it.is_member()) && self.verdict().check_speaking(store).is_ok();
        let has_listened = self.first_step_at.is_some_and(|it| it + ROUND_TIME <= now);
        Holdings {
            cluster_id,
            name: own.map(|it| it.cluster()).or(self.name.as_ref()).cloned(),
            level: store.level(),
            store_id: store.store_id.map(|it| it.0),
            promised: store.place.promised,
            is_member,
            contents: match own {
                Some(own) => Contents::Sharded(own.to_json().into()),
                None if store.is_restored() && self.is_alone => Contents::BackupAlone,
                None if store.is_restored() => Contents::Backup,
                None if store.has_history() => Contents::OwnKeys,
                None => Contents::Empty,
            },
            callers: (is_member || has_listened).then(|| self.callers(now)),
        }
    }

    /// The clusters that have just asked this node, by name and URLs. Behind a load balancer, each asks only one node.
    pub fn callers(&self, now: Time) -> Vec<(ClusterName, Vec<String>)> {
        let recent = self.callers.iter().filter(|(_, at)| now <= *at + REQUEST_LIFETIME);
        recent.map(|(it, _)| (it.id.clone(), it.urls.clone())).collect()
    }

    /// Takes an event, also while a step is under way.
    pub fn on(&mut self, event: Event) {
        match event {
            Event::Started { mut record, is_new, is_alone } => {
                (self.is_new, self.is_alone, self.must_ask) = (is_new, is_alone, !is_new);
                self.twin = if is_new { Twin::None } else { Twin::Unknown { has_moved: false } };
                self.recorded = record.clone();
                record.lost_map_as.take_if(|it| !self.may_be(it));
                self.record = record;
            }
            Event::Moved => self.twin = Twin::Unknown { has_moved: true },
            Event::Members(urls) => self.nodes.record(urls),
            Event::Asked(name, now) if !self.has_map => {
                self.asked = Some((name, self.asked.as_ref().map_or(now, |it| it.1), now));
            }
            Event::AskedEarly(_) if !self.is_new => {}
            // An address alone does not make a member of a store that has brought its data along.
            Event::AskedAsMember(name) | Event::AskedEarly(name)
                if self.may_be(&name) && !self.has_map && (self.is_new || self.name.is_some()) =>
            {
                self.record.lost_map_as.get_or_insert(name);
            }
            Event::Asked(..) | Event::AskedAsMember(_) | Event::AskedEarly(_) => {}
            Event::Called(member, now) => {
                self.callers.retain(|(it, _)| *it != member);
                self.callers.push_back((member, now));
                self.callers.drain(..self.callers.len().saturating_sub(REMEMBERED_MAX));
            }
            Event::Saw(map) => self.suspected = Some(*map),
            Event::PeerIsReplaced(epoch) => _ = self.record.replaced_at.get_or_insert(epoch),
        }
    }

    fn may_be(&self, name: &ClusterName) -> bool {
        !self.is_alone && self.name.as_ref().is_none_or(|it| it == name)
    }

    /// Takes the result of the last step, and returns the next one. `store` must not be vacated.
    pub fn step(&mut self, now: Time, store: &Store, node: Node, input: Input) -> Step {
        self.first_step_at.get_or_insert(now);
        self.asked.take_if(|(.., last_at)| *last_at + REQUEST_LIFETIME < now);
        match (mem::take(&mut self.round), input) {
            (Round::Recording(record), Input::Done(true)) => self.recorded = record,
            (Round::Recording(_), _) => self.record_at = now + RETRY_INTERVAL,
            (Round::FindingTwin, Input::Done(true)) => self.twin = Twin::Found,
            (Round::FindingTwin, _) => self.twin = Twin::None,
            (Round::Asking(epoch), Input::Surveyed(findings)) => {
                (self.must_ask, self.asked_at) = (false, Some(epoch));
                let found = ousting_map(store, node.cluster_id, &findings);
                self.suspected = found.or(self.suspected.take());
            }
            (Round::CatchingUp(suspected), Input::Done(true)) => {
                self.on_caught_up(store, node, suspected.as_deref());
                self.retry_at = now;
            }
            (Round::Following, Input::Done(false)) => {
                (self.nodes.have_changed, self.nodes.follow_at) = (true, now + FOLLOW_INTERVAL);
            }
            _ => {}
        }
        if let Some(own) = store.ownership() {
            self.follow_store(store, own);
        }
        let step;
        (self.round, step) = self
            .begin_round(now, store, node)
            .unwrap_or_else(|| (Round::Idle, Step::Wait(self.pause(now, store, node))));
        step
    }

    /// Drops the doubts that the map in the log has ended.
    fn follow_store(&mut self, store: &Store, own: &Ownership) {
        (self.has_map, self.asked, self.record.lost_map_as) = (true, None, None);
        self.has_resigned = store.place.seat == Seat::Lost;
        self.record.has_unchecked_slots &=
            store.is_restored() && own.is_member() && !has_own_id(own);
        // So the other nodes learn of it, of which a new one has no such file.
        if self.record.has_unchecked_slots {
            self.record.replaced_at.get_or_insert(own.shard_map().epoch());
        }
        self.record.replaced_at.take_if(|it| !store.is_ousted_at(*it));
    }

    fn on_caught_up(&mut self, store: &Store, node: Node, suspected: Option<&ShardMap>) {
        let Some(own) = store.ownership() else {
            // A cluster that has no map after all its entries had no place to lose.
            (self.must_ask, self.twin, self.record.has_unchecked_slots) =
                (false, Twin::None, false);
            return;
        };
        // A later map may have members that were not asked.
        self.must_ask |= self.asked_at.take().is_some_and(|it| it != own.shard_map().epoch());
        self.suspected.take_if(|it| Some(&*it) == suspected);
        if let Some(map) = suspected.filter(|it| ousts(it, own, node.cluster_id, self.nodes.urls()))
        {
            self.record.replaced_at = Some(map.epoch()).max(self.record.replaced_at);
        }
    }

    /// A node that is still reading its log has no map either.
    fn must_catch_up(&self) -> bool {
        self.asked_at.is_some()
            || self.suspected.is_some()
            || !self.has_map && (self.must_ask || self.record.has_unchecked_slots)
    }

    fn due_resignation(&self, store: &Store) -> Option<Epoch> {
        let can_resign = self.has_map && !self.has_resigned && MEMBER_ID_LEVEL <= store.level();
        self.record.replaced_at.filter(|_| can_resign)
    }

    fn must_follow_nodes(&self, node: Node) -> bool {
        node.is_leader && self.nodes.have_changed && self.state() == State::Member
    }

    fn pause(&self, now: Time, store: &Store, node: Node) -> Option<Duration> {
        let times = [
            (self.record != self.recorded).then_some(self.record_at),
            (self.must_catch_up() || self.due_resignation(store).is_some())
                .then_some(self.retry_at),
            self.must_follow_nodes(node).then_some(self.nodes.follow_at),
            self.asked.as_ref().map(|(.., last_at)| *last_at + REQUEST_LIFETIME + RETRY_INTERVAL),
        ];
        times.into_iter().flatten().min().map(|it| it.since(now))
    }

    fn begin_round(&mut self, now: Time, store: &Store, node: Node) -> Option<(Round, Step)> {
        if self.record != self.recorded && self.record_at <= now {
            return Some((
                Round::Recording(self.record.clone()),
                Step::Record(self.record.clone()),
            ));
        }
        let own = store.ownership();
        let listed = own.and_then(|it| it.shard_map().member(it.cluster()));
        let listed = listed.map_or(&[][..], |it| &it.urls);
        if let (Some(_), Twin::Unknown { .. }) = (own, self.twin) {
            let urls = listed.iter().filter(|it| !is_among(it, self.nodes.urls()));
            return Some((Round::FindingTwin, Step::FindTwin(urls.cloned().collect())));
        }
        if let Some(own) = own.filter(|_| self.must_ask) {
            // A cluster that is not the member has nothing to find out.
            let others = own.other_clusters().filter(|_| self.state() == State::Restarted);
            let step = Step::Survey(others.cloned().collect());
            return Some((Round::Asking(own.shard_map().epoch()), step));
        }
        let resignation = self.due_resignation(store);
        if self.retry_at <= now && (self.must_catch_up() || resignation.is_some()) {
            self.retry_at = now + RETRY_INTERVAL;
            return Some(match resignation.filter(|_| !self.must_catch_up()) {
                Some(epoch) => (Round::Idle, Step::Resign(epoch)),
                None => (Round::CatchingUp(self.suspected.clone().map(Box::new)), Step::CatchUp),
            });
        }
        if !self.must_follow_nodes(node) || now < self.nodes.follow_at {
            return None;
        }
        self.nodes.have_changed = false;
        let urls = after_change(listed, self.nodes.urls(), &self.nodes.known_urls);
        (urls != listed)
            .then(|| (Round::Following, Step::FollowNodes { listed: listed.to_vec(), urls }))
    }
}

impl Nodes {
    fn urls(&self) -> &[String] {
        self.urls.as_deref().unwrap_or_default()
    }

    fn record(&mut self, mut urls: Vec<String>) {
        urls.sort();
        let known = &mut self.known_urls;
        known.retain(|it| !urls.contains(it));
        known.extend(urls.iter().cloned());
        known.drain(..known.len().saturating_sub(REMEMBERED_MAX));
        self.have_changed |= self.urls.as_ref().is_some_and(|it| *it != urls);
        self.urls = Some(urls);
    }
}
