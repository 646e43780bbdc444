//! Puts, gets, deletes and lists keys with [`Protocol::Grpc`](crate::Protocol::Grpc).

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use kv_api::failure::is_spanning_keys_message;
use kv_api::headers::{CLUSTER_ID, cluster_id_value};
use kv_api::key_range::KeyRange;
use kv_api::keys::{Expiry, ReadLevel, Record};
use kv_proto::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::frame::Protobuf;
use kv_proto::range_request::SortOrder;
use kv_proto::request_op::Request as Op;
use kv_proto::response_op::Response;
use kv_proto::status::{Code, Status};
use kv_proto::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, KeyValue, LeaseGrantRequest,
    LeaseGrantResponse, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
    TxnRequest, TxnResponse,
};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Channel, GOING_AWAY, REFUSED_STREAM, StreamingCall};
use crate::classify::RequestKind;
use crate::health::Round;
use crate::pool::no_connection_text;
use crate::{
    Client, DeleteResult, Error, Item, ListOptions, ListPage, Precondition, Problem, PutOptions,
    PutResult, ServerUrl, tls_errors,
};

/// After all servers have failed, the client pauses for this long before it tries them again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A larger response is given up for HTTP, where a page of large values ends earlier.
const READ_BYTES_MAX: usize = 64 << 20;

pub async fn put(
    client: &Client,
    key: &[u8],
    value: Bytes,
    options: PutOptions,
) -> Result<PutResult, Error> {
    let lease = match options.expiry {
        Expiry::Never => 0,
        Expiry::WithLease { id } => id as i64,
        Expiry::After { ttl_ms } => {
            let grant = LeaseGrantRequest { ttl: ttl_ms.div_ceil(1000) as i64, id: 0 };
            call_with_retries::<LeaseGrantResponse>(
                client,
                "Lease/LeaseGrant",
                &grant,
                RequestKind::Write,
            )
            .await?
            .id
        }
    };
    let key = Bytes::copy_from_slice(key);
    let put = Op::RequestPut(PutRequest { key: key.clone(), value, lease, ..Default::default() });
    let (_, new_record) = conditional_write(client, key, options.precondition, put).await?;
    let Record { mod_revision: revision, version, .. } =
        new_record.ok_or_else(unexpected_response)?;
    Ok(PutResult { revision, version, created: version == 1 })
}

pub async fn get(client: &Client, key: &[u8], level: ReadLevel) -> Result<Option<Record>, Error> {
    let request = RangeRequest {
        key: Bytes::copy_from_slice(key),
        serializable: is_serializable(level),
        ..Default::default()
    };
    let mut response: RangeResponse =
        call_with_retries(client, "KV/Range", &request, RequestKind::Read).await?;
    Ok(response.kvs.pop().map(|it| item_of(it).record))
}

pub async fn delete(
    client: &Client,
    key: &[u8],
    precondition: Precondition,
) -> Result<DeleteResult, Error> {
    let key = Bytes::copy_from_slice(key);
    let delete = DeleteRangeRequest { key: key.clone(), ..Default::default() };
    match conditional_write(client, key, precondition, Op::RequestDeleteRange(delete)).await? {
        (Response::ResponseDeleteRange(response), _) => Ok(delete_result_of(response)),
        _ => Err(unexpected_response()),
    }
}

pub async fn delete_prefix(client: &Client, prefix: &[u8]) -> Result<DeleteResult, Error> {
    // An empty prefix must be sent as an empty start key, which the server refuses. `encode_bound`
    // would turn that start into "unbounded", and the server would delete every key.
    let KeyRange { start: key, end } = KeyRange::with_prefix(prefix);
    let request = DeleteRangeRequest { key, range_end: encode_bound(end), prev_kv: false };
    call_with_retries(client, "KV/DeleteRange", &request, RequestKind::Write)
        .await
        .map(delete_result_of)
}

/// Reads one page of a listing. `after` is the last key of the previous page, if there was one.
/// The keys are read as of `revision`; `None` means the current revision.
pub async fn list(
    client: &Client,
    options: &ListOptions,
    after: Option<Bytes>,
    revision: Option<u64>,
    limit: u32,
) -> Result<ListPage, Error> {
    let bounds = KeyRange { start: options.start.clone(), end: options.end.clone() };
    let mut range = KeyRange::with_prefix(&options.prefix).intersection(bounds);
    match after {
        Some(after) if options.reverse => range.end = after,
        Some(after) => range.start = KeyRange::of_key(&after).end,
        None => {}
    }
    let order = if options.reverse { SortOrder::Descend } else { SortOrder::None };
    let request = RangeRequest {
        key: encode_bound(range.start),
        range_end: encode_bound(range.end),
        limit: limit.into(),
        revision: revision.unwrap_or(0) as i64,
        sort_order: order.into(),
        keys_only: options.keys_only,
        serializable: is_serializable(options.level),
        ..Default::default()
    };
    let RangeResponse { header, kvs, more: has_more, .. } =
        call_with_retries(client, "KV/Range", &request, RequestKind::Read).await?;
    let revision = revision.or(Some(revision_of(header)));
    Ok(ListPage { items: kvs.into_iter().map(item_of).collect(), has_more, revision })
}

