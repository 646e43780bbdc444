//! Moves the lead away from a slow voter; `docs/raft.md` has the reasons.
//!
//! Each voter probes the others, and each probe carries what its sender has measured, and the last
//! attempt to hand over that it knows of. So all voters reach the same verdicts, and a successor
//! knows how long it has to wait.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::probes::{PROBES_PER_PERIOD, Probes};
use super::verdict::{Evidence, SlowNode};
use super::{ATTEMPTS_LIFETIME, SETTLE_TIME, doubled_wait};
use crate::consensus::random::Random;
use crate::message::Message;
use crate::replica::context::Context;
use crate::side_message::{Attempt, Report, RoundTrip, SideMessage, Stance};
use crate::types::{NodeId, Term, Time};

const PERIOD_MIN: Duration = Duration::from_secs(1);
/// For how many periods a report counts.
const REPORT_PERIODS: u32 = 3;
/// The shortest wait after a move, in which the measurements from before it expire.
const MOVE_PERIODS_MIN: u32 = 18;
/// On a link that loses packets, a transfer often fails. It is repeated after this time, which doubles.
const RETRY_WAIT: Duration = Duration::from_millis(625);
const RETRY_DOUBLINGS_MAX: u32 = 10;

pub(super) struct Slowness {
    /// It grows with the election timeout, by which an operator says what pauses are normal.
    period: Duration,
    random: Random,
    probe_at: Time,
    /// How many probes each voter has got in this period.
    probe_count: usize,
    probes: BTreeMap<NodeId, Probes>,
    round_trips: Vec<(NodeId, RoundTrip)>,
    reports: BTreeMap<NodeId, (Time, Report)>,
    slow_nodes: Vec<SlowNode>,
    /// The last attempt of any leader, and when this node learned of it.
    attempt: Option<(Time, Attempt)>,
    /// How often this leader has repeated its attempt.
    retry_count: u32,
    /// The term in which this node leads, and since when.
    leads_since: Option<(Term, Time)>,
    /// Why this slow leader stays, as it was last logged.
    logged_reason: Option<&'static str>,
}

impl Slowness {
    pub fn new(cx: &Context) -> Slowness {
        let config = cx.raft.config();
        let period = config.election_timeout_min.saturating_mul(5) / 2;
        Slowness {
            period: period.clamp(PERIOD_MIN, ATTEMPTS_LIFETIME),
            random: Random::new(!config.seed),
            probe_at: cx.now,
            probe_count: 0,
            probes: BTreeMap::new(),
            round_trips: Vec::new(),
            reports: BTreeMap::new(),
            slow_nodes: Vec::new(),
            attempt: None,
            retry_count: 0,
            leads_since: None,
            logged_reason: None,
        }
    }

    pub fn slow_nodes(&self) -> &[SlowNode] {
        &self.slow_nodes
    }

    /// Whether the reports of this node may count against that voter.
    pub fn complains_of(&self, voter: NodeId) -> bool {
        self.round_trips.iter().any(|(id, it)| *id == voter && self.margin() <= it.typical)
    }

    /// Whether a voter loses probes, or answers far more slowly than at its best. If several answer and
    /// all of them look like that, the cause is this node.
    pub fn is_ailing(&self, now: Time, voter: NodeId) -> bool {
        let judge = |probes: &Probes| probes.is_ailing(now, self.period, self.margin());
        let others = self.probes.iter().filter(|(id, _)| **id != voter);
        let are_all_others = others.filter_map(|(_, it)| judge(it)).min() == Some(true);
        self.probes.get(&voter).and_then(judge) == Some(true) && !are_all_others
    }

    /// Probes have a timer of their own. If they followed heartbeats, they would reach a throttled
    /// leader only while it runs.
    pub fn deadline(&self) -> Time {
        if self.probes.is_empty() { Time::NEVER } else { self.probe_at }
    }

    pub fn is_due(&self, cx: &Context) -> bool {
        self.probe_at <= cx.now
    }

