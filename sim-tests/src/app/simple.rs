//! The simplest way to simulate a state machine: clients send commands and read the whole state.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use raft_core::proposals::Outcome;
use raft_core::state_machine::StateMachine;
use raft_core::typed::Stamp;
use raft_core::types::{Index, LogPosition, Term, Time};
use twox_hash::XxHash64;

use super::{AnswerKind, App, Call, CallInput, CallStep, NodeView, OpId, whole_state_digest};
use crate::plan::{ClientOp, OpKind};

/// A state machine that can be simulated. Every `SimpleApp` is an [`App`].
pub trait SimpleApp: StateMachine<Reply: Hash> + Default + fmt::Debug {
    /// Whether clients use `Handle::submit`, `read` and `read_stale`, and half of the runs keep the
    /// state on disk. If not, commands are proposed at the leader, and nothing is retried.
    const USES_SUBMIT: bool = false;

    /// The state's [`cluster_level_max`](StateMachine::cluster_level_max). With `USES_SUBMIT`, each
    /// run raises the cluster to this level.
    const HIGHEST_LEVEL: u32 = 0;

    /// See [`App::BINDS_TO_TERMS`].
    #[doc(hidden)]
    const USES_LEADERSHIP: bool = false;

    /// See [`App::REPEATS_COMMANDS`].
    #[doc(hidden)]
    const REPEATS: Option<Repeats<Self>> = None;

    /// Like [`command`](SimpleApp::command), for a node that has this state.
    #[doc(hidden)]
    fn command_at(&self, _now: Time, op: &ClientOp, id: OpId) -> Option<Bytes> {
        Self::command(op, id)
    }

    /// The command for a simulated client operation; `None` for a read. `id` is unique.
    fn command(op: &ClientOp, id: OpId) -> Option<Bytes>;

    /// See [`App::validate`].
    fn validate(&self) -> Result<(), String> {
        Ok(())
    }
}

/// What the simulator has to know about a state whose commands are repeated.
#[doc(hidden)]
pub struct Repeats<S: StateMachine> {
    /// Whether clients also repeat commands without an id.
    pub of_all_commands: bool,
    pub is_too_old: fn(&S::Reply) -> bool,
    pub digest_of_data: fn(&S) -> u64,
}

/// How a request to a [`SimpleApp`] failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SimpleFailure {
    /// See [`AnswerKind::NotApplied`].
    NotApplied,
    /// See [`AnswerKind::Unknown`].
    Unknown,
}

impl<S: SimpleApp> App for S {
    type State = S;
    /// A command, or `None` for a read.
    type Request = Option<Bytes>;
    /// A digest of the reply to a command, or of the state that was read.
    type Answer = Result<u64, SimpleFailure>;
    type Call = SimpleCall<S>;

    const IS_EMBEDDED: bool = S::USES_SUBMIT;
    const BINDS_TO_TERMS: bool = S::USES_LEADERSHIP;
    const LEVEL_MAX: u32 = S::HIGHEST_LEVEL;
    const REPEATS_COMMANDS: bool = S::REPEATS.is_some();

    fn empty_state() -> S {
        S::default()
    }

    fn make_request(op: &ClientOp, id: OpId, _last_answer: Option<&Self::Answer>) -> Option<Bytes> {
        S::command(op, id)
    }

    fn wrong_first_state() -> S {
        let (mut state, timeout) = (S::default(), Duration::ZERO);
        for number in 0..8 {
            let op =
                ClientOp { client: 0, kind: OpKind::Put, key: number, size: 8, timeout, via: None };
            let position = LogPosition::new(Index(u64::from(number) + 2), Term(1));
            if let Some(command) =
                state.command_at(Time(0), &op, OpId(u32::MAX - u32::from(number)))
            {
                state.apply(position, &command);
            }
        }
        state
    }

    fn make_request_at(
        (state, now): (Option<&S>, Time),
        op: &ClientOp,
        id: OpId,
        _last_answer: Option<&Self::Answer>,
    ) -> Option<Bytes> {
        state.unwrap_or(&S::default()).command_at(now, op, id)
    }

