//! Keeps a node within its disk, and gives a full disk a way out.
//!
//! Only a snapshot frees space, and it needs space first. So a disk counts as *full* while there is
//! still room for one. A node with a full disk accepts only the commands that make its state
//! smaller ([`SpacePriority`]), and takes a snapshot as soon as that pays.
//!
//! Two kinds of files hold room that other programs cannot take, and are given up when it is needed:
//! the *fallback* (the older snapshot, and the log up to the newer one), and the *reserve*, a file of
//! zeroes.
//!
//! A disk may also refuse new files while it has free space. The current segment is then the only room
//! that the log has, and a part of it is kept for votes and restarts.
//!
//! [`DiskUsage`] has the arithmetic. The log writer measures and manages the files
//! (`log_writer/space.rs`), the replica admits entries and starts snapshots (`replica/space.rs`),
//! and they tell each other through a [`SpaceGauge`]. None of this happens on a disk that does not
//! report its free space.

pub(crate) mod shortage;
mod usage;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use self::shortage::Shortage;
pub use self::usage::DiskUsage;
pub(crate) use self::usage::{Demand, FileSizes, PAGE_BYTES, lowest_priority};
use crate::state_machine::SpacePriority;
use crate::types::{NodeId, Time};

/// A member that has not repeated its report for this long has no more need.
const REPORT_LIFETIME: Duration = Duration::from_secs(2);

/// What a node knows about its own disk, and about those of other members. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct SpaceGauge(Arc<Mutex<Readings>>);

#[derive(Debug, Default)]
pub(crate) struct Readings {
    /// Set by the log writer.
    pub(crate) usage: Option<DiskUsage>,
    /// Set by the log writer, even if the disk does not report its free space.
    pub(crate) shortage: Option<Shortage>,
    /// Set by the replica.
    pub(crate) demand: Option<Demand>,
    members: BTreeMap<NodeId, (Time, DiskReport)>,
}

/// What a member whose disk is short tells the leader, several times a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DiskReport {
    /// The member's own files and the free space together.
    pub capacity_bytes: u64,
    /// The largest snapshot that the member can store, and then go on with, if it names no values.
    pub snapshot_bytes_max: u64,
    /// The member has no room for commands of a lower priority.
    pub priority_min: SpacePriority,
    /// Whether the member has no room for the entries that it lacks.
    pub needs_snapshot: bool,
}

impl DiskReport {
    /// Whether the member cannot go on before the state has become smaller.
    pub fn is_full(&self) -> bool {
        self.priority_min != SpacePriority::Ordinary || self.needs_snapshot
    }
}

impl SpaceGauge {
    /// Where the space of this node's disk goes; `None` if the disk does not tell.
    pub fn usage(&self) -> Option<DiskUsage> {
        self.lock().usage
    }

    /// Notes the report of another member.
    pub fn record_report(&self, now: Time, member: NodeId, report: DiskReport) {
        let members = &mut self.lock().members;
        members.retain(|_, (at, _)| now < *at + REPORT_LIFETIME);
        members.insert(member, (now, report));
    }

    /// The report of this node, and the recent ones of others.
    pub fn reports(&self, now: Time) -> Vec<DiskReport> {
        let readings = self.lock();
        let others = readings.member_reports(now).map(|(_, report)| report);
        readings.usage.iter().map(DiskUsage::report).chain(others).collect()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Readings> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Readings {
    pub(crate) fn member_reports(&self, now: Time) -> impl Iterator<Item = (NodeId, DiskReport)> {
        let recent = self.members.iter().filter(move |(_, (at, _))| now < *at + REPORT_LIFETIME);
        recent.map(|(member, (_, report))| (*member, *report))
    }
}
