//! Messages to operators mention a node's settings by name, and the names depend on the program.
//! In kv-daemon they are flags. In a program that embeds the library they are the options of
//! [`MemberOptions`](crate::node::MemberOptions).

use super::Identity;
use crate::types::ClusterId;

/// The names of the settings and commands that messages to operators mention.
#[derive(Clone, Copy, Debug)]
pub struct OptionNames {
    /// The setting that lists the nodes that form a cluster.
    pub(super) peers: &'static str,
    /// The setting that lists the members that a new node contacts to join their cluster.
    pub(super) join: &'static str,
    /// The setting for a node's name.
    pub(super) name: &'static str,
    /// The command or function that recovers a cluster after the loss of its majority.
    pub(crate) recover_command: &'static str,
    /// Builds the instructions for adding a node, given that node and a member's address.
    pub(super) how_to_add: fn(&Identity, &str) -> String,
    /// Builds the advice for clusters that are each other's peers, given whether they list each other, and the one to
    /// keep with its address.
    pub(crate) how_to_merge: fn(bool, ClusterId, &str) -> String,
}

impl OptionNames {
    /// The flags and commands of kv-daemon.
    pub const FLAGS: OptionNames = OptionNames {
        peers: "--peers",
        join: "--join",
        name: "--id",
        recover_command: "kv recover",
        how_to_add: |node, member| how_to_add_with_kv(node, member, "http"),
        how_to_merge: |_, _, _| "GET /health says what to do".to_owned(),
    };

    /// The options of [`Node::open_member`](crate::node::Node::open_member).
    pub const MEMBER_OPTIONS: OptionNames = OptionNames {
        peers: "MemberOptions::form",
        join: "MemberOptions::join",
        name: "MemberOptions::name",
        recover_command: "Node::recover",
        how_to_add: |_, member| {
            format!(
                "start it with MemberOptions::join([{member:?}]) instead of MemberOptions::form"
            )
        },
        how_to_merge: |is_mutual, cluster, kept| {
            let consequence = match is_mutual {
                true => "A write to one is missing in the other. To make one cluster",
                false => {
                    "If that is intended, take it off the list. Otherwise, to make one cluster"
                }
            };
            format!(
                "{consequence}, keep the one whose state you need. If any will do, keep cluster {cluster} at {kept}. \
                 Stop the nodes of all other clusters, and move their directories away; they keep the commands that \
                 only they have. Then start them with MemberOptions::join([{kept:?}]) instead of MemberOptions::form"
            )
        },
    };
}

/// [`OptionNames::FLAGS`], for nodes whose clients use TLS.
pub const FLAGS_WITH_TLS: OptionNames = OptionNames {
    how_to_add: |node, member| how_to_add_with_kv(node, member, "https"),
    ..OptionNames::FLAGS
};

fn how_to_add_with_kv(
    Identity { name, address, .. }: &Identity,
    member: &str,
    scheme: &str,
) -> String {
    format!(
        "run `kv member add {name} {address} -s {scheme}://{member}`, or start it with --join {member} instead of --peers"
    )
}