/// Executes an operation if the precondition holds. Returns the operation's response, and the key's
/// record (without the value) after the operation.
async fn conditional_write(
    client: &Client,
    key: Bytes,
    precondition: Precondition,
    operation: Op,
) -> Result<(Response, Option<Record>), Error> {
    let compare_revision = |result: CompareResult, revision: u64| Compare {
        key: key.clone(),
        result: result.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision as i64)),
        ..Default::default()
    };
    // In etcd's API, a key that does not exist has revision 0.
    let exists = compare_revision(CompareResult::Greater, 0);
    let conditions = match precondition {
        Precondition::Always => Vec::new(),
        Precondition::Absent => vec![compare_revision(CompareResult::Equal, 0)],
        Precondition::Exists => vec![exists],
        Precondition::AtRevision(revision) => {
            vec![exists, compare_revision(CompareResult::Equal, revision)]
        }
    };
    let read = Op::RequestRange(RangeRequest { key, keys_only: true, ..Default::default() });
    let [operation, read] = [operation, read].map(|it| RequestOp { request: Some(it) });
    let request = TxnRequest {
        compare: conditions,
        success: vec![operation, read.clone()],
        failure: vec![read],
    };
    let response: TxnResponse =
        call_with_retries(client, "KV/Txn", &request, RequestKind::Write).await?;
    let mut responses = response.responses.into_iter().filter_map(|it| it.response);
    let Some(Response::ResponseRange(mut read_response)) = responses.next_back() else {
        return Err(unexpected_response());
    };
    let record = read_response.kvs.pop().map(|it| item_of(it).record);
    match response.succeeded {
        true => Ok((responses.next().ok_or_else(unexpected_response)?, record)),
        false => Err(Error::ConditionFailed { current_revision: record.map(|it| it.mod_revision) }),
    }
}

/// Tries the servers in turn until the timeout. A write is repeated only if the previous attempt
/// was certainly not applied.
async fn call_with_retries<R: Protobuf>(
    client: &Client,
    method: &str,
    request: &impl Protobuf,
    request_kind: RequestKind,
) -> Result<R, Error> {
    let deadline = Instant::now() + client.settings().timeout;
    let (mut round, reported_count) = (Round::default(), client.reported_count());
    let mut last_error = "no connection in time".to_owned();
    while Instant::now() < deadline {
        let servers = client.inner.routes.home_servers();
        let server = &client.next_server(&mut round, servers.list());
        let cluster = client.expected_cluster(server);
        client.report_replacement(reported_count)?;
        let can_fail_over = 1 < servers.list().len();
        let call = CallAttempt { client, server, cluster, deadline, can_fail_over };
        match call.run(method, request, request_kind).await {
            Err(Error::Unavailable(_)) if tls_errors::is_failure_message(&last_error) => {}
            Err(Error::Unavailable(error)) => last_error = format!("{server}: {error}"),
            result => return result.inspect(|_| client.on_served(server)),
        }
        client.on_refused(server);
        if round.is_complete(servers.list()) {
            client.on_round_failed(servers.list());
            sleep(RETRY_INTERVAL).await;
        }
    }
    Err(Error::Unavailable(last_error))
}

/// One attempt of a call.
struct CallAttempt<'a> {
    client: &'a Client,
    server: &'a ServerUrl,
    /// The cluster that the call is meant for.
    cluster: Option<u64>,
    /// The deadline of all attempts together.
    deadline: Instant,
    can_fail_over: bool,
}

