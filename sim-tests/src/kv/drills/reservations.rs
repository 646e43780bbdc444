//! An operator reserves a place, moves or cancels it, starts its node, and promotes and removes that
//! node, while faults strike. A reserved learner does not vote before its promotion. A reservation is
//! claimed only by the member at its address, and goes with that member. A node that answers its
//! invitation after the reservation has moved is not added.

use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_api::keys::ReadLevel;
use kv_service::admin::members::node_id_hex;
use kv_service::admin::roster::Roster;
use kv_service::request::Request;
use kv_service::store::reservations::{
    Reservation, ReservationCommand, ReservationStep, member_at,
};
use raft_core::cluster::ChangeRequest;
use raft_core::consensus::event::MembershipChange;
use raft_core::membership::{LearnerGoal, Membership};
use raft_core::state_machine::StateMachine;
use raft_core::types::{NodeId, Time};

use crate::kv::Kv;
use crate::observers::marks::CoverageMark;
use crate::plan::Machine;
use crate::world::{HeldChange, ProcessId, Response, Testbed};

/// No node listens here.
const NOWHERE: &str = "nowhere:1";
const RESERVATION_COUNT: u64 = 3;

/// The life of one reservation.
struct Story<'a, 'b> {
    bed: &'a mut Testbed<'b, Kv>,
    id: u64,
    /// The address of `node`.
    address: String,
    node: Option<NodeId>,
    may_vote: bool,
    /// Whether the node has been a member while the reservation had its address.
    has_joined: bool,
    is_removing: bool,
    next_round_at: Time,
    /// The reservation as it was when its node was last invited.
    invited: Option<Reservation>,
    /// The claim that a leader proposes once it has added the node, until `next_round_at`.
    claim: Option<(ProcessId, ReservationCommand)>,
    answer: Answer,
    at_barrier: Vec<(Response<Kv>, HeldChange)>,
}

/// How the node answers its invitation.
enum Answer {
    InTime,
    /// The answer is kept here until the reservation has moved. The node does not ask to join.
    Late(Option<HeldChange>),
    /// The late answer has reached the leader.
    Delivered,
}

/// What a leader knows that has applied all that is committed.
struct View {
    leader: ProcessId,
    roster: Roster,
    members: Membership,
    reservation: Option<Reservation>,
}

pub(super) fn run(bed: &mut Testbed<'_, Kv>) -> Option<()> {
    let level = bed.leader().and_then(|it| bed.state(it)).map_or(0, |it| it.cluster_level());
    let Some((machine, address)) = bed.spare().filter(|_| LEVEL_FLOOR <= level) else {
        return Some(());
    };
    (0..RESERVATION_COUNT).try_for_each(|number| {
        let mut story = Story {
            id: 1000 + number,
            address: address.clone(),
            node: None,
            may_vote: bed.rng.below(3) == 0,
            has_joined: false,
            is_removing: false,
            next_round_at: bed.now(),
            invited: None,
            claim: None,
            answer: Answer::InTime,
            at_barrier: Vec::new(),
            bed,
        };
        story.run(machine)
    })
}

impl Story<'_, '_> {
    fn run(&mut self, machine: Machine) -> Option<()> {
        let (id, address, is_learner) = (self.id, self.address.clone(), !self.may_vote);
        let first_address = if self.bed.rng.coin() { &address } else { NOWHERE };
        self.until(
            "a place is reserved",
            |it| it.reservation.is_some(),
            |story, it| {
                story.propose(
                    it.leader,
                    it.roster.reserve(id, first_address.into(), is_learner).ok(),
                )
            },
        )?;
        let has_moved = |it: &View| it.reservation.as_ref().is_some_and(|it| it.address == address);
        self.until("a reservation has moved", has_moved, |story, it| story.move_to(it, &address))?;
        if self.bed.rng.below(6) != 0 {
            self.run_node(machine)?;
        }
        self.until(
            "a reservation is gone",
            |it| it.reservation.is_none(),
            |story, it| story.propose(it.leader, it.roster.cancel(id).ok()),
        )
    }

