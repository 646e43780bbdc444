//! Formats messages, writes and answers for transcripts: the line-by-line records of what the nodes
//! of a test did.
//!
//! Most doc comments below are sample output. `6@2` is the entry at index 6 with term 2, and `n1@2`
//! is node 1 in term 2.

use raft_core::consensus::event::{
    MembershipRefusal, ProposalRefusal, ReadRefusal, TransferFailure,
};
use raft_core::message::{AppendResult, Body, Message};
use raft_core::proposals::Outcome;
use raft_core::replica::{MembershipFailure, SnapshotFailure};
use raft_core::types::{Entry, Index, LogPosition, NodeId, Payload};
use raft_core::write::{SnapshotMeta, SnapshotWrite, Write};

/// `n1@2 -> n3 append 6@2..7@2 after 5@2, commit 5`
pub fn message(message: &Message) -> String {
    format!("n{:x}@{} -> {} {}", message.from.0, message.term, message.to, body(&message.body))
}

fn body(body: &Body) -> String {
    match body {
        Body::PreVote { last } => format!("pre-vote? last {last}"),
        Body::PreVoteReply { removal_position: Some(at), .. } => format!("no member since {at}"),
        Body::PreVoteReply { granted, .. } => format!("pre-vote {}", granted_or_refused(*granted)),
        Body::RequestVote { last, is_transfer: false } => format!("vote? last {last}"),
        Body::RequestVote { last, is_transfer: true } => format!("vote? last {last}, by transfer"),
        Body::VoteReply { granted } => format!("vote {}", granted_or_refused(*granted)),
        Body::Append { prev, entries, commit } if entries.is_empty() => {
            format!("probe after {prev}, commit {commit}")
        }
        Body::Append { prev, entries, commit } => {
            format!("append {} after {prev}, commit {commit}", entry_range(entries))
        }
        Body::AppendReply { result: AppendResult::Matched(index) } => format!("ack {index}"),
        Body::AppendReply { result: AppendResult::Conflict { prev_index, hint } } => {
            format!("refuse {prev_index}, hint {hint}")
        }
        Body::Heartbeat { round, commit_up_to, .. } => {
            format!("heartbeat {round}, commit {commit_up_to}")
        }
        Body::HeartbeatReply { round, matched, received, .. } => {
            format!("heartbeat-reply {round}, matched {matched}, received {received}")
        }
        Body::Side(_) => "side message".to_owned(),
        Body::InstallSnapshot { meta, offset, data } => format!(
            "snapshot {} bytes {offset}..{} of {}",
            meta.position,
            offset + data.len() as u64,
            meta.body_bytes
        ),
        Body::SnapshotReply { position, next_offset: Some(next) } => {
            format!("snapshot {position} wants byte {next}")
        }
        Body::SnapshotReply { position, next_offset: None } => format!("holds snapshot {position}"),
        Body::TimeoutNow { last } => format!("campaign now, last {last}"),
        Body::ReadIndex => "read index?".to_string(),
        Body::ReadIndexReply { index: Some(index) } => format!("read index {index}"),
        Body::ReadIndexReply { index: None } => "no read index".to_string(),
        _ => body.kind().to_owned(),
    }
}

/// `term 2 vote n1, cut from 5, 5@2..6@2`
pub fn write(write: &Write) -> String {
    let mut parts = Vec::new();
    for operation in &write.snapshots {
        parts.push(match operation {
            SnapshotWrite::Chunk { meta, offset, data } => {
                format!("snapshot {} bytes {offset}..{}", meta.position, offset + data.len() as u64)
            }
            SnapshotWrite::Install(meta) => format!("install snapshot {}", meta.position),
            SnapshotWrite::RecordInLog(meta) => format!("mark snapshot {}", meta.position),
        });
    }
    if let Some(hard_state) = write.hard_state {
        let vote = hard_state.vote.map_or("none".to_string(), |id| id.to_string());
        parts.push(format!("term {} vote {vote}", hard_state.term));
    }
    parts.extend(write.truncate_from.map(|from| format!("cut from {from}")));
    if !write.entries.is_empty() {
        parts.push(entry_range(&write.entries));
    }
    parts.join(", ")
}

/// `5@2` or `5@2..7@3`
pub fn entry_range(entries: &[Entry]) -> String {
    match entries {
        [] => "nothing".to_string(),
        [one] => one.to_string(),
        [first, .., last] => format!("{first}..{last}"),
    }
}

/// `5@2 a`, for the command `a`
pub fn entry(entry: &Entry) -> String {
    match &entry.payload {
        Payload::Noop => format!("{entry} noop"),
        Payload::Command(bytes) => format!("{entry} {}", command(bytes)),
        Payload::Membership(membership) => format!("{entry} {membership}"),
    }
}

/// A command as text, or only its length if it is long.
pub fn command(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    if text.len() <= 24 { text.into_owned() } else { format!("({} bytes)", bytes.len()) }
}