impl CallAttempt<'_> {
    async fn run<R: Protobuf>(
        &self,
        method: &str,
        request: &impl Protobuf,
        request_kind: RequestKind,
    ) -> Result<R, Error> {
        let attempt = self.client.begin_attempt(self.server);
        let opened = self.wait(self.open(method), true).await;
        let mut stream = opened
            .unwrap_or_else(|| Err(no_connection_text(self.server)))
            .map_err(Error::Unavailable)?;
        stream.response_bytes_max = READ_BYTES_MAX;
        let result = self.wait(stream.exchange(request), request_kind == RequestKind::Read).await;
        let result = result.ok_or_else(|| error_of(Status::TIMED_OUT, request_kind))?;
        let found = attempt.on_answer(&stream.response_headers);
        if self.cluster.zip(found).is_some_and(|(expected, found)| expected != found) {
            // The name may have led to an outdated address.
            self.client.inner.grpc_channels.lock().await.retain(|(_, it), _| it != self.server);
        }
        result.map_err(|status| match self.cluster.zip(found) {
            Some((expected, found)) if expected != found => {
                Error::Unavailable(status.message.into_owned())
            }
            _ => error_of(status, request_kind),
        })
    }

    /// Leaves half of the time for other servers. But a write that was sent may be applied, and must
    /// not go to another server, so it gets all the time.
    async fn wait<T>(&self, work: impl Future<Output = T>, is_safe_to_resend: bool) -> Option<T> {
        let result = if self.can_fail_over && is_safe_to_resend {
            let halfway = self.deadline - (self.deadline - Instant::now()) / 2;
            timeout_at(halfway, self.client.unless_silent(self.server, work)).await.ok().flatten()
        } else {
            timeout_at(self.deadline, work).await.ok()
        };
        if result.is_none() {
            self.client.inner.grpc_channels.lock().await.retain(|(_, it), _| it != self.server);
        }
        result
    }

    /// Begins the call on the cached connection. If there is none, or it is closed, opens a new
    /// connection and caches it.
    async fn open(&self, method: &str) -> Result<StreamingCall, String> {
        let open_on = |mut channel: Channel| async move {
            channel.metadata.insert(&CLUSTER_ID, cluster_id_value(self.cluster));
            channel.open(method).await
        };
        let channels = &self.client.inner.grpc_channels;
        let key = (tokio::runtime::Handle::current().id(), self.server.clone());
        let cached = channels.lock().await.get(&key).cloned();
        if let Some(channel) = cached
            && let Ok(stream) = open_on(channel).await
        {
            return Ok(stream);
        }
        let channel = self.client.channel(self.server).await?;
        let mut channels = channels.lock().await;
        channels.retain(|_, it| !matches!(it.sender.clone().ready().now_or_never(), Some(Err(_))));
        channels.insert(key, channel.clone());
        drop(channels);
        open_on(channel).await.map_err(|status| status.message.into_owned())
    }
}

fn error_of(status: Status, request_kind: RequestKind) -> Error {
    let problem = Problem { title: status.message.to_string(), ..Problem::default() };
    let is_not_applied = request_kind == RequestKind::Read
        || [GOING_AWAY, REFUSED_STREAM, Status::NO_LEADER, Status::STOPPED].contains(&status);
    match status.code {
        _ if status == Status::TOO_LARGE => Error::TooLarge(problem),
        _ if status == Status::NO_TOKEN => Error::Denied(Problem {
            detail: "A token is needed; for kv, set KV_TOKEN.".into(),
            ..problem
        }),
        Code::Unauthenticated | Code::PermissionDenied => Error::Denied(problem),
        Code::ResourceExhausted => Error::NotApplied(problem),
        Code::InvalidArgument
        | Code::NotFound
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented => Error::InvalidRequest(problem),
        _ if is_not_applied => Error::Unavailable(problem.title),
        _ => Error::OutcomeUnknown(problem.title),
    }
}

/// Whether to request a stale read, which etcd calls "serializable". etcd's API cannot limit how
/// stale a read is, so a read with `max_stale` is sent as linearizable, which satisfies any limit.
fn is_serializable(level: ReadLevel) -> bool {
    level == ReadLevel::Stale { max_stale: None }
}

/// Encodes a range bound. In etcd's API, a single zero byte means "unbounded".
fn encode_bound(key: Bytes) -> Bytes {
    if key.is_empty() { Bytes::from_static(&[0]) } else { key }
}

fn item_of(pair: KeyValue) -> Item {
    let record = Record {
        value: pair.value,
        create_revision: pair.create_revision as u64,
        mod_revision: pair.mod_revision as u64,
        version: pair.version as u64,
        lease: pair.lease as u64,
    };
    Item { key: pair.key, record }
}

fn delete_result_of(response: DeleteRangeResponse) -> DeleteResult {
    DeleteResult { deleted: response.deleted as u64, revision: revision_of(response.header) }
}

fn revision_of(header: Option<ResponseHeader>) -> u64 {
    header.unwrap_or_default().revision as u64
}

fn unexpected_response() -> Error {
    Error::InvalidAnswer("the responses do not match the transaction's operations".to_owned())
}

/// Whether a range was refused because its keys are in several clusters, which only HTTP can cover.
pub fn spans_clusters(error: &Error) -> bool {
    matches!(error, Error::InvalidRequest(it) if is_spanning_keys_message(&it.title))
}
