//! The names that messages to operators use for a node's settings: flags in kv-daemon, and fields
//! of [`MemberOptions`](crate::node::MemberOptions) in a program that embeds the library.

use super::Identity;

/// The names of settings and remedies in texts for operators.
#[derive(Clone, Copy, Debug)]
pub struct Wording {
    /// The setting that lists the nodes that form a cluster.
    pub(super) peers: &'static str,
    /// The setting that lists the members to contact in order to join.
    pub(super) join: &'static str,
    /// The setting for a node's name.
    pub(super) name: &'static str,
    /// The command or function that recovers a cluster after the loss of its majority.
    pub(super) recover: &'static str,
    /// Builds the instructions for adding a node, given that node and a member's address.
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
