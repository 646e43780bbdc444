//! Moves slots (groups of keys) from another cluster, the *source*, to this cluster. Only the
//! leader does this. `kv_service::sharding::importer` decides what to do; this file carries out the
//! steps, and logs them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use carp::Member;
use kv_api::failure::{Failure, Reason};
use kv_service::call::kind::needs_upload;
use kv_service::request::Answer;
use kv_service::rights::Principal;
use kv_service::sharding::ShardRequest;
use kv_service::sharding::importer::{BatchSizes, Importer, Input, Step};
use kv_service::sharding::serving::State;
use kv_service::store::Store;
use kv_service::store::files::Layout;
use kv_service::store::moves::{ExportStep, ImportError, MoveCommand};
use raft_core::proposals::Outcome;

use crate::node::requests::clusters;
use crate::node::ticks::next_tick;
use crate::node::{KvNode, RunningRaft};

/// Only a leader with a shard map can import. Every other node checks at this interval whether it
/// has become such a leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The timeout for fetching or committing a piece (a batch of keys). It is long because a piece can contain a very
/// large value. Also, once per move, the source has to scan all its keys before it sends a piece.
const PIECE_TIMEOUT_MIN: Duration = Duration::from_secs(15);

const TASK: &str = "import slots";

pub async fn run(node: Arc<KvNode>) {
    let Some(raft) = node.raft() else { return };
    while !node.is_stopping() {
        next_tick(CHECK_INTERVAL).await;
        let (mut importer, mut input) = (Importer::new(BatchSizes::default()), Input::Done);
        let mut last_error = None;
        while !node.is_stopping()
            && raft.store.map_epoch().is_some()
            && is_ready_leader(raft)
            && node.require_original().is_ok()
            && node.verdict().state == State::Member
        {
            let store = raft.store.view();
            let step = importer.step(raft.handle.now(), &store, input);
            log_new_import_error(&store, &mut last_error);
            // Drop this read-only copy of the store now. While the copy exists, each write has to
            // copy a part of the store.
            drop(store);
            if let Some(pause) = importer.take_freeze_duration() {
                log::debug!("writes to the slots have waited for up to {pause:?}");
                node.sharding.write_pause_durations.observe(pause);
            }
            input = match step {
                Step::Propose(command) => propose(&node, raft, command).await,
                Step::Ask(source, request) => ask_source(&node, &source, request).await,
                Step::Wait(duration) => {
                    if raft.store.ownership().is_none_or(|it| it.shard_map().moves().is_empty()) {
                        node.note_attempt(TASK, None);
                    }
                    tokio::time::sleep(duration).await;
                    Input::Done
                }
            };
        }
        node.note_attempt(TASK, None);
    }
}

fn is_ready_leader(raft: &RunningRaft) -> bool {
    let status = raft.handle.status();
    status.core.is_ready_leader && !status.is_restoring
}

async fn propose(node: &KvNode, raft: &RunningRaft, command: Bytes) -> Input {
    let mut timeout = node.deadlines().work;
    let Ok(decoded) = MoveCommand::decode(&command) else { return Input::Failed };
    match &decoded {
        MoveCommand::BeginImport(id, _) => {
            node.note_attempt(TASK, None);
            log::debug!("{id}: import");
        }
        MoveCommand::ActivateImport(id, _) => log::debug!("{id}: activate"),
        MoveCommand::ImportPiece(id, _) => {
            log::debug!("{id}: stage");
            timeout = timeout.max(PIECE_TIMEOUT_MIN);
        }
        _ => {}
    }
    if let Some(refusal) = Input::of_full_store(&decoded, &node.quota.meter, &raft.store) {
        return refusal;
    }
    let deadline = Instant::now() + timeout;
    let outcome = match needs_upload(&command, None, Layout::STANDARD) {
        true => {
            raft.propose_in_chunks(command, false, deadline).await.unwrap_or(Outcome::NotApplied)
        }
        false => raft.handle.propose(command, Some(deadline)).await,
    };
    Input::of_outcome(outcome)
}

async fn ask_source(node: &KvNode, source: &Member, request: ShardRequest) -> Input {
    let mut timeout = node.deadlines().work;
    match &request {
        ShardRequest::Export(id, ExportStep::Begin { .. }) => log::debug!("{id}: export"),
        ShardRequest::Export(id, ExportStep::Freeze) => log::debug!("{id}: freeze"),
        ShardRequest::Export(id, ExportStep::Release) => log::debug!("{id}: release"),
        ShardRequest::Piece { id, .. } => {
            log::debug!("{id}: copy");
            timeout = timeout.max(PIECE_TIMEOUT_MIN);
        }
        // Ask a different node each time: a node that lags behind does not know the outcome of the
        // move yet.
        ShardRequest::Outcome(_) => node.sharding.remote_clusters.prefer_next_node(&source.id),
        ShardRequest::Report { .. } | ShardRequest::Holdings => {}
    }
    let result = clusters::send_request(
        node,
        &Principal::Trusted,
        source,
        request.into(),
        Instant::now() + timeout,
    )
    .await;
    match result {
        Ok(Answer::Shard(answer)) => {
            node.note_attempt(TASK, None);
            Input::Answered(answer)
        }
        Err(Failure { reason: Reason::DamagedValue { .. }, .. }) => {
            let why = format!(
                "a value is damaged in cluster {}: write or delete its key, which /health names there",
                source.id
            );
            node.note_attempt(TASK, Some(why));
            Input::Failed
        }
        other => {
            log::debug!("no answer about a move from cluster {}: {other:?}", source.id);
            Input::Failed
        }
    }
}

/// Logs why the last move has failed, unless the move before it failed for the same reason.
fn log_new_import_error(store: &Store, last_error: &mut Option<ImportError>) {
    if let Some((id, error)) = &store.import_totals().last_failure
        && last_error.replace(*error) != Some(*error)
    {
        log::warn!("{id} has failed, and its slots stay where they are for now: {error}");
    }
}
