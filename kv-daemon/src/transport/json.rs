//! The Raft messages `pre-vote` and `request-vote` as JSON, so that a person with curl can ask a
//! node for its vote.

use raft_core::internal::bootstrap::hex_id;
use raft_core::message::{Body, Message};
use raft_core::types::{Index, LogPosition, NodeId, Term};
use serde::{Deserialize, Serialize};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct VoteRequest {
    /// The candidate.
    #[serde(with = "hex_id")]
    from: NodeId,
    term: u64,
    /// The id of the message, which the reply repeats.
    #[serde(default)]
    id: u64,
    /// The candidate's last log entry.
    last: LastEntry,
    /// Whether the leader has asked for this election, to transfer its leadership.
    #[serde(default)]
    transfer: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct LastEntry {
    index: u64,
    term: u64,
}

#[derive(Debug, Serialize)]
struct VoteReply {
    #[serde(with = "hex_id")]
    from: NodeId,
    term: u64,
    id: u64,
    granted: bool,
}

/// Parses the body of a request for the path `/raft/{endpoint}`. `to` is the receiving node.
pub(super) fn parse_vote_request(
    endpoint: &str,
    to: NodeId,
    body: &[u8],
) -> Result<Message, String> {
    let request: VoteRequest = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    let last = LogPosition::new(Index(request.last.index), Term(request.last.term));
    let body = match endpoint {
        "pre-vote" if request.transfer => {
            return Err("`transfer` is not allowed in a pre-vote".to_owned());
        }
        "pre-vote" => Body::PreVote { last },
        "request-vote" => Body::RequestVote { last, is_transfer: request.transfer },
        _ => {
            return Err(format!(
                "/raft/{endpoint} does not accept JSON, send a frame as application/x-bincode"
            ));
        }
    };
    Ok(Message { from: request.from, to, term: Term(request.term), id: request.id, body })
}

/// The JSON of an answer to a vote or pre-vote request; `None` for other messages.
pub(super) fn vote_reply_json(message: &Message) -> Option<String> {
    let granted = match message.body {
        Body::PreVoteReply { granted, .. } | Body::VoteReply { granted } => granted,
        _ => return None,
    };
    let Message { from, term, id, .. } = *message;
    let reply = VoteReply { from, term: term.0, id, granted };
    Some(serde_json::to_string(&reply).expect("a vote reply can always be serialized"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vote_can_be_requested_in_json() {
        let body = br#"{"from":"00000000000000a1","term":3,"last":{"index":5,"term":2}}"#;
        let request = parse_vote_request("request-vote", NodeId(7), body).expect("valid JSON");
        assert_eq!((request.from, request.to, request.term), (NodeId(0xa1), NodeId(7), Term(3)));
        let last = LogPosition::new(Index(5), Term(2));
        assert_eq!(request.body, Body::RequestVote { last, is_transfer: false });
        let body = Body::VoteReply { granted: true };
        let answer = Message { from: NodeId(7), to: NodeId(0xa1), term: Term(3), id: 4, body };
        let json = r#"{"from":"0000000000000007","term":3,"id":4,"granted":true}"#;
        assert_eq!(vote_reply_json(&answer).as_deref(), Some(json));
    }

    #[test]
    fn invalid_vote_requests_are_refused() {
        for (endpoint, body) in [
            ("request-vote", r#"{"from":"a1","term":-1,"last":{"index":5,"term":2}}"#),
            ("request-vote", r#"{"from":"xyz","term":1,"last":{"index":5,"term":2}}"#),
            ("request-vote", r#"{"from":"a1","term":1}"#),
            ("pre-vote", r#"{"from":"a1","term":1,"last":{"index":5,"term":2},"transfer":true}"#),
            ("heartbeat", r#"{"from":"a1","term":1,"last":{"index":5,"term":2}}"#),
            ("pre-vote", "\u{0}"),
        ] {
            parse_vote_request(endpoint, NodeId(7), body.as_bytes()).expect_err(body);
        }
    }
}
