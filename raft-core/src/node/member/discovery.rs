//! How a node with an empty data directory finds its cluster. It sends hello requests, which ask
//! peers for their identity and state, and admission requests, which ask a member to add this node.
//! This file only sends the requests; [`Bootstrap`] makes all decisions.

use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use super::protocol::{Answer, Request};
use super::{Discovery, MEMBER_CHANGE_ANSWER_TIMEOUT, MemberNode, MemberOptions, VERSION};
use crate::bootstrap::{
    Bootstrap, BootstrapDecision, Hello, Identity, OptionNames, PeerSpec, default_formation_delay,
};
use crate::node::{OpenError, lock};
use crate::state_machine::StateMachine;
use crate::transport::MemberTransport;
use crate::types::Time;

/// The pause before this node asks again to be added.
const ADMISSION_REQUEST_INTERVAL: Duration = Duration::from_millis(250);
/// How long a node waits for its peers before it warns. Most clusters form sooner.
const FIRST_WARNING_AFTER: Duration = Duration::from_secs(3);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The result of a request, reported by the thread that sent it.
enum RequestResult {
    /// The id of a hello request, and the peer's answer.
    Hello(u64, Result<Hello, String>),
    Admission(Result<(), String>),
}

/// A closure that sends one request and waits for its result. Each runs on a thread of its own.
type RequestJob<S, T> = Box<dyn FnOnce(&MemberNode<S, T>) -> RequestResult + Send>;

pub(super) fn new_bootstrap(
    me: &Identity,
    peers: &[PeerSpec],
    options: &MemberOptions,
    now: Time,
) -> Bootstrap {
    let (me, peers) = (me.clone(), peers.to_vec());
    let formation_delay = options
        .form_after
        .unwrap_or(default_formation_delay(options.node.config.election_timeout_min));
    let bootstrap = match options.discovery {
        Discovery::Form(_) if peers.is_empty() => {
            Bootstrap::alone(me, formation_delay, VERSION, now)
        }
        Discovery::Form(_) => Bootstrap::new(me, peers, formation_delay, VERSION, now),
        Discovery::Join(_) | Discovery::JoinAsReadReplica(_) => {
            Bootstrap::join(me, peers, VERSION, now)
        }
    };
    bootstrap.with_option_names(OptionNames::MEMBER_OPTIONS)
}

/// Queries the peers until `bootstrap` has made a final decision, or `join_timeout` expires.
pub(super) fn run<S: StateMachine, T: MemberTransport>(
    this_node: &Arc<MemberNode<S, T>>,
    bootstrap: &Mutex<Bootstrap>,
    options: &MemberOptions,
) -> Result<BootstrapDecision, OpenError> {
    let clock = this_node.clock;
    let wants_to_vote = !matches!(options.discovery, Discovery::JoinAsReadReplica(_));
    // The channel stays small: at most one hello per peer and one admission request are in flight.
    let (result_sender, result_receiver) = mpsc::channel();
    let spawn_request = |request: RequestJob<S, T>| {
        let (this_node, result_sender) = (Arc::clone(this_node), result_sender.clone());
        // If a decision was made in the meantime, the channel is closed and the result is dropped.
        let run = move || drop(result_sender.send(request(&this_node)));
        thread::Builder::new().name("member".to_owned()).spawn(run).map_err(OpenError::Thread)
    };
    let (mut next_admission_request_at, mut next_warning_at) =
        (Time(0), clock.now() + FIRST_WARNING_AFTER);
    let give_up_at = clock.now() + options.join_timeout;
    loop {
        let (mut locked_bootstrap, now) = (lock(bootstrap), clock.now());
        let hello_requests = locked_bootstrap.wake(now);
        match locked_bootstrap.decision() {
            BootstrapDecision::Wait(why) if give_up_at <= now => {
                return Err(OpenError::BootstrapIncomplete(why.clone()));
            }
            BootstrapDecision::Wait(why) if next_warning_at <= now => {
                log::warn!("{} has no cluster yet: {why}", this_node.me);
                next_warning_at = now + WARNING_INTERVAL;
            }
            BootstrapDecision::Wait(_) => {}
            decision => return Ok(decision.clone()),
        }
        let admission_address = locked_bootstrap
            .member_to_ask()
            .filter(|_| next_admission_request_at <= now)
            .map(str::to_owned);
        let deadline = locked_bootstrap.deadline();
        drop(locked_bootstrap);
        for hello_request in hello_requests {
            spawn_request(Box::new(move |this_node| {
                RequestResult::Hello(
                    hello_request.id,
                    this_node.request_hello(&hello_request.address, false),
                )
            }))?;
        }
        if let Some(address) = admission_address {
            next_admission_request_at = Time::NEVER;
            spawn_request(Box::new(move |this_node| {
                RequestResult::Admission(request_admission(this_node, &address, wants_to_vote))
            }))?;
        }
        match result_receiver.recv_timeout(deadline.since(clock.now())) {
            Ok(RequestResult::Hello(id, hello)) => {
                lock(bootstrap).handle_answer(clock.now(), id, hello)
            }
            Ok(RequestResult::Admission(admission_result)) => {
                next_admission_request_at = clock.now() + ADMISSION_REQUEST_INTERVAL;
                if let Err(why) = admission_result {
                    lock(bootstrap).record_refusal(clock.now(), why);
                }
            }
            Err(_) => {}
        }
    }
}

/// Asks a member to add this node. The error says why the node was not added.
fn request_admission<S: StateMachine, T: MemberTransport>(
    this_node: &MemberNode<S, T>,
    address: &str,
    wants_to_vote: bool,
) -> Result<(), String> {
    let request = Request::Admit { node: this_node.me.clone(), wants_to_vote, is_forwarded: false };
    match this_node.ask(address, &request, &[], MEMBER_CHANGE_ANSWER_TIMEOUT) {
        Ok(Answer::Done) => Ok(()),
        Ok(other) => Err(other.into_error_text()),
        Err(error) => Err(format!("{address}: {error}")),
    }
}
