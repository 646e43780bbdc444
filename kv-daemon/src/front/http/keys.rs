//! Handlers of `/kv/{key}`: they convert an HTTP request to a [`Request`] of `kv-service`, and the
//! `Answer` to an HTTP response.

use std::borrow::Cow;
use std::pin::Pin;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::{Either, FutureExt};
use kv_api::failure::Failure;
use kv_api::headers::{CREATE_REVISION, LEASE, REVISION, VERSION};
use kv_api::json::keys::{DeletedKeys, KeyJson, WrittenKey};
use kv_api::json::{ItemJson, ValueEncoding};
use kv_api::key_range::KeyRange;
use kv_api::keys::{Expiry, OperationResult, ReadLevel, Record, TTL_MS_RANGE, TransactionResult};
use kv_api::params::{BadParam, parse_lease_id};
use kv_api::transaction::{Command, Operation};
use kv_api::units::parse_duration;
use kv_service::reference::Reference;
use kv_service::request::{Answer, Condition, Request, RevisionMatch};
use kv_service::store::command::CommandRules;
use serde_json::json;
use warp::http::header::{CONTENT_TYPE, ETAG, HeaderName, RANGE, VARY, X_CONTENT_TYPE_OPTIONS};
use warp::http::{HeaderMap, HeaderValue, StatusCode};

use crate::connection::body::SMALL_BODY_BYTES;
use crate::front::http::json_body::JsonBody;
use crate::front::http::negotiation::{accepts, prefers};
use crate::front::http::reply::{self, Problem, Response};
use crate::front::http::request::{HttpError, RequestContext, bad_param, internal_error};
use crate::front::http::{api_v1, condition, download, leases, upload, watch};
use crate::front::large_values::LargeValues;
use crate::front::shared::SMALL_VALUE_BYTES_MAX;
use crate::node::access::Modes;
use crate::node::{KvNode, RequestOrigin};
use crate::sharding::read_details::ReadDetails;

static PREFERENCE_APPLIED: HeaderName = HeaderName::from_static("preference-applied");
pub static CONSISTENCY: HeaderName = HeaderName::from_static("kv-consistency");

/// The query of `GET /kv/{key}`.
#[derive(Default)]
struct GetParams {
    level: ReadLevel,
    revision: Option<u64>,
    /// How long a long poll waits, and for a change after which revision.
    wait: Option<(String, u64)>,
}

impl GetParams {
    fn take(context: &mut RequestContext<'_>) -> Result<GetParams, HttpError> {
        let level = take_read_level(context)?;
        let revision = context.params.take_number("rev")?;
        let (wait, index) =
            (context.params.take_text("wait")?, context.params.take_number("index")?);
        if revision.is_some() || index.is_some() {
            context.node.refuse_merged_revision(revision.into_iter().chain(index))?;
        }
        context.refuse_unknown_params()?;
        if wait.is_some() != index.is_some() {
            return Err(bad_param("give both `wait` and `index`, or neither".to_owned()));
        }
        Ok(GetParams { level, revision, wait: wait.zip(index) })
    }
}

