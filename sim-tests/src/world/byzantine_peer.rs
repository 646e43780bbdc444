//! Messages from a peer that breaks the protocol. They have the right cluster id and protocol
//! version, but no correct node sends them.
//!
//! This module makes only messages that the receiver can recognize as invalid. In other respects, a
//! Raft node has to trust its peers: no receiver can notice a peer that votes twice or acknowledges
//! entries it has not synced.

use bytes::Bytes;
use raft_core::consensus::Raft;
use raft_core::consensus::event::RoleName;
use raft_core::membership::Membership;
use raft_core::message::{AppendResult, Body, Message};
use raft_core::types::{Entry, Index, LogPosition, NodeId, Payload, Term};

use crate::checkers::invariants::cluster::TERM_JUMP_MAX;
use crate::rng::Rng;

/// An id that no member has.
const NON_MEMBER: NodeId = NodeId(0xbad);

/// An index beyond the end of any log.
const HUGE_INDEX: u64 = 1 << 40;

/// Makes an invalid variant of `message`, which has just arrived and has not been processed by
/// `raft` yet. Returns `None` if there is no such variant.
pub(super) fn invalid_message(message: &Message, raft: &Raft, rng: &mut Rng) -> Option<Message> {
    let mut invalid = message.clone();
    if rng.below(8) == 0 {
        // An absurdly high term: a node that accepted it might run out of terms for later
        // elections. The codec refuses `u64::MAX`. The node itself has to ignore the lower terms.
        let highest_term = raft.term().max(message.term).0;
        // A node without a term believes any that a clock can give.
        let lowest =
            if raft.term() == Term(0) { 1 << 54 } else { highest_term + 2 * TERM_JUMP_MAX };
        invalid.term = Term(*rng.pick(&[lowest, 1 << 62, u64::MAX]));
        return Some(invalid);
    }
    if message.body.is_reply() && rng.below(4) == 0 {
        // An answer from a node that is not a member and was not asked.
        invalid.from = NON_MEMBER;
        return Some(invalid);
    }
    if message.body.is_from_leader() && rng.coin() {
        // A leader's message with a different sender, as if the term had a second leader.
        invalid.from = other_member(message, raft);
        return Some(invalid);
    }
    match &mut invalid.body {
        Body::Append { prev, entries, .. } => match rng.below(3) {
            // The append contradicts a committed entry.
            0 => {
                *prev = conflicting_position(raft, message.term)?;
                entries.clear();
            }
            // The last entry gets a lower term than `prev`, although terms never decrease in a log.
            1 => {
                let last = entries.last_mut()?;
                last.position.term = Term(prev.term.0.checked_sub(1)?);
            }
            // The append adds a membership that has no members.
            _ => {
                let index = entries.last().map_or(prev.index, Entry::index).next();
                let position = LogPosition::new(index, message.term);
                let payload = Payload::Membership(Membership::default());
                entries.push(Entry { position, payload });
            }
        },
        // The leader gets an append from a second leader of its term.
        Body::AppendReply { .. } if is_leader_of(raft, message.term) && rng.coin() => {
            let prev = LogPosition::ORIGIN;
            invalid.body = Body::Append { prev, entries: Vec::new(), commit: Index::ZERO };
        }
        Body::AppendReply { result } => {
            let hint = LogPosition::ORIGIN;
            *result = match rng.below(3) {
                0 => AppendResult::Conflict { prev_index: Index(HUGE_INDEX), hint },
                // The follower rejects entries that it has already acknowledged.
                1 => AppendResult::Conflict { prev_index: Index::ZERO, hint },
                _ => AppendResult::Matched(Index(HUGE_INDEX)),
            };
        }
        Body::HeartbeatReply { round, matched, received, .. } => match rng.below(3) {
            0 => *round += HUGE_INDEX,
            1 => *matched = Index(HUGE_INDEX),
            _ => *received = Index(u64::MAX),
        },
        Body::InstallSnapshot { meta, offset, data } => match rng.below(4) {
            0 => data.clear(),
            1 => meta.membership = Membership::default(),
            // The next chunk, with wrong bytes. The receiver notices the corruption only when the
            // snapshot is complete.
            _ => {
                *offset += data.len() as u64;
                let chunk_bytes = meta.body_bytes.saturating_sub(*offset).min(data.len() as u64);
                *data = Bytes::from(vec![0xaa; chunk_bytes as usize]);
            }
        },
        Body::SnapshotReply { position, next_offset } => {
            if rng.coin() {
                *next_offset = Some(u64::MAX);
            } else {
                (*position, *next_offset) =
                    (LogPosition::new(Index(HUGE_INDEX), message.term), None);
            }
        }
        Body::TimeoutNow { last } => last.index = Index(HUGE_INDEX),
        // An answer to a request that was never sent: no request has an id this large.
        Body::ReadIndexReply { .. } => invalid.id |= 1 << 63,
        _ => return None,
    }
    Some(invalid)
}