    fn run_node(&mut self, machine: Machine) -> Option<()> {
        let node = self.bed.start_node(machine);
        self.node = Some(node);
        let is_moved_late = self.bed.rng.below(3) == 0;
        if is_moved_late {
            self.move_before_answer(node)?;
        } else if self.bed.rng.coin() {
            self.bed.inject_fault();
        }
        self.until("a reserved node has joined", |it| it.members.contains(node), |_, _| {})?;
        if !is_moved_late && self.bed.rng.coin() {
            let is_claimed = |it: &View| it.reservation.as_ref().and_then(claimant).is_some();
            self.until("a reservation is claimed", is_claimed, |_, _| {})?;
            self.may_vote = true;
            let is_promoted = |it: &View| !is_reader(&it.members, node);
            self.until("a reserved learner is promoted", is_promoted, |story, it| {
                story.bed.request_change(it.leader, ChangeRequest::Promote(node))
            })?;
        }
        self.is_removing = true;
        self.until(
            "a reserved node is removed",
            |it| !it.members.contains(node),
            |story, it| story.bed.request_change(it.leader, ChangeRequest::Remove(Some(node))),
        )?;
        self.bed.stop_strangers();
        Some(())
    }

    fn move_before_answer(&mut self, node: NodeId) -> Option<()> {
        self.answer = Answer::Late(None);
        while matches!(self.answer, Answer::Late(None)) {
            self.tick("an invited node answers")?;
        }
        let has_moved = |it: &View| it.reservation.as_ref().is_some_and(|it| it.address == NOWHERE);
        self.until("a reservation has moved away", has_moved, |story, it| {
            story.move_to(it, NOWHERE)
        })?;
        if let Answer::Late(Some(change)) = std::mem::replace(&mut self.answer, Answer::Delivered) {
            self.pass_barrier(change);
        }
        let ends_at = self.bed.now() + Roster::ROUND_PAUSE * 4;
        while self.bed.now() < ends_at {
            self.tick("a late answer is handled")?;
            let is_member = self.view().is_some_and(|it| it.members.contains(node));
            self.bed.require(!is_member, || format!("{node} is added, but its place has moved"))?;
        }
        // Like any other node, it may still ask to join.
        (self.answer, self.may_vote) = (Answer::InTime, true);
        Some(())
    }

    /// Repeats an operator's call until it has had its effect. A fault may strike before and after.
    fn until(
        &mut self,
        goal: &str,
        is_done: impl Fn(&View) -> bool,
        call: impl Fn(&mut Self, &View),
    ) -> Option<()> {
        let mut call_at = self.bed.now();
        let mut fault_at = self.bed.rng.coin().then(|| call_at + self.bed.draw_time(1) / 8);
        loop {
            match self.view() {
                Some(view) if is_done(&view) => break,
                Some(view) if call_at <= self.bed.now() => {
                    call(self, &view);
                    call_at = self.bed.now() + Roster::ROUND_PAUSE * 2;
                }
                _ => {}
            }
            if fault_at.take_if(|at| *at <= self.bed.now()).is_some() {
                self.bed.inject_fault();
            }
            self.tick(goal)?;
        }
        fault_at.inspect(|_| self.bed.inject_fault());
        Some(())
    }

    fn move_to(&mut self, view: &View, address: &str) {
        let command = view.roster.change_address(self.id, address.into());
        self.propose(view.leader, command.ok().flatten());
    }

    fn tick(&mut self, goal: &str) -> Option<()> {
        self.prepare_changes();
        self.bed.tick(goal)?;
        let Some(view) = self.view() else { return Some(()) };
        self.run_round(&view);
        self.check(&view)
    }

    /// What the server does between the checks of a change of the members and its proposal.
    fn prepare_changes(&mut self) {
        // A node's request to join waits for a leader, so it arrives right after an election.
        if let Some(node) = self.node.filter(|_| !self.has_joined)
            && let Some(leader) = self.bed.leader()
            && self.bed.status(leader).is_some_and(|it| !it.is_ready_leader)
        {
            let (address, expected) = (self.address.clone(), Some(node_id_hex(node)));
            self.bed.request_change(
                leader,
                ChangeRequest::Add { address, expected, wants_to_vote: true },
            );
        }
        for change in self.bed.take_changes() {
            match &mut self.answer {
                Answer::InTime => self.pass_barrier(change),
                Answer::Late(kept) if is_invitation(&change) => *kept = Some(change),
                Answer::Late(_) | Answer::Delivered => {}
            }
        }
        for (response, change) in std::mem::take(&mut self.at_barrier) {
            match response.take() {
                None => self.at_barrier.push((response, change)),
                Some(Some(Ok(_))) => _ = self.decide(change),
                Some(_) => {}
            }
        }
    }

