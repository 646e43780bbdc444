//! Whether this cluster may serve, as one of its nodes sees it. This module does no IO: the server and the simulator
//! carry out the same [`Step`]s, and report the same [`Event`]s.
//!
//! | state | keys | other clusters | ends in | when |
//! |---|---|---|---|---|
//! | `Looking` | unless restored | unless restored | any other | it has looked at its URLs, or found that it has no map |
//! | `Restarted` | no | unless restored | any other | the same, after it has asked for the newest map |
//! | `Unsharded` | unless a map is awaited | yes | `Member` | it gets a map |
//! | `Checking` | unless restored | yes | `Member` | all others have reported, or another node serves |
//! | `Member` | yes | yes | `Displaced`, `Replaced`, `Unattached` | a map has it elsewhere |
//! | `Displaced` | no | yes | `Member`, `Replaced` | that map leads here, or to a rival |
//! | `Unattached` | its own | no | `Checking` | it is attached, or a URL leads here |
//! | `Replaced` | no | no | `Checking` | it is attached, or a later map leads here alone |
//!
//! Three facts outlast a restart: see [`Record`].

mod look;
mod steps;
mod way_in;

use std::collections::{BTreeSet, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use carp::{ClusterName, Epoch, Member, Ownership, ShardMap};
use raft_core::types::Time;

pub use self::look::Sight;
use self::look::{Look, Premises};
pub use self::steps::{Event, Input, Node, Record, Step};
use self::way_in::WayIn;
use super::gate::lost_data;
use super::map_sync::MapFile;
use super::own_urls::Standing;
use super::place::later_map;
use super::restored::{check_slots, members_to_ask};
pub use super::verdict::{COPY_ADVICE, State, Verdict};
use crate::store::Store;

/// How often the URLs are tried again while something is left to find out or to change.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// How often a node that waits tries again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The other clusters ask one node each second, and take the nodes in turn.
const REQUEST_LIFETIME: Duration = Duration::from_secs(10);
const ADDRESSES_MAX: usize = 256;

/// See the top of this module.
#[derive(Debug, Default)]
pub struct Serving {
    /// `Member` also stands for `Checking`.
    state: State,
    round: Round,
    /// That of `--cluster-name`.
    name: Option<ClusterName>,
    file: Option<MapFile>,
    has_new_address: bool,
    /// `None` once the cluster has a map.
    awaited: Option<Awaited>,
    has_caught_up: bool,
    asked_at: Option<Epoch>,
    has_unchecked_slots: bool,
    /// Whether those are unchecked because another cluster has had its place.
    has_returned: bool,
    /// Why the last check of the slots has failed.
    slots_doubt: Option<String>,
    check_at: Time,
    recorded: Record,
    record_at: Time,
    looks: Looks,
    nodes: Nodes,
    way_in: WayIn,
}

/// What the step that is under way belongs to.
#[derive(Debug, Default)]
enum Round {
    #[default]
    Idle,
    Recording(Record),
    Looking(Box<Look>),
    Following,
    AskingPeers,
    CatchingUp {
        has_serving_peer: bool,
    },
    Surveying(Vec<Member>),
}

/// What speaks for a map that this cluster lacks, beside `--carp`.
#[derive(Debug, Default)]
struct Awaited {
    lost_as: Option<ClusterName>,
    /// Whether its keys show that it is a store of its own, whoever asks.
    is_unrelated: bool,
    /// The name by which it is asked, and the times of the first and the last request.
    asked: Option<(ClusterName, Time, Time)>,
}

#[derive(Debug, Default)]
struct Looks {
    due_at: Option<Time>,
    /// At the last one: its URLs, whether the node led, and its epoch if it was in doubt.
    seen: Option<(Vec<String>, bool, Option<Epoch>)>,
    has_doubting_peer: bool,
    was_listed: bool,
    newest: Option<ShardMap>,
}

#[derive(Debug, Default)]
struct Nodes {
    addresses: Option<BTreeSet<String>>,
    /// All since this process started, the latest last.
    known_addresses: VecDeque<String>,
    /// Also set by a change that was taken back, of which the map may have caught the first half.
    have_changed: bool,
}

impl Serving {
    /// For a node with these `--cluster-name` and `--carp`.
    pub fn new(name: Option<ClusterName>, file: Option<MapFile>) -> Serving {
        let awaited = Some(Awaited::default());
        Serving { state: State::Looking, name, file, awaited, ..Serving::default() }
    }

    /// What it has concluded so far.
    pub fn verdict(&self) -> Verdict {
        let awaits_map_as = self.awaited.as_ref().and_then(|it| {
            let (in_file, asked) = (self.file.as_ref(), it.asked.as_ref().map(|it| &it.0));
            in_file.map(|it| &it.cluster).or(it.lost_as.as_ref()).or(asked).cloned()
        });
        // A restart must not find a file that says that this node has never served.
        let has_unchecked_slots = self.has_unchecked_slots || self.recorded.has_unchecked_slots;
        Verdict {
            state: if self.state == State::Member && has_unchecked_slots {
                State::Checking
            } else {
                self.state
            },
            has_unchecked_slots,
            asked_at: self.asked_at,
            has_new_address: self.has_new_address,
            awaits_map_as,
            is_known_member: self.lost_map_as().is_some(),
        }
    }

    /// See [`Record::lost_map_as`].
    pub fn lost_map_as(&self) -> Option<&ClusterName> {
        self.awaited.as_ref()?.lost_as.as_ref()
    }

    /// What the node waits for, and what to do about it. Requests count once they have come for `delay`.
    pub fn problems(&self, now: Time, delay: Duration) -> Vec<String> {
        let as_member = self.lost_map_as().map(|name| {
            format!(
                "{}. To export the keys that it has taken alone, or if it is a store of its own, restart it with \
                 another --cluster-name, and keep the clients of the sharded store away from it",
                lost_data(name)
            )
        });
        let asked = self.awaited.as_ref().and_then(|it| it.asked.as_ref());
        let asked = asked.filter(|(_, since, _)| *since + delay <= now).map(|it| lost_data(&it.0));
        as_member.or(asked).into_iter().chain(self.slots_doubt.clone()).collect()
    }

    /// The addresses that nodes of this cluster have had since this one started.
    pub fn known_addresses(&self) -> impl Iterator<Item = &String> {
        self.nodes.known_addresses.iter()
    }

    /// Takes an event, also while a step is under way.
    pub fn on(&mut self, event: Event) {
        match event {
            Event::Started { record, is_new, is_alone } => self.start(record, is_new, is_alone),
            Event::Moved => self.has_new_address = true,
            Event::Members(addresses) => {
                if self.nodes.record(addresses) {
                    self.looks.due_at = Some(Time::default());
                }
            }
            Event::Asked(name, now) => {
                if let Some(Awaited { asked, .. }) = &mut self.awaited {
                    *asked = Some((name, asked.as_ref().map_or(now, |it| it.1), now));
                }
            }
            Event::AskedAsMember(name) => {
                let is_meant = self.name.as_ref().is_none_or(|it| *it == name);
                if let Some(awaited) =
                    self.awaited.as_mut().filter(|it| is_meant && !it.is_unrelated)
                {
                    awaited.lost_as.get_or_insert(name);
                }
            }
            Event::PeerDoubts => self.looks.has_doubting_peer |= !self.state.doubts_place(),
            Event::Displaced if self.state.doubts_place() || self.state.is_unattached() => {}
            Event::Displaced => self.interrupt(State::Displaced),
            Event::Attached => self.interrupt(State::Member),
            Event::WayInChecked { connection_count, targets, has_timed_out } => {
                self.on_way_in_checked(connection_count, &targets, has_timed_out);
            }
        }
    }

    fn start(&mut self, record: Record, is_new: bool, is_alone: bool) {
        if !is_new {
            self.state = record.replaced_at.map_or(State::Restarted, State::Replaced);
        }
        self.has_unchecked_slots = record.has_unchecked_slots;
        record.lost_map_as.iter().for_each(|it| self.on(Event::AskedAsMember(it.clone())));
        if let Some(awaited) = &mut self.awaited {
            // An address alone does not make a member of a store that has brought its data along.
            awaited.is_unrelated = is_alone || !record.has_unchecked_slots && self.name.is_none();
        }
        self.recorded = record;
    }

    /// A look that is under way began in another state, so it begins again.
    fn interrupt(&mut self, state: State) {
        self.enter(state);
        self.looks.due_at = Some(Time::default());
        if let Round::Looking(_) = self.round {
            self.round = Round::Idle;
        }
    }

    fn enter(&mut self, state: State) {
        if self.state.replaced_at().is_some() && state == State::Member {
            self.on_return();
        }
        self.state = state;
    }

    /// Slots may have left its replacement.
    fn on_return(&mut self) {
        (self.has_unchecked_slots, self.has_returned) = (true, true);
    }

    /// Takes the result of the last step, and returns the next one. `store` must not be vacated.
    pub fn step(&mut self, now: Time, store: &Store, node: Node, input: Input) -> Step {
        self.awaited.take_if(|_| store.ownership().is_some());
        // From now on the map says whom to ask, also once an operator has forgotten them all.
        self.file.take_if(|_| store.ownership().is_some_and(|it| it.has_other_clusters()));
        if let Some(Awaited { asked, .. }) = &mut self.awaited {
            asked.take_if(|(.., last_at)| *last_at + REQUEST_LIFETIME < now);
        } else if self.state == State::Unsharded {
            self.state = State::Member;
        }
        let next = match (mem::take(&mut self.round), input) {
            (Round::Recording(record), Input::Done(true)) => {
                self.recorded = record;
                None
            }
            (Round::Recording(_), _) => {
                self.record_at = now + RETRY_INTERVAL;
                None
            }
            (Round::Looking(look), input) => self.go_on_looking(now, store, node, look, input),
            (Round::Following, Input::Done(false)) => {
                (self.nodes.have_changed, self.looks.due_at) = (true, Some(now + LOOK_INTERVAL));
                None
            }
            (Round::AskingPeers, Input::Done(has_serving_peer)) => {
                Some((Round::CatchingUp { has_serving_peer }, Step::CatchUp))
            }
            (Round::CatchingUp { has_serving_peer }, Input::Done(true)) => {
                self.on_caught_up(store, has_serving_peer)
            }
            (Round::Surveying(asked), Input::Surveyed(findings)) if self.state == State::Member => {
                self.end_check(check_slots(store, self.file.as_ref(), &asked, &findings))
            }
            _ => None,
        };
        let step;
        (self.round, step) = next
            .or_else(|| self.begin_round(now, store, node))
            .unwrap_or_else(|| (Round::Idle, Step::Wait(self.pause(now, store))));
        step
    }

    fn record(&self) -> Record {
        Record {
            has_unchecked_slots: self.has_unchecked_slots,
            lost_map_as: self.lost_map_as().cloned(),
            replaced_at: self.state.replaced_at().or(self.has_returned.then_some(Epoch(0))),
        }
    }

    /// A node that is still reading its log has no map either.
    fn must_catch_up(&self, store: &Store) -> bool {
        self.has_unchecked_slots
            || self.asked_at.is_some()
            || store.ownership().is_none() && self.state.standing() == Standing::Unknown
    }

    fn pause(&self, now: Time, store: &Store) -> Option<Duration> {
        let asked = self.awaited.as_ref().and_then(|it| it.asked.as_ref());
        let times = [
            (self.record() != self.recorded).then_some(self.record_at),
            self.looks.due_at.filter(|_| store.ownership().is_some()),
            self.must_catch_up(store).then_some(self.check_at),
            asked.map(|(.., last_at)| *last_at + REQUEST_LIFETIME + RETRY_INTERVAL),
        ];
        times.into_iter().flatten().min().map(|it| it.since(now))
    }

    fn begin_round(&mut self, now: Time, store: &Store, node: Node) -> Option<(Round, Step)> {
        let record = self.record();
        if record != self.recorded && self.record_at <= now {
            return Some((Round::Recording(record.clone()), Step::Record(record)));
        }
        if let Some(look) = store.ownership().and_then(|own| self.begin_look(now, store, node, own))
        {
            return self.go_on_looking(now, store, node, look, Input::Done(true));
        }
        if !self.must_catch_up(store) || now < self.check_at {
            return None;
        }
        self.check_at = now + RETRY_INTERVAL;
        // That spares a node that joins long after the restore the wait for a cluster that is down.
        Some(match self.state == State::Member && store.doubtful_ownership().is_some() {
            true => (Round::AskingPeers, Step::AskPeers),
            false => (Round::CatchingUp { has_serving_peer: false }, Step::CatchUp),
        })
    }

    fn begin_look(
        &mut self,
        now: Time,
        store: &Store,
        node: Node,
        own: &Arc<Ownership>,
    ) -> Option<Box<Look>> {
        let (map, looks) = (own.shard_map(), &mut self.looks);
        let urls = map.member(own.cluster()).map(|it| it.urls.clone()).unwrap_or_default();
        let has_new_urls = looks.seen.as_ref().is_some_and(|(seen, ..)| *seen != urls);
        let seen = Some((urls, node.is_leader, self.state.doubts_place().then(|| map.epoch())));
        let has_news = mem::replace(&mut looks.seen, seen) != looks.seen;
        let has_doubting_peer = mem::take(&mut looks.has_doubting_peer);
        if !has_news && !has_doubting_peer && looks.due_at.is_none_or(|it| now < it) {
            return None;
        }
        looks.due_at = None;
        // A copy that is being attached must not serve as one while it looks.
        if has_new_urls && self.state.is_unattached() {
            self.state = State::Looking;
        }
        // The map of a backup, or of a cluster that was down, may list addresses that the member has left since.
        let is_in_doubt = store.is_restored() && self.state.standing() != Standing::Original
            || self.state.doubts_place()
            || has_doubting_peer;
        let search_from =
            (is_in_doubt && own.is_member()).then(|| later_map(own, looks.newest.as_ref()));
        let has_served = !(store.is_restored() && self.recorded.has_unchecked_slots)
            || self.recorded.replaced_at.is_some();
        let premises =
            Premises { state: self.state, has_new_urls, has_served, was_listed: looks.was_listed };
        Some(Box::new(Look::new(Arc::clone(own), premises, search_from)))
    }

    fn go_on_looking(
        &mut self,
        now: Time,
        store: &Store,
        node: Node,
        mut look: Box<Look>,
        input: Input,
    ) -> Option<(Round, Step)> {
        let found = match look.step(store, input) {
            Ok(conclusion) => conclusion,
            Err(step) => return Some((Round::Looking(look), step)),
        };
        let is_member = found.state == State::Member;
        // A coordinator that is attached in the place of its replacement is a successor too.
        if self.state == State::Displaced && is_member && store.due_claim().is_some() {
            self.on_return();
        }
        if self.state == State::Restarted && !found.state.doubts_place() && !self.has_caught_up {
            self.asked_at = Some(found.own_epoch);
        }
        self.enter(found.state);
        (self.looks.newest, self.looks.was_listed) = (found.newest, found.was_listed);
        self.looks.due_at = self.looks.due_at.or((!found.is_settled).then(|| now + LOOK_INTERVAL));
        self.way_in.listed = Some(found.listed);
        let has_urls = self.looks.seen.as_ref().is_some_and(|(urls, ..)| !urls.is_empty());
        (node.is_leader && is_member && has_urls && mem::take(&mut self.nodes.have_changed))
            .then_some((Round::Following, Step::FollowNodes))
    }

    fn on_caught_up(&mut self, store: &Store, has_serving_peer: bool) -> Option<(Round, Step)> {
        self.has_caught_up = true;
        match (store.ownership().map(|it| it.shard_map().epoch()), self.asked_at.take()) {
            // A cluster that has no map after all its entries had no place to lose.
            (None, _) => self.state = State::Unsharded,
            (Some(epoch), Some(asked_at)) if epoch != asked_at && !self.state.doubts_place() => {
                self.interrupt(State::Restarted);
            }
            _ => {}
        }
        let members = members_to_ask(store, self.file.as_ref());
        match self.state {
            _ if !self.has_unchecked_slots => None,
            _ if store.doubtful_ownership().is_none() => self.end_check(Ok(())),
            State::Member if has_serving_peer || members.is_empty() => self.end_check(Ok(())),
            State::Member => Some((Round::Surveying(members.clone()), Step::Survey(members))),
            _ => None,
        }
    }

    fn end_check(&mut self, result: Result<(), String>) -> Option<(Round, Step)> {
        (self.has_unchecked_slots, self.slots_doubt) = (result.is_err(), result.err());
        self.has_returned &= self.has_unchecked_slots;
        None
    }
}

impl Nodes {
    /// Returns whether they have changed.
    fn record(&mut self, addresses: BTreeSet<String>) -> bool {
        let known = &mut self.known_addresses;
        known.retain(|it| !addresses.contains(it));
        known.extend(addresses.iter().cloned());
        known.drain(..known.len().saturating_sub(ADDRESSES_MAX));
        let is_change = self.addresses.as_ref().is_some_and(|it| *it != addresses);
        (self.addresses, self.have_changed) = (Some(addresses), self.have_changed || is_change);
        is_change
    }
}
