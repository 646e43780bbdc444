//! Which directories of a stopped cluster a recovery takes its data from. The order in which they are
//! named does not matter.

use std::fmt;

use super::recover::{RecoverError, StoppedNode};
use super::remains::Remains;
use crate::integrity::{Acknowledged, SoleVoter, Verdict};
use crate::state_machine::StateMachine;
use crate::storage::{salvage, trust};
use crate::types::{LogPosition, NodeId};
use crate::values::ValueId;

/// The directories, each with the reason to leave it out.
pub struct Sources<'a>(Vec<(&'a StoppedNode, Option<Exclusion>)>);

/// Why the entries and snapshots of a directory are used only on request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exclusion {
    /// Its node has marked it.
    Marked,
    /// Its node is the only voter, but another directory knows that it has acknowledged more.
    Outgrown,
}

/// What a directory would tell its peers, if its node ran.
struct Testimony {
    table: Acknowledged,
    log: (LogPosition, Vec<NodeId>),
    sole_voter: Option<SoleVoter>,
}

impl<'a> Sources<'a> {
    /// Reads the directories. Fails if it cannot tell which of two is right.
    pub fn of(nodes: impl IntoIterator<Item = &'a StoppedNode>) -> Result<Self, RecoverError> {
        let (mut sources, mut witnesses) = (Vec::new(), Vec::new());
        for node in nodes {
            match trust::check(&*node.disk) {
                Ok(()) => witnesses.push((sources.len(), node)),
                Err(error) if error.is_damage() => {}
                Err(error) => return Err(error.into()),
            }
            sources.push((node, Some(Exclusion::Marked)));
        }
        if let [(number, _)] = witnesses[..] {
            sources[number].1 = None;
            return Ok(Sources(sources));
        }
        let testimonies = witnesses.iter().map(|(_, node)| Testimony::of(node));
        let testimonies = testimonies.collect::<Result<Vec<_>, _>>()?;
        for ((number, node), own) in witnesses.into_iter().zip(&testimonies) {
            let judge = |it: &Testimony| {
                Some(own.sole_voter.as_ref()?.judge(&it.table, Some(&it.log), false))
            };
            sources[number].1 = match testimonies.iter().filter_map(judge).max() {
                Some(Verdict::Outgrown) => Some(Exclusion::Outgrown),
                Some(Verdict::Doubtful) => {
                    return Err(node.conflict("has itself as the only voter"));
                }
                Some(Verdict::Consistent) | None => None,
            };
        }
        Ok(Sources(sources))
    }

    /// One for each directory, in the order in which they were named.
    pub fn exclusions(&self) -> Vec<Option<Exclusion>> {
        self.0.iter().map(|(_, exclusion)| *exclusion).collect()
    }

    /// What the trusted directories hold, or the others if none is trusted. With `fills_gaps`, the others
    /// supply what the trusted ones lack.
    pub fn remains(&self, fills_gaps: bool) -> Result<Remains<'a>, RecoverError> {
        let uses_all = fills_gaps || self.0.iter().all(|(_, exclusion)| exclusion.is_some());
        let mut nodes = Vec::from_iter(self.0.iter().map(|(node, it)| (*node, it.is_none())));
        nodes.retain(|(_, is_trusted)| *is_trusted || uses_all);
        nodes.sort_by_key(|(node, is_trusted)| {
            (!is_trusted, node.meta().node_id, node.disk.display_path(""))
        });
        Remains::read(nodes)
    }

    /// Replaces the damaged values of a restored state from the packs and logs of all directories. A
    /// value is known by its hash, so it needs no trust. Returns those that have no good copy.
    pub fn replace_damaged_values(&self, state: &impl StateMachine) -> Vec<ValueId> {
        let Some(store) = state.value_store() else { return Vec::new() };
        let mut lacking = state.snapshot().value_ids();
        for (node, _) in &self.0 {
            lacking.retain(|id| store.read_once(*id).is_err());
            let packs = node.source();
            store.add(lacking.iter().filter_map(|id| packs.value(*id)));
            salvage::supply_values(&*node.disk, node.owner(), store);
        }
        lacking.retain(|id| store.read_once(*id).is_err());
        lacking
    }
}

impl Testimony {
    fn of(node: &StoppedNode) -> Result<Testimony, RecoverError> {
        let (id, remains) = (node.meta().node_id, Remains::read(vec![(node, true)])?);
        let table = trust::load_acknowledged(&*node.disk).ok().flatten().unwrap_or_default();
        let (voters, since, last) = remains.voters().unwrap_or_default();
        // Damage may hide newer voters.
        let is_sole = voters == [id] && last == remains.summary().last_entry;
        let sole_voter = is_sole.then(|| SoleVoter { id, since, acknowledged: table.of(id) });
        Ok(Testimony { table, log: (last, voters), sole_voter })
    }
}

impl fmt::Display for Exclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Exclusion::Marked => "is marked as DISTRUSTED",
            Exclusion::Outgrown => "is distrusted as an old copy from before other voters joined",
        })
    }
}
