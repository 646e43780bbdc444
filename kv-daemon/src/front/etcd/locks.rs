//! etcd's services `Lock` and `Election`. They send the requests that `etcdctl lock` and `elect` send
//! themselves: each contender has a key `NAME/LEASE`, and the oldest key wins.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::call::Call;
use super::context::Context;
use super::errors::{canceled, unexpected_answer};
use super::{keys, leases, range, transaction};
use crate::node::watches::WatchRegistration;
use crate::spawn;
use kv_proto::compare::CompareTarget;
use kv_proto::compare::TargetUnion::{self, CreateRevision, ModRevision};
use kv_proto::range_request::{SortOrder, SortTarget};
use kv_proto::request_op::Request as Op;
use kv_proto::status::{Code, Status};
use kv_proto::{
    CampaignRequest, CampaignResponse, Compare, DeleteRangeRequest, HeaderResponse, KeyValue,
    LeaderKey, LeaderRequest, LeaderResponse, LeaseGrantRequest, LockRequest, LockResponse,
    ProclaimRequest, PutRequest, RangeRequest, RequestOp, ResignRequest, ResponseHeader,
    TxnRequest, TxnResponse, UnlockRequest,
};
use kv_service::key_range::KeyRange;
use kv_service::request::ReadLevel::Linearizable;

/// The time to live, in seconds, of the lease for a contender that names none.
const DEFAULT_TTL: i64 = 60;
/// How often a waiting call looks without being woken: its token or its lease may have ended.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the key of a contender that has given up is tried to be deleted.
const WITHDRAWAL_ATTEMPTS: usize = 10;
/// About the memory of a contender's task.
const TASK_BYTES: usize = 8 << 10;

type Won = Result<(Option<ResponseHeader>, LeaderKey), Status>;

pub async fn lock(mut call: Call<'_>) -> Result<(), Status> {
    let (LockRequest { name, lease }, _) = call.only_request().await?;
    let request = CampaignRequest { name, lease, value: Bytes::new() };
    let (header, leader) = contend(&mut call, request).await?;
    call.respond(LockResponse { header, key: leader.key }).await
}

pub async fn unlock(
    context: Arc<Context>,
    request: UnlockRequest,
) -> Result<HeaderResponse, Status> {
    let delete = DeleteRangeRequest { key: request.key, ..Default::default() };
    Ok(HeaderResponse { header: keys::delete_range(context, delete).await?.header })
}

pub async fn campaign(mut call: Call<'_>) -> Result<(), Status> {
    let (request, _) = call.only_request().await?;
    let (header, leader) = contend(&mut call, request).await?;
    call.respond(CampaignResponse { header, leader: Some(leader) }).await
}

pub async fn proclaim(
    context: Arc<Context>,
    ProclaimRequest { leader, value }: ProclaimRequest,
) -> Result<HeaderResponse, Status> {
    let LeaderKey { key, rev, lease, .. } = required(leader)?;
    let put = Op::RequestPut(PutRequest { key: key.clone(), value, lease, ..Default::default() });
    match run_if(context, vec![compare(&key, CreateRevision(rev))], put).await {
        Ok(TxnResponse { succeeded: true, header, .. }) => Ok(HeaderResponse { header }),
        Err(status) if status != Status::LEASE_NOT_FOUND => Err(status),
        _ => Err(Status::new(Code::Unknown, "election: not leader")),
    }
}

pub async fn resign(
    context: Arc<Context>,
    request: ResignRequest,
) -> Result<HeaderResponse, Status> {
    let LeaderKey { key, rev, .. } = required(request.leader)?;
    let header =
        run_if(context, vec![compare(&key, CreateRevision(rev))], delete(key)).await?.header;
    Ok(HeaderResponse { header })
}

