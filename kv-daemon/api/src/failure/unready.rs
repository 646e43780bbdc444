//! Why a node does not know enough to answer.

use std::fmt;

use carp::ClusterName;

use super::{Denial, Reason};

/// What a node lacks. `Display` says what it waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unready {
    /// The store of its cluster.
    Store(Box<Reason>),
    /// The rise of its store to the floor, or the part of its log that holds it.
    Floor,
    /// The file of tokens that the voters have.
    Tokens,
    /// The answers of the voters, whether they have such a file.
    TokensOfVoters,
    /// The newest rights of its own cluster.
    RightsOfCluster,
    /// The rights of the other clusters.
    RightsOfStore,
    /// The shard map in which its cluster has this name.
    Map(ClusterName),
    /// The map that gives its id to this member, which has its own from a file.
    MemberIds(ClusterName),
    /// The newest map, which may show that this member was replaced while it was down.
    NewestMap(ClusterName),
    /// The place of this member: it is restored, emptied, replaced or forgotten.
    NotTheMember(ClusterName),
}

impl Unready {
    /// What other nodes and clients are told, who know fewer causes.
    pub fn nearest_reason(self) -> Reason {
        match self {
            Unready::Store(reason) => *reason,
            Unready::Floor => Reason::Restoring,
            Unready::Map(cluster)
            | Unready::MemberIds(cluster)
            | Unready::NewestMap(cluster)
            | Unready::NotTheMember(cluster) => Reason::MapMissing { cluster },
            Unready::RightsOfStore => Denial::Awaited.into(),
            Unready::Tokens | Unready::TokensOfVoters | Unready::RightsOfCluster => {
                Reason::NoLeader
            }
        }
    }
}

impl From<Unready> for Reason {
    fn from(unready: Unready) -> Reason {
        match unready {
            Unready::Store(_) | Unready::RightsOfStore => unready.nearest_reason(),
            unready => Reason::Unready(unready),
        }
    }
}

impl fmt::Display for Unready {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unready::Store(_) => f.write_str("this node does not have the store of its cluster"),
            Unready::Floor => f.write_str("this node has not applied the entry that raises its cluster to a level that serves"),
            Unready::Tokens => f.write_str(
                "the cluster requires tokens, and this node has neither --auth-file nor --allow-no-tokens",
            ),
            Unready::TokensOfVoters => {
                f.write_str("this node waits for the other members, to learn whether they require tokens")
            }
            Unready::RightsOfCluster => {
                f.write_str("this node waits for the other members, to learn the current rights")
            }
            Unready::RightsOfStore => f.write_str(Denial::Awaited.to_string().trim_end_matches('.')),
            Unready::Map(name) => write!(f, "this cluster waits for its shard map as {name}"),
            Unready::MemberIds(name) => write!(f, "{name} has its shard map from a file, and waits until all clusters in that have it too; kv carp check names them"),
            Unready::NewestMap(name) => write!(f, "this node asks the other clusters whether it still belongs to {name}"),
            Unready::NotTheMember(name) => write!(
                f,
                "this cluster is not the member {name} of its store, so it serves no keys. If it is to take that place, \
                 run kv carp attach {name}=URL at any cluster that will be a member, and name every other restored cluster in the same command. Otherwise \
                 stop it; kv debug keys gets the keys out of a data directory"
            ),
        }
    }
}