    fn pass_barrier(&mut self, change: HeldChange) {
        if self.bed.status(change.leader).is_some_and(|it| Roster::may_be_stale(&it)) {
            let level = ReadLevel::Linearizable;
            let read = Request::Get { key: "barrier".into(), revision: None, level };
            self.at_barrier.push((self.bed.send(change.leader, read), change));
            self.bed.hit(CoverageMark::ChangeAwaitedReservations);
        } else {
            self.decide(change);
        }
    }

    fn decide(&mut self, mut held: HeldChange) -> Option<()> {
        let roster = self.roster(held.leader)?;
        if let MembershipChange::Add { id: node, .. } = held.change {
            if is_invitation(&held) {
                let Ok(claim) = roster.accept(self.id, self.invited.as_ref()?, node) else {
                    if matches!(self.answer, Answer::Delivered) {
                        self.bed.hit(CoverageMark::MovedDuringInvitation);
                    }
                    return None;
                };
                self.claim = Some((held.leader, claim));
            } else if self.is_removing || self.node != Some(node) {
                // A late request would add the removed node again, with or without a reservation.
                return None;
            }
        }
        if let Some(claim) = roster.prepare_change(&held.request, &mut held.change) {
            self.bed.hit(CoverageMark::RemovedBeforeClaim);
            // The operator asks again.
            self.propose(held.leader, Some(claim));
        } else {
            self.bed.resume_change(held);
        }
        Some(())
    }

    /// The leader's task.
    fn run_round(&mut self, view: &View) -> Option<()> {
        let now = self.bed.now();
        let has_joined = member_at(&view.members, &self.address).is_some();
        if let Some((leader, claim)) =
            self.claim.take_if(|(leader, _)| has_joined && leader.machine == view.leader.machine)
        {
            self.next_round_at = now + Roster::ROUND_PAUSE;
            self.bed.hit(CoverageMark::ClaimedAfterInvitation);
            self.propose(leader, Some(claim));
        }
        if now < self.next_round_at {
            return None;
        }
        (self.claim, self.next_round_at) = (None, now + Roster::ROUND_PAUSE);
        for step in self.bed.state(view.leader)?.reservations().due_steps(&view.members) {
            match step {
                ReservationStep::Propose(command) => self.propose(view.leader, Some(command)),
                ReservationStep::Invite(_, invited) => {
                    self.bed.request_change(view.leader, Roster::invitation(&invited));
                    if self.node.is_some() && invited.address == self.address {
                        self.next_round_at = now + Roster::ROUND_TIMEOUT;
                        self.invited = Some(invited);
                    }
                }
            }
        }
        Some(())
    }

    fn check(&mut self, View { members, reservation, .. }: &View) -> Option<()> {
        let Some(node) = self.node else { return Some(()) };
        let (is_member, may_vote) = (members.contains(node), self.may_vote);
        self.bed.require(!is_member || may_vote || is_reader(members, node), || {
            format!("{node} is reserved as a learner, and may vote in {members}")
        })?;
        let Some(reservation) = reservation else {
            return self.bed.require(self.is_removing, || format!("{node} has lost its place"));
        };
        let is_at_node = reservation.address == self.address;
        self.has_joined |= is_member && is_at_node;
        let is_right = match claimant(reservation) {
            Some(claimant) => claimant == node && is_at_node,
            None => is_member || !self.has_joined,
        };
        self.bed.require(is_right, || format!("{reservation:?} does not fit {node} and {members}"))
    }

    fn view(&self) -> Option<View> {
        let leader = self.bed.leader()?;
        let status = self.bed.status(leader)?;
        let reservation = self.bed.state(leader)?.reservations().get(self.id).cloned();
        let is_current = status.is_ready_leader && self.bed.committed() <= status.applied;
        let (roster, members) = (self.roster(leader)?, status.committed_membership);
        is_current.then_some(View { leader, roster, members, reservation })
    }

    fn roster(&self, node: ProcessId) -> Option<Roster> {
        Some(Roster::new(self.bed.state(node)?.reservations(), self.bed.status(node)?.membership))
    }

    fn propose(&mut self, leader: ProcessId, command: Option<ReservationCommand>) {
        command.inspect(|it| self.bed.propose(leader, it.encode()));
    }
}

/// A node that asks to join names itself.
fn is_invitation(change: &HeldChange) -> bool {
    matches!(change.request, ChangeRequest::Add { expected: None, .. })
}

fn claimant(reservation: &Reservation) -> Option<NodeId> {
    reservation.member(&Membership::default())
}

fn is_reader(members: &Membership, node: NodeId) -> bool {
    members.learners().get(&node) == Some(&LearnerGoal::Reader)
}