pub async fn leader(
    context: Arc<Context>,
    request: LeaderRequest,
) -> Result<LeaderResponse, Status> {
    let response = Some(find_leader(context, &request.name).await?).filter(|it| it.kv.is_some());
    response.ok_or(Status::new(Code::Unknown, "election: no leader"))
}

/// Sends the leader, and again whenever it or its value has changed.
pub async fn observe(mut call: Call<'_>) -> Result<(), Status> {
    let (LeaderRequest { name }, _) = call.only_request().await?;
    let (context, mut last_sent) = (Arc::clone(&call.context), None);
    loop {
        context.check_token_and_availability()?;
        let watch = watch(&context, contenders(&name));
        if let Some(response) = unless_unavailable(find_leader(Arc::clone(&context), &name).await)?
            && let Some(KeyValue { mod_revision, create_revision, .. }) = response.kv
            && last_sent != Some((mod_revision, create_revision))
        {
            last_sent = Some((mod_revision, create_revision));
            call.send(response).await?;
        }
        tokio::select! {
            _ = timeout(CHECK_INTERVAL, watch.changed()) => {}
            () = call.transport.canceled() => return Err(canceled()),
        }
    }
}

/// Waits until the caller has won. This is a task of its own, which deletes the caller's key if the
/// call ends before that.
async fn contend(call: &mut Call<'_>, request: CampaignRequest) -> Won {
    let context = Arc::clone(&call.context);
    context.check_range_access(&contenders(&request.name))?;
    let memory = context.reserve(TASK_BYTES + 4 * request.name.len() + request.value.len())?;
    let (mut sender, receiver) = oneshot::channel();
    spawn::task(async move {
        let _memory = memory;
        let (me, written_at) = match enter(&context, request).await {
            Ok(entered) => entered,
            Err(status) => return drop(sender.send(Err(status))),
        };
        let turn = tokio::select! {
            turn = wait_for_turn(&context, &me) => turn,
            () = sender.closed() => Err(canceled()),
        };
        let has_won = turn.is_ok();
        if sender.send(turn.map(|header| (header, me.clone()))).is_ok() && has_won {
            return;
        }
        for _ in 0..WITHDRAWAL_ATTEMPTS {
            if withdraw(&context, &me, written_at).await.is_ok() {
                return;
            }
            sleep(CHECK_INTERVAL).await;
        }
    });
    tokio::select! {
        won = receiver => won.unwrap_or(Err(Status::STOPPED)),
        () = call.transport.canceled() => Err(canceled()),
    }
}

/// Writes the contender's key, which keeps its place if it exists. Also returns the revision of this
/// write.
async fn enter(
    context: &Arc<Context>,
    request: CampaignRequest,
) -> Result<(LeaderKey, i64), Status> {
    let CampaignRequest { name, mut lease, value } = request;
    if lease == 0 {
        let grant = LeaseGrantRequest { ttl: DEFAULT_TTL, id: 0 };
        lease = leases::grant(Arc::clone(context), grant).await?.id;
    }
    let suffix = format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
    let key = Bytes::from([&name[..], suffix.as_bytes()].concat());
    let put = PutRequest { key: key.clone(), value, lease, prev_kv: true, ..Default::default() };
    let response = keys::put(Arc::clone(context), put).await?;
    let written_at = response.header.ok_or_else(unexpected_answer)?.revision;
    let rev = response.prev_kv.map_or(written_at, |it| it.create_revision);
    Ok((LeaderKey { name, key, rev, lease }, written_at))
}

