//! What the texts for operators call the settings of a node: flags in kv-daemon, and fields of
//! [`MemberOptions`](crate::node::MemberOptions) in a program that embeds the library.

use super::Identity;

/// The names of settings and remedies in texts for operators.
#[derive(Clone, Copy, Debug)]
pub struct Wording {
    /// The list of the nodes that form a cluster.
    pub(super) peers: &'static str,
    /// The list of the members that a node asks to add it.
    pub(super) join: &'static str,
    /// The name of a node.
    pub(super) name: &'static str,
    /// How a cluster is recovered that has lost its majority.
    pub(super) recover: &'static str,
    /// How to add a node to the cluster that has a member at this address.
    pub(super) add: fn(&Identity, &str) -> String,
}

impl Wording {
    /// The flags and commands of kv-daemon.
    pub const FLAGS: Wording = Wording {
        peers: "--peers",
        join: "--join",
        name: "--id",
        recover: "kv recover",
        add: |node, member| {
            format!(
                "run `kv member add {} {}`, or start it with --join {member} instead of --peers",
                node.name, node.address
            )
        },
    };

    /// The options of [`Node::open_member`](crate::node::Node::open_member).
    pub const OPTIONS: Wording = Wording {
        peers: "MemberOptions::form",
        join: "MemberOptions::join",
        name: "MemberOptions::name",
        recover: "node::create_recovered",
        add: |_, member| {
            format!(
                "start it with MemberOptions::join([{member:?}]) instead of MemberOptions::form"
            )
        },
    };
}
