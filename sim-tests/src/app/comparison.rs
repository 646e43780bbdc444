//! How an application compares its replicas.

use bytes::Bytes;
use raft_core::membership::Membership;
use raft_core::types::NodeId;

use super::App;

pub trait Comparer<A: App> {
    /// Changes the state behind the back of the log. Equal variants leave equal states equal.
    fn alter(&self, state: &A::State, variant: u8);
    /// The command that makes every replica take a fingerprint, if the level allows it.
    fn command(&self, state: &A::State) -> Option<Bytes>;
    /// The result of the last such command.
    fn fingerprint(&self, state: &A::State) -> Option<Bytes>;
    /// Whether a node gives way to the fingerprints with which its peers have answered.
    fn is_outvoted(
        &self,
        own: (NodeId, &Bytes),
        members: &Membership,
        answers: &[(NodeId, Bytes)],
    ) -> bool;
}
