//! Proposes large commands in chunks. `kv_service::upload` has the rules.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_service::request::Reason;
use kv_service::store::command::Reply;
use kv_service::store::files::Layout;
use kv_service::upload::{ENTRIES_IN_FLIGHT, Pace, Proposal};
use raft_core::consensus::event::ProposalRefusal;
use raft_core::node::random_bits;
use raft_core::proposals::Outcome;
use tokio::sync::Semaphore;

use super::RunningRaft;

/// After this long, the chunks of a failed upload are left to the leader's upkeep.
pub const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// What all uploads at a leader share.
pub(super) struct Uploads {
    turns: Semaphore,
    pace: Mutex<Pace>,
}

impl Uploads {
    pub fn new() -> Uploads {
        Uploads { turns: Semaphore::new(ENTRIES_IN_FLIGHT), pace: Mutex::default() }
    }

    fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Cleans up after a proposal, also if its client goes away.
struct OpenProposal<'a>(Proposal, &'a RunningRaft);

impl RunningRaft {
    /// Proposes a command that is large or orders values. After an error it was not applied.
    pub async fn propose_in_chunks(
        &self,
        command: Bytes,
        orders_values: bool,
        deadline: Instant,
    ) -> Result<Outcome<Reply>, Reason> {
        let store = self.store.clone();
        let prepare = move || Proposal::new(&command, &store.view(), random_bits());
        let proposal =
            if orders_values { self.reader.for_sorting().run(prepare).await } else { prepare() };
        let OpenProposal(proposal, _) = &mut OpenProposal(proposal?, self);
        loop {
            let outcome = match proposal.is_staging() {
                true => self.stage_in_turn(proposal, deadline).await,
                false => self.handle.propose(proposal.next_entry(0), Some(deadline)).await,
            };
            if let Some(outcome) = proposal.on_outcome(outcome) {
                return Ok(outcome);
            }
        }
    }

    async fn stage_in_turn(&self, proposal: &mut Proposal, deadline: Instant) -> Outcome<Reply> {
        let turn = tokio::time::timeout_at(deadline.into(), self.uploads.turns.acquire()).await;
        let Ok(_turn) = turn else { return Outcome::Refused(ProposalRefusal::Deadline) };
        let chunk_bytes = Layout::STANDARD.chunk_bytes;
        let chunks_max = self.uploads.pace().chunks_per_entry(&self.store);
        let entry = proposal.next_entry(chunks_max * chunk_bytes);
        let (chunk_count, proposed_at) = (entry.len() / chunk_bytes, Instant::now());
        let outcome = self.handle.propose(entry, Some(deadline)).await;
        self.uploads.pace().record_commit(chunk_count, proposed_at.elapsed());
        outcome
    }
}

impl Drop for OpenProposal<'_> {
    fn drop(&mut self) {
        if let Some(command) = self.0.cleanup() {
            drop(self.1.handle.propose(command, Some(Instant::now() + CLEANUP_TIMEOUT)));
        }
    }
}
