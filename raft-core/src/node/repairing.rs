//! Carries out a [`Repair`] on the thread that opens the directory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::clock::Clock;
use super::random_bits;
use crate::cluster::Settings;
use crate::repair::{Repair, Step};
use crate::storage::error::StorageError;
use crate::storage::meta::DataDir;
use crate::storage::{Storage, StorageOptions};
use crate::write::RecoveredState;

/// How soon a waiting repair notices that it should end.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How a damaged node reaches its peers.
pub trait RepairPeers {
    /// This node's address, and how it was started.
    fn address_and_settings(&self) -> (String, Settings);
    /// See [`Step::Ask`].
    fn ask(&mut self, address: &str, query: Bytes, timeout: Duration) -> Result<Bytes, String>;
    /// Called before each request and while the repair waits. Returns whether it may go on.
    fn on_progress(&mut self, repair: &mut Repair, is_waiting: bool) -> bool;
}

pub(super) struct NoPeers;

impl RepairPeers for NoPeers {
    fn address_and_settings(&self) -> (String, Settings) {
        Default::default()
    }

    fn ask(&mut self, _: &str, _: Bytes, _: Duration) -> Result<Bytes, String> {
        Err("this node has no way to ask".to_owned())
    }

    fn on_progress(&mut self, _: &mut Repair, _: bool) -> bool {
        false
    }
}

/// If the repair fails, the error is the damage.
pub(super) fn open_or_repair(
    dir: &DataDir,
    options: &StorageOptions,
    peers: &mut dyn RepairPeers,
) -> Result<(Storage, RecoveredState), StorageError> {
    let open = || Storage::open(Arc::clone(dir.disk()), dir.meta(), options.clone());
    let damage = match open() {
        Err(error) if error.is_damage() => error,
        result => return result,
    };
    let (clock, options) = (Clock::start(), StorageOptions { seed: random_bits(), ..*options });
    let mut repair =
        Repair::begin(dir, &damage, options, peers.address_and_settings(), clock.now())?;
    let why = loop {
        match repair.step(clock.now())? {
            Step::Ask(address, query, timeout) if peers.on_progress(&mut repair, false) => {
                repair.on_answer(peers.ask(&address, query, timeout))?;
            }
            Step::Wait(until) if peers.on_progress(&mut repair, true) => {
                std::thread::sleep(until.since(clock.now()).min(POLL_INTERVAL));
            }
            Step::Ask(..) | Step::Wait(_) => break repair.explain(),
            Step::Replace(why) => break why,
            Step::Repaired(what) => {
                drop(repair);
                return open().inspect(|(storage, _)| storage.snapshots().findings().note(what));
            }
        }
    };
    log::warn!("{why}");
    Err(damage)
}
