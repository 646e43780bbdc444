//! Nodes are slow. The lead has to leave a slow leader, and to stay wherever a move would not help or
//! is not wanted. Time is counted in periods of the probes, which are usually seconds.

use std::cell::Cell;
use std::time::Duration;

use raft_core::internal::SETTLE_TIME;
use raft_core::replica::Input;

use super::ailments::Ailment::{self, *};
use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::{Machine, MachineSet};
use crate::rules::Rule;
use crate::world::World;

/// In so many periods, a leader that is steadily slow has to hand over.
const MOVE_PERIODS: u32 = 15;
/// Lost messages can also delay the verdict, and make transfers fail.
const LOSSY_MOVE_PERIODS: u32 = 60;
const DELAYED: Ailment = Delay { ms: 50 };
const THROTTLED: Ailment = Pauses { ms: 150, every_ms: 200 };

/// Gets the leader and the other voters.
type Story<A> = fn(&mut World<A>, Machine, &[Machine]) -> Option<()>;

impl<A: App> World<A> {
    pub(super) fn drill_slow_node(&mut self) -> Option<()> {
        if !self.plan.has_time_for_slow_transfers()
            || self.hosts.iter().any(|it| it.has_older_program())
        {
            return Some(());
        }
        let wants_five =
            5 <= self.plan.machine_count() && (self.rng.coin() || self.voters().len() == 4);
        let voters_min = if wants_five { 5 } else { 3 };
        for machine in self.plan.machines() {
            if self.voters().len() < voters_min && !self.has_member_data(machine) {
                self.join_anew(machine);
                self.expect("a node has joined", |world| world.has_member_data(machine))?;
                self.settle()?;
            }
        }
        self.run_story(Self::slow_leader_leaves)?;
        let stories: [Story<A>; 9] = [
            Self::leader_has_dead_links,
            Self::large_messages_are_lost,
            Self::links_are_narrow,
            Self::all_are_slow,
            Self::leader_is_hardly_slow,
            Self::operator_chooses_slow_node,
            Self::slow_leader_has_priority,
            Self::slowness_follows_lead,
            Self::leaders_turn_slow_in_turn,
        ];
        for story in stories {
            if self.rng.coin() {
                self.run_story(story)?;
            }
        }
        self.forget_slowness()
    }

    fn run_story(&mut self, story: Story<A>) -> Option<()> {
        self.forget_slowness()?;
        let warm_up = self.probe_period() * self.rng.range(4..8) as u32;
        self.wait(warm_up)?;
        let (leader, mut others) = (self.settled_leader()?, self.voters());
        others.retain(|it| *it != leader);
        // A value that no member has keeps the nodes damaged, and so unfit to lead.
        let nodes = self.hosts.iter().filter_map(|it| it.running());
        let wanted_bytes: u64 = nodes.map(|it| it.value_stats().wanted_bytes).sum();
        if others.len() < 2 || wanted_bytes != 0 {
            return Some(());
        }
        let first = self.rng.below(others.len() as u64) as usize;
        others.rotate_left(first);
        story(self, leader, &others)
    }

    /// Measurements, holds and attempts are only in memory, and in the probes that are on their way.
    fn forget_slowness(&mut self) -> Option<()> {
        self.expect("the writes end", |world| world.clients[0].is_idle())?;
        let members = self.members();
        self.kill(&members);
        self.drop_frames_if(|_, _, _| true);
        self.start_all(&members);
        self.settle()
    }

