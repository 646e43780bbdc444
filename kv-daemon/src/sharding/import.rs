//! Moves slots (groups of keys) to this cluster while this node leads.
//! `kv_service::sharding::importer` decides what to do; this file carries out the steps, and logs
//! them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use carp::Member;
use raft_core::consensus::event::ProposalRefusal;
use raft_core::proposals::Outcome;

use super::clusters;
use crate::node::{KvNode, Serving};
use kv_service::request::Answer;
use kv_service::sharding::ShardRequest;
use kv_service::sharding::importer::{Importer, Input, Sizes, Step};
use kv_service::store::Store;
use kv_service::store::moves::{ExportStep, ImportProblem, MoveCommand};

/// How often a node that does not lead, or has no shard map, checks whether that has changed.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The pause before the next import attempt if this cluster's URLs in the shard map do not lead to
/// this cluster.
const URL_CHECK_PAUSE: Duration = Duration::from_secs(3);

/// The timeout for any step except copying a piece (a batch of keys). A step that times out is
/// retried. A request to the source cluster is retried on another of its nodes.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for fetching or committing a piece. A piece can contain a very large value, and
/// for one piece of each move the source has to scan all its keys.
const PIECE_TIMEOUT: Duration = Duration::from_secs(15);

pub async fn run(node: Arc<KvNode>) {
    let Some(serving) = node.serving() else { return };
    while !node.is_stopping() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let (mut importer, mut input) = (Importer::new(Sizes::default()), Input::Done);
        let mut last_problem = None;
        while !node.is_stopping() && serving.store.map_epoch().is_some() && is_ready_leader(serving)
        {
            let store = serving.store.view();
            let step = importer.step(serving.handle.now(), &store, input);
            log_problem(&store, &mut last_problem);
            // Drop this read-only copy of the store now. While the copy exists, each write has to
            // copy a part of the store.
            drop(store);
            if let Some(pause) = importer.take_freeze_duration() {
                log::debug!("writes to the slots have waited for up to {pause:?}");
                node.sharding.write_pauses.observe(pause);
            }
            input = match step {
                Step::Propose(command) => propose(&node, serving, command).await,
                Step::Ask(source, request) => ask(&node, &source, request).await,
                Step::Wait(time) => {
                    tokio::time::sleep(time).await;
                    Input::Done
                }
            };
        }
    }
}

fn is_ready_leader(serving: &Serving) -> bool {
    let status = serving.handle.status();
    status.core.ready && !status.restoring
}

async fn propose(node: &KvNode, serving: &Serving, command: Bytes) -> Input {
    let mut timeout = STEP_TIMEOUT;
    match MoveCommand::decode(&command) {
        Ok(MoveCommand::Import(id, _)) => {
            if let Some(ownership) = serving.store.ownership()
                && let Some(me) = ownership.shard_map().member(&id.to)
                && let Err(why) = clusters::check_own_urls(node, me).await
            {
                log::warn!("this cluster cannot import slots: {why}");
                tokio::time::sleep(URL_CHECK_PAUSE).await;
                return Input::Failed;
            }
            log::debug!("{id}: import");
        }
        Ok(MoveCommand::Activate(id, _)) => log::debug!("{id}: activate"),
        Ok(MoveCommand::Stage(id, piece)) => {
            log::debug!("{id}: stage");
            if node.quota.bytes_max < serving.store.used_bytes() + piece.len() as u64 {
                return Input::Refused(ImportProblem::NoRoom);
            }
            timeout = PIECE_TIMEOUT;
        }
        _ => {}
    }
    match serving.handle.propose(command, Some(Instant::now() + timeout)).await {
        Outcome::Applied { .. } => Input::Done,
        Outcome::Refused(ProposalRefusal::TooLarge { .. }) => {
            Input::Refused(ImportProblem::TooLarge)
        }
        _ => Input::Failed,
    }
}

async fn ask(node: &KvNode, source: &Member, request: ShardRequest) -> Input {
    let mut timeout = STEP_TIMEOUT;
    match &request {
        ShardRequest::Export(id, ExportStep::Begin { .. }) => log::debug!("{id}: export"),
        ShardRequest::Export(id, ExportStep::Freeze) => log::debug!("{id}: freeze"),
        ShardRequest::Export(id, ExportStep::Release) => log::debug!("{id}: release"),
        ShardRequest::Piece { id, .. } => {
            log::debug!("{id}: copy");
            timeout = PIECE_TIMEOUT;
        }
        // Ask a different node each time: a node that lags behind does not know the outcome of the
        // move yet.
        ShardRequest::Outcome(_) => node.sharding.remote.prefer_next_node(&source.id),
        ShardRequest::Report { .. } => {}
    }
    match clusters::ask(node, source, request.into(), Instant::now() + timeout).await {
        Ok(Answer::Shard(answer)) => Input::Answered(answer),
        other => {
            log::debug!("no answer about a move from cluster {}: {other:?}", source.id);
            Input::Failed
        }
    }
}

/// Logs why the last move has failed, unless the move before it failed for the same reason.
fn log_problem(store: &Store, last: &mut Option<ImportProblem>) {
    if let Some((id, problem)) = &store.import_totals().problem
        && last.replace(*problem) != Some(*problem)
    {
        log::warn!("{id} has failed, and its slots stay where they are for now: {problem}");
    }
}
