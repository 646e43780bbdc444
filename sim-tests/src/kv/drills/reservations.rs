//! An operator reserves a place, moves or cancels it, starts its node, and promotes and removes that
//! node, while faults strike. A reserved learner does not vote before its promotion. A reservation is
//! claimed only by the member at its address, and goes with that member.

use kv_service::internal::Roster;
use kv_service::request::{ReadLevel, Request};
use kv_service::store::reservations::ReservationCommand::{self, Cancel};
use kv_service::store::reservations::{
    RESERVATIONS_LEVEL, Reservation, ReservationStep, member_at,
};
use raft_core::cluster::ChangeRequest;
use raft_core::membership::{LearnerGoal, Membership};
use raft_core::state_machine::StateMachine;
use raft_core::types::{NodeId, Time};

use crate::kv::Kv;
use crate::observers::marks::AddedMark;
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
    /// The invitation that a leader waits for, until `next_round_at`.
    invitation: Option<(ProcessId, Reservation)>,
    at_barrier: Vec<(Response<Kv>, HeldChange)>,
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
    let Some((machine, address)) = bed.spare().filter(|_| RESERVATIONS_LEVEL <= level) else {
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
            invitation: None,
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
            |story, it| story.propose(it.leader, (!story.has_joined).then_some(Cancel(id, None))),
        )
    }

    fn run_node(&mut self, machine: Machine) -> Option<()> {
        let node = self.bed.start_node(machine);
        self.node = Some(node);
        let is_moved_late = self.bed.rng.below(3) == 0;
        if is_moved_late {
            self.may_vote = true;
            self.next_round_at = self.bed.now();
            self.tick("a node is invited")?;
            self.view().inspect(|it| self.move_to(it, NOWHERE));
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
        if view.roster.node_of(self.id).is_none() {
            let command = view.roster.change_address(self.id, address.into());
            self.propose(view.leader, command.ok().flatten());
        }
    }

    fn tick(&mut self, goal: &str) -> Option<()> {
        self.prepare_changes();
        self.bed.tick(goal)?;
        let Some(view) = self.view() else { return Some(()) };
        self.run_round(&view);
        self.check(&view)
    }

    /// What the server does between a request to change the members and its checks.
    fn prepare_changes(&mut self) {
        // A node's request to join waits for a leader, so it arrives right after an election.
        if let Some(leader) = self.bed.leader().filter(|_| self.node.is_some() && !self.has_joined)
            && self.bed.status(leader).is_some_and(|it| !it.is_ready_leader)
        {
            let (address, expected) = (self.address.clone(), None);
            self.bed.request_change(
                leader,
                ChangeRequest::Add { address, expected, wants_to_vote: true },
            );
        }
        let mut ready = Vec::new();
        for change in self.bed.take_changes() {
            if self.bed.status(change.leader).is_some_and(|it| Roster::may_be_stale(&it)) {
                let level = ReadLevel::Linearizable;
                let read = Request::Get { key: "barrier".into(), revision: None, level };
                self.at_barrier.push((self.bed.send(change.leader, read), change));
                self.bed.hit(AddedMark::ChangeAwaitedReservations);
            } else {
                ready.push(change);
            }
        }
        for (response, change) in std::mem::take(&mut self.at_barrier) {
            match response.take() {
                None => self.at_barrier.push((response, change)),
                Some(Some(Ok(_))) => ready.push(change),
                Some(_) => {}
            }
        }
        for mut change in ready {
            // A late request would add the removed node again, with or without a reservation.
            let is_late = self.is_removing && matches!(change.request, ChangeRequest::Add { .. });
            let Some(roster) = self.roster(change.leader).filter(|_| !is_late) else { continue };
            if let Some(claim) = roster.prepare_change(&mut change.request) {
                self.bed.hit(AddedMark::RemovedBeforeClaim);
                // The operator asks again.
                self.propose(change.leader, Some(claim));
            } else {
                self.bed.resume_change(change);
            }
        }
    }

    /// The leader's task.
    fn run_round(&mut self, view: &View) -> Option<()> {
        let now = self.bed.now();
        if let Some((leader, invited)) = self.invitation.clone()
            && let Some(node) = member_at(&view.members, &invited.address)
            && leader.machine == view.leader.machine
            && let Some(roster) = self.roster(leader)
        {
            (self.invitation, self.next_round_at) = (None, now + Roster::ROUND_PAUSE);
            let claim = roster.claim(self.id, &invited, node);
            self.bed.hit(match claim {
                Some(_) => AddedMark::ClaimedAfterInvitation,
                None => AddedMark::MovedDuringInvitation,
            });
            self.propose(leader, claim);
        }
        if now < self.next_round_at {
            return None;
        }
        (self.invitation, self.next_round_at) = (None, now + Roster::ROUND_PAUSE);
        for step in self.bed.state(view.leader)?.reservations().due_steps(&view.members) {
            match step {
                ReservationStep::Propose(command) => self.propose(view.leader, Some(command)),
                ReservationStep::Invite(_, invited) => {
                    self.bed.request_change(view.leader, Roster::invitation(&invited));
                    if self.node.is_some() {
                        self.next_round_at = now + Roster::ROUND_TIMEOUT;
                        self.invitation = Some((view.leader, invited));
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

fn claimant(reservation: &Reservation) -> Option<NodeId> {
    reservation.member(&Membership::default())
}

fn is_reader(members: &Membership, node: NodeId) -> bool {
    members.learners().get(&node) == Some(&LearnerGoal::Reader)
}
