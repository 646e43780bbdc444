//! Encodes and decodes the requests that members send to each other, and the answers. A request is
//! an encoded `Request`, followed by the raw commands if it is an `AppendCommands`; an answer is an
//! encoded `Answer`. The transport has checked that the bytes are complete and unchanged.

#[cfg(test)]
#[path = "../../../tests/wire/members.rs"]
mod wire;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::bootstrap::{Hello, Identity, NodeState};
use crate::codec::{decode_leading_value, decode_value, encode_value};
use crate::consensus::event::ProposalRefusal;
use crate::replica::submit::BATCH_COMMANDS_MAX;
use crate::state_machine::Malformed;
use crate::typed::StoredTypes;
use crate::types::{ClusterId, LogPosition, NodeId};

/// A request to another member. The encoding numbers the variants in this order, so add new ones at
/// the end.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Request {
    /// Who are you? A sender that belongs to a cluster also identifies itself.
    Hello(Option<Caller>),
    /// Add this node to your cluster: as a voter if `wants_to_vote` is set, otherwise as a reader
    /// (a member that never votes). `is_forwarded` is set once a member has forwarded the request
    /// to the leader, so that it is not forwarded a second time.
    Admit { node: Identity, wants_to_vote: bool, is_forwarded: bool },
    /// Remove the member `id`. `leader` is the intended recipient. The request names the recipient
    /// because a different node might have taken over the leader's address.
    Remove { leader: NodeId, id: NodeId },
    /// Append a batch of commands to the leader's log. Their bytes follow the encoded request, and
    /// `lengths` gives the length of each.
    AppendCommands { leader: NodeId, lengths: Vec<u64> },
    /// Prepare this level, and report your levels. `node` is the intended recipient.
    PrepareLevel { node: NodeId, level: u32 },
    /// Raise the cluster's level. `leader` is the intended recipient.
    FinishUpgrade { leader: NodeId },
    /// An encoded `repair::Query`.
    Repair(Bytes),
    /// What do your stored bytes mean?
    StoredTypes,
}

/// The sender of a `Request::Hello`, if that sender belongs to a cluster.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Caller {
    pub(super) identity: Identity,
    pub(super) cluster: ClusterId,
    /// Whether the caller's cluster has a member at the address that the request was sent to.
    pub(super) expects_member: bool,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Answer {
    Hello(BinaryHello),
    Done,
    /// The sender must not retry automatically. After `AppendCommands`, the outcome is unknown: the
    /// commands may be in the log. Any other request was not carried out, and will be refused again
    /// until the cause is fixed.
    Refused(String),
    /// The request is safe to repeat later. If it carried commands, none of them was appended.
    TryLater(String),
    /// For each command of a batch, its position in the log or the reason why it was refused.
    Appended(Vec<Result<LogPosition, ProposalRefusal>>),
    Levels {
        level_max: u32,
        prepared: u32,
    },
    /// The cluster is at this level.
    Upgraded(u32),
    StoredTypes(StoredTypes),
}

/// A [`Hello`] for the binary encoding. The serde attributes of `Hello` work only with JSON.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct BinaryHello {
    identity: Identity,
    cluster: Option<ClusterId>,
    proposed_cluster: Option<ClusterId>,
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
    /// of `bytes` in memory for as long as the command's log entry exists.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Request, Vec<Bytes>), Malformed> {
        let (request, request_len) = decode_leading_value(bytes, "a request")?;
        let (mut rest, mut commands) = (&bytes[request_len..], Vec::new());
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
            Request::Hello(None)
            | Request::Remove { .. }
            | Request::Repair(_)
            | Request::StoredTypes
            | Request::PrepareLevel { .. }
            | Request::FinishUpgrade { .. } => {}
        }
        match rest.len() {
            0 => Ok((request, commands)),
            trailing_bytes => {
                Err(Malformed(format!("a request with {trailing_bytes} trailing bytes")))
            }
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

impl From<Hello> for BinaryHello {
    fn from(hello: Hello) -> BinaryHello {
        let Hello { identity, state, known_nodes, peers, protocol, version } = hello;
        let (cluster, proposed_cluster) = match state {
            NodeState::Formed { cluster } => (Some(cluster), None),
            NodeState::Fresh { proposed_cluster } => (None, proposed_cluster),
        };
        BinaryHello { identity, cluster, proposed_cluster, known_nodes, peers, protocol, version }
    }
}

impl BinaryHello {
    /// Converts back to a `Hello`. Fails if the `Hello` exceeds the size limits.
    pub(super) fn into_hello(self) -> Result<Hello, String> {
        let BinaryHello {
            identity,
            cluster,
            proposed_cluster,
            known_nodes,
            peers,
            protocol,
            version,
        } = self;
        let state = cluster
            .map_or(NodeState::Fresh { proposed_cluster }, |cluster| NodeState::Formed { cluster });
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