/// `GET /kv/{key}`: the raw value, or JSON if the client accepts JSON or uses the `/api/v1` prefix.
pub async fn get(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let GetParams { level, revision, wait } = match context.params.is_empty() {
        true => GetParams::default(),
        false => GetParams::take(&mut context)?,
    };
    let Condition { if_match, if_none_match, .. } = condition::from_headers(context.headers)?;
    // Conditions are rare, and boxed to keep the future small.
    let (if_match, if_none_match) = (if_match.map(Box::new), if_none_match.map(Box::new));
    let origin = RequestOrigin { takes_references: true, ..context.origin()? };
    let key = context.key()?;
    if let Some((wait, index)) = wait {
        Box::pin(watch::wait_for_change(&mut context, (&key, level), index, &wait)).await?;
    }
    let has_revision = revision.is_some();
    let request = Request::Get { key: key.clone(), revision, level };
    let mut details = None;
    let on_details = |it| details = Some(Box::new(it));
    let answer = match has_revision {
        false => {
            context.node.serve_with_details(request, context.deadline, origin, on_details).await?
        }
        true => serve_in_background(&context, request, origin).await?,
    };
    let Answer::Got { record, revision } = answer else { return Err(internal_error()) };

    // A condition does not replace a 404 (RFC 9110, 13.2.1).
    let Some(record) = record else { return Err(Problem::no_key(revision, level)) };
    let current_mod_revision = Some(record.mod_revision);
    if if_match.is_some_and(|wanted| !condition::matches(&wanted, current_mod_revision)) {
        return Err(Problem::condition_failed(current_mod_revision, revision));
    }
    let is_unchanged =
        if_none_match.is_some_and(|wanted| condition::matches(&wanted, current_mod_revision));
    let etag = condition::etag(record.mod_revision);
    let (create_revision, version, lease) =
        (record.create_revision, record.plain_version(), record.lease);
    let wants_json = context.encoding == ValueEncoding::Base64
        || accepts(context.headers, "application/json", "application/octet-stream");
    let mut response = if is_unchanged {
        reply::empty(StatusCode::NOT_MODIFIED)
    } else if wants_json
        || record.is_reference()
        || SMALL_BODY_BYTES < record.value.len() as u64
        || !context.can_skip_header_lookups && context.headers.contains_key(RANGE)
    {
        // One `await` for both keeps the future small.
        match wants_json {
            true => json_response(&mut context, &key, record).boxed(),
            false => download::respond(&mut context, record, details.is_some()).boxed(),
        }
        .await?
    } else {
        let mut response = Response::new(record.value.into());
        // Room for all headers, so that the map need not grow.
        response.headers_mut().reserve(10);
        response.headers_mut().insert(CONTENT_TYPE, reply::OCTET_STREAM.clone());
        response
    };
    let headers = response.headers_mut();
    // A browser must never treat a stored value as a page or a script.
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // A cache must not answer a request for JSON with the raw value, or the other way round.
    headers.insert(VARY, HeaderValue::from_static("Accept"));
    headers.insert(ETAG, etag);
    headers.insert(&CREATE_REVISION, HeaderValue::from(create_revision));
    headers.insert(&VERSION, HeaderValue::from(version));
    if lease != 0 {
        headers.insert(&LEASE, HeaderValue::from(lease));
    }
    // A read at an old revision gets no TTL header, because the store knows only the current TTL.
    let current_key = (!has_revision).then_some(&key[..]);
    details
        .map_or_else(|| local_details(context.node, current_key, level), |it| *it)
        .add_to(headers);
    add_consistency_headers(headers, level, revision);
    Ok(response)
}

async fn json_response(
    context: &mut RequestContext<'_>,
    key: &Bytes,
    record: Record,
) -> Result<Response, HttpError> {
    let (record, large_values) = context.load(record).await?;
    let (key, encoding) = (Some(&key[..]), context.encoding);
    context.json_with_values(
        &ItemJson { key, record: &record, with_value: true, encoding },
        large_values,
    )
}

/// Runs `KvNode::serve_request` on a thread that serves no connections. This is for slow requests:
/// writes of large values, and reads at an old revision. The first such read sorts the changes made
/// since that revision.
pub fn serve_in_background(
    context: &RequestContext<'_>,
    request: Request,
    origin: RequestOrigin,
) -> Pin<Box<dyn Future<Output = Result<Answer, Failure>> + Send>> {
    let (node, deadline) = (Arc::clone(&context.api.shared.node), context.deadline);
    context
        .api
        .shared
        .run_in_background(async move { node.serve_request(request, deadline, origin).await })
}

