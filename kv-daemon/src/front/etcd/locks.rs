//! etcd's services `Lock` and `Election`. [`Contender`] has the rules of their queue.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_api::failure::{Failure, Reason};
use kv_api::key_range::KeyRange;
use kv_api::keys::OperationResult;
use kv_api::lock::Place;
use kv_api::transaction::{Command, Operation};
use kv_proto::range_request::SortTarget;
use kv_proto::status::{Code, Status};
use kv_proto::{
    CampaignRequest, CampaignResponse, DeleteRangeRequest, HeaderResponse, KeyValue, LeaderKey,
    LeaderRequest, LeaderResponse, LockRequest, LockResponse, ProclaimRequest, RangeRequest,
    ResignRequest, UnlockRequest,
};
use kv_service::lock::{
    CHECK_INTERVAL, Contender, Input, LockError, Step, Won, proclaimed_at, queue_range,
};
use kv_service::request::{Answer, Request};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::call::Call;
use super::context::{Context, REQUEST_TIMEOUT};
use super::errors::{canceled, status_from_denial, status_from_failure, unexpected_answer};
use super::transaction::{MEMORY_PER_OPERATION_BYTES, request_for_whole_store};
use super::{convert, keys, retries};
use crate::node::RequestOrigin;
use crate::node::watches::WatchRegistration;
use crate::spawn;

/// About the memory of a contender's task.
const TASK_BYTES: usize = 8 << 10;
/// How long a place is kept for a client that was told to repeat its call. A stop leaves time to withdraw afterwards.
const REPEAT_DELAY_MAX: Duration = Duration::from_secs(1);

/// The outer error is the refusal to send a request.
type Served = Result<Result<Answer, Failure>, Status>;

pub async fn lock(mut call: Call<'_>) -> Result<(), Status> {
    let LockRequest { name, lease } = call.only_request().await?;
    let won = contend(&mut call, CampaignRequest { name, lease, value: Bytes::new() }).await?;
    let header = call.context.response_header_at(won.revision);
    call.respond(LockResponse { header, key: won.place.key }).await
}

pub async fn unlock(
    context: Arc<Context>,
    request: UnlockRequest,
) -> Result<HeaderResponse, Status> {
    let delete = DeleteRangeRequest { key: request.key, ..Default::default() };
    Ok(HeaderResponse { header: keys::delete_range(context, delete).await?.0.header })
}

pub async fn campaign(mut call: Call<'_>) -> Result<(), Status> {
    let request = call.only_request::<CampaignRequest>().await?;
    let name = request.name.clone();
    let Won { place, lease, revision } = contend(&mut call, request).await?;
    let (key, rev, lease) = (place.key, place.create_revision as i64, lease as i64);
    let (header, leader) =
        (call.context.response_header_at(revision), LeaderKey { name, key, rev, lease });
    call.respond(CampaignResponse { header, leader: Some(leader) }).await
}

pub async fn proclaim(
    context: Arc<Context>,
    ProclaimRequest { leader, value }: ProclaimRequest,
) -> Result<HeaderResponse, Status> {
    let (place, lease) = place_and_lease(leader)?;
    let result = execute(&context, place.proclaim(value, lease)).await?;
    let revision = proclaimed_at(result).map_err(status_from_lock)?;
    let revision = revision.ok_or(Status::new(Code::Unknown, "election: not leader"))?;
    Ok(HeaderResponse { header: context.response_header_at(revision) })
}

pub async fn resign(
    context: Arc<Context>,
    request: ResignRequest,
) -> Result<HeaderResponse, Status> {
    let (place, _) = place_and_lease(request.leader)?;
    let answer = execute(&context, place.resign()).await?.map_err(status_from_failure)?;
    let Answer::Transaction(result) = answer else { return Err(unexpected_answer()) };
    Ok(HeaderResponse { header: context.response_header_at(result.revision) })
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
    let LeaderRequest { name } = call.only_request().await?;
    let (context, mut last_sent) = (Arc::clone(&call.context), None);
    loop {
        context.check_token_and_availability()?;
        let watch = watch(&context, queue_range(&name));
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
            status = context.drained() => return Err(status),
        }
    }
}

/// Waits until the caller has won. The contender is a task of its own, because it outlives the call.
async fn contend(call: &mut Call<'_>, request: CampaignRequest) -> Result<Won, Status> {
    let (context, CampaignRequest { name, lease, value }) = (Arc::clone(&call.context), request);
    let cleaner = context.shared.node.cleaner_for(&context.client, queue_range(&name).start);
    let cleaner = context.with_client(cleaner.await.map_err(status_from_failure)?);
    context.check_one_cluster(&queue_range(&name))?;
    let memory = context.reserve(TASK_BYTES + 4 * name.len() + value.len())?;
    let (sender, receiver) = oneshot::channel();
    let work = context.shared.node.lifecycle.begin_work();
    spawn::task(async move {
        let _held = (memory, work);
        drive(&context, &cleaner, Contender::new(name, lease as u64, value), sender).await;
    });
    let won = tokio::select! {
        won = receiver => won.unwrap_or(Err(Status::STOPPED)),
        () = call.transport.canceled() => Err(canceled()),
    };
    if won == Err(Status::STOPPED) {
        call.transport.break_off();
    }
    won
}

