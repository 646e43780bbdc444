//! Checks what `submit` promises: a command is applied at most once, never if it was refused, and
//! with the reply that its client gets. That an applied command stays is rule I4.
//! A command that was submitted through a `Leadership` is applied only in that term.
//! However often a request is repeated, it changes the state once, and with an id gets one reply.

use std::collections::BTreeMap;

use raft_core::internal::{Retry, SubmissionId};
use raft_core::types::{ClusterId, LogPosition};

use crate::app::OpId;
use crate::app::observed::Effect;
use crate::rules::{CheckResult, Rule, ensure};

/// Equal commands are told apart by the positions that leaders have given them.
#[derive(Default)]
pub struct SubmissionChecker {
    by_position: BTreeMap<(ClusterId, LogPosition), SubmissionId>,
    fates: BTreeMap<SubmissionId, Fate>,
    submitted: BTreeMap<SubmissionId, (Retry, Option<OpId>)>,
    /// Where each request has changed the state.
    changes: BTreeMap<OpId, LogPosition>,
    /// The first reply to each request with an id.
    replies: BTreeMap<OpId, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Applied { at: LogPosition, reply_digest: u64 },
    Refused,
}

impl SubmissionChecker {
    pub fn on_submitted(&mut self, id: SubmissionId, retry: Retry, op: Option<OpId>) {
        self.submitted.insert(id, (retry, op));
    }

    pub fn on_appended(&mut self, id: SubmissionId, cluster: ClusterId, at: LogPosition) {
        self.by_position.insert((cluster, at), id);
    }

    pub fn on_applied(
        &mut self,
        cluster: ClusterId,
        at: LogPosition,
        effect: Effect,
    ) -> CheckResult {
        let Some(&id) = self.by_position.get(&(cluster, at)) else { return Ok(()) };
        let (retry, op) = self.submitted[&id];
        if let Retry::InTerm(term) = retry {
            ensure(term == at.term, Rule::Linearizable, || {
                format!("a command of the leader of term {term} is applied at {at}")
            })?;
        }
        op.map_or(Ok(()), |op| self.check_repeat(op, retry, at, effect))?;
        self.record(id, Fate::Applied { at, reply_digest: effect.reply_digest })
    }

    fn check_repeat(
        &mut self,
        op: OpId,
        retry: Retry,
        at: LogPosition,
        effect: Effect,
    ) -> CheckResult {
        if effect.has_changed_data {
            let first = *self.changes.entry(op).or_insert(at);
            ensure(first == at, Rule::Linearizable, || {
                format!(
                    "a command that was repeated after an unknown outcome changes the state at {first}, \
                     and again at {at}. Use `SESSIONS`, or make it safe to repeat"
                )
            })?;
        }
        let has_reply = retry == Retry::Always && !effect.is_too_old;
        let is_first = !has_reply
            || *self.replies.entry(op).or_insert(effect.reply_digest) == effect.reply_digest;
        ensure(is_first, Rule::Linearizable, || format!("the repeat at {at} gets another reply"))
    }

    /// The client learns the fate of its command.
    pub fn on_answered(&mut self, id: SubmissionId, fate: Fate) -> CheckResult {
        ensure(fate == Fate::Refused || self.fates.contains_key(&id), Rule::Linearizable, || {
            format!("command {} is reported as {fate:?}, but no node has applied it", id.0)
        })?;
        self.record(id, fate)
    }

    fn record(&mut self, id: SubmissionId, fate: Fate) -> CheckResult {
        let first = *self.fates.entry(id).or_insert(fate);
        let is_repeat = self.submitted[&id].0 == Retry::Always
            && matches!((first, fate), (Fate::Applied { .. }, Fate::Applied { .. }));
        ensure(first == fate || is_repeat, Rule::Linearizable, || match (first, fate) {
            (Fate::Applied { at, .. }, Fate::Applied { at: again, .. }) if at == again => format!(
                "the command at {at} gets different replies. Is `apply` deterministic, and does a \
                 snapshot hold all of the state?"
            ),
            (Fate::Applied { at, .. }, Fate::Applied { at: again, .. }) => {
                format!("one command is applied at {at} and at {again}")
            }
            (Fate::Applied { at, .. }, _) | (_, Fate::Applied { at, .. }) => {
                format!("the command that is applied at {at} was reported as not applied")
            }
            (Fate::Refused, Fate::Refused) => unreachable!("the fates differ"),
        })
    }
}