/// A position with the index of the last committed entry, but with a different term.
fn conflicting_position(raft: &Raft, term: Term) -> Option<LogPosition> {
    let index = raft.log().committed();
    let committed_term = raft.log().term_at(index)?;
    let other_term = if committed_term < term {
        committed_term.next()
    } else {
        Term(committed_term.0.checked_sub(1)?)
    };
    let is_possible = Index::ZERO < index && Term(0) < other_term;
    is_possible.then_some(LogPosition::new(index, other_term))
}

/// A member that is neither the sender nor the receiver; `NON_MEMBER` if there is none.
fn other_member(message: &Message, raft: &Raft) -> NodeId {
    let mut members = raft.log().membership().members().map(|(id, _)| id);
    members.find(|id| *id != message.from && *id != message.to).unwrap_or(NON_MEMBER)
}

fn is_leader_of(raft: &Raft, term: Term) -> bool {
    raft.role_name() == RoleName::Leader && raft.term() == term
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::BytesMut;
    use raft_core::codec::{FRAME_BYTES_MAX, FrameDecoder, encode_frame};
    use raft_core::config::Config;
    use raft_core::consensus::event::{Effects, Event};
    use raft_core::membership::Member;
    use raft_core::types::{ClusterId, HardState, Time, WriteId};
    use raft_core::write::{RecoveredState, SnapshotMeta};

    use super::*;

    const ME: NodeId = NodeId(1);
    const PEER: NodeId = NodeId(2);
    const NOW: Time = Time(0);

    fn position(index: u64, term: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(term))
    }

    fn membership() -> Membership {
        let member = |id: u64| Member { name: format!("node{id}"), address: format!("m{id}:1") };
        Membership::of_voters([1, 2, 3].map(|id| (NodeId(id), member(id))))
    }

    /// A node whose log has its membership and four commands of term 2, all durable.
    fn node() -> Raft {
        let first = Entry { position: position(1, 1), payload: Payload::Membership(membership()) };
        let commands = (2..6).map(|index| {
            let payload = Payload::Command(Bytes::from_static(b"x"));
            Entry { position: position(index, 2), payload }
        });
        let recovered = RecoveredState {
            hard_state: HardState { term: Term(2), vote: None },
            entries: std::iter::once(first).chain(commands).collect(),
            ..RecoveredState::default()
        };
        Raft::new(Config::new(ME), recovered, NOW)
    }

    fn receive(raft: &mut Raft, term: u64, body: Body) {
        // The node accepts a reply only if the reply has the id of a request that the node sent.
        let request = raft.take_effects().send.pop().filter(|_| body.is_reply());
        let id = request.map_or(7, |request| request.id);
        raft.step(NOW, Event::Receive(Message { from: PEER, to: ME, term: Term(term), id, body }));
    }

    fn follower() -> Raft {
        let mut raft = node();
        let append = Body::Append { prev: position(5, 2), entries: Vec::new(), commit: Index(4) };
        receive(&mut raft, 2, append);
        assert_eq!((raft.leader(), raft.log().committed()), (Some(PEER), Index(4)));
        raft
    }

    fn leader() -> Raft {
        let mut raft = node();
        raft.step(NOW + Duration::from_secs(10), Event::Wake);
        receive(
            &mut raft,
            2,
            Body::PreVoteReply { granted: true, request_term: Term(2), removal_position: None },
        );
        let Effects { write, send, .. } = raft.take_effects();
        raft.step(NOW, Event::Persisted(write.expect("a candidate writes its own vote").id));
        let (id, body) = (send[0].id, Body::VoteReply { granted: true });
        raft.step(NOW, Event::Receive(Message { from: PEER, to: ME, term: Term(3), id, body }));
        let noop_write_id = raft.take_effects().write.map_or(WriteId(0), |write| write.id);
        raft.step(NOW, Event::Persisted(noop_write_id));
        let result = AppendResult::Matched(Index(6));
        receive(&mut raft, 3, Body::AppendReply { result });
        assert_eq!((raft.role_name(), raft.log().committed()), (RoleName::Leader, Index(6)));
        raft
    }

    fn snapshot_meta() -> SnapshotMeta {
        SnapshotMeta {
            position: position(4, 2),
            membership: membership(),
            body_bytes: 9,
            digest: 0,
        }
    }

    /// A test case: a function that builds a node, the term of the messages sent to it, and their
    /// bodies.
    type Case<'a> = (fn() -> Raft, u64, &'a [Body]);

    /// Everything that an invalid message must not change.
    fn state_of(raft: &Raft) -> String {
        let log = raft.log();
        let peers = raft.status().peers.into_iter().map(|peer| (peer.id, peer.matched, peer.next));
        let log_positions = (log.last(), log.committed(), log.durable(), log.snapshot().position);
        let peers: Vec<_> = peers.collect();
        format!("{} {:?} {:?} {log_positions:?} {peers:?}", raft.term(), raft.vote(), raft.leader())
    }

    /// For several kinds of message: delivers a valid message, then an invalid variant of it, and
    /// checks that the variant does not change the node's state.
    #[test]
    fn invalid_messages_change_nothing() {
        let to_follower = [
            Body::Append { prev: position(5, 2), entries: Vec::new(), commit: Index(4) },
            Body::Heartbeat { round: 3, commit_up_to: Index(4), leader_commit: Index(4) },
            Body::InstallSnapshot {
                meta: snapshot_meta(),
                offset: 0,
                data: Bytes::from_static(b"x"),
            },
            Body::ReadIndexReply { index: Some(Index(4)) },
        ];
        let result = AppendResult::Matched(Index(6));
        let [matched, received, applied] = [Index(6); 3];
        let to_leader = [
            Body::AppendReply { result },
            Body::HeartbeatReply { round: 1, matched, received, applied },
            Body::SnapshotReply { position: position(4, 2), next_offset: None },
            Body::VoteReply { granted: true },
        ];
        let cases: [Case<'_>; 2] = [(follower, 2, &to_follower), (leader, 3, &to_leader)];
        let mut rng = Rng::stream(1, "byzantine", 0);
        let (mut refused_by_codec, mut ignored_by_node) = (0, 0);
        for (make_node, term, bodies) in cases {
            for body in bodies.iter().cycle().take(400) {
                let mut raft = make_node();
                let id = 7;
                let message =
                    Message { from: PEER, to: ME, term: Term(term), id, body: body.clone() };
                raft.step(NOW, Event::Receive(message.clone()));
                let Some(invalid) = invalid_message(&message, &raft, &mut rng) else { continue };
                let mut frame = BytesMut::new();
                encode_frame(ClusterId(1), &invalid, &mut frame);
                let Ok(Some((_, invalid))) = FrameDecoder::new(FRAME_BYTES_MAX).decode(&mut frame)
                else {
                    refused_by_codec += 1;
                    continue;
                };
                let before = state_of(&raft);
                let text = format!("{invalid:?}");
                raft.step(NOW, Event::Receive(invalid));
                assert_eq!(state_of(&raft), before, "{text}");
                ignored_by_node += 1;
            }
        }
        assert!(
            20 < refused_by_codec && 400 < ignored_by_node,
            "{refused_by_codec} refused, {ignored_by_node} dropped"
        );
    }
}