async fn drive(
    context: &Arc<Context>,
    cleaner: &Arc<Context>,
    mut contender: Contender,
    caller: oneshot::Sender<Result<Won, Status>>,
) {
    let (mut caller, mut watched, mut input) = (Some(caller), None, Input::Done);
    loop {
        let result = match (contender.step(input), &mut caller) {
            (Step::End, _) => return,
            (Step::Answer(result), caller) => {
                let sent = caller.take().map(|it| it.send(result.map_err(status_from_lock)));
                sent.and_then(Result::ok).map(|()| Input::Done).ok_or_else(canceled)
            }
            (step, Some(caller)) if contender.is_waiting() => tokio::select! {
                result = async {
                    context.check_token_and_availability()?;
                    carry_out(context, step, &mut watched).await
                } => result,
                () = caller.closed() => Err(canceled()),
            },
            (step, Some(_)) => carry_out(context, step, &mut watched).await,
            // A client that has lost its right must not keep its place in the queue.
            (step, None) => carry_out(cleaner, step, &mut watched).await,
        };
        input = match result {
            Ok(input) => input,
            Err(status) => {
                let is_repeated = status == Status::STOPPED || retries::asks_for_login(&status);
                if caller.take().is_some_and(|it| it.send(Err(status)).is_ok()) && is_repeated {
                    sleep(REPEAT_DELAY_MAX).await;
                }
                Input::Aborted
            }
        };
    }
}

async fn carry_out(
    context: &Arc<Context>,
    step: Step,
    watched: &mut Option<WatchRegistration>,
) -> Result<Input, Status> {
    match (step, &watched) {
        (Step::Serve(request), _) => {
            let origin = RequestOrigin { takes_references: true, ..context.origin() };
            // The contender needs no value here, so damage only makes it query again.
            let result = serve(Arc::clone(context), origin, request).await?;
            return Ok(Input::Answered(result));
        }
        (Step::Execute(command), _) => return execute(context, command).await.map(Input::Answered),
        (Step::Watch(key), _) => *watched = Some(watch(context, KeyRange::of_key(&key))),
        (Step::WaitForChange(limit), Some(watch)) => tokio::select! {
            _ = timeout(limit, watch.changed()) => {}
            status = context.drained() => return Err(status),
        },
        (Step::Sleep(pause), _) => sleep(pause).await,
        _ => return Err(unexpected_answer()),
    }
    Ok(Input::Done)
}

async fn execute(context: &Arc<Context>, command: Command) -> Served {
    let operation_count = command.compares.len() + command.then.len();
    let _memory = context.reserve(MEMORY_PER_OPERATION_BYTES * operation_count)?;
    // A query runs on the thread that serves it, and visits the whole queue.
    let is_slow = command.only_reads();
    let request = request_for_whole_store(context, command)?;
    let answering = serve(Arc::clone(context), context.origin(), request);
    match context.run_in_background_if(is_slow, answering).await? {
        Ok(answer) => Ok(Ok(answer)),
        Err(damage @ Failure { reason: Reason::DamagedValue { .. }, .. }) => {
            Err(status_from_failure(damage))
        }
        Err(failure) => Ok(Err(failure)),
    }
}

async fn serve(
    context: Arc<Context>,
    origin: RequestOrigin,
    request: Request,
) -> Result<Result<Answer, Failure>, Status> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let result = context.shared.node.serve_request(request, deadline, origin).await;
    let Err(failure) = result else { return Ok(result) };
    if let Reason::Denied(denial) = failure.reason {
        return Err(status_from_denial(denial));
    }
    Box::pin(super::leases::explain_if_elsewhere(&context, failure)).await.map(Err)
}

async fn find_leader(context: Arc<Context>, name: &[u8]) -> Result<LeaderResponse, Status> {
    let KeyRange { start: key, end: range_end } = queue_range(name);
    let sort_target = SortTarget::Create.into();
    let oldest = RangeRequest { key, range_end, sort_target, limit: 1, ..Default::default() };
    let then = vec![Operation::Query(Box::new(convert::query(&oldest)?))];
    let answer = execute(&context, Command { then, ..Command::default() }).await?;
    if let Answer::Transaction(mut result) = answer.map_err(status_from_failure)?
        && let Some(OperationResult::Listed(mut found)) = result.operations.pop()
    {
        let kv = found.items.pop().map(convert::key_value);
        return Ok(LeaderResponse { header: context.response_header_at(result.revision), kv });
    }
    Err(unexpected_answer())
}

fn watch(context: &Context, range: KeyRange) -> WatchRegistration {
    WatchRegistration::new(Arc::clone(&context.shared.node.watches), range)
}

/// An observer outlasts a change of the leader.
fn unless_unavailable<T>(result: Result<T, Status>) -> Result<Option<T>, Status> {
    match result {
        Err(status) if status.code == Code::Unavailable && status != Status::STOPPED => Ok(None),
        result => result.map(Some),
    }
}

fn place_and_lease(leader: Option<LeaderKey>) -> Result<(Place, u64), Status> {
    let LeaderKey { key, rev, lease, .. } =
        leader.ok_or(Status::new(Code::Unknown, "\"leader\" field must be provided"))?;
    Ok((Place { key: convert::checked_key(&key)?, create_revision: rev as u64 }, lease as u64))
}

fn status_from_lock(error: LockError) -> Status {
    match error {
        LockError::Failed(failure) => status_from_failure(failure),
        LockError::Expired => Status::new(Code::Unknown, "mutex: session is expired"),
        LockError::UnexpectedAnswer => unexpected_answer(),
    }
}