/// `answers a: applied as 2@1`
pub fn outcome(bytes: &[u8], outcome: &Outcome<usize>) -> String {
    let text = command(bytes);
    match outcome {
        Outcome::Applied { at, .. } => format!("answers {text}: applied as {at}"),
        Outcome::Refused(why) => format!("refuses {text}: {}", refusal(why)),
        Outcome::NotApplied => format!("answers {text}: not applied"),
        Outcome::Unknown(cause) => format!("cannot tell what becomes of {text}: {cause:?}"),
    }
}

/// `answers read 1 from 3`, where 3 is the index of the state that is read.
pub fn read_result(number: u64, read: &Result<Index, ReadRefusal>) -> String {
    match read {
        Ok(index) => format!("answers read {number} from {index}"),
        Err(ReadRefusal::NotLeader { leader }) => {
            format!(
                "refuses read {number}: {}",
                refusal(&ProposalRefusal::NotLeader { leader: *leader })
            )
        }
        Err(ReadRefusal::Busy) => format!("refuses read {number}: busy"),
        Err(ReadRefusal::Deadline) => format!("refuses read {number}: too late"),
        Err(ReadRefusal::Stopped) => format!("refuses read {number}: stopping"),
    }
}

/// `has taken snapshot 5@2`
pub fn snapshot_result(result: &Result<SnapshotMeta, SnapshotFailure>) -> String {
    match result {
        Ok(meta) => format!("has taken snapshot {}", meta.position),
        Err(SnapshotFailure::NothingNew) => "has nothing to take a snapshot of".to_owned(),
        Err(why) => format!("takes no snapshot: {why:?}"),
    }
}

/// `has handed over to n2`
pub fn transfer_result(result: &Result<NodeId, TransferFailure>) -> String {
    match result {
        Ok(to) => format!("has handed over to {to}"),
        Err(failure) => format!("hands over to nobody: {}", transfer_failure(*failure)),
    }
}

/// `not the leader, try n1`
fn refusal(refusal: &ProposalRefusal) -> String {
    match refusal {
        ProposalRefusal::NotLeader { leader: Some(leader) } => {
            format!("not the leader, try {leader}")
        }
        ProposalRefusal::NotLeader { leader: None } => "not the leader, none known".to_string(),
        ProposalRefusal::Transferring { to } => format!("leadership is going to {to}"),
        ProposalRefusal::TooLarge { bytes, bytes_max } => {
            format!("{bytes} bytes, at most {bytes_max}")
        }
        ProposalRefusal::Busy => "busy".to_string(),
        ProposalRefusal::NoSpace => "no space".to_string(),
        ProposalRefusal::Deadline => "too late".to_string(),
        ProposalRefusal::Stopped => "stopping".to_string(),
    }
}

/// `timed out`
fn transfer_failure(failure: TransferFailure) -> &'static str {
    match failure {
        TransferFailure::NotLeader => "not the leader",
        TransferFailure::NoSuchVoter => "no such voter",
        TransferFailure::TimedOut => "timed out",
        TransferFailure::InProgress => "another one is under way",
        TransferFailure::Stopped => "the node has stopped",
    }
}

/// `changed the membership at 5@2`
pub fn membership_result(result: &Result<LogPosition, MembershipFailure>) -> String {
    match result {
        Ok(at) => format!("changed the membership at {at}"),
        Err(MembershipFailure::Refused(refusal)) => {
            format!("refuses to change the membership: {}", membership_refusal(*refusal))
        }
        Err(MembershipFailure::NotApplied) => "did not change the membership".to_string(),
        Err(MembershipFailure::Unknown(cause)) => {
            format!("cannot know whether the membership changes: {cause:?}")
        }
    }
}

fn membership_refusal(refusal: MembershipRefusal) -> String {
    match refusal {
        MembershipRefusal::NotLeader { leader: Some(leader) } => format!("{leader} leads"),
        MembershipRefusal::NotLeader { leader: None } => "there is no leader".to_string(),
        MembershipRefusal::NotReady => "not ready".to_string(),
        MembershipRefusal::InProgress { position } => {
            format!("another change is under way at {position}")
        }
        MembershipRefusal::NoSuchMember { id } => format!("{id} is not a member"),
        MembershipRefusal::InUse { by } => format!("{by} has this name or address"),
        MembershipRefusal::TooMany { members_max } => format!("at most {members_max} members"),
        MembershipRefusal::LastVoter => "it is the last voter".to_string(),
        MembershipRefusal::NoQuorum { voters, needed, reachable } => {
            format!("{reachable} of the other {voters} voters answer, {needed} are needed")
        }
        MembershipRefusal::Stopped => "the node has stopped".to_string(),
    }
}

fn granted_or_refused(granted: bool) -> &'static str {
    if granted { "granted" } else { "refused" }
}
