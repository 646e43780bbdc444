//! Tracks the addresses of the other nodes. The membership lists them, but it can be out of date:
//! this node might lag behind, or another node might have moved.
//!
//! So a node that does not hear from its peers *calls* them: it sends a hello request with its own
//! identity and address. The leader calls members that are silent, and a node without a leader
//! calls every address it knows. This has three effects:
//! - a node learns the address of a leader or candidate that its membership does not list yet;
//! - a node that has moved is found, and the leader records its new address;
//! - a node that has lost its disk learns that a cluster expects it, and forms no new cluster.

use std::collections::BTreeMap;
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use super::protocol::Caller;
use super::{CHANGE_TIMEOUT, MemberNode};
use crate::bootstrap::NodeState;
use crate::consensus::event::MembershipChange;
use crate::membership::{MEMBERS_MAX, Member, Membership};
use crate::node::{Handle, NodeStatus, lock};
use crate::state_machine::StateMachine;
use crate::transport::MemberTransport;
use crate::types::{ClusterId, NodeId};

/// The pause between two calls to the same address. It has to be shorter than
/// [`listen_time`](crate::bootstrap::listen_time), or a node that has lost its disk could start
/// between two calls and form a new cluster. For the same reason, a call never waits for an earlier
/// call to finish.
const CALL_INTERVAL: Duration = Duration::from_millis(200);
/// The limit on calls in progress to one address. Each call has a thread.
const CALLS_PER_ADDRESS_MAX: usize = 32;
/// How many addresses are remembered. Removed members count too.
const REPORTED_ADDRESSES_MAX: usize = 4 * MEMBERS_MAX;

/// The addresses that nodes have reported for themselves.
#[derive(Default)]
pub(super) struct ReportedAddresses {
    /// Ordered from oldest to newest.
    nodes: Vec<ReportedAddress>,
    /// The most recent foreign cluster that mistook this node for one of its members.
    foreign: Option<ClusterId>,
}

struct ReportedAddress {
    id: NodeId,
    address: String,
    /// The address that the membership listed for this node when `address` was reported. If the
    /// membership lists another one now, that one is newer than the report and takes precedence.
    listed: Option<String>,
}

impl ReportedAddresses {
    pub(super) fn address_of(&self, id: NodeId, membership: &Membership) -> Option<String> {
        let listed = membership.member(id).map(|member| &member.address);
        let is_current = |report: &&ReportedAddress| {
            report.id == id && (listed.is_none() || listed == report.listed.as_ref())
        };
        self.nodes.iter().find(is_current).map(|report| &report.address).or(listed).cloned()
    }
}

impl<S: StateMachine, T: MemberTransport> MemberNode<S, T> {
    /// Records the address that node `id` has reported for itself.
    pub(super) fn record_address(&self, id: NodeId, address: String) {
        let status = self.node.get().map(Handle::status);
        let listed = status.and_then(|it| Some(it.core.membership.member(id)?.address.clone()));
        let nodes = &mut lock(&self.reported).nodes;
        nodes.retain(|report| report.id != id);
        if REPORTED_ADDRESSES_MAX <= nodes.len() {
            nodes.remove(0);
        }
        nodes.push(ReportedAddress { id, address, listed });
    }

    /// Warns, once, that another cluster expects one of its members at this node's address.
    pub(super) fn report_foreign_caller(&self, caller: &Caller) {
        if lock(&self.reported).foreign.replace(caller.cluster) != Some(caller.cluster) {
            log::warn!(
                "{} from another cluster ({}) expects a member at {}: if this node should be that \
                 member, start it with an empty data directory",
                caller.identity,
                caller.cluster,
                self.me.address
            );
        }
    }
}

/// The `member` thread: runs until the node has ended.
pub(super) fn run<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    node: &Handle<S>,
) {
    let events = node.events();
    let mut call_at = Instant::now();
    thread::scope(|scope| {
        let mut calls: Vec<(String, ScopedJoinHandle<'_, ()>)> = Vec::new();
        loop {
            let status = node.status();
            if status.stopped || status.failed.is_some() {
                return;
            }
            if call_at <= Instant::now() {
                let is_silent =
                    |id| member.election_timeout <= status.core.silent_for(id, node.now());
                if status.is_leader() {
                    propose_address_change(member, node, &status, is_silent);
                }
                calls.retain(|(_, thread)| !thread.is_finished());
                for (address, expects_member) in addresses_to_call(member, &status, is_silent) {
                    if calls.iter().filter(|(it, _)| *it == address).count() < CALLS_PER_ADDRESS_MAX
                    {
                        let (thread, called) = (thread::Builder::new(), address.clone());
                        let call = move || call(member, &called, expects_member);
                        // If no thread can be started, the next round tries again.
                        let thread = thread.name("member".to_owned()).spawn_scoped(scope, call);
                        calls.extend(thread.map(|thread| (address, thread)));
                    }
                }
                call_at = Instant::now() + CALL_INTERVAL;
            }
            // Stopping the node sends an event, so this wait does not delay shutdown.
            events.recv_timeout(call_at.saturating_duration_since(Instant::now()));
        }
    });
}

/// The addresses to call, and whether a member is expected at each.
fn addresses_to_call<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    status: &NodeStatus,
    is_silent: impl Fn(NodeId) -> bool,
) -> BTreeMap<String, bool> {
    let (membership, leader) = (&status.core.membership, status.leader());
    let mut addresses = BTreeMap::new();
    if status.core.removed {
        return addresses;
    }
    if leader.is_none() {
        addresses.extend(member.peers.iter().map(|peer| (peer.address.clone(), false)));
    }
    let needs_call = |id: &NodeId| leader.is_none() || (status.is_leader() && is_silent(*id));
    let others = membership.members().map(|(id, _)| id).filter(|id| *id != member.me.node_id);
    let reported = lock(&member.reported);
    let to_call = others.filter(needs_call).filter_map(|id| reported.address_of(id, membership));
    addresses.extend(to_call.map(|address| (address, true)));
    addresses
}

/// Sends a hello request. If a node of our cluster answers, records the address it reports.
fn call<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    address: &str,
    expects_member: bool,
) {
    let Ok(hello) = member.request_hello(address, expects_member) else { return };
    if member.cluster.get().is_some_and(|it| hello.state == NodeState::Formed { cluster: *it }) {
        member.record_address(hello.identity.node_id, hello.identity.address);
    }
}

/// On the leader: updates the membership if a responsive member has moved to a new address.
fn propose_address_change<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    node: &Handle<S>,
    status: &NodeStatus,
    is_silent: impl Fn(NodeId) -> bool,
) {
    let membership = &status.core.membership;
    let moved = membership.members().filter(|(id, _)| !is_silent(*id)).find_map(|(id, listed)| {
        let address = match id == member.me.node_id {
            true => member.me.address.clone(),
            false => lock(&member.reported).address_of(id, membership)?,
        };
        (address != listed.address).then(|| (id, Member { name: listed.name.clone(), address }))
    });
    if let Some((id, member)) = moved {
        let deadline = Some(Instant::now() + CHANGE_TIMEOUT);
        // Do not wait for the result, because that would delay the calls to other nodes. If the
        // change fails, the next round tries again.
        drop(node.change_membership(MembershipChange::Update { id, member }, deadline));
    }
}
