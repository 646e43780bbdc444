//! The requests between members and their answers, as bytes. A request is an encoded `Request`,
//! followed by the raw commands if it carries a batch; an answer is just an encoded `Answer`. The
//! transport has checked that the bytes are complete and unchanged.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::bootstrap::{Hello, Identity, NodeState};
use crate::codec::{decode_head, decode_value, encode_value};
use crate::consensus::event::ProposalRefusal;
use crate::node::submit::BATCH_COMMANDS_MAX;
use crate::state_machine::Malformed;
use crate::types::{ClusterId, LogPosition, NodeId};

/// A request to another member. The encoding numbers the variants in this order, so add new ones at
/// the end.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Request {
    /// Who are you? A sender that belongs to a cluster also identifies itself.
    Hello(Option<Caller>),
    /// Add this node to your cluster: as a voter if `votes` is set, otherwise as a reader.
    /// `is_forwarded` keeps the request from being forwarded to the leader a second time.
    Admit { node: Identity, votes: bool, is_forwarded: bool },
    /// Remove a member. `leader` is the intended recipient; it is named because a different node
    /// might have taken over that address.
    Remove { leader: NodeId, id: NodeId },
    /// Append commands to the leader's log. Their bytes follow the encoded request, and `lengths`
    /// gives the length of each.
    AppendCommands { leader: NodeId, lengths: Vec<u64> },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Caller {
    pub(super) identity: Identity,
    pub(super) cluster: ClusterId,
    /// Whether the caller's membership lists the address that the request was sent to.
    pub(super) expects_member: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    Hello(FlatHello),
    Done,
    /// The request was not carried out, and repeating it will not help. Exception: for a batch of
    /// commands, the outcome is unknown.
    Refused(String),
    /// The request is safe to repeat later. If it carried commands, none of them was appended.
    TryLater(String),
    Appended(Vec<Result<LogPosition, ProposalRefusal>>),
}

/// A [`Hello`] for the binary encoding. The serde attributes of `Hello` work only with JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FlatHello {
    identity: Identity,
    cluster: Option<ClusterId>,
    digest: Option<ClusterId>,
    known_nodes: Vec<Identity>,
    peers: Vec<String>,
    protocol: u32,
    version: String,
}

impl Request {
    pub(super) fn encode(&self, commands: &[Bytes]) -> Bytes {
        let mut bytes = encode_value(self);
        commands.iter().for_each(|command| bytes.extend_from_slice(command));
        bytes.freeze()
    }

    /// Returns the request and its commands. Each command is copied, because a slice would keep all
    /// of `bytes` in memory for as long as its entry exists.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Request, Vec<Bytes>), Malformed> {
        let (request, used) = decode_head(bytes, "a request")?;
        let (mut rest, mut commands) = (&bytes[used..], Vec::new());
        match &request {
            Request::Hello(Some(Caller { identity: node, .. })) | Request::Admit { node, .. } => {
                node.check().map_err(|why| Malformed(format!("a request with {why}")))?;
            }
            Request::AppendCommands { lengths, .. } if BATCH_COMMANDS_MAX < lengths.len() => {
                return Err(Malformed(format!("a batch of {} commands", lengths.len())));
            }
            Request::AppendCommands { lengths, .. } => {
                for length in lengths {
                    let command = usize::try_from(*length).ok().and_then(|it| rest.split_off(..it));
                    let command =
                        command.ok_or_else(|| Malformed::new("a batch that ends too early"))?;
                    commands.push(Bytes::copy_from_slice(command));
                }
            }
            Request::Hello(None) | Request::Remove { .. } => {}
        }
        match rest.len() {
            0 => Ok((request, commands)),
            left => Err(Malformed(format!("a request with {left} trailing bytes"))),
        }
    }
}

impl Answer {
    pub(super) fn encode(&self) -> Bytes {
        encode_value(self).freeze()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Answer, Malformed> {
        decode_value(bytes, "an answer")
    }

    /// The error text for a refusal, or for an answer of the wrong kind.
    pub(super) fn into_error_text(self) -> String {
        match self {
            Answer::Refused(why) | Answer::TryLater(why) => why,
            _ => "the answer does not match the request".to_owned(),
        }
    }
}

impl From<Hello> for FlatHello {
    fn from(hello: Hello) -> FlatHello {
        let Hello { identity, state, known_nodes, peers, protocol, version } = hello;
        let (cluster, digest) = match state {
            NodeState::Formed { cluster } => (Some(cluster), None),
            NodeState::Fresh { digest } => (None, digest),
        };
        FlatHello { identity, cluster, digest, known_nodes, peers, protocol, version }
    }
}

impl FlatHello {
    /// Converts back to a `Hello`. Fails if it exceeds the size limits.
    pub(super) fn check(self) -> Result<Hello, String> {
        let FlatHello { identity, cluster, digest, known_nodes, peers, protocol, version } = self;
        let state =
            cluster.map_or(NodeState::Fresh { digest }, |cluster| NodeState::Formed { cluster });
        let hello = Hello { identity, state, known_nodes, peers, protocol, version };
        hello.check().map(|()| hello)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_decoded_only_if_its_lengths_fit_its_bytes() {
        let commands = [Bytes::from_static(b"one"), Bytes::new(), Bytes::from_static(b"three")];
        let append = |lengths: &[u64]| Request::AppendCommands {
            leader: NodeId(1),
            lengths: lengths.to_vec(),
        };
        let bytes = append(&[3, 0, 5]).encode(&commands);
        assert_eq!(Request::decode(&bytes), Ok((append(&[3, 0, 5]), commands.to_vec())));
        (0..bytes.len()).for_each(|end| assert!(Request::decode(&bytes[..end]).is_err()));
        let too_many = [&[8][..], &[0; BATCH_COMMANDS_MAX]].concat();
        for lengths in [&[3, 0, 4][..], &[3, 0, u64::MAX], &too_many] {
            assert!(Request::decode(&append(lengths).encode(&commands)).is_err());
        }
    }
}