    /// Sends probes. Returns the voter to which this leader should hand over.
    pub fn poll(&mut self, cx: &mut Context, stance: Stance, is_held: bool) -> Option<NodeId> {
        // At random times, so that probes cannot fall into step with a throttle.
        let interval = self.period / PROBES_PER_PERIOD as u32;
        self.probe_at = cx.now + self.random.duration_between(interval / 2, interval * 3 / 2);
        self.probe_count = (self.probe_count + 1) % PROBES_PER_PERIOD;
        if self.probe_count != 0 {
            self.send_probes(cx, stance);
            // The leader may act on the newest reports, and this node should then know why.
            if self.round_trips.iter().any(|(id, _)| self.complains_of(*id)) {
                self.judge(cx);
            }
            self.mark_successors(cx);
            return None;
        }
        let measure = |(id, probes): (&NodeId, &mut Probes)| {
            Some((*id, probes.end_period(cx.now, self.period)?))
        };
        self.round_trips = self.probes.iter_mut().filter_map(measure).collect();
        self.send_probes(cx, stance);
        self.judge(cx);
        self.mark_successors(cx);
        self.decide(cx, stance.priority, is_held)
    }

    pub fn record_echo(&mut self, now: Time, echo: &Message) {
        if let Some(probes) = self.probes.get_mut(&echo.from) {
            probes.record_echo(Time(echo.id), now);
        }
    }

    pub fn record_report(&mut self, cx: &Context, from: NodeId, report: Report) {
        if !self.probes.contains_key(&from) {
            return;
        }
        if let Some(attempt) = report.attempt
            && attempt.term <= cx.raft.term()
            && self.attempt.is_none_or(|(_, it)| (it.term, it.time) < (attempt.term, attempt.time))
        {
            self.attempt = Some((cx.now, attempt));
        }
        self.reports.insert(from, (cx.now, report));
    }

    pub fn record_attempt(&mut self, cx: &Context) {
        let earlier = self.last_attempt(cx.now).filter(|it| it.age < ATTEMPTS_LIFETIME);
        let is_retry = earlier.is_some_and(|it| it.term == cx.raft.term());
        self.retry_count = if is_retry { RETRY_DOUBLINGS_MAX.min(self.retry_count + 1) } else { 0 };
        let attempt = Attempt {
            leader: cx.raft.id(),
            term: cx.raft.term(),
            time: cx.now.0,
            doublings: earlier.map_or(0, |it| it.doublings.saturating_add((!is_retry).into())),
            age: Duration::ZERO,
        };
        self.attempt = Some((cx.now, attempt));
    }

    fn send_probes(&mut self, cx: &mut Context, stance: Stance) {
        let (me, membership) = (cx.raft.id(), cx.raft.log().membership().clone());
        let voters = membership.voters();
        // Fewer than three voters have no majority without one of them.
        let takes_part = 3 <= voters.len() && voters.contains(&me) && !cx.raft.is_removed();
        self.probes.retain(|id, _| takes_part && voters.contains(id));
        let lifetime = self.period * REPORT_PERIODS;
        self.reports.retain(|id, (at, _)| self.probes.contains_key(id) && cx.now < *at + lifetime);
        let (round_trips, attempt) = (self.round_trips.clone(), self.last_attempt(cx.now));
        let report = Report { round_trips, stance, attempt };
        for &to in voters.iter().filter(|id| takes_part && **id != me) {
            self.probes.entry(to).or_default().record_sent(cx.now);
            cx.send(to, cx.now.0, SideMessage::Probe(report.clone()));
        }
        self.reports.insert(me, (cx.now, report));
    }

    fn judge(&mut self, cx: &Context) {
        let (evidence, voters) = (self.evidence(cx), cx.raft.log().membership().voters());
        let verdicts = voters.iter().filter_map(|id| evidence.accusers(*id).next());
        self.slow_nodes = verdicts.map(|(_, it)| it).collect();
    }

