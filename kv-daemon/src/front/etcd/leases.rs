//! Grants, renews, shows and revokes leases. etcd uses seconds and signed lease ids, whereas the
//! store uses milliseconds and unsigned ids.
//!
//! A lease lives in the cluster of the node that granted it, unless the metadata `lease-key` named a key
//! of another one. `node::leases` finds it from any node.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use carp::Ownership;
use futures_util::FutureExt;
use futures_util::future::join_all;
use kv_api::failure::Failure;
use kv_api::keys::{LIST_ITEMS_MAX, LeaseInfo, TTL_MS_RANGE};
use kv_proto::status::{Code, Status};
use kv_proto::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use kv_service::request::{Answer, LeaseAction, Request};
use kv_service::sharding::lease_ids::lease_id_for;
use raft_core::node::random_bits;
use tokio::time::sleep;

use super::call::Call;
use super::context::{Context, REQUEST_TIMEOUT};
use super::errors::{status_from_failure, status_from_reason, unexpected_answer};
use crate::node::requests::leases::LeaseError;

/// How many leases of one keep-alive stream are renewed at a time. For a renewal, the leader must
/// confirm with a round of heartbeats that it still leads. Concurrent renewals share one round.
const CONCURRENT_RENEWALS_MAX: usize = 64;
/// Roughly how much memory one renewal uses while it is in progress.
const RENEWAL_BYTES: usize = 2 << 10;
/// How often an idle stream checks whether it must end, for example because its login has ended.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub async fn grant(
    context: Arc<Context>,
    request: LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Status> {
    let ttl_ms = (request.ttl.max(1) as u64).saturating_mul(1000);
    if !TTL_MS_RANGE.contains(&ttl_ms) {
        return Err(Status::TTL_TOO_LARGE);
    }
    let id = match context.lease_key.clone().zip(ownership(&context)) {
        Some((key, ownership)) if request.id == 0 => {
            let search = async move { lease_id_for(ownership.shard_map(), &key, random_bits()) };
            context.run_in_background(search).await.ok_or_else(unexpected_answer)?
        }
        _ => request.id as u64,
    };
    let answer = run_action(&context, LeaseAction::Grant { id, ttl_ms }).await?;
    let Answer::LeaseGranted { id, ttl_ms } = answer else { return Err(unexpected_answer()) };
    Ok(LeaseGrantResponse {
        header: context.response_header(),
        id: id as i64,
        ttl: ms_to_seconds(ttl_ms),
    })
}

pub async fn revoke(
    context: Arc<Context>,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Status> {
    let answer = run_action(&context, LeaseAction::Revoke { id: request.id as u64 }).await?;
    let Answer::LeaseRevoked { revision, .. } = answer else { return Err(unexpected_answer()) };
    Ok(LeaseRevokeResponse { header: context.response_header_at(revision) })
}

pub async fn keep_alive(mut call: Call<'_>) -> Result<(), Status> {
    let (context, mut is_new) = (Arc::clone(&call.context), true);
    // One timer and one subscription serve all renewals of the stream.
    let (mut next_check, mut drained) = (pin!(sleep(CHECK_INTERVAL)), pin!(context.drained()));
    loop {
        context.check_token_and_availability()?;
        // Many clients open a stream for a single renewal, which a draining node serves like any request.
        let first = tokio::select! {
            biased;
            first = call.receive() => Some(first?),
            status = &mut drained, if !is_new => return Err(status),
            () = &mut next_check => None,
        };
        is_new = false;
        let Some(first) = first else {
            next_check.set(sleep(CHECK_INTERVAL));
            continue;
        };
        let Some(first) = first else { return Ok(()) };
        // Also take the requests that have already arrived, so that their leases are renewed
        // together. One for which no memory can be reserved is the last.
        let (mut requests, mut reservations) = (vec![first], Vec::new());
        while requests.len() < CONCURRENT_RENEWALS_MAX
            && let Some(Some(request)) = call.receive().now_or_never().transpose()?
        {
            requests.push(request);
            let Ok(reservation) = call.context.reserve(RENEWAL_BYTES) else { break };
            reservations.push(reservation);
        }
        let mut results = join_all(requests.into_iter().map(|it| renew(&call.context, it))).await;
        drop(reservations);
        // A lease whose cluster is silent ends the stream, but the others are answered first.
        results.sort_by_key(Result::is_err);
        for result in results {
            call.send(result?).await?;
        }
    }
}

async fn renew(
    context: &Context,
    LeaseKeepAliveRequest { id }: LeaseKeepAliveRequest,
) -> Result<LeaseKeepAliveResponse, Status> {
    let lease =
        renew_or_show(context, LeaseAction::Renew { id: id as u64, with_keys: false }).await?;
    // In this response, a TTL of 0 tells the client that the lease does not exist.
    let ttl = lease.map_or(0, |it| ms_to_seconds(it.ttl_ms));
    Ok(LeaseKeepAliveResponse { header: context.response_header(), id, ttl })
}

pub async fn time_to_live(
    context: Arc<Context>,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Status> {
    let lease = renew_or_show(&context, LeaseAction::Show { id: request.id as u64 }).await?;
    let (header, id) = (context.response_header(), request.id);
    let Some(LeaseInfo { ttl_ms, left_ms, keys, key_count, .. }) = lease else {
        // In this response, a TTL of -1 tells the client that the lease does not exist.
        return Ok(LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() });
    };
    let keys = match request.keys {
        true if (keys.len() as u64) < key_count => all_keys(&context, id as u64).await?,
        true => keys,
        false => Vec::new(),
    };
    let (ttl, granted_ttl) = (ms_to_seconds(left_ms.unwrap_or(ttl_ms)), ms_to_seconds(ttl_ms));
    Ok(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys })
}