    fn slow_leader_leaves(&mut self, leader: Machine, others: &[Machine]) -> Option<()> {
        let (ailment, periods, mark) = *self.rng.pick(&[
            (DELAYED, MOVE_PERIODS, CoverageMark::DelayedLeaderLeft),
            (THROTTLED, MOVE_PERIODS, CoverageMark::ThrottledLeaderLeft),
            (Loss, LOSSY_MOVE_PERIODS, CoverageMark::LossyLeaderLeft),
        ]);
        let mut ill = vec![(leader, ailment)];
        if 4 <= others.len() && self.rng.coin() {
            ill.insert(0, (others[0], DELAYED));
        }
        if self.lead_leaves(&ill, periods)? {
            self.marks.hit(mark);
            match others.len() + 1 {
                3 => self.marks.hit(CoverageMark::SlowLeaderOfThreeLeft),
                5 => self.marks.hit(CoverageMark::SlowLeaderOfFiveLeft),
                _ => {}
            }
        }
        if self.leader_among(self.plan.machines()) == Some(leader) {
            return Some(());
        }
        self.lead_stays("only followers are slow", &ill, MOVE_PERIODS)
    }

    /// It keeps a quorum, and the voters that it reaches are no majority without it.
    fn leader_has_dead_links(&mut self, leader: Machine, others: &[Machine]) -> Option<()> {
        let lost = &others[..others.len() / 2];
        if self.rng.coin() {
            let mut ill = Vec::from_iter(lost.iter().map(|it| (*it, CutOff)));
            ill.push((leader, DELAYED));
            self.lead_stays("no voter has a majority without it", &ill, MOVE_PERIODS)?;
            self.marks.hit(CoverageMark::SlowLeaderOfDeadFollowersStayed);
            return Some(());
        }
        let mut ill = Vec::from_iter(lost.iter().map(|it| (leader, DeadLinkTo(*it))));
        self.lead_stays("its links are dead, but it is not slow", &ill, MOVE_PERIODS)?;
        ill.push((leader, *self.rng.pick(&[DELAYED, THROTTLED])));
        if self.lead_leaves(&ill, MOVE_PERIODS)? {
            self.marks.hit(CoverageMark::SlowLeaderWithDeadLinkLeft);
        }
        Some(())
    }

    fn all_are_slow(&mut self, leader: Machine, others: &[Machine]) -> Option<()> {
        let all = |ailment| Vec::from_iter(others.iter().chain([&leader]).map(|it| (*it, ailment)));
        let apart = [all(Delay { ms: 20 }), vec![(leader, DELAYED)]].concat();
        self.lead_stays("the others are not much faster", &apart, MOVE_PERIODS)?;
        let ailment = *self.rng.pick(&[DELAYED, THROTTLED, Loss]);
        self.lead_stays("all are equally slow", &all(ailment), MOVE_PERIODS)?;
        self.marks.hit(CoverageMark::EquallySlowLeaderStayed);
        Some(())
    }

    fn leader_is_hardly_slow(&mut self, leader: Machine, others: &[Machine]) -> Option<()> {
        for (why, ailment) in [
            ("it has paused only once", Pauses { ms: 200, every_ms: u32::MAX }),
            ("only its disk is slow", SlowDisk),
            ("it is only the busiest", Pauses { ms: 16, every_ms: 20 }),
            ("only one link is bad", BadLinkTo(others[0])),
        ] {
            self.lead_stays(why, &[(leader, ailment)], 10)?;
        }
        self.marks.hit(CoverageMark::HardlySlowLeaderStayed);
        Some(())
    }

    fn operator_chooses_slow_node(&mut self, leader: Machine, others: &[Machine]) -> Option<()> {
        let (chosen, ill) = (others[0], [(others[0], DELAYED)]);
        self.lead_stays("only a follower is slow", &ill, 10)?;
        self.settle()?;
        let to = Some(self.hosts[chosen].id);
        self.send_admin_request(leader, |id| Input::Transfer { id, to });
        self.expect("the chosen node leads", |world| world.leadership(chosen).is_some())?;
        self.lead_stays("an operator has chosen it", &ill, MOVE_PERIODS)?;
        self.marks.hit(CoverageMark::ChosenSlowLeaderStayed);
        self.check_named(chosen)
    }

