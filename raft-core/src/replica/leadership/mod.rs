//! Decides who should lead. Each reason acts through a transfer, so elections know nothing of this.
//! A reason never undoes one above it, which keeps two of them from passing the lead back and forth:
//!
//! 1. A leader that stops, or whose disk or state machine hangs, always leaves. The core chooses its
//!    successor (`consensus/transfer.rs`). Such a node is not *fit*, and 3 and 4 choose only fit ones:
//!    healthy voters that are caught up, and have not lately stepped down for entries that did not arrive.
//! 2. A node that an operator has made give up the lead tells its successor to *hold* it.
//! 3. A higher priority gets the lead, even if it is distant (`priority.rs`), but not while it is *ailing*:
//!    it loses probes, or answers far more slowly than at its best (`probes.rs`).
//! 4. A slow leader hands over, but never to a lower priority (`slowness.rs`).

mod priority;
mod probes;
mod slowness;
mod verdict;

use std::time::Duration;

use priority::Offers;
use slowness::Slowness;
pub use verdict::SlowNode;

use super::context::Context;
use crate::message::{Body, Message};
use crate::side_message::{Report, SideMessage, Signal, Stance};
use crate::types::{Index, NodeId, Term, Time};

const SEND_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node leads, at least, before it hands over for a priority or for slowness.
pub const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The longest wait is then 640 s.
const DOUBLINGS_MAX: u32 = 7;
/// Attempts to hand over are forgotten this long after the last one.
const ATTEMPTS_LIFETIME: Duration = Duration::from_secs(3600);
/// How long a leader that an operator has chosen keeps the lead.
const HOLD_TIME: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Leadership {
    /// `None` until the other members are known to read signals. Until then, this node sends none.
    priority: Option<u32>,
    is_stopping: bool,
    send_at: Time,
    /// Whether this node was a fit follower at its last signal.
    is_fit: bool,
    /// The leader's commit index one interval ago. A node that has applied it counts as caught up.
    commit_to_reach: Index,
    /// The term of the successor that is told to hold the lead, and until when that is repeated.
    hold_to_send: Option<(Term, Time)>,
    /// The term in which this leader holds the lead, and until when.
    hold: Option<(Term, Time)>,
    offers: Offers,
    slowness: Option<Box<Slowness>>,
}

impl Leadership {
    pub fn set_priority(&mut self, priority: u32) {
        self.priority = Some(priority);
    }

    pub fn avoid_slow_leaders(&mut self, cx: &Context) {
        self.priority.get_or_insert(0);
        self.slowness.get_or_insert_with(|| Box::new(Slowness::new(cx)));
    }

    /// From now on this node does not want the lead, and a transfer is not an operator's choice.
    pub fn announce_stop(&mut self) {
        (self.is_stopping, self.is_fit) = (true, false);
    }

    pub fn slow_nodes(&self) -> &[SlowNode] {
        self.slowness.as_ref().map_or(&[], |it| it.slow_nodes())
    }

    pub fn deadline(&self) -> Time {
        self.slowness.as_ref().map_or(Time::NEVER, |it| it.deadline())
    }

    /// The leader, if it is time to [`signal`](Self::signal). Heartbeats cause enough passes.
    pub fn due_leader(&mut self, cx: &Context) -> Option<NodeId> {
        self.priority?;
        let Some(leader) = cx.raft.leader().filter(|it| *it != cx.raft.id()) else {
            self.is_fit = false;
            self.offers.withdraw();
            return None;
        };
        (self.send_at <= cx.now).then_some(leader)
    }

    /// Sends the offer and the request to hold, where they apply.
    pub fn signal(&mut self, cx: &mut Context, leader: NodeId, is_healthy: bool) {
        self.send_at = cx.now + SEND_INTERVAL;
        let is_caught_up = self.commit_to_reach <= cx.applied.min(cx.raft.log().durable());
        self.commit_to_reach = cx.raft.leader_commit();
        self.is_fit =
            is_caught_up && is_healthy && self.is_willing(cx) && !cx.raft.has_resigned_recently();
        if is_in_force(self.hold_to_send, cx) {
            cx.send(leader, 0, SideMessage::Priority(Signal::Hold));
        }
        match self.priority {
            Some(priority @ 1..) if self.is_fit => self.offers.send(cx, leader, priority),
            _ => self.offers.withdraw(),
        }
    }

