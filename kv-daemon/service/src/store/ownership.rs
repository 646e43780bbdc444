//! The commands in the log about sharding: which shard map this cluster follows, and which slots
//! other clusters no longer serve.
//!
//! The first byte distinguishes these commands from the transactions of [`crate::store::command`].
//! The rules for handing over slots (groups of keys) are in [`carp::Ownership`]; this file defines
//! the encoding.
//!
//! | set map: bytes | field |
//! |---|---|
//! | 1 | 2 |
//! | 1, n | length of this cluster's name, name |
//! | the rest | the `carp::ShardMap` as JSON |
//!
//! | complete handoffs: bytes | field |
//! |---|---|
//! | 1 | 3 |
//! | 2 | number of clusters |
//! | 1, n | for each cluster, ordered by name: length of the name, name |
//! | 8 | for each cluster: the epoch of its map |
//! | 8 | for each cluster: the epoch up to which it has handed over all slots that it lost |

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes};
use carp::ownership::MapProgress;
use carp::shard_map::{Epoch, MEMBERS_MAX};
use carp::{MemberId, Ownership};
use raft_core::state_machine::Malformed;

use crate::reader::Reader;

/// The first byte of [`ShardCommand::SetMap`].
pub(crate) const SET_MAP: u8 = 2;
/// The first byte of [`ShardCommand::CompleteHandoffs`].
pub(crate) const COMPLETE_HANDOFFS: u8 = 3;

/// A command about sharding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardCommand {
    /// Follow this shard map from now on.
    SetMap {
        /// The name of this cluster.
        cluster: MemberId,
        /// The `carp::ShardMap` as JSON.
        text: Bytes,
    },
    /// Start to serve the slots that their previous owners no longer serve.
    CompleteHandoffs {
        /// How far each other cluster has got with its handoffs, according to its latest report.
        reports: BTreeMap<MemberId, MapProgress>,
    },
}

/// Some of the keys belong to another cluster. Nothing was read or changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WrongCluster {
    /// The request has to be routed again with the current shard map: its keys belong to one other
    /// cluster, their handoff to this cluster is not complete, or it has a range of several clusters.
    Elsewhere,
    /// The keys belong to more than one cluster. Holds the keys, grouped by cluster.
    SeveralClusters(BTreeMap<MemberId, Vec<Bytes>>),
}

impl ShardCommand {
    /// Encodes the command for the log.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        match self {
            ShardCommand::SetMap { cluster, text } => {
                out.put_u8(SET_MAP);
                put_name(&mut out, cluster);
                out.put_slice(text);
            }
            ShardCommand::CompleteHandoffs { reports } => {
                out.put_u8(COMPLETE_HANDOFFS);
                out.put_u16_le(
                    u16::try_from(reports.len()).expect("the number of clusters fits into a u16"),
                );
                for (cluster, MapProgress { epoch, released_up_to }) in reports {
                    put_name(&mut out, cluster);
                    out.put_u64_le(epoch.0);
                    out.put_u64_le(released_up_to.0);
                }
            }
        }
        Bytes::from(out.into_boxed_slice())
    }

    /// Decodes what [`encode`](ShardCommand::encode) returned. The shard map itself is not checked.
    pub fn decode(bytes: &Bytes) -> Result<ShardCommand, Malformed> {
        let mut reader = Reader::new("sharding command", bytes);
        match reader.u8("kind")? {
            SET_MAP => {
                let cluster = read_name(&mut reader)?;
                Ok(ShardCommand::SetMap { cluster, text: reader.rest() })
            }
            COMPLETE_HANDOFFS => {
                let count = usize::from(reader.u16("number of clusters")?);
                if 2 * MEMBERS_MAX < count {
                    return Err(reader.malformed(format_args!("{count} clusters")));
                }
                let mut reports = BTreeMap::new();
                for _ in 0..count {
                    let cluster = read_name(&mut reader)?;
                    let epoch = Epoch(reader.u64("epoch")?);
                    let released_up_to = Epoch(reader.u64("released")?);
                    reports.insert(cluster, MapProgress { epoch, released_up_to });
                }
                reader.finish()?;
                Ok(ShardCommand::CompleteHandoffs { reports })
            }
            kind => Err(reader.malformed(format_args!("kind {kind}, 2 and 3 are known"))),
        }
    }
}

/// Checks that this cluster serves all of these keys.
pub(crate) fn check_ownership(ownership: &Ownership, keys: &[&[u8]]) -> Result<(), WrongCluster> {
    if keys.iter().all(|key| ownership.serves(key)) {
        return Ok(());
    }
    let mut owners: BTreeMap<MemberId, Vec<Bytes>> = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for key in keys.iter().filter(|key| seen.insert(**key)) {
        let owner = ownership.shard_map().route(key).member.id.clone();
        owners.entry(owner).or_default().push(Bytes::copy_from_slice(key));
    }
    Err(if owners.len() == 1 {
        WrongCluster::Elsewhere
    } else {
        WrongCluster::SeveralClusters(owners)
    })
}

fn put_name(out: &mut Vec<u8>, name: &MemberId) {
    // A name is 1 to 128 bytes long.
    out.put_u8(name.as_str().len() as u8);
    out.put_slice(name.as_str().as_bytes());
}

fn read_name(reader: &mut Reader<'_>) -> Result<MemberId, Malformed> {
    let len = usize::from(reader.u8("length of a name")?);
    let name = reader.bytes(len, "name")?;
    let name = std::str::from_utf8(&name).ok().and_then(MemberId::new);
    name.ok_or_else(|| reader.malformed("invalid name of a cluster"))
}