    fn has_id(command: &Bytes) -> bool {
        S::REPEATS.is_some() && Stamp::decode(command).is_some_and(|(it, _)| it.id.is_some())
    }

    fn is_too_old(reply: &S::Reply) -> bool {
        S::REPEATS.is_some_and(|it| (it.is_too_old)(reply))
    }

    fn digest_of_data(state: &S) -> u64 {
        S::REPEATS.map_or(0, |it| (it.digest_of_data)(state))
    }

    fn is_safe_to_retry(request: &Option<Bytes>) -> bool {
        let repeats_all = S::REPEATS.is_some_and(|it| it.of_all_commands);
        request.as_ref().is_some_and(|command| repeats_all || <S as App>::has_id(command))
    }

    fn is_write(request: &Option<Bytes>) -> bool {
        request.is_some()
    }

    fn digest_reply(reply: &S::Reply) -> u64 {
        let mut digest = XxHash64::with_seed(0);
        reply.hash(&mut digest);
        digest.finish()
    }

    fn validate(state: &S) -> Result<(), String> {
        SimpleApp::validate(state)
    }

    fn classify(answer: &Self::Answer) -> AnswerKind {
        match answer {
            Ok(_) => AnswerKind::Answered,
            Err(SimpleFailure::NotApplied) => AnswerKind::NotApplied,
            Err(SimpleFailure::Unknown) => AnswerKind::Unknown,
        }
    }
}

/// The request handling of a [`SimpleApp`]. The leader proposes a command itself. Any other node
/// forwards the command to the leader, but a command is forwarded at most once. A read waits until
/// the state of its node is fresh enough for a linearizable read. Nothing is retried. With
/// [`SimpleApp::USES_SUBMIT`], the library takes each command to the leader instead.
pub struct SimpleCall<S> {
    /// The command; `None` for a read.
    request: Option<Bytes>,
    /// How often other nodes have forwarded the request.
    hops: u8,
    app: PhantomData<S>,
}

impl<S: SimpleApp> Call<S> for SimpleCall<S> {
    fn new(
        request: Option<Bytes>,
        _deadline: Time,
        hops: u8,
        _follows_redirects: bool,
    ) -> SimpleCall<S> {
        SimpleCall { request, hops, app: PhantomData }
    }

    fn request(&self) -> &Option<Bytes> {
        &self.request
    }

    fn step(
        &mut self,
        _now: Time,
        view: &NodeView,
        _state: &S,
        input: CallInput<S>,
    ) -> CallStep<S> {
        let not_applied = CallStep::End(Err(SimpleFailure::NotApplied));
        match (input, &self.request) {
            (CallInput::Begin, None) => CallStep::ReadBarrier,
            (CallInput::Begin, Some(command)) if S::USES_SUBMIT => {
                CallStep::Propose(command.clone())
            }
            (CallInput::Begin, Some(command)) => match view.leader {
                Some(leader) if leader == view.me => CallStep::Propose(command.clone()),
                Some(to) if self.hops == 0 => CallStep::Forward { to, hops: 1 },
                _ => not_applied,
            },
            (CallInput::Proposed(Outcome::Applied { reply, .. }), _) => {
                CallStep::End(Ok(S::digest_reply(&reply)))
            }
            (CallInput::Forwarded(answer), _) => CallStep::End(answer),
            (CallInput::ReadBarrier(Ok(_)), _) => CallStep::Read,
            (
                CallInput::Proposed(Outcome::Unknown(_))
                | CallInput::ConnectionBroken
                | CallInput::DeadlinePassed,
                Some(_),
            ) => CallStep::End(Err(SimpleFailure::Unknown)),
            _ => not_applied,
        }
    }

    fn read(&self, _now: Time, state: &S) -> Option<Result<u64, SimpleFailure>> {
        Some(Ok(whole_state_digest(state)))
    }
}