/// `PUT /kv/{key}`: the body is the value, whatever its content type. With the `/api/v1` prefix,
/// the body is JSON that contains the value.
pub async fn put(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let key = context.key()?;
    // The body of a client that may not write is not read.
    if context.access()?.is_some_and(|it| it.check_key(&key, Modes::WRITE).is_err()) {
        context.require_range(KeyRange::of_key(&key), Modes::WRITE).await?;
    }
    let (with_previous, expiry) = match context.params.is_empty() {
        true => (false, Some(Expiry::Never)),
        false => (context.params.take_flag("prev")?, take_expiry(&mut context)?),
    };
    let mut condition = take_write_condition(&mut context)?;
    if expiry.is_none() {
        condition.if_match.get_or_insert(RevisionMatch::Any);
    }
    if upload::is_streamed(&context, &key) {
        return Box::pin(put_streamed(context, key, condition, with_previous, expiry)).await;
    }
    let origin = context.origin()?;
    // `Either` lets both encodings share one `await`, which keeps this function's future small.
    // With an `await` in each arm, the future would be larger, because `condition` must outlive
    // both.
    let body_future = match context.encoding {
        ValueEncoding::Text => Either::Left(context.read_body(context.node.value_bytes_max)),
        ValueEncoding::Base64 => Either::Right(Box::pin(api_v1::read_value(&mut context, &key))),
    };
    let body = body_future.await?;

    let request = Request::Put { key: key.clone(), value: body.bytes.clone(), condition };
    if with_previous || expiry != Some(Expiry::Never) {
        return Box::pin(write_by_transaction(context, request, with_previous, expiry)).await;
    }
    let answer = if body.bytes.len() <= SMALL_VALUE_BYTES_MAX {
        context.node.serve_request(request, context.deadline, origin).await?
    } else {
        serve_in_background(&context, request, origin).await?
    };
    put_response(&context, &key, answer)
}

async fn put_streamed(
    mut context: RequestContext<'_>,
    key: Bytes,
    condition: Condition,
    with_previous: bool,
    expiry: Option<Expiry>,
) -> Result<Response, HttpError> {
    let put = |value| Request::Put { key: key.clone(), value, condition: condition.clone() };
    if !with_previous && expiry == Some(Expiry::Never) {
        let answer = upload::write(&mut context, put).await?;
        return put_response(&context, &key, answer);
    }
    let transaction = |value| transaction_of(&put(value), &key, with_previous, expiry);
    let answer = upload::write(&mut context, transaction).await?;
    transaction_response(context, &key, answer, with_previous).await
}

fn put_response(
    context: &RequestContext<'_>,
    key: &[u8],
    answer: Answer,
) -> Result<Response, HttpError> {
    match answer {
        Answer::Put { revision, created, version } => {
            let mut response = if let Some(response) = minimal_response(context) {
                response
            } else {
                let status = if created { StatusCode::CREATED } else { StatusCode::OK };
                let json = put_json(key, revision, version, created, context.pretty);
                reply::with_content_type(status, &reply::JSON, json)
            };
            response.headers_mut().insert(ETAG, condition::etag(revision));
            response.headers_mut().insert(&REVISION, HeaderValue::from(revision));
            Ok(response)
        }
        Answer::ConditionFailed { current, revision } => {
            Err(Problem::condition_failed(current, revision))
        }
        _ => Err(internal_error()),
    }
}

/// `DELETE /kv/{key}`: deleting a key that does not exist is not an error, so that retries are
/// safe.
pub async fn delete(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let with_previous = context.params.take_flag("prev")?;
    let condition = take_write_condition(&mut context)?;
    let request = Request::Delete { key: context.key()?, condition };
    if with_previous {
        return Box::pin(write_by_transaction(context, request, true, Some(Expiry::Never))).await;
    }
    match context.node.serve_request(request, context.deadline, context.origin()?).await? {
        Answer::Deleted { deleted, revision } => {
            let mut response = if let Some(response) = minimal_response(&context) {
                response
            } else {
                let body = DeletedKeys { deleted, revision, ..DeletedKeys::default() };
                reply::json(StatusCode::OK, &body, context.pretty)
            };
            response.headers_mut().insert(&REVISION, HeaderValue::from(revision));
            Ok(response)
        }
        Answer::ConditionFailed { current, revision } => {
            Err(Problem::condition_failed(current, revision))
        }
        _ => Err(internal_error()),
    }
}