    /// Sends the probes that are due. Returns whether this leader has begun to hand over.
    pub fn probe(&mut self, cx: &mut Context) -> bool {
        let Some(slowness) = self.slowness.as_mut().filter(|it| it.is_due(cx)) else {
            return false;
        };
        let stance = Stance {
            priority: self.priority.unwrap_or(0),
            is_fit: self.is_fit,
            asks_to_hold: is_in_force(self.hold_to_send, cx),
        };
        let is_held = is_in_force(self.hold, cx);
        let successor = slowness.poll(cx, stance, is_held);
        let has_begun = successor.is_some_and(|to| hand_over(cx, to));
        if has_begun {
            slowness.record_attempt(cx);
        }
        has_begun
    }

    /// A node answers even if it sends no probes itself.
    pub fn receive_probe(&mut self, cx: &mut Context, message: &Message, report: Report) {
        cx.send(message.from, message.id, SideMessage::Echo);
        if report.stance.asks_to_hold {
            self.receive(cx, message, Signal::Hold);
        }
        if let Some(slowness) = &mut self.slowness {
            slowness.record_report(cx, message.from, report);
        }
    }

    pub fn receive_echo(&mut self, cx: &Context, message: &Message) {
        if let Some(slowness) = &mut self.slowness {
            slowness.record_echo(cx.now, message);
        }
    }

    /// Whether this message hands over the lead for an offer or a report that is no longer true.
    pub fn answers_outdated_offer(
        &self,
        cx: &Context,
        message: &Message,
        is_healthy: impl FnOnce() -> bool,
    ) -> bool {
        if !matches!(message.body, Body::TimeoutNow { .. }) || message.term != cx.raft.term() {
            return false;
        }
        match self.offers.is_open(cx.now) {
            true => !(Some(0) < self.priority && self.is_willing(cx) && is_healthy()),
            false => {
                self.is_stopping && self.slowness.iter().any(|it| it.complains_of(message.from))
            }
        }
    }

    /// A transfer that was requested has succeeded. Returns whether a signal is due for that.
    pub fn ask_successor_to_hold(&mut self, cx: &Context) -> bool {
        if !self.is_stopping {
            // The successor does not hand over before that time.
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
        let (own, from) = (*self.priority.get_or_insert(0), message.from);
        let Signal::Offer { priority, fit_ms } = signal else {
            self.hold_the_lead(cx);
            return false;
        };
        cx.raft.advance_to(cx.now);
        let has_begun = self.offers.has_settled(cx, from, priority, Duration::from_millis(fit_ms))
            && own < priority
            && !is_in_force(self.hold, cx)
            && !cx.raft.is_silent_follower(from)
            && !self.slowness.iter().any(|it| it.is_ailing(cx.now, from))
            && hand_over(cx, from);
        if has_begun {
            self.offers.record_attempt(cx.now, from);
            cx.raft.note_important_decision(format!("{from} has priority {priority}"));
        }
        has_begun
    }

    fn is_willing(&self, cx: &Context) -> bool {
        cx.raft.log().membership().is_voter(cx.raft.id())
            && !self.is_stopping
            && !cx.raft.stands_aside()
    }
}

/// Returns whether the transfer has begun.
fn hand_over(cx: &mut Context, to: NodeId) -> bool {
    cx.raft.advance_to(cx.now);
    !cx.raft.log().membership().is_joint() && cx.raft.start_transfer(Some(to), false).is_ok()
}

fn is_in_force(hold: Option<(Term, Time)>, cx: &Context) -> bool {
    hold.is_some_and(|(term, until)| term == cx.raft.term() && cx.now < until)
}

fn doubled_wait(doublings: u32) -> Duration {
    SETTLE_TIME * (1 << doublings.min(DOUBLINGS_MAX))
}