/// Returns once no older key is left.
async fn wait_for_turn(
    context: &Arc<Context>,
    me: &LeaderKey,
) -> Result<Option<ResponseHeader>, Status> {
    loop {
        context.check_token_and_availability()?;
        let found = range::query_as_transaction(Arc::clone(context), own_key_and_the_one_ahead(me));
        let Some(found) = unless_unavailable(found.await)? else {
            sleep(CHECK_INTERVAL / 10).await;
            continue;
        };
        let is_ours = |it: &KeyValue| (&it.key, it.create_revision) == (&me.key, me.rev);
        let (own, ahead) = match &found.kvs[..] {
            [own] if is_ours(own) => return Ok(found.header),
            [own, ahead] if is_ours(own) => (own, ahead),
            _ => return Err(Status::new(Code::Unknown, "mutex: session is expired")),
        };
        loop {
            let watch = watch(context, KeyRange::of_key(&ahead.key));
            if !(is_known_to_exist(context, ahead).await && is_known_to_exist(context, own).await) {
                break;
            }
            let _ = timeout(CHECK_INTERVAL, watch.changed()).await;
            context.check_token_and_availability()?;
        }
    }
}

async fn is_known_to_exist(context: &Context, pair: &KeyValue) -> bool {
    let found = range::get(context, &pair.key, Linearizable).await;
    matches!(found, Ok((Some(it), _)) if it.create_revision as i64 == pair.create_revision)
}

/// Deletes the key, unless another call with the same lease may rely on it: one that has written it
/// later, or an earlier one that may have won.
async fn withdraw(context: &Arc<Context>, me: &LeaderKey, written_at: i64) -> Result<(), Status> {
    let mut conditions = vec![compare(&me.key, ModRevision(written_at))];
    if me.rev != written_at {
        let found = range::query_as_transaction(Arc::clone(context), own_key_and_the_one_ahead(me));
        let [_, ahead] = &found.await?.kvs[..] else { return Ok(()) };
        conditions.push(compare(&ahead.key, CreateRevision(ahead.create_revision)));
    }
    run_if(Arc::clone(context), conditions, delete(me.key.clone())).await.map(drop)
}

async fn find_leader(context: Arc<Context>, name: &[u8]) -> Result<LeaderResponse, Status> {
    let mut found = range::query_as_transaction(context, oldest_contender(name)).await?;
    Ok(LeaderResponse { header: found.header, kv: found.kvs.pop() })
}

fn contenders(name: &[u8]) -> KeyRange {
    KeyRange::with_prefix(&[name, b"/"].concat())
}

fn oldest_contender(name: &[u8]) -> RangeRequest {
    let KeyRange { start: key, end: range_end } = contenders(name);
    let sort_target = SortTarget::Create.into();
    RangeRequest { key, range_end, sort_target, limit: 1, ..Default::default() }
}

fn own_key_and_the_one_ahead(me: &LeaderKey) -> RangeRequest {
    RangeRequest {
        sort_order: SortOrder::Descend.into(),
        max_create_revision: me.rev,
        limit: 2,
        keys_only: true,
        ..oldest_contender(&me.name)
    }
}

fn watch(context: &Context, range: KeyRange) -> WatchRegistration {
    WatchRegistration::new(Arc::clone(&context.shared.node.watches), range)
}

/// A call that waits outlasts a change of the leader.
fn unless_unavailable<T>(result: Result<T, Status>) -> Result<Option<T>, Status> {
    match result {
        Err(status) if status.code == Code::Unavailable && status != Status::STOPPED => Ok(None),
        result => result.map(Some),
    }
}

fn required(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or(Status::new(Code::Unknown, "\"leader\" field must be provided"))
}

fn delete(key: Bytes) -> Op {
    Op::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
}

/// Holds if the key was created, or last changed, at a revision.
fn compare(key: &Bytes, revision: TargetUnion) -> Compare {
    let is_mod = matches!(revision, ModRevision(_));
    let target = if is_mod { CompareTarget::Mod } else { CompareTarget::Create }.into();
    Compare { key: key.clone(), target, target_union: Some(revision), ..Default::default() }
}

async fn run_if(
    context: Arc<Context>,
    compare: Vec<Compare>,
    operation: Op,
) -> Result<TxnResponse, Status> {
    let success = vec![RequestOp { request: Some(operation) }];
    transaction::txn(context, TxnRequest { compare, success, failure: Vec::new() }).await
}