/// The answer about a lease names only its first keys. The others are read from this node's own store.
async fn all_keys(context: &Arc<Context>, id: u64) -> Result<Vec<Bytes>, Status> {
    let (node, client) = (Arc::clone(&context.shared.node), context.client.clone());
    let reading =
        async move { node.keys_of_lease(&client, id, Instant::now() + REQUEST_TIMEOUT).await };
    let keys = context.run_in_background(reading).await.map_err(status_from_reason)?;
    let selects_this_cluster =
        context.lease_key.as_ref().zip(ownership(context)).is_none_or(|(key, it)| it.serves(key));
    keys.filter(|_| selects_this_cluster).ok_or_else(|| {
        let why = format!(
            "lease {id:016x} has just ended, or only a node of its own cluster can list all of its keys; \
             kv lease show {id} works at any node"
        );
        Status::new(Code::FailedPrecondition, why)
    })
}

pub async fn list(
    context: Arc<Context>,
    _: LeaseLeasesRequest,
) -> Result<LeaseLeasesResponse, Status> {
    let (mut leases, mut reservations) = (Vec::<LeaseStatus>::new(), Vec::new());
    loop {
        let last_id = leases.last().map_or(0, |last| last.id as u64);
        let Answer::Leases(ids) =
            run_action(&context, LeaseAction::List { after: last_id }).await?
        else {
            return Err(unexpected_answer());
        };
        leases.extend(ids.iter().map(|id| LeaseStatus { id: *id as i64 }));
        if ids.len() < LIST_ITEMS_MAX as usize {
            return Ok(LeaseLeasesResponse { header: context.response_header(), leases });
        }
        reservations.push(context.reserve(size_of_val(&ids[..]))?);
    }
}

/// Renews or shows a lease, and returns its state. `None` if there is no such lease.
async fn renew_or_show(
    context: &Context,
    action: LeaseAction,
) -> Result<Option<LeaseInfo>, Status> {
    match run_action(context, action).await {
        Ok(Answer::Lease(info)) => Ok(Some(info)),
        Ok(_) => Err(unexpected_answer()),
        Err(status) if status == Status::LEASE_NOT_FOUND => Ok(None),
        Err(status) => Err(status),
    }
}

async fn run_action(context: &Context, action: LeaseAction) -> Result<Answer, Status> {
    use LeaseAction::{Renew, Revoke, Show};

    // No lease has the id 0.
    if matches!(action, Revoke { id: 0 } | Renew { id: 0, .. } | Show { id: 0 }) {
        return Err(Status::LEASE_NOT_FOUND);
    }
    let key = context.lease_key.clone();
    let request = Request::Lease { action, key, idempotency_key: None };
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let answer = context.shared.node.serve_lease(request, deadline, context.origin()).await;
    answer.map_err(|error| match error {
        LeaseError::Failed(failure) => status_from_failure(failure),
        LeaseError::Elsewhere { id, cluster } => Status::new(
            Code::FailedPrecondition,
            format!(
                "lease {id:016x} belongs to cluster {}; ask one of its nodes, or name one of the lease's \
                 keys in the metadata `lease-key`",
                cluster.id
            ),
        ),
    })
}

/// Returns the fault of a write, unless it has missed a lease that lives in another cluster.
pub async fn explain_if_elsewhere(context: &Context, failure: Failure) -> Result<Failure, Status> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    match context.shared.node.explain_missing_lease(&context.client, failure, deadline).await {
        LeaseError::Failed(failure) => Ok(failure),
        LeaseError::Elsewhere { id, .. } => Err(Status::new(
            Code::FailedPrecondition,
            format!(
                "lease {id:016x} and the key belong to different clusters; grant the lease at a node of the \
                 key's cluster, or with the key in the metadata `lease-key`"
            ),
        )),
    }
}

fn ownership(context: &Context) -> Option<Arc<Ownership>> {
    context.shared.node.raft()?.ownership()
}

fn ms_to_seconds(ms: u64) -> i64 {
    (ms / 1000) as i64
}
