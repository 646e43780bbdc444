//! Carries out the actions of the [`Driver`](crate::cluster::Driver), each on a thread of its own.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Instant;

use super::MemberNode;
use super::protocol::{Answer, Caller, Request};
use crate::bootstrap::BootstrapDecision;
use crate::cluster::{Action, Call, Contact, Input, RaftView, Standing};
use crate::node::{Handle, NodeFailure, OpenError, lock};
use crate::state_machine::StateMachine;
use crate::storage::Founding;
use crate::transport::MemberTransport;
use crate::types::Time;

impl<S: StateMachine, T: MemberTransport> MemberNode<S, T> {
    /// Drives a node with an empty directory until it has decided on a cluster.
    pub(super) fn find_cluster(
        self: &Arc<Self>,
        give_up_at: Time,
        report: &mut dyn FnMut(&Standing),
    ) -> Result<BootstrapDecision, OpenError> {
        loop {
            for action in self.step(Input::Wake) {
                let (member, waiting_thread) = (Arc::clone(self), thread::current());
                let run = move || {
                    member.carry_out(action);
                    waiting_thread.unpark();
                };
                new_thread().spawn(run).map_err(OpenError::Thread)?;
            }
            match self.standing() {
                Standing::Searching(why) if self.gives_up(give_up_at) => {
                    return Err(OpenError::BootstrapIncomplete(why));
                }
                standing => report(&standing),
            }
            let driver = lock(&self.driver);
            if let Some(decision) = driver.decision() {
                return Ok(decision.clone());
            }
            let pause = driver.deadline().since(self.clock.now());
            drop(driver);
            thread::park_timeout(pause);
        }
    }

    /// Drives a running node until it has stopped or failed.
    pub(super) fn stay_in_touch(&self, node: &Handle<S>) {
        let events = node.events();
        thread::scope(|scope| {
            while !node.status().is_ending() {
                for action in self.step(Input::Wake) {
                    let copy = action.clone();
                    if new_thread().spawn_scoped(scope, || self.carry_out(copy)).is_err() {
                        self.carry_out(action);
                    }
                }
                let deadline = lock(&self.driver).deadline();
                // Stopping the node sends an event, so this wait does not delay shutdown.
                events.recv_timeout(deadline.since(self.clock.now()));
            }
        });
    }

    pub(super) fn on_caller(&self, Caller { identity, cluster, expects_member }: Caller) {
        let (id, address) = (Some(identity.node_id), Some(identity.address));
        self.feed(Input::Contact(Contact { cluster, address, id, expects_member }));
    }

    pub(super) fn standing(&self) -> Standing {
        let status = self.node.get().map(Handle::status);
        lock(&self.driver).standing(self.clock.now(), status.as_ref().map(|it| &it.core))
    }

    fn step(&self, input: Input) -> Vec<Action> {
        let raft = self.node.get().map(|node| (node.status(), node.now()));
        let raft = raft.as_ref().map(|(status, now)| RaftView { status: &status.core, now: *now });
        let (mut driver, now) = (lock(&self.driver), self.clock.now());
        let actions = driver.step(now, raft, input);
        if let Some(node) = self.node.get() {
            node.shared.is_fenced.store(driver.is_fenced(now), Ordering::Relaxed);
        }
        actions
    }

    fn feed(&self, input: Input) {
        self.step(input).into_iter().for_each(|action| self.carry_out(action));
    }

    fn carry_out(&self, action: Action) {
        match action {
            Action::Call(call) => _ = self.call(call),
            Action::AskToJoin(address) => self.feed(Input::Admission(self.ask_to_join(&address))),
            // Calls name the caller, and the transport asks for each address when it connects.
            Action::Announce(_) | Action::Route(..) => {}
            Action::Propose(change) => {
                let deadline = Some(Instant::now() + self.deadlines().work);
                drop(self.node.get().map(|node| node.change_membership(change, deadline)));
            }
            Action::Fence(by) => {
                if let Err(error) = Founding::Fenced(by).store(&*self.disk) {
                    log::error!("a restart will forget that this node is fenced: {error}");
                }
                let why = Standing::Fenced(by).to_string();
                log::error!("{why}");
                self.node.get().inspect(|node| node.shared.fail(NodeFailure::StateMachine(why)));
            }
            // If this fails, the next process tries again.
            Action::ConfirmFounding => drop(Founding::Deliberate.store(&*self.disk)),
        }
    }

    /// Returns whether it was answered.
    pub(super) fn call(&self, call: Call) -> bool {
        let answer = self.request_hello(&call.address, call.expects_member());
        let is_answered = answer.is_ok();
        self.feed(Input::Answer(call, answer));
        is_answered
    }

    fn ask_to_join(&self, address: &str) -> Result<(), String> {
        let wants_to_vote = lock(&self.driver).wants_to_vote();
        let request = Request::Admit { node: self.me.clone(), wants_to_vote, is_forwarded: false };
        match self.ask(address, &request, &[], self.member_change_answer_timeout()) {
            Ok(Answer::Done) => Ok(()),
            Ok(other) => Err(lock(&self.last_refusal).insert(other.into_error_text()).clone()),
            // The members are asked in turn. A silent one must not hide what the others say.
            Err(error) => Err(match &*lock(&self.last_refusal) {
                Some(refusal) => format!("{address}: {error}. The last answer was: {refusal}"),
                None => format!("{address}: {error}"),
            }),
        }
    }
}

fn new_thread() -> thread::Builder {
    thread::Builder::new().name("member".to_owned())
}
