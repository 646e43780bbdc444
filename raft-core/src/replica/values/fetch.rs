//! Fetches the wanted values. A *round* asks one peer for all of them, a few requests at a time. A
//! round that brings nothing is followed by one with the next peer, and after the last peer by a
//! growing pause. A value for which a reader waits is also requested from all peers at once.

use std::mem;
use std::time::Duration;

use super::Values;
use crate::consensus::Raft;
use crate::message::Message;
use crate::space::DiskUsage;
use crate::types::{NodeId, Time};
use crate::value_job::Task;
use crate::values::table::after;
use crate::values::{ValueId, ValueMessage, batch};

const REQUESTS_IN_FLIGHT_MAX: usize = 4;

/// The pause doubles up to 3.2 s, and the timeout up to 32 election timeouts.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const DOUBLINGS_MAX: u32 = 5;

#[derive(Default)]
pub(super) struct Fetcher {
    last_request_id: u64,
    round: Option<Round>,
    /// How many peers in a row have brought nothing, and how often all of them have.
    peer_number: usize,
    failure_count: u32,
    paused_until: Time,
    /// The requests of the last timeout. An answer to one of them shows that it was too short.
    expired: Vec<u64>,
    timeout_doublings: u32,
    /// How many values were wanted when the logs were last searched, and the first of them.
    searched_for: (usize, Vec<ValueId>),
    /// Whether every peer has been asked in vain, and this node's logs have been searched.
    pub has_tried_all: bool,
}

struct Round {
    peer: NodeId,
    last_asked: Option<ValueId>,
    in_flight: Vec<u64>,
    silent_since: Time,
    fetched_bytes_before: u64,
}

impl Fetcher {
    /// Begins anew with the leader.
    pub fn restart(&mut self) {
        *self = Fetcher { last_request_id: self.last_request_id, ..Fetcher::default() };
    }

    /// Call this when no job is left that may supply a value.
    pub fn note_jobs_done(&mut self) {
        self.has_tried_all = self.searched_for.0 != 0;
    }

    pub fn note_answer(&mut self, now: Time, id: u64) {
        if let Some(round) = self.round.as_mut().filter(|it| it.in_flight.contains(&id)) {
            // Answers mostly keep their order. What was lost is left for the next round.
            round.in_flight.retain(|request| id < *request);
            round.silent_since = now;
        } else if self.expired.contains(&id) {
            self.expired.clear();
            self.timeout_doublings = DOUBLINGS_MAX.min(self.timeout_doublings + 1);
        }
    }
}

impl Values {
    pub(super) fn is_expecting_values(&self) -> bool {
        let round = self.fetcher.round.as_ref();
        round.is_some_and(|it| !it.in_flight.is_empty() || self.accepting_count != 0)
    }

    pub(super) fn fetch(&mut self, now: Time, raft: &Raft, usage: Option<&DiskUsage>) {
        let mut table = self.store.table();
        let urgent = mem::take(&mut table.urgent);
        if table.wanted.is_empty() {
            return self.fetcher.restart();
        }
        let missing_bytes = table.counts.wanted_bytes + table.due_bytes;
        // Fetched values wait in memory until they are packed.
        let has_room = table.due_bytes < 2 * table.pack_bytes()
            && (self.transfers.incoming_membership().is_none()
                || usage.is_none_or(|it| it.admits_fetched_values(missing_bytes)));
        let fetched_bytes = table.counts.fetched_bytes;
        drop(table);

        let (peers, config) = (self.peers(raft), raft.config());
        let urgent = batch(urgent.iter(), u64::MAX);
        if !urgent.is_empty() {
            peers.iter().for_each(|peer| _ = self.request(raft, *peer, urgent.clone()));
            self.fetcher.paused_until = self.fetcher.paused_until.min(now + FIRST_PAUSE);
        }
        while self.fetcher.paused_until <= now {
            let new_round = peers.get(self.fetcher.peer_number).map(|peer| Round {
                peer: *peer,
                last_asked: None,
                in_flight: Vec::new(),
                silent_since: now,
                fetched_bytes_before: fetched_bytes,
            });
            let Some(mut round) = self.fetcher.round.take().or(new_round) else {
                return self.pause(now);
            };
            let timeout = config.election_timeout_min * (1 << self.fetcher.timeout_doublings);
            if !round.in_flight.is_empty() && round.silent_since + timeout <= now {
                self.fetcher.expired = round.in_flight;
            } else if !has_room || self.continue_round(now, raft, &mut round) {
                self.fetcher.round = Some(round);
                return;
            }
            if round.fetched_bytes_before == fetched_bytes {
                self.fetcher.peer_number += 1;
            } else {
                self.fetcher.failure_count = 0;
            }
        }
    }

    /// Sends the next requests. Returns `false` if the round is over.
    fn continue_round(&mut self, now: Time, raft: &Raft, round: &mut Round) -> bool {
        while round.in_flight.len() + self.accepting_count < REQUESTS_IN_FLIGHT_MAX {
            let bytes_max = raft.config().chunk_bytes;
            let ids = batch(self.store.table().wanted.range(after(round.last_asked)), bytes_max);
            let Some(last) = ids.last() else { break };
            (round.last_asked, round.silent_since) = (Some(*last), now);
            round.in_flight.push(self.request(raft, round.peer, ids));
        }
        !round.in_flight.is_empty() || self.accepting_count != 0
    }

    fn pause(&mut self, now: Time) {
        let table = self.store.table();
        let (count, ids) = (table.wanted.len(), batch(table.wanted.iter(), u64::MAX));
        drop(table);
        let fetcher = &mut self.fetcher;
        if fetcher.failure_count == DOUBLINGS_MAX
            && let Some(id) = ids.first()
        {
            log::error!(
                "no member that answers has {count} of the values, such as {id}. Start a member \
                 that has them, or delete or rewrite what refers to them"
            );
        }
        fetcher.paused_until = now + FIRST_PAUSE * (1 << fetcher.failure_count.min(DOUBLINGS_MAX));
        (fetcher.peer_number, fetcher.failure_count) = (0, fetcher.failure_count.saturating_add(1));
        if self.accepting_count == 0 {
            let wanted = (count, ids.clone());
            let searches_logs =
                mem::replace(&mut fetcher.searched_for, wanted) != fetcher.searched_for;
            self.start(Task::Reread { ids, searches_logs });
        }
    }

    /// Whom to ask, the leader first. A new member knows the others only from the snapshot.
    fn peers(&self, raft: &Raft) -> Vec<NodeId> {
        let membership = self.transfers.incoming_membership().into_iter();
        let members = membership.chain([raft.log().membership()]).flat_map(|it| it.members());
        let mut peers = Vec::new();
        for id in raft.leader().into_iter().chain(members.map(|(id, _)| id)) {
            if id != raft.id() && !peers.contains(&id) {
                peers.push(id);
            }
        }
        peers
    }

    fn request(&mut self, raft: &Raft, to: NodeId, ids: Vec<ValueId>) -> u64 {
        self.fetcher.last_request_id += 1;
        let (id, body) = (self.fetcher.last_request_id, ValueMessage::Request(ids).encode());
        self.send.push(Message { from: raft.id(), to, term: raft.term(), id, body });
        id
    }
}
