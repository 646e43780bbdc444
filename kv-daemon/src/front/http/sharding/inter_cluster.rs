//! `POST /carp/ask`: serves a request from another cluster of a sharded store. The sending side is
//! in `sharding::remote`. Requests and results are encoded with `kv_service::codec`.
//!
//! The body of a 200 response contains the result, which is an answer or a failure. Any other
//! status means that this node did not start to execute the request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use carp::ClusterName;
use kv_api::failure::{Denial, Failure, Reason, Unready};
use kv_api::headers::{CLUSTER, TIME_LEFT};
use kv_api::keys::ReadLevel;
use kv_service::codec::{decode_request, encode_result};
use kv_service::request::{Answer, Request};
use kv_service::sharding::gate::Verdict;
use kv_service::sharding::serving::Event;
use kv_service::sharding::{ShardAnswer, ShardRequest};
use kv_service::store::command::TRANSACTION_BYTES_MAX;
use raft_core::internal::bootstrap::address::canonical_address;
use raft_core::types::ClusterId;
use warp::http::header::HOST;
use warp::http::{HeaderMap, HeaderName, StatusCode};

use crate::front::cluster_id::sender;
use crate::front::http::keys::local_details;
use crate::front::http::reply::{self, Problem, Response};
use crate::front::http::request::{HttpError, RequestContext, bad_param};
use crate::front::shared::Shared;
use crate::node::admin::attach::own_holdings;
use crate::node::{KvNode, RequestOrigin};
use crate::sharding::page_ttls;
use crate::sharding::read_details::ReadDetails;
use crate::sharding::remote::{
    ENCRYPTS_HEADER, FOLLOWS_HEADER, HISTORY_HEADER, LEVEL_HEADER, MEMBER_ID_HEADER,
    NOT_MEMBER_HEADER, QUOTAS_HEADER, RAFT_CLUSTER_HEADER, RIGHTS_HEADER, VOUCHES_HEADER,
    add_access, add_checksum, add_store_id, caller_in, remove_checksum,
};

/// How much larger than the node's limit for one value (`value_bytes_max`) a request body may be.
/// The extra room fits the largest transaction, plus 1 MiB for the other fields of the request.
const REQUEST_OVERHEAD_BYTES_MAX: u64 = TRANSACTION_BYTES_MAX as u64 + (1 << 20);

/// Answers a request of another cluster.
pub async fn handle_request(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let time_left_ms =
        context.headers.get(&TIME_LEFT).and_then(|left| left.to_str().ok()?.parse().ok());
    let time_left = Duration::from_millis(
        time_left_ms
            .ok_or_else(|| bad_param(format!("`{TIME_LEFT}` must be a number of milliseconds")))?,
    );
    let bytes_max = context.node.value_bytes_max + REQUEST_OVERHEAD_BYTES_MAX;
    let body = context.read_body(bytes_max).await?;
    let invalid_body = |why: String| {
        Problem::invalid(format!("The body is not a valid inter-cluster request: {why}."))
    };
    let decode = |bytes| {
        let request = remove_checksum(bytes).ok_or_else(|| "its checksum is wrong".to_owned())?;
        decode_request(&request).map_err(|error| error.0)
    };
    let request = context.api.shared.parse(body.bytes.clone(), decode).await;
    let request = request.map_err(invalid_body)?;
    let (client, request) = context.client.open(request);
    let origin = RequestOrigin { client, map_epoch: None, ..context.origin()? };
    // Rights may have been turned on while the body arrived.
    if !context.node.has_certificates() && context.node.has_rights_on() {
        return Err(Denial::needs_certificates().into());
    }
    if request.is_part_of_upload() {
        return Err(invalid_body("uploads stay within a cluster".to_owned()));
    }
    let (shared, deadline) = (Arc::clone(&context.api.shared), Instant::now() + time_left);
    let sender = sender(context.headers);
    let meant_id =
        context.headers.get(&MEMBER_ID_HEADER).and_then(|it| it.to_str().ok()?.parse().ok());
    let (node, own_name) = (context.node, name_meant_for(context.node, context.headers));
    // A cluster that is being added is asked under its own id.
    let is_for_member = sender.map_name.is_some()
        && sender.store_id.is_some()
        && meant_id.is_none_or(|it| node.cluster() != Some(ClusterId(it)));
    let has_map = node.raft().is_some_and(|it| it.map_epoch().is_some());
    if let Some(name) = own_name.clone().filter(|_| is_for_member && !has_map) {
        node.sharding.serving.tell(Event::AskedEarly(name));
    }
    if let Some((caller, raft)) = caller_in(context.headers).zip(node.raft()) {
        node.sharding.serving.with(|it| it.on(Event::Called(caller, raft.now())));
    }
    let verdict = node.judge((sender, meant_id), &request, deadline).await;
    let is_misdirected = verdict == Verdict::Misdirected;
    let asks_for_report =
        matches!(&request, Request::Shard(it) if matches!(**it, ShardRequest::Report { .. }));
    let wants_ttls = page_ttls::are_wanted(context.headers);
    let mut response = if !is_misdirected {
        let serve_and_encode = async move {
            let mut details = ReadDetails::default();
            let mut ttls = None;
            let result = match verdict {
                Verdict::Refuse(failure) => Err(failure),
                _ if wants_ttls => list(&shared.node, request, deadline, origin, &mut ttls).await,
                _ => serve(&shared, request, deadline, origin, &mut details).await,
            };
            if let (Ok(Answer::Shard(ShardAnswer::Report(None))), Some(name)) = (&result, own_name)
            {
                let serving = &shared.node.sharding.serving;
                if is_for_member {
                    serving.tell(Event::AskedAsMember(name.clone()));
                }
                serving.tell(Event::Asked(
                    name,
                    shared.node.raft().map(|it| it.now()).unwrap_or_default(),
                ));
            }
            let (mut headers, mut body) = (HeaderMap::new(), add_checksum(&encode_result(&result)));
            details.add_to(&mut headers);
            ttls.inspect(|it| page_ttls::append(it, &mut headers, &mut body));
            let mut response = reply::with_content_type(StatusCode::OK, &reply::OCTET_STREAM, body);
            response.headers_mut().extend(headers);
            response
        };
        // The answer may be a long list that is slow to build and encode. Use a background thread,
        // so that the other connections of the current thread do not have to wait.
        context.api.shared.run_in_background(serve_and_encode).await
    } else {
        reply::empty(StatusCode::MISDIRECTED_REQUEST)
    };
    if let Some(cluster) = context.node.cluster() {
        response.headers_mut().insert(&RAFT_CLUSTER_HEADER, cluster.0.into());
    }
    if let Some(raft) = context.node.raft() {
        response.headers_mut().insert(&LEVEL_HEADER, raft.cluster_level().into());
        add_store_id(response.headers_mut(), raft.store_id());
        if asks_for_report && !raft.status().is_leader() {
            response.headers_mut().insert(&FOLLOWS_HEADER, 1.into());
        } else if asks_for_report && let Some(until) = context.node.sharding.polls().vouches_until {
            let time_left_ms = u64::try_from(until.since(raft.now()).as_millis()).unwrap_or(0);
            response.headers_mut().insert(&VOUCHES_HEADER, time_left_ms.into());
        }
        if asks_for_report && raft.has_history() {
            response.headers_mut().insert(&HISTORY_HEADER, 1.into());
        }
        if raft.has_own_quotas() {
            response.headers_mut().insert(&QUOTAS_HEADER, 1.into());
        }
    }
    if context.node.has_rights_on() {
        response.headers_mut().insert(&RIGHTS_HEADER, 1.into());
    }
    if is_misdirected
        && matches!(node.require_original(), Err(Reason::Unready(Unready::NotTheMember(_))))
    {
        response.headers_mut().insert(&NOT_MEMBER_HEADER, 1.into());
    }
    response.headers_mut().insert(&ENCRYPTS_HEADER, u16::from(context.node.encrypts()).into());
    add_access(response.headers_mut(), context.node.client_access());
    Ok(response)
}