/// Parses `?ttl=` or `?lease=`, which say how long a written key lives. `None` for `?keep_ttl`.
fn take_expiry(context: &mut RequestContext<'_>) -> Result<Option<Expiry>, HttpError> {
    let ttl = context.params.take_text("ttl")?;
    let lease = context.params.take_text("lease")?;
    let lease = lease.map(|it| parse_lease_id(&it)).transpose().map_err(BadParam)?;
    match (ttl, lease, context.params.take_flag("keep_ttl")?) {
        (None, None, keeps) => Ok((!keeps).then_some(Expiry::Never)),
        (Some(ttl), None, false) => Ok(Some(Expiry::After { ttl_ms: parse_ttl(&ttl)? })),
        (None, Some(id), false) => Ok(Some(Expiry::WithLease { id })),
        (.., false) => Err(bad_param("give `ttl` or `lease`, not both".to_owned())),
        (.., true) => Err(bad_param("`keep_ttl` cannot be used with `ttl` or `lease`".to_owned())),
    }
}

/// Parses a time to live such as `30s`, and returns it in milliseconds.
pub fn parse_ttl(text: &str) -> Result<u64, HttpError> {
    let ttl = parse_duration(text).map_err(BadParam)?;
    let ttl_ms = u64::try_from(ttl.as_millis()).ok().filter(|ttl_ms| TTL_MS_RANGE.contains(ttl_ms));
    ttl_ms.ok_or_else(|| bad_param("a time to live must be 1 second to 10 years".to_owned()))
}

/// Runs a put or delete with `?prev`, `?ttl` or `?lease` as a transaction, which reads the key
/// before the write (`?prev`) or sets the key's expiry after the write (`?ttl`, `?lease`).
async fn write_by_transaction(
    context: RequestContext<'_>,
    request: Request,
    with_previous: bool,
    expiry: Option<Expiry>,
) -> Result<Response, HttpError> {
    let key = context.key()?;
    let origin = RequestOrigin { takes_references: true, ..context.origin()? };
    let transaction = transaction_of(&request, &key, with_previous, expiry);
    let answer = match &request {
        Request::Put { value, .. } if SMALL_VALUE_BYTES_MAX < value.len() => {
            serve_in_background(&context, transaction, origin).await
        }
        _ => context.node.serve_request(transaction, context.deadline, origin).await,
    };
    let answer = leases::explain(context.node, &context.client, answer, context.deadline).await?;
    transaction_response(context, &key, answer, with_previous).await
}

fn transaction_of(
    request: &Request,
    key: &Bytes,
    with_previous: bool,
    expiry: Option<Expiry>,
) -> Request {
    let mut command = Command::from_request(request).expect("the request is a put or a delete");
    match (expiry, request) {
        (None, Request::Put { value, .. }) => {
            let (key, value) = (key.clone(), Some(value.clone()));
            command.then = vec![Operation::PutKeepingExpiry { key, value }];
        }
        (None | Some(Expiry::Never), _) => {}
        (Some(expiry), _) => command.then.push(Operation::Expire { key: key.clone(), expiry }),
    }
    if with_previous {
        command.then.insert(0, Operation::Get(key.clone()));
    }
    command.into_request().with_idempotency_key(request.idempotency_key().cloned())
}

async fn transaction_response(
    context: RequestContext<'_>,
    key: &[u8],
    answer: Answer,
    with_previous: bool,
) -> Result<Response, HttpError> {
    let Answer::Transaction(TransactionResult { succeeded, revision, operations }) = answer else {
        return Err(internal_error());
    };
    let mut results = operations.into_iter();
    let (mut previous, mut large_values) = (None, LargeValues::default());
    // The results begin with a read of the key in two cases. With `?prev`, the read was inserted
    // above. If the condition failed, the transaction has read the key instead of writing it, so
    // that the error can report the key's current revision.
    if with_previous || !succeeded {
        let Some(OperationResult::Got(record)) = results.next() else {
            return Err(internal_error());
        };
        if !succeeded {
            let current = record.map(|record| record.mod_revision);
            return Err(Problem::condition_failed(current, revision));
        }
        let loading = context.load(Vec::from_iter(record));
        let records;
        (records, large_values) = loading.await.map_err(Failure::after_write)?;
        let item =
            |record| ItemJson { key: None, record, with_value: true, encoding: context.encoding };
        previous = Some(json!(records.first().map(item)));
    }
    // A client that asks for the previous record needs the body, so `Prefer: return=minimal` is
    // ignored.
    let minimal = minimal_response(&context).filter(|_| !with_previous);
    let json = JsonBody::new(&context.api.shared.response_budget, context.client.principal(), true);
    let is_put = matches!(results.as_slice().first(), Some(OperationResult::Put { .. }));
    let mut response = match (minimal, results.next()) {
        (Some(response), _) => response,
        (_, Some(OperationResult::Put { created, version })) => {
            let status = if created { StatusCode::CREATED } else { StatusCode::OK };
            let body = WrittenKey { created, key: KeyJson::new(key), previous, revision, version };
            json.respond(status, &body, large_values, context.pretty)?
        }
        (_, Some(OperationResult::Deleted { deleted })) => {
            let body = DeletedKeys { deleted, previous, revision, ..DeletedKeys::default() };
            json.respond(StatusCode::OK, &body, large_values, context.pretty)?
        }
        _ => return Err(internal_error()),
    };
    if is_put {
        response.headers_mut().insert(ETAG, condition::etag(revision));
    }
    response.headers_mut().insert(&REVISION, HeaderValue::from(revision));
    Ok(response)
}

