//! How a node with a new directory finds its cluster: it sends hello requests, which ask peers for
//! their identity and state, and it asks to be added. [`Bootstrap`] makes all decisions.

use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use super::protocol::{Answer, Request};
use super::{CHANGE_ANSWER_TIMEOUT, Discovery, MemberNode, MemberOptions, VERSION};
use crate::bootstrap::{
    Bootstrap, BootstrapDecision, Hello, Identity, PeerSpec, Wording, listen_time,
};
use crate::node::{OpenError, lock};
use crate::state_machine::StateMachine;
use crate::transport::MemberTransport;
use crate::types::Time;

/// The pause before this node asks again to be added.
const ADMISSION_INTERVAL: Duration = Duration::from_millis(250);
/// How long a node waits for its peers before it warns. Most clusters form sooner.
const FIRST_WARNING_AFTER: Duration = Duration::from_secs(3);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The result of a request, reported by the thread that sent it.
enum RequestResult {
    Hello(u64, Result<Hello, String>),
    Admission(Result<(), String>),
}

/// Sends a request, and waits for its result.
type Question<S, T> = Box<dyn FnOnce(&MemberNode<S, T>) -> RequestResult + Send>;

pub(super) fn begin(
    me: &Identity,
    peers: &[PeerSpec],
    options: &MemberOptions,
    now: Time,
) -> Bootstrap {
    let (me, peers) = (me.clone(), peers.to_vec());
    let listen_for =
        options.form_after.unwrap_or(listen_time(options.node.config.election_timeout_min));
    let bootstrap = match options.discovery {
        Discovery::Form(_) if peers.is_empty() => Bootstrap::alone(me, listen_for, VERSION, now),
        Discovery::Form(_) => Bootstrap::new(me, peers, listen_for, VERSION, now),
        Discovery::Join(_) | Discovery::JoinAsReader(_) => Bootstrap::join(me, peers, VERSION, now),
    };
    bootstrap.with_wording(Wording::OPTIONS)
}

/// Queries the peers until there is a final decision, or `join_timeout` expires.
pub(super) fn run<S: StateMachine, T: MemberTransport>(
    member: &Arc<MemberNode<S, T>>,
    bootstrap: &Mutex<Bootstrap>,
    options: &MemberOptions,
) -> Result<BootstrapDecision, OpenError> {
    let clock = member.clock;
    let votes = !matches!(options.discovery, Discovery::JoinAsReader(_));
    // The channel stays small: at most one hello per peer and one admission request are in flight.
    let (answers, answered) = mpsc::channel();
    let send = |request: Question<S, T>| {
        let (member, answers) = (Arc::clone(member), answers.clone());
        // Sending fails harmlessly if the decision was made in the meantime.
        let run = move || drop(answers.send(request(&member)));
        thread::Builder::new().name("member".to_owned()).spawn(run).map_err(OpenError::Thread)
    };
    let (mut ask_at, mut warn_at) = (Time(0), clock.now() + FIRST_WARNING_AFTER);
    let give_up_at = clock.now() + options.join_timeout;
    loop {
        let (mut state, now) = (lock(bootstrap), clock.now());
        let questions = state.wake(now);
        match state.decision() {
            BootstrapDecision::Wait(why) if give_up_at <= now => {
                return Err(OpenError::NoCluster(why.clone()));
            }
            BootstrapDecision::Wait(why) if warn_at <= now => {
                log::warn!("{} has no cluster yet: {why}", member.me);
                warn_at = now + WARNING_INTERVAL;
            }
            BootstrapDecision::Wait(_) => {}
            decision => return Ok(decision.clone()),
        }
        let to_ask = state.member_to_ask().filter(|_| ask_at <= now).map(str::to_owned);
        let deadline = state.deadline();
        drop(state);
        for question in questions {
            send(Box::new(move |it| {
                RequestResult::Hello(question.id, it.request_hello(&question.address, false))
            }))?;
        }
        if let Some(address) = to_ask {
            ask_at = Time::NEVER;
            send(Box::new(move |it| {
                RequestResult::Admission(request_admission(it, &address, votes))
            }))?;
        }
        match answered.recv_timeout(deadline.since(clock.now())) {
            Ok(RequestResult::Hello(id, hello)) => {
                lock(bootstrap).handle_answer(clock.now(), id, hello)
            }
            Ok(RequestResult::Admission(admitted)) => {
                ask_at = clock.now() + ADMISSION_INTERVAL;
                if let Err(why) = admitted {
                    lock(bootstrap).record_refusal(clock.now(), why);
                }
            }
            Err(_) => {}
        }
    }
}

/// Asks a member to add this node. The error says why the node was not added.
fn request_admission<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    address: &str,
    votes: bool,
) -> Result<(), String> {
    let request = Request::Admit { node: member.me.clone(), votes, is_forwarded: false };
    match member.ask(address, &request, &[], CHANGE_ANSWER_TIMEOUT) {
        Ok(Answer::Done) => Ok(()),
        Ok(other) => Err(other.into_error_text()),
        Err(error) => Err(format!("{address}: {error}")),
    }
}