    fn slow_leader_has_priority(&mut self, leader: Machine, others: &[Machine]) -> Option<()> {
        let ill = [(leader, *self.rng.pick(&[DELAYED, THROTTLED]))];
        self.set_leader_priority(leader, 1);
        self.lead_stays("the others have a lower priority", &ill, MOVE_PERIODS)?;
        self.check_named(leader)?;
        self.marks.hit(CoverageMark::PreferredSlowLeaderStayed);
        self.set_leader_priority(others[0], 1);
        self.lead_leaves(&ill, MOVE_PERIODS)?;
        self.lead_stays("no priority is higher", &ill, 8)?;
        self.clear_leader_priorities();
        Some(())
    }

    fn slowness_follows_lead(&mut self, leader: Machine, _: &[Machine]) -> Option<()> {
        self.lead_leaves(&[(leader, DELAYED)], MOVE_PERIODS)?;
        let ill = [(self.settled_leader()?, DELAYED)];
        self.lead_stays("the last move is too recent", &ill, 12)?;
        self.lead_leaves(&ill, MOVE_PERIODS)?;
        self.marks.hit(CoverageMark::SlownessFollowedLead);
        Some(())
    }

    fn large_messages_are_lost(&mut self, leader: Machine, others: &[Machine]) -> Option<()> {
        self.begin_write_of(2000, leader);
        self.term_stays("only a follower gets no entries", &[(others[0], SizeLimit)])?;
        self.expect("the writes end", |world| world.clients[0].is_idle())?;
        self.settle()?;
        let blocked_at = Cell::new(None);
        let has_left = |world: &Self| {
            let is_blocked = others.iter().all(|it| world.network.is_blocked(leader, *it));
            blocked_at.set(blocked_at.get().or(is_blocked.then_some(world.now)));
            others.iter().any(|it| world.leadership(*it).is_some())
        };
        // Only the report of a stall ends the wait for a large entry in time, and a proxy hides stalls.
        let has_large_entry =
            self.plan.values.is_none() && 400_000 <= self.plan.settings_of(leader).entry_bytes_max;
        let mut ill = vec![(leader, SizeLimit)];
        ill.extend((self.rng.coin() && !has_large_entry).then_some((leader, Proxy)));
        self.begin_write_of(if has_large_entry { 200_000 } else { 2000 }, leader);
        self.run_with_ailments(&ill, MOVE_PERIODS, has_left)?;
        // The application may have sent the value in small parts.
        let Some(blocked_at) = blocked_at.get() else { return Some(()) };
        let waited = self.now.since(blocked_at);
        self.require(waited < self.probe_period() * 10, Rule::Liveness, || {
            format!("no entry of {leader} has arrived for {waited:?}, and nobody else leads")
        })?;
        if has_left(self) {
            self.marks.hit(match has_large_entry {
                true => CoverageMark::StalledLeaderLeft,
                false => CoverageMark::BlockedLeaderLeft,
            });
        }
        Some(())
    }

    fn links_are_narrow(&mut self, leader: Machine, _: &[Machine]) -> Option<()> {
        // A value of thousands of chunks can take minutes to simulate.
        if self.plan.values.is_some_and(|it| it.chunk_bytes < 1000) {
            return Some(());
        }
        self.begin_write_of(80_000, leader);
        let mut ill = vec![(leader, Narrow)];
        ill.extend(self.rng.coin().then_some((leader, Proxy)));
        self.term_stays("its links are only narrow", &ill)?;
        self.marks.hit(CoverageMark::NarrowLeaderStayed);
        Some(())
    }

