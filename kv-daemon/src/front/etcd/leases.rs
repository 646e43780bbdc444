//! Grants, renews, shows and revokes leases. etcd uses seconds and signed lease ids, where the
//! store uses milliseconds and unsigned ids.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use tokio::time::timeout;

use super::call::Call;
use super::context::Context;
use super::errors::unexpected_answer;
use kv_proto::status::Status;
use kv_proto::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use kv_service::key_range::KeyRange;
use kv_service::request::{Answer, LIST_ITEMS_MAX, LeaseAction, LeaseInfo, Request, TTL_MS_RANGE};

/// How many leases of one stream are renewed at a time. These renewals share one round of
/// heartbeats to confirm the leader.
const RENEWALS_MAX: usize = 64;
/// The approximate memory of a renewal in progress.
const RENEWAL_BYTES: usize = 2 << 10;
/// How often an idle stream checks whether it must end, for example because the node is stopping.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub async fn grant(
    context: Arc<Context>,
    request: LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Status> {
    let ttl_ms = (request.ttl.max(1) as u64).saturating_mul(1000);
    if !TTL_MS_RANGE.contains(&ttl_ms) {
        return Err(Status::TTL_TOO_LARGE);
    }
    let answer = run_action(&context, LeaseAction::Grant { id: request.id as u64, ttl_ms }).await?;
    let Answer::LeaseGranted { id, ttl_ms } = answer else { return Err(unexpected_answer()) };
    Ok(LeaseGrantResponse { header: context.header(), id: id as i64, ttl: seconds(ttl_ms) })
}

pub async fn revoke(
    context: Arc<Context>,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Status> {
    let answer = run_action(&context, LeaseAction::Revoke { id: request.id as u64 }).await?;
    let Answer::LeaseRevoked { revision, .. } = answer else { return Err(unexpected_answer()) };
    Ok(LeaseRevokeResponse { header: context.header_at(revision) })
}

pub async fn keep_alive(mut call: Call<'_>) -> Result<(), Status> {
    loop {
        call.context.check_can_continue()?;
        let Ok(first) = timeout(CHECK_INTERVAL, call.receive()).await else { continue };
        let Some(first) = first? else { return Ok(()) };
        let (mut requests, mut memory) = (vec![first], Vec::new());
        while requests.len() < RENEWALS_MAX
            && let Ok(reservation) = call.context.reserve(RENEWAL_BYTES)
            && let Some(Some(request)) = call.receive().now_or_never().transpose()?
        {
            requests.push(request);
            memory.push(reservation);
        }
        let responses =
            try_join_all(requests.into_iter().map(|it| renew(&call.context, it))).await?;
        drop(memory);
        for response in responses {
            call.send(response).await?;
        }
    }
}

async fn renew(
    context: &Context,
    LeaseKeepAliveRequest { id }: LeaseKeepAliveRequest,
) -> Result<LeaseKeepAliveResponse, Status> {
    let lease = info(context, LeaseAction::Renew { id: id as u64 }).await?;
    let ttl = lease.map_or(0, |it| seconds(it.ttl_ms));
    Ok(LeaseKeepAliveResponse { header: context.header(), id, ttl })
}

pub async fn time_to_live(
    context: Arc<Context>,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Status> {
    let lease = info(&context, LeaseAction::Show { id: request.id as u64 }).await?;
    let (header, id) = (context.header(), request.id);
    let Some(LeaseInfo { ttl_ms, left_ms, mut keys, .. }) = lease else {
        return Ok(LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() });
    };
    // Other clients may have attached keys to this lease. Show only the keys this client may read.
    // `request.keys` says whether the client has asked for the keys at all.
    keys.retain(|key| request.keys && context.check_range_access(&KeyRange::of_key(key)).is_ok());
    let (ttl, granted_ttl) = (seconds(left_ms.unwrap_or(ttl_ms)), seconds(ttl_ms));
    Ok(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys })
}

pub async fn list(
    context: Arc<Context>,
    _: LeaseLeasesRequest,
) -> Result<LeaseLeasesResponse, Status> {
    let (mut leases, mut memory) = (Vec::<LeaseStatus>::new(), Vec::new());
    loop {
        let after = leases.last().map_or(0, |last| last.id as u64);
        let Answer::Leases(ids) = run_action(&context, LeaseAction::List { after }).await? else {
            return Err(unexpected_answer());
        };
        leases.extend(ids.iter().map(|id| LeaseStatus { id: *id as i64 }));
        if ids.len() < LIST_ITEMS_MAX as usize {
            return Ok(LeaseLeasesResponse { header: context.header(), leases });
        }
        memory.push(context.reserve(size_of_val(&ids[..]))?);
    }
}

/// Renews or shows a lease, and returns its state. `None` if there is no such lease.
async fn info(context: &Context, action: LeaseAction) -> Result<Option<LeaseInfo>, Status> {
    match run_action(context, action).await {
        Ok(Answer::Lease(info)) => Ok(Some(info)),
        Ok(_) => Err(unexpected_answer()),
        Err(status) if status == Status::LEASE_NOT_FOUND => Ok(None),
        Err(status) => Err(status),
    }
}

async fn run_action(context: &Context, action: LeaseAction) -> Result<Answer, Status> {
    use LeaseAction::{Renew, Revoke, Show};

    if matches!(action, Revoke { id: 0 } | Renew { id: 0 } | Show { id: 0 }) {
        return Err(Status::LEASE_NOT_FOUND);
    }
    context.serve_request(Request::Lease { action, key: None, retry_key: None }).await
}

fn seconds(ms: u64) -> i64 {
    (ms / 1000) as i64
}
