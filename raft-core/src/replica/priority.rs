//! Moves the leadership to the voter with the highest priority. Elections know nothing of this.
//!
//! - A voter whose priority is above 0 sends its leader an *offer* every second. The offer says for how
//!   long it has been *fit*: healthy, caught up, and following this leader.
//! - The leader hands over to a higher priority that has been fit for [`SETTLE_TIME`]. Each attempt
//!   doubles that time for the same node, so one that keeps losing the lead gets it ever more rarely.
//! - A node that an operator has made give up the lead tells its successor to *hold* it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Replica;
use crate::message::{Body, Message};
use crate::side_message::{SideMessage, Signal};
use crate::state_machine::StateMachine;
use crate::types::{Index, NodeId, Term, Time};

const SEND_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node must have been fit before it gets the lead for the first time.
pub const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The longest wait is then 640 s.
const DOUBLINGS_MAX: u32 = 7;
/// The attempts to hand over to a node are forgotten this long after the last one.
const ATTEMPTS_LIFETIME: Duration = Duration::from_secs(3600);
/// How long a leader that an operator has chosen ignores offers.
const HOLD_TIME: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Priorities {
    /// `None` until priorities are known to be in use. Until then, this node sends no signal.
    own: Option<u32>,
    is_stopping: bool,
    send_at: Time,
    /// The term in which this follower is fit, and since when.
    fit_since: Option<(Term, Time)>,
    /// The leader's commit index one interval ago. A node that has applied it counts as caught up.
    commit_to_reach: Index,
    /// Until when the leader may act on an offer of this node.
    offered_until: Time,
    /// The term of the successor that is told to hold the lead, and until when that is repeated.
    hold_to_send: Option<(Term, Time)>,
    /// The term in which this leader holds the lead, and until when.
    hold: Option<(Term, Time)>,
    candidates: BTreeMap<NodeId, Candidate>,
}

#[derive(Default)]
struct Candidate {
    priority: u32,
    offered_at: Time,
    attempt_count: u32,
    attempted_at: Option<Time>,
}

impl<S: StateMachine> Replica<S> {
    /// See [`Handle::set_leader_priority`](crate::node::Handle::set_leader_priority).
    pub fn set_leader_priority(&mut self, priority: u32) {
        self.priorities.own = Some(priority);
    }

    /// From now on this node does not want the lead, and a transfer is not an operator's choice.
    pub(crate) fn announce_stop(&mut self) {
        self.priorities.is_stopping = true;
    }

    /// Sends the offer and the request to hold, if they are due. Heartbeats cause enough passes.
    pub(super) fn tend_priority(&mut self) {
        let Some(priority) = self.priorities.own else { return };
        let (now, term, priorities) = (self.now, self.raft.term(), &mut self.priorities);
        let Some(leader) = self.raft.leader().filter(|it| *it != self.raft.id()) else {
            priorities.fit_since = None;
            return;
        };
        if now < priorities.send_at {
            return;
        }
        priorities.send_at = now + SEND_INTERVAL;
        let reached = self.applied.min(self.raft.log().durable());
        let is_caught_up = priorities.commit_to_reach <= reached;
        priorities.commit_to_reach = self.raft.leader_commit();
        if priorities.hold_to_send.is_some_and(|(of, until)| of == term && now < until) {
            self.send_signal(leader, Signal::Hold);
        }
        let earlier = self.priorities.fit_since.take().filter(|(of, _)| *of == term);
        if is_caught_up && self.wants_the_lead() {
            let (_, since) = *self.priorities.fit_since.insert(earlier.unwrap_or((term, now)));
            self.priorities.offered_until = now + SETTLE_TIME;
            let fit_ms = now.since(since).as_millis() as u64;
            self.send_signal(leader, Signal::Offer { priority, fit_ms });
        }
    }

    /// Whether this message hands over the lead for an offer that is no longer true.
    pub(super) fn answers_outdated_offer(&self, message: &Message) -> bool {
        matches!(message.body, Body::TimeoutNow { .. })
            && message.term == self.raft.term()
            && self.now < self.priorities.offered_until
            && !self.wants_the_lead()
    }

    /// A transfer that was requested has succeeded.
    pub(super) fn ask_successor_to_hold(&mut self) {
        if !self.priorities.is_stopping {
            // The successor acts on no offer before that time.
            self.priorities.hold_to_send = Some((self.raft.term(), self.now + SETTLE_TIME));
            self.priorities.send_at = self.now;
            self.tend_priority();
        }
    }

    pub(super) fn hold_the_lead(&mut self) {
        self.priorities.hold = Some((self.raft.term(), self.now + HOLD_TIME));
    }

    pub(super) fn receive_signal(&mut self, message: &Message, signal: Signal) {
        if self.raft.term() != message.term {
            return;
        }
        self.priorities.own.get_or_insert(0);
        match signal {
            Signal::Hold => self.hold_the_lead(),
            Signal::Offer { priority, fit_ms } => {
                self.weigh_offer(message.from, priority, Duration::from_millis(fit_ms));
            }
        }
    }

    fn weigh_offer(&mut self, from: NodeId, priority: u32, fit_for: Duration) {
        let (now, term, membership) = (self.now, self.raft.term(), self.raft.log().membership());
        let Priorities { own, hold, candidates, .. } = &mut self.priorities;
        candidates.retain(|id, _| membership.is_voter(*id));
        if !membership.is_voter(from) || self.raft.term_if_ready_leader().is_none() {
            return;
        }
        let has_better = candidates.iter().any(|(id, it)| {
            *id != from && priority < it.priority && now < it.offered_at + 3 * SEND_INTERVAL
        });
        let candidate = candidates.entry(from).or_default();
        (candidate.priority, candidate.offered_at) = (priority, now);
        let since_attempt = candidate.attempted_at.map_or(Duration::MAX, |at| now.since(at));
        if ATTEMPTS_LIFETIME <= since_attempt {
            candidate.attempt_count = 0;
        }
        // A better node gets a head start, but cannot block the others by offering in vain.
        let doublings = (candidate.attempt_count + u32::from(has_better)).min(DOUBLINGS_MAX);
        let has_settled = SETTLE_TIME * (1 << doublings) <= fit_for.min(since_attempt);
        let is_held = hold.is_some_and(|(of, until)| of == term && now < until);
        if Some(priority) <= *own || !has_settled || is_held || membership.is_joint() {
            return;
        }
        self.raft.advance_to(now);
        if !self.raft.is_silent_follower(from)
            && self.raft.start_transfer(Some(from), false).is_ok()
        {
            candidate.attempt_count = (candidate.attempt_count + 1).min(DOUBLINGS_MAX);
            candidate.attempted_at = Some(now);
            self.raft.note_important_decision(format!("{from} has priority {priority}"));
            self.rollback.share_at = now;
        }
    }

    fn wants_the_lead(&self) -> bool {
        let is_full =
            !self.disk_has_room || self.disk_usage().is_some_and(|it| it.report().is_full());
        let is_restoring = self.is_restoring() || self.raft.is_installing();
        Some(0) < self.priorities.own
            && self.raft.log().membership().is_voter(self.raft.id())
            && !(is_full || is_restoring || self.is_damaged() || self.priorities.is_stopping)
    }

    fn send_signal(&mut self, to: NodeId, signal: Signal) {
        self.send_beside_raft(to, 0, SideMessage::Priority(signal).encode());
    }
}