    /// A leader that has to leave avoids slow and ailing voters, if a fit one is neither.
    fn mark_successors(&self, cx: &mut Context) {
        let is_bad = |id| self.verdict_on(id).is_some() || self.is_ailing(cx.now, id);
        let (bad, good): (Vec<NodeId>, Vec<NodeId>) =
            self.probes.keys().partition(|id| is_bad(**id));
        let has_choice =
            good.iter().any(|id| self.reports.get(id).is_some_and(|it| it.1.stance.is_fit));
        cx.raft.mark_slow_followers(|id| has_choice && bad.contains(&id));
    }

    fn decide(&mut self, cx: &mut Context, priority: u32, is_held: bool) -> Option<NodeId> {
        let logged_reason = self.logged_reason.take();
        let term = cx.raft.term_if_ready_leader()?;
        self.leads_since.take_if(|(of, _)| *of != term);
        let (_, since) = *self.leads_since.get_or_insert((term, cx.now));
        // A request to hold the lead may still be on its way.
        let verdict = self.verdict_on(cx.raft.id()).filter(|_| since + SETTLE_TIME <= cx.now)?;
        let choice = self.choose_successor(cx, priority, is_held);
        let reason = choice.err().unwrap_or("hands over");
        if logged_reason != Some(reason) {
            let SlowNode { round_trip, usual_round_trip, .. } = verdict;
            cx.raft.note_important_decision(format!(
                "the others reach us in {round_trip:.1?}, and each other in {usual_round_trip:.1?} -> {reason}"
            ));
        }
        self.logged_reason = Some(reason);
        choice.ok()
    }

    fn choose_successor(
        &self,
        cx: &Context,
        priority: u32,
        is_held: bool,
    ) -> Result<NodeId, &'static str> {
        if is_held {
            return Err("stays: an operator has chosen this leader");
        }
        // That may fill its links, and a successor would have to begin again.
        if cx.raft.is_sending_snapshot() {
            return Err("stays: it is sending a snapshot");
        }
        let wait_after = |attempt: Attempt| match attempt.term == cx.raft.term() {
            true => RETRY_WAIT * (1 << self.retry_count),
            false => doubled_wait(attempt.doublings).max(self.period * MOVE_PERIODS_MIN),
        };
        if self.last_attempt(cx.now).is_some_and(|it| it.age < wait_after(it)) {
            return Err("stays: the last handover is too recent");
        }
        let evidence = self.evidence(cx);
        let fit = evidence.accusers(cx.raft.id()).filter_map(|(id, view)| {
            // A throttled leader sends too few heartbeats to tell by their answers who is up.
            let (heard_at, report) = &self.reports[&id];
            let is_fit = report.stance.is_fit && cx.now < *heard_at + self.period / 2;
            let (_, matched) = cx.raft.durable_indexes().find(|(it, _)| *it == id)?;
            is_fit.then_some((report.stance.priority, matched, Reverse(view.usual_round_trip), id))
        });
        match fit.max() {
            None => Err("stays: no faster voter is healthy and caught up"),
            Some((best, ..)) if best < priority => Err("stays: they have a lower priority"),
            Some((.., id)) => Ok(id),
        }
    }

    fn evidence<'a>(&'a self, cx: &'a Context) -> Evidence<'a> {
        let voters = cx.raft.log().membership().voters();
        let answers = |id: &&NodeId| cx.is_leader() && !cx.raft.is_silent_follower(**id);
        let live_links = voters.iter().filter(answers).map(|id| (cx.raft.id(), *id)).collect();
        Evidence { reports: &self.reports, voters, live_links, margin: self.margin() }
    }

    fn margin(&self) -> Duration {
        self.period * 15 / 1000
    }

    fn verdict_on(&self, id: NodeId) -> Option<SlowNode> {
        self.slow_nodes.iter().copied().find(|it| it.id == id)
    }

    fn last_attempt(&self, now: Time) -> Option<Attempt> {
        self.attempt.map(|(at, it)| Attempt { age: it.age.saturating_add(now.since(at)), ..it })
    }
}
