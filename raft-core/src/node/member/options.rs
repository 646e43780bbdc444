//! The settings of a member: how it finds its cluster, and the check that they are valid.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::bootstrap::address::canonical;
use crate::bootstrap::{ADDRESS_BYTES_MAX, PeerSpec};
use crate::membership::MEMBERS_MAX;
use crate::node::{NodeOptions, OpenError};

/// The settings of [`Node::open_member`](crate::node::Node::open_member). Begin with
/// [`form`](MemberOptions::form) or [`join`](MemberOptions::join); the other fields have defaults.
#[derive(Clone, Debug)]
pub struct MemberOptions {
    /// How a node with a new directory finds its cluster. A node that has data takes the members
    /// from its log. It uses these addresses only to look for members that have moved.
    pub discovery: Discovery,
    /// A human-readable name, used in logs and in the membership: 1 to 63 bytes, different for each
    /// member, and the same at each start. Default: the node's id. If a node loses its disk and
    /// restarts at a *different* address, it replaces the member of the same name once that member
    /// has been silent for 30 seconds.
    pub name: Option<String>,
    /// How long a node with a new directory tries to form or join a cluster. Default 60 s.
    /// [`Duration::MAX`]: no limit.
    pub join_timeout: Duration,
    /// How long a node with a new directory waits before it agrees to form a cluster. The node
    /// might be a member that has lost its disk, so its old cluster needs time to contact it.
    /// Default: 700 ms plus two election timeouts, 1.5 s in total. Zero is for tests.
    pub form_after: Option<Duration>,
    /// Timeouts, limits and sizes.
    pub node: NodeOptions,
}

/// How a node with a new directory finds its cluster. Addresses are `host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Discovery {
    /// See [`MemberOptions::form`].
    Form(Vec<String>),
    /// See [`MemberOptions::join`].
    Join(Vec<String>),
    /// Like `Join`, but the node never votes or leads. It has all data, and serves reads and
    /// submissions like any member, but a commit never waits for it.
    JoinAsReader(Vec<String>),
}

impl MemberOptions {
    /// For the first members of a cluster. Give every node the same list: the addresses of all
    /// first members, including its own. The cluster forms once all of them are running; after
    /// that, a majority is enough. A list with only the node's own address forms a cluster of one,
    /// which others can join. If the list lacks the node's own address, that address is added
    /// automatically.
    ///
    /// After other nodes have joined a cluster of one, add their addresses to the first node's
    /// list. This matters if the first node loses its disk while the others are down. Without their
    /// addresses the first node cannot learn that it had a cluster, and would form a new, empty
    /// one.
    pub fn form(members: impl IntoIterator<Item = impl AsRef<str>>) -> MemberOptions {
        MemberOptions::new(Discovery::Form(owned(members)))
    }

    /// For a node that is added to a running cluster. Pass the addresses of one or more members.
    /// The node gets all data, and then becomes a voter. Exception: a cluster with a single voter
    /// waits until two new nodes have caught up and promotes both together, because a cluster of
    /// two voters stops when either fails.
    pub fn join(members: impl IntoIterator<Item = impl AsRef<str>>) -> MemberOptions {
        MemberOptions::new(Discovery::Join(owned(members)))
    }

    /// The default options, with the given `discovery`.
    pub fn new(discovery: Discovery) -> MemberOptions {
        MemberOptions {
            discovery,
            name: None,
            join_timeout: Duration::from_secs(60),
            form_after: None,
            node: NodeOptions::default(),
        }
    }

    /// Validates the configured addresses, and returns all except `own`, this node's address.
    pub(super) fn peers(&self, own: &str) -> Result<Vec<PeerSpec>, OpenError> {
        let (Discovery::Form(all) | Discovery::Join(all) | Discovery::JoinAsReader(all)) =
            &self.discovery;
        if !(1..=MEMBERS_MAX).contains(&all.len()) {
            return Err(OpenError::Config(format!(
                "list 1 to {MEMBERS_MAX} member addresses, not {}",
                all.len()
            )));
        }
        let parse = |address: &str| match address.len() <= ADDRESS_BYTES_MAX {
            true => address.parse::<PeerSpec>().map_err(OpenError::Config),
            false => Err(OpenError::Config(format!(
                "an address must have at most {ADDRESS_BYTES_MAX} bytes"
            ))),
        };
        parse(own)?;
        let mut peers = all.iter().map(|address| parse(address)).collect::<Result<Vec<_>, _>>()?;
        let distinct: BTreeSet<String> =
            peers.iter().map(|peer| canonical(&peer.address)).collect();
        if distinct.len() < peers.len() {
            return Err(OpenError::Config(format!(
                "{all:?} lists an address twice; members on one machine need different ports"
            )));
        }
        peers.retain(|peer| canonical(&peer.address) != canonical(own));
        if peers.is_empty() && !matches!(self.discovery, Discovery::Form(_)) {
            return Err(OpenError::Config(format!(
                "{own} cannot join itself: give the address of another member"
            )));
        }
        Ok(peers)
    }
}

fn owned(addresses: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<String> {
    addresses.into_iter().map(|address| address.as_ref().to_owned()).collect()
}