/// What the sender calls this cluster. `None` if it means one with another name, or at another address.
fn name_meant_for(node: &KvNode, headers: &HeaderMap) -> Option<ClusterName> {
    let text = |name: &HeaderName| headers.get(name)?.to_str().ok();
    let name = ClusterName::new(text(&CLUSTER)?)?;
    let is_meant = match node.cluster_name() {
        Some(own) => own == name,
        None => canonical_address(text(&HOST)?) == canonical_address(&node.me.address),
    };
    is_meant.then_some(name)
}

/// Serves a list, and sets the times to live of its page.
async fn list(
    node: &KvNode,
    request: Request,
    deadline: Instant,
    origin: RequestOrigin,
    ttls: &mut Option<Vec<Option<u64>>>,
) -> Result<Answer, Failure> {
    let Request::List { query, revision, level } = request else {
        return Err(Failure::from(Reason::invalid("only a list has times to live")));
    };
    let (page, of_page) = node.own_page((query, revision, level), true, deadline, origin).await?;
    *ttls = Some(of_page);
    Ok(Answer::Listed(page))
}

async fn serve(
    shared: &Shared,
    request: Request,
    deadline: Instant,
    origin: RequestOrigin,
    details: &mut ReadDetails,
) -> Result<Answer, Failure> {
    match request {
        // A piece is a batch of keys that are moving to another cluster. Reading a piece may scan
        // the whole store. Do that on a blocking thread, so that the scan does not delay the other
        // requests on the current thread.
        Request::Shard(request) if matches!(*request, ShardRequest::Piece { .. }) => {
            let store = shared
                .node
                .whole_store(&origin.client, ReadLevel::Linearizable, deadline)
                .await
                .map_err(Failure::from)?;
            let raft = shared.node.require_serving().map_err(Failure::from)?;
            Ok(Answer::Shard(
                raft.reader.run(move || request.read(&store).map_err(Failure::from)).await?,
            ))
        }
        Request::Shard(request) if *request == ShardRequest::Holdings => {
            let holdings = own_holdings(&shared.node, deadline).await.map_err(Failure::from)?;
            Ok(Answer::Shard(ShardAnswer::Holdings(holdings.into())))
        }
        Request::Get { key, revision: None, level } => {
            let (node, mut remote) = (&shared.node, None);
            let request = Request::Get { key: key.clone(), revision: None, level };
            let result =
                node.serve_with_details(request, deadline, origin, |it| remote = Some(it)).await;
            *details = remote.unwrap_or_else(|| local_details(node, Some(&key), level));
            Ok(result?)
        }
        request => Ok(shared.node.serve_request(request, deadline, origin).await?),
    }
}
