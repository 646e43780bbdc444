//! Tracks the addresses of the other nodes. The membership lists them, but it can be out of date:
//! this node might lag behind, or another node might have moved.
//!
//! So a node that does not hear from its peers *calls* them: it sends a hello request with its own
//! identity and address. The leader calls members that are silent, and a node without a leader
//! calls every address it knows. This has three effects:
//! - a node learns the address of a leader or candidate that its membership does not list yet;
//! - a node that has moved is found, and the leader records its new address;
//! - a node that has lost its disk learns that it was a member, and so forms no new cluster.

use std::collections::BTreeMap;
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use super::protocol::Caller;
use super::{MEMBER_CHANGE_TIMEOUT, MemberNode};
use crate::bootstrap::NodeState;
use crate::consensus::event::MembershipChange;
use crate::membership::{MEMBERS_MAX, Member, Membership};
use crate::node::{Handle, NodeStatus, lock};
use crate::state_machine::StateMachine;
use crate::transport::MemberTransport;
use crate::types::{ClusterId, NodeId};

/// The pause between two rounds of calls. A node that has lost its disk may form a new cluster if
/// nobody calls it within [`default_formation_delay`](crate::bootstrap::default_formation_delay).
/// So the pause must be shorter than that delay, and a slow call must not hold up the next round.
const CALL_INTERVAL: Duration = Duration::from_millis(200);
/// The limit on calls in progress to one address. Each call has a thread.
const CALLS_PER_ADDRESS_MAX: usize = 32;
/// How many addresses are remembered. The limit exceeds the number of members, because the
/// addresses of removed members stay in the list.
const REPORTED_ADDRESSES_MAX: usize = 4 * MEMBERS_MAX;

/// The addresses that nodes have reported for themselves.
#[derive(Default)]
pub(super) struct ReportedAddresses {
    /// Ordered from oldest to newest.
    reports: Vec<ReportedAddress>,
    /// The most recent foreign cluster that mistook this node for one of its members.
    last_foreign_cluster: Option<ClusterId>,
}

struct ReportedAddress {
    id: NodeId,
    address: String,
    /// The address that the membership listed for node `id` at the time of the report. It tells
    /// whether the report is outdated. Say the node reported B while the membership listed A. As
    /// long as the membership lists A, we use B. Once the membership changes to C, we use C.
    listed_address: Option<String>,
}

impl ReportedAddresses {
    pub(super) fn address_of(&self, id: NodeId, membership: &Membership) -> Option<String> {
        let listed_address = membership.member(id).map(|member| &member.address);
        let is_current = |report: &&ReportedAddress| {
            report.id == id
                && (listed_address.is_none() || listed_address == report.listed_address.as_ref())
        };
        self.reports
            .iter()
            .find(is_current)
            .map(|report| &report.address)
            .or(listed_address)
            .cloned()
    }
}

impl<S: StateMachine, T: MemberTransport> MemberNode<S, T> {
    /// Records the address that node `id` has reported for itself.
    pub(super) fn record_address(&self, id: NodeId, address: String) {
        let status = self.node.get().map(Handle::status);
        let listed_address =
            status.and_then(|it| Some(it.core.membership.member(id)?.address.clone()));
        let reports = &mut lock(&self.reported_addresses).reports;
        reports.retain(|report| report.id != id);
        if REPORTED_ADDRESSES_MAX <= reports.len() {
            reports.remove(0);
        }
        reports.push(ReportedAddress { id, address, listed_address });
    }

    /// Warns, once, that another cluster expects one of its members at this node's address.
    pub(super) fn warn_about_foreign_caller(&self, caller: &Caller) {
        if lock(&self.reported_addresses).last_foreign_cluster.replace(caller.cluster)
            != Some(caller.cluster)
        {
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

/// The body of the thread named `member`. Makes a round of calls every [`CALL_INTERVAL`], until the
/// node has stopped or failed.
pub(super) fn run<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    node: &Handle<S>,
) {
    let events = node.events();
    let mut next_round_at = Instant::now();
    thread::scope(|scope| {
        let mut calls: Vec<(String, ScopedJoinHandle<'_, ()>)> = Vec::new();
        loop {
            let status = node.status();
            if status.is_stop_requested || status.failure.is_some() {
                return;
            }
            if next_round_at <= Instant::now() {
                let is_silent =
                    |id| member.election_timeout <= status.core.silent_for(id, node.now());
                if status.is_leader() {
                    propose_address_change(member, node, &status, is_silent);
                }
                calls.retain(|(_, thread)| !thread.is_finished());
                for (address, expects_member) in addresses_to_call(member, &status, is_silent) {
                    if calls.iter().filter(|(it, _)| *it == address).count() < CALLS_PER_ADDRESS_MAX
                    {
                        let (thread, called_address) = (thread::Builder::new(), address.clone());
                        let run_call =
                            move || call_address(member, &called_address, expects_member);
                        // If no thread can be started, the next round tries again.
                        let thread = thread.name("member".to_owned()).spawn_scoped(scope, run_call);
                        calls.extend(thread.map(|thread| (address, thread)));
                    }
                }
                next_round_at = Instant::now() + CALL_INTERVAL;
            }
            // Stopping the node sends an event, so this wait does not delay shutdown.
            events.recv_timeout(next_round_at.saturating_duration_since(Instant::now()));
        }
    });
}

/// The addresses to call. The flag is true for the address of a member, and false for an address
/// that is known only from the node's list of peers.
fn addresses_to_call<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    status: &NodeStatus,
    is_silent: impl Fn(NodeId) -> bool,
) -> BTreeMap<String, bool> {
    let (membership, leader) = (&status.core.membership, status.leader());
    let mut addresses = BTreeMap::new();
    if status.core.is_removed {
        return addresses;
    }
    if leader.is_none() {
        addresses.extend(member.peers.iter().map(|peer| (peer.address.clone(), false)));
    }
    let needs_call = |id: &NodeId| leader.is_none() || (status.is_leader() && is_silent(*id));
    let others = membership.members().map(|(id, _)| id).filter(|id| *id != member.me.node_id);
    let reported_addresses = lock(&member.reported_addresses);
    let to_call =
        others.filter(needs_call).filter_map(|id| reported_addresses.address_of(id, membership));
    addresses.extend(to_call.map(|address| (address, true)));
    addresses
}

/// Sends a hello request. If a node of our cluster answers, records the address it reports.
fn call_address<S: StateMachine, T: MemberTransport>(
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
    let moved_member =
        membership.members().filter(|(id, _)| !is_silent(*id)).find_map(|(id, listed_member)| {
            let address = match id == member.me.node_id {
                true => member.me.address.clone(),
                false => lock(&member.reported_addresses).address_of(id, membership)?,
            };
            (address != listed_member.address)
                .then(|| (id, Member { name: listed_member.name.clone(), address }))
        });
    if let Some((id, member)) = moved_member {
        let deadline = Some(Instant::now() + MEMBER_CHANGE_TIMEOUT);
        // Do not wait for the result, because that would delay the calls to other nodes. If the
        // change fails, the next round tries again.
        drop(node.change_membership(MembershipChange::Update { id, member }, deadline));
    }
}
