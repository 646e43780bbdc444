//! Moves the leadership to the voter with the highest priority. Elections know nothing of this.
//!
//! - A voter whose priority is above 0 sends its leader an *offer* every second. The offer says for how
//!   long it has been *fit*: healthy, caught up, and following this leader.
//! - The leader hands over to a higher priority that has been fit for [`SETTLE_TIME`]. Each attempt
//!   doubles that time for the same node, so one that keeps losing the lead gets it ever more rarely.
//! - A node that an operator has made give up the lead tells its successor to *hold* it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::context::Context;
use crate::message::{Body, Message};
use crate::side_message::{SideMessage, Signal};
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

impl Priorities {
    pub fn set_own(&mut self, priority: u32) {
        self.own = Some(priority);
    }

    /// From now on this node does not want the lead, and a transfer is not an operator's choice.
    pub fn announce_stop(&mut self) {
        self.is_stopping = true;
    }

    /// The leader, if it is time to [`signal`](Self::signal). Heartbeats cause enough passes.
    pub fn due_leader(&mut self, cx: &Context) -> Option<NodeId> {
        self.own?;
        let Some(leader) = cx.raft.leader().filter(|it| *it != cx.raft.id()) else {
            self.fit_since = None;
            return None;
        };
        (self.send_at <= cx.now).then_some(leader)
    }

    /// Sends the offer and the request to hold, where they apply.
    pub fn signal(&mut self, cx: &mut Context, leader: NodeId, is_healthy: bool) {
        let (now, term) = (cx.now, cx.raft.term());
        self.send_at = now + SEND_INTERVAL;
        let is_caught_up = self.commit_to_reach <= cx.applied.min(cx.raft.log().durable());
        self.commit_to_reach = cx.raft.leader_commit();
        if self.hold_to_send.is_some_and(|(of, until)| of == term && now < until) {
            cx.send(leader, 0, SideMessage::Priority(Signal::Hold));
        }
        let earlier = self.fit_since.take().filter(|(of, _)| *of == term);
        if is_caught_up && is_healthy && self.wants_the_lead(cx) {
            let (_, since) = *self.fit_since.insert(earlier.unwrap_or((term, now)));
            self.offered_until = now + SETTLE_TIME;
            let (priority, fit_ms) = (self.own.unwrap_or(0), now.since(since).as_millis() as u64);
            cx.send(leader, 0, SideMessage::Priority(Signal::Offer { priority, fit_ms }));
        }
    }

    /// Whether this message hands over the lead for an offer that is no longer true.
    pub fn answers_outdated_offer(
        &self,
        cx: &Context,
        message: &Message,
        is_healthy: impl FnOnce() -> bool,
    ) -> bool {
        matches!(message.body, Body::TimeoutNow { .. })
            && message.term == cx.raft.term()
            && cx.now < self.offered_until
            && !(self.wants_the_lead(cx) && is_healthy())
    }

    /// A transfer that was requested has succeeded. Returns whether a signal is due for that.
    pub fn ask_successor_to_hold(&mut self, cx: &Context) -> bool {
        if !self.is_stopping {
            // The successor acts on no offer before that time.
            self.hold_to_send = Some((cx.raft.term(), cx.now + SETTLE_TIME));
            self.send_at = cx.now;
        }
        !self.is_stopping
    }

    pub fn hold_the_lead(&mut self, cx: &Context) {
        self.hold = Some((cx.raft.term(), cx.now + HOLD_TIME));
    }

    /// Returns whether this leader has begun to hand over.
    pub fn receive(&mut self, cx: &mut Context, message: &Message, signal: Signal) -> bool {
        if cx.raft.term() != message.term {
            return false;
        }
        self.own.get_or_insert(0);
        let Signal::Offer { priority, fit_ms } = signal else {
            self.hold_the_lead(cx);
            return false;
        };
        self.weigh_offer(cx, message.from, priority, Duration::from_millis(fit_ms))
    }

    fn weigh_offer(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        priority: u32,
        fit_for: Duration,
    ) -> bool {
        let (now, term, membership) = (cx.now, cx.raft.term(), cx.raft.log().membership());
        let Priorities { own, hold, candidates, .. } = self;
        candidates.retain(|id, _| membership.is_voter(*id));
        if !membership.is_voter(from) || cx.raft.term_if_ready_leader().is_none() {
            return false;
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
            return false;
        }
        cx.raft.advance_to(now);
        if cx.raft.is_silent_follower(from) || cx.raft.start_transfer(Some(from), false).is_err() {
            return false;
        }
        candidate.attempt_count = (candidate.attempt_count + 1).min(DOUBLINGS_MAX);
        candidate.attempted_at = Some(now);
        cx.raft.note_important_decision(format!("{from} has priority {priority}"));
        true
    }

    fn wants_the_lead(&self, cx: &Context) -> bool {
        Some(0) < self.own && cx.raft.log().membership().is_voter(cx.raft.id()) && !self.is_stopping
    }
}