/// Parses the consistency level of a read from `?consistency=`, or from the flags `?stale` and
/// `?consistent`, which HashiCorp Consul uses.
pub fn take_read_level(context: &mut RequestContext<'_>) -> Result<ReadLevel, HttpError> {
    let params = &mut context.params;
    let level_name = params.take_text("consistency")?;
    let has_stale_flag = params.take_flag("stale")?;
    let has_consistent_flag = params.take_flag("consistent")?;
    let allows_stale = match (level_name.as_deref(), has_stale_flag, has_consistent_flag) {
        (None, false, _) => false,
        (None, true, false) => true,
        // Weaker levels such as `lease` are served as linearizable reads, which are at least as
        // strong.
        (Some("linearizable" | "strong" | "l" | "lease" | "weak" | "default"), false, _) => false,
        (Some("stale" | "none" | "s"), _, false) => true,
        (Some(other), false, false) => {
            return Err(bad_param(format!(
                "`consistency` must be linearizable or stale, not `{other}`"
            )));
        }
        _ => return Err(bad_param("the consistency is given twice".to_owned())),
    };
    let max_stale = params.take_text("max_stale")?;
    let max_stale = max_stale.map(|text| parse_duration(&text)).transpose().map_err(BadParam)?;
    match (allows_stale, max_stale) {
        (true, max_stale) => Ok(ReadLevel::Stale { max_stale }),
        (false, None) => Ok(ReadLevel::Linearizable),
        (false, Some(_)) => Err(bad_param("`max_stale` needs `consistency=stale`".to_owned())),
    }
}

fn take_write_condition(context: &mut RequestContext<'_>) -> Result<Condition, HttpError> {
    // Fast path: a request without parameters, and with only common headers such as `Host`, cannot
    // contain a condition.
    if context.can_skip_header_lookups && context.params.is_empty() {
        return Ok(Condition::default());
    }
    let cas = context.params.take_number("cas")?;
    context.refuse_unknown_params()?;
    Ok(Condition {
        idempotency_key: context.idempotency_key()?,
        ..condition::from_write_request(context.headers, cas)?
    })
}

/// Adds the headers that say how fresh the result of a read is.
pub fn add_freshness_headers(
    node: &KvNode,
    headers: &mut HeaderMap,
    level: ReadLevel,
    revision: u64,
) {
    local_details(node, None, level).add_to(headers);
    add_consistency_headers(headers, level, revision);
}

fn add_consistency_headers(headers: &mut HeaderMap, level: ReadLevel, revision: u64) {
    headers.insert(&REVISION, HeaderValue::from(revision));
    let name = match level {
        ReadLevel::Linearizable => "linearizable",
        ReadLevel::Stale { .. } => "stale",
    };
    headers.insert(&CONSISTENCY, HeaderValue::from_static(name));
}

