//! The settings of a member: how it finds its cluster, and the check that they are valid.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::bootstrap::address::canonical_address;
use crate::bootstrap::{ADDRESS_BYTES_MAX, OptionNames, PeerSpec, default_formation_delay};
use crate::cluster::Settings;
use crate::membership::MEMBERS_MAX;
use crate::node::{NodeOptions, OpenError};

/// The settings of [`Node::open_member`](crate::node::Node::open_member). Begin with
/// [`form`](MemberOptions::form) or [`join`](MemberOptions::join); the other fields have defaults.
#[derive(Clone, Debug)]
pub struct MemberOptions {
    /// How a node with a new directory finds its cluster. A node that has data takes the members
    /// from its log, and uses these addresses only to look for members whose address has changed.
    pub discovery: Discovery,
    /// A human-readable name, used in logs and in the membership: 1 to 63 bytes, different for each
    /// member, and the same at each start. Default: the node's id.
    ///
    /// The name also identifies a node that has lost its disk and restarts at a *different*
    /// address. Such a node has a new id, but the cluster still lists the old id under the same
    /// name. The new id replaces the old one once the old one has been silent for 30 seconds.
    pub name: Option<String>,
    /// How long a node with a new directory tries to form or join a cluster. Default 60 s.
    /// [`Duration::MAX`] means no limit.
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
    /// Like `Join`, but the node becomes a read replica, which is never promoted to a voter. It has all
    /// data, and accepts reads and commands like any member, but a commit never waits for it.
    JoinAsReadReplica(Vec<String>),
}

impl MemberOptions {
    /// Options for a founding member of a cluster. Give every founding member the same list: the
    /// addresses of all of them. If the list lacks the node's own address, that address is added
    /// automatically. The cluster forms once all founding members are running; after that, a
    /// majority is enough. A list with only the node's own address forms a cluster of one, which
    /// others can join.
    ///
    /// After other nodes have joined a cluster of one, add their addresses to the first node's
    /// list. This matters if the first node loses its disk while the others are down. Without their
    /// addresses the first node cannot learn that it had a cluster, and would form a new, empty
    /// one, which is [fenced](crate::cluster::Standing::Fenced) when they return.
    pub fn form(members: impl IntoIterator<Item = impl AsRef<str>>) -> MemberOptions {
        MemberOptions::new(Discovery::Form(to_strings(members)))
    }

    /// Options for a node that joins a running cluster. Pass the addresses of one or more members.
    /// The node gets all data, and then becomes a voter. Exception: a cluster with a single voter
    /// waits until two new nodes have caught up and promotes both together, because a cluster of
    /// two voters stops when either fails.
    pub fn join(members: impl IntoIterator<Item = impl AsRef<str>>) -> MemberOptions {
        MemberOptions::new(Discovery::Join(to_strings(members)))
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

    pub(super) fn to_settings(&self, own_address: &str) -> Result<Settings, OpenError> {
        let others = self.validated_peers(own_address)?;
        let (peers, join) = match self.discovery {
            Discovery::Form(_) => (others, Vec::new()),
            Discovery::Join(_) | Discovery::JoinAsReadReplica(_) => (Vec::new(), others),
        };
        let default_delay = default_formation_delay(self.node.config.election_timeout_min);
        Ok(Settings {
            peers,
            join,
            wants_to_vote: !matches!(self.discovery, Discovery::JoinAsReadReplica(_)),
            formation_delay: self.form_after.unwrap_or(default_delay),
            call_interval: Duration::from_millis(200),
            option_names: OptionNames::MEMBER_OPTIONS,
            ..Settings::default()
        })
    }

    /// Validates the configured addresses, and returns all except this node's `own_address`.
    fn validated_peers(&self, own_address: &str) -> Result<Vec<PeerSpec>, OpenError> {
        let (Discovery::Form(addresses)
        | Discovery::Join(addresses)
        | Discovery::JoinAsReadReplica(addresses)) = &self.discovery;
        if !(1..=MEMBERS_MAX).contains(&addresses.len()) {
            return Err(OpenError::Config(format!(
                "list 1 to {MEMBERS_MAX} member addresses, not {}",
                addresses.len()
            )));
        }
        let parse = |address: &str| match address.len() <= ADDRESS_BYTES_MAX {
            true => address.parse::<PeerSpec>().map_err(OpenError::Config),
            false => Err(OpenError::Config(format!(
                "an address must have at most {ADDRESS_BYTES_MAX} bytes"
            ))),
        };
        parse(own_address)?;
        let mut peers =
            addresses.iter().map(|address| parse(address)).collect::<Result<Vec<_>, _>>()?;
        let distinct_addresses: BTreeSet<String> =
            peers.iter().map(|peer| canonical_address(&peer.address)).collect();
        if distinct_addresses.len() < peers.len() {
            return Err(OpenError::Config(format!(
                "{addresses:?} lists an address twice; members on one machine need different ports"
            )));
        }
        peers.retain(|peer| canonical_address(&peer.address) != canonical_address(own_address));
        if peers.is_empty() && !matches!(self.discovery, Discovery::Form(_)) {
            return Err(OpenError::Config(format!(
                "{own_address} cannot join itself: give the address of another member"
            )));
        }
        Ok(peers)
    }
}

fn to_strings(addresses: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<String> {
    addresses.into_iter().map(|address| address.as_ref().to_owned()).collect()
}
