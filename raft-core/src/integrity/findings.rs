//! The files that a running node needs, which of them are damaged, and which work on them fails.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use crate::types::LogPosition;
use crate::values::lock;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileId {
    Segment(u64),
    Snapshot(LogPosition),
    Pack(u32),
}

/// The segment that is being written.
#[derive(Clone, Copy, Default)]
pub(crate) struct LogEnd {
    pub sequence: u64,
    pub synced_bytes: u64,
    pub inode: Option<u64>,
}

/// Shared by the storage, the scrubber and the replica.
#[derive(Clone, Default)]
pub struct Findings(Arc<Shared>);

#[derive(Default)]
struct Shared {
    has_any: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Segments and snapshots. The value store knows the packs.
    files: Vec<FileId>,
    /// For each of `files`: the salt of the segment, or the digest of the snapshot.
    fingerprints: Vec<u64>,
    /// Those of `files` that were removed to free their values.
    retired: Vec<FileId>,
    log_end: LogEnd,
    damaged: BTreeMap<FileId, String>,
    report: DamageReport,
}

/// What has been found since the start.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DamageReport {
    /// How often the scrubber has read everything.
    pub passes: u64,
    /// How often damage was found.
    pub found: u64,
    /// The first damage, and what was done about it.
    pub first: Option<String>,
    /// The latest damage, and what was done about it.
    pub latest: Option<String>,
    /// The damage in segments and snapshots that are still needed.
    pub unhealed: Vec<String>,
    /// The background tasks whose last attempt has failed: how often in a row, and why.
    pub failing: BTreeMap<&'static str, (u64, String)>,
}

impl Findings {
    /// The counts and texts for an operator.
    pub fn report(&self) -> DamageReport {
        let state = self.state();
        DamageReport { unhealed: state.damaged.values().cloned().collect(), ..state.report.clone() }
    }

    /// Whether a needed segment or snapshot is damaged.
    pub fn has_any(&self) -> bool {
        self.0.has_any.load(Ordering::Relaxed)
    }

    /// Logs and counts damage, with what is done about it.
    pub fn note(&self, what: String) {
        log::warn!("{what}");
        let report = &mut self.state().report;
        report.first.get_or_insert_with(|| what.clone());
        (report.found, report.latest) = (report.found + 1, Some(what));
    }

    /// Records how an attempt of a background task has ended, and logs a failure. `task` completes
    /// the sentence "The node cannot ...".
    pub fn note_attempt(&self, task: &'static str, failure: Option<String>) {
        let failing = &mut self.state().report.failing;
        let (count, last) = failing.remove(task).unwrap_or_default();
        if let Some(why) = failure {
            let level = if why == last { log::Level::Debug } else { log::Level::Warn };
            log::log!(level, "cannot {task}, trying again later: {why}");
            failing.insert(task, (count + 1, why));
        }
    }

    /// Takes over what was found while the directory was only being read.
    pub(crate) fn begin_with(&self, report: DamageReport) {
        self.state().report = report;
    }

    pub(crate) fn has(&self, file: FileId) -> bool {
        self.has_any() && self.state().damaged.contains_key(&file)
    }

    /// Reports a file, unless it has been given up meanwhile.
    pub(crate) fn add(&self, file: FileId, what: &str) {
        let mut state = self.state();
        if state.files.contains(&file) && !state.retired.contains(&file) {
            state.damaged.insert(file, what.to_owned());
            self.0.has_any.store(true, Ordering::Relaxed);
            drop(state);
            self.note(format!("{what}; a new snapshot takes its place"));
        }
    }

    pub(crate) fn set_files(
        &self,
        files: impl Iterator<Item = (FileId, u64)> + Clone,
        log_end: LogEnd,
    ) {
        let state = &mut *self.state();
        state.log_end = log_end;
        if !files.clone().eq(state.files.iter().copied().zip(state.fingerprints.iter().copied())) {
            (state.files, state.fingerprints) = files.unzip();
            state.retired.retain(|file| state.files.contains(file));
            state.damaged.retain(|file, _| state.files.contains(file));
            if state.damaged.is_empty() && self.0.has_any.swap(false, Ordering::Relaxed) {
                log::info!("healed: no damaged file is needed any more");
            }
        }
    }

    pub(crate) fn retire(&self, file: FileId) {
        let retired = &mut self.state().retired;
        retired.extend((!retired.contains(&file)).then_some(file));
    }

    pub(crate) fn files(&self) -> Vec<FileId> {
        self.state().files.clone()
    }

    pub(crate) fn fingerprint(&self, file: FileId) -> Option<u64> {
        let state = self.state();
        state.files.iter().position(|it| *it == file).map(|at| state.fingerprints[at])
    }

    pub(crate) fn is_worth_reading(&self, file: FileId) -> bool {
        matches!(file, FileId::Pack(_)) || !self.has(file) && self.state().files.contains(&file)
    }

    /// How much of a segment must be readable. A closed one is read up to its close record.
    pub(crate) fn synced_bytes(&self, segment: u64) -> u64 {
        let end = self.log_end();
        if segment == end.sequence { end.synced_bytes } else { u64::MAX }
    }

    pub(crate) fn log_end(&self) -> LogEnd {
        self.state().log_end
    }

    pub(crate) fn note_pass(&self) {
        self.state().report.passes += 1;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0.state)
    }
}