/// The details of a read that this node has answered from its own store.
pub fn local_details(node: &KvNode, key: Option<&[u8]>, level: ReadLevel) -> ReadDetails {
    let Some(raft) = node.raft() else { return ReadDetails::default() };
    let last_contact = match level {
        ReadLevel::Linearizable => None,
        ReadLevel::Stale { .. } => raft.last_leader_contact(&raft.status()),
    };
    let millis_since = |at| raft.now().since(at).as_millis().try_into().unwrap_or(u64::MAX);
    ReadDetails {
        ttl_ms: key.and_then(|key| raft.ttl_ms_of(key)),
        last_contact_ms: last_contact.map(millis_since),
    }
}

/// The empty 204 response to a successful write; `None` unless the client sent
/// `Prefer: return=minimal`.
fn minimal_response(context: &RequestContext<'_>) -> Option<Response> {
    if context.can_skip_header_lookups || !prefers(context.headers, "return=minimal") {
        return None;
    }
    let mut response = reply::empty(StatusCode::NO_CONTENT);
    response.headers_mut().insert(&PREFERENCE_APPLIED, HeaderValue::from_static("return=minimal"));
    Some(response)
}

/// The body of the answer to a PUT: `{"key","revision","version","created"}`. This is by far the
/// most frequent JSON body, so it is formatted by hand, which is five times faster than serde.
fn put_json(key: &[u8], revision: u64, version: u64, created: bool, pretty: bool) -> Vec<u8> {
    // A key needs no JSON escaping if it is printable ASCII without quotes and backslashes.
    let needs_no_escaping = key.iter().fold(true, |all, byte| {
        all & (b' '..=b'~').contains(byte) & (*byte != b'"') & (*byte != b'\\')
    });
    let (field_name, encoded_key): (&str, Cow<'_, [u8]>) = match needs_no_escaping {
        true => ("key", key.into()),
        false => match std::str::from_utf8(key) {
            Ok(text) => {
                let quoted = serde_json::to_vec(text).expect("a string can always be serialized");
                ("key", quoted[1..quoted.len() - 1].to_vec().into())
            }
            Err(_) => ("key_b64", STANDARD.encode(key).into_bytes().into()),
        },
    };
    let [open, colon, revision_label, version_label, created_label, close] = if pretty {
        [
            "{\n  \"",
            "\": \"",
            "\",\n  \"revision\": ",
            ",\n  \"version\": ",
            ",\n  \"created\": ",
            "\n}\n",
        ]
    } else {
        ["{\"", "\":\"", "\",\"revision\":", ",\"version\":", ",\"created\":", "}\n"]
    };
    let (mut revision_digits, mut version_digits) = (itoa::Buffer::new(), itoa::Buffer::new());
    let before_key = [open, field_name, colon];
    let after_key = [
        revision_label,
        revision_digits.format(revision),
        version_label,
        version_digits.format(version),
        created_label,
        if created { "true" } else { "false" },
        close,
    ];
    // With the exact capacity, the vector becomes the body without another allocation.
    let total_len = |parts: &[&str]| parts.iter().map(|part| part.len()).sum::<usize>();
    let mut out =
        Vec::with_capacity(total_len(&before_key) + encoded_key.len() + total_len(&after_key));
    before_key.iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
    out.extend_from_slice(&encoded_key);
    after_key.iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_to_a_put_is_json() {
        for (key, expected_key_field) in [
            (&b"color"[..], json!({ "key": "color" })),
            (b"a\"b\\c\n", json!({ "key": "a\"b\\c\n" })),
            ("\u{e9}\u{7f}".as_bytes(), json!({ "key": "\u{e9}\u{7f}" })),
            (b"\xff", json!({ "key_b64": "/w==" })),
        ] {
            for pretty in [false, true] {
                let body = put_json(key, u64::MAX, 2, true, pretty);
                let mut expected = expected_key_field.clone();
                expected["revision"] = json!(u64::MAX);
                expected["version"] = json!(2);
                expected["created"] = json!(true);
                assert_eq!(serde_json::from_slice::<serde_json::Value>(&body).unwrap(), expected);
            }
        }
        let compact = put_json(b"k", 7, 1, false, false);
        assert_eq!(compact, b"{\"key\":\"k\",\"revision\":7,\"version\":1,\"created\":false}\n");
    }
}
