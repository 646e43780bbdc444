//! How an application keeps within a quota and small disks, in the runs that have them.

use bytes::Bytes;
use raft_core::internal::DiskReport;
use raft_core::types::Time;

use super::App;

/// The limits of one process, for its own state.
pub trait Limiter<A: App> {
    /// Called regularly on every node.
    fn observe(&mut self, now: Time);
    /// Whether a follower tells the leader about its disk.
    fn concerns_leader(&self, disk: &DiskReport) -> bool;
    /// Adapts the maintenance commands of a leader to the limits.
    fn adapt_maintenance(&self, commands: &mut Vec<Bytes>, disks: &[DiskReport]);
    /// The answer to a write that the quota does not allow.
    fn refusal(&self, request: &A::Request) -> Option<A::Answer>;
    /// Whether the quota allows a command of a leader's task.
    fn allows_command(&self, command: &Bytes) -> bool;
    /// A key that an operator deletes to make room.
    fn key_to_delete(&self) -> Option<u16>;
}