    /// Each stays slow as a follower, so each move is right. But each doubles the wait for the next.
    fn leaders_turn_slow_in_turn(&mut self, mut leader: Machine, _: &[Machine]) -> Option<()> {
        let (mut wait, mut moved_at) = (Duration::ZERO, self.now);
        loop {
            let ill = [(leader, DELAYED)];
            let wait_periods = wait.div_duration_f64(self.probe_period()) as u32;
            self.lead_leaves(&ill, 2 * MOVE_PERIODS + wait_periods)?;
            let waited = self.now.since(moved_at);
            // The clocks drift.
            self.require(wait * 7 / 8 <= waited, Rule::Liveness, || {
                format!("{leader} hands over after {waited:?}, and has to wait for {wait:?}")
            })?;
            // A shorter wait is over before the next verdict.
            if 40 <= wait_periods {
                self.marks.hit(CoverageMark::SlowLeaderInheritedWait);
                return Some(());
            }
            (wait, moved_at) = (SETTLE_TIME.max(wait * 2), self.now);
            self.lead_stays("only a follower is slow", &ill, MOVE_PERIODS)?;
            leader = self.settled_leader()?;
        }
    }

    /// Returns whether the lead was handed over, and not lost in an election or kept for a snapshot.
    fn lead_leaves(&mut self, ill: &[(Machine, Ailment)], periods: u32) -> Option<bool> {
        let slow = MachineSet::from_iter(ill.iter().map(|(machine, _)| *machine));
        let has_left = |world: &Self| {
            let leader = world.leader_among(world.plan.machines());
            leader.is_some_and(|it| !slow.contains(it) && world.leadership(it).is_some())
                && world.have_common_leader(world.voters().into_iter().collect())
        };
        // A leader stays while it sends a snapshot, which can take a minute on lossy links.
        let (began_at, snapshot_seen_at) = (self.now, Cell::new(self.now));
        let successors = self.run_with_ailments(ill, periods, |world| {
            let peers = world.raft_on(ill[ill.len() - 1].0).map(|it| it.status().peers);
            if peers.into_iter().flatten().any(|it| it.replication_state == "snapshot") {
                snapshot_seen_at.set(world.now);
            }
            has_left(world)
        })?;
        let is_lossy = ill.iter().any(|(_, it)| matches!(it, Loss));
        if is_lossy
            && !has_left(self)
            && self.now.since(snapshot_seen_at.get()) < self.now.since(began_at) / 4
        {
            return Some(false);
        }
        self.require(has_left(self), Rule::Liveness, || {
            format!("no healthy node leads after {periods} periods of {ill:?}")
        })?;
        self.require(!successors.iter().any(|it| slow.contains(it)), Rule::Liveness, || {
            format!("the lead is handed to one of {ill:?}")
        })?;
        Some(successors != MachineSet::default())
    }

    fn lead_stays(&mut self, why: &str, ill: &[(Machine, Ailment)], periods: u32) -> Option<()> {
        let successors = self.run_with_ailments(ill, periods, |_| false)?;
        self.require(successors == MachineSet::default(), Rule::Liveness, || {
            format!("the leader hands over, although {why}: {ill:?}")
        })
    }

    fn term_stays(&mut self, why: &str, ill: &[(Machine, Ailment)]) -> Option<()> {
        let election_count = self.cluster_progress[0].election_count;
        self.run_with_ailments(ill, 10, |_| false)?;
        self.require(
            self.cluster_progress[0].election_count == election_count,
            Rule::Liveness,
            || format!("the leader is replaced, although {why}: {ill:?}"),
        )
    }

    fn check_named(&mut self, slow: Machine) -> Option<()> {
        for voter in self.voters() {
            let verdicts =
                self.hosts[voter].running().map_or(&[][..], |it| it.replica.slow_nodes());
            let named = Vec::from_iter(verdicts.iter().map(|it| it.id));
            self.require(named == [self.hosts[slow].id], Rule::Liveness, || {
                format!("{slow} is slow, and {voter} names {named:?}")
            })?;
        }
        Some(())
    }

    fn settled_leader(&mut self) -> Option<Machine> {
        self.settle()?;
        self.leader_among(self.plan.machines())
    }
}
