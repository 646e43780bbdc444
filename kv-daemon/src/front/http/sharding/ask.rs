//! `POST /carp/ask`: serves a request from another cluster, encoded with `kv_service::codec`; see
//! `sharding::remote`. The body of a 200 response contains the answer or the failure; any other
//! status means that the request was not started.

use std::sync::Arc;
use std::time::{Duration, Instant};

use carp::MapRefused;
use warp::http::StatusCode;

use crate::front::http::reply::{self, Problem, Response};
use crate::front::http::request::{Refused, RequestContext, bad_param};
use crate::front::shared::Shared;
use crate::node::RequestOrigin;
use crate::sharding::change::refused;
use crate::sharding::remote::{RAFT_CLUSTER, add_checksum, remove_checksum};
use kv_client::headers::TIME_LEFT;
use kv_service::codec::{decode_request, encode_result};
use kv_service::request::{Answer, Failure, ReadLevel, Reason, Request};
use kv_service::sharding::ShardRequest;
use kv_service::store::command::TRANSACTION_BYTES_MAX;

/// The size limit for a request, not counting its largest value: a full transaction plus 1 MiB.
const BYTES_BESIDES_VALUE_MAX: u64 = TRANSACTION_BYTES_MAX as u64 + (1 << 20);

/// Answers a request of another cluster.
pub async fn ask(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let origin = RequestOrigin { epoch: None, ..context.origin()? };
    let millis = context.headers.get(&TIME_LEFT).and_then(|left| left.to_str().ok()?.parse().ok());
    let time_left = Duration::from_millis(
        millis
            .ok_or_else(|| bad_param(format!("`{TIME_LEFT}` must be a number of milliseconds")))?,
    );
    let bytes_max = context.node.value_bytes_max + BYTES_BESIDES_VALUE_MAX;
    let body = context.body(bytes_max).await?;
    let invalid_body = |why: String| {
        Problem::invalid(format!("The body is not a valid inter-cluster request: {why}."))
    };
    let request = remove_checksum(body.bytes.clone());
    let request = request.ok_or_else(|| invalid_body("its checksum is wrong".to_owned()))?;
    let request = decode_request(&request).map_err(|fault| invalid_body(fault.0))?;
    let (shared, deadline) = (Arc::clone(&context.api.shared), Instant::now() + time_left);
    let answer = async move {
        let result = serve(&shared, request, deadline, origin).await;
        add_checksum(&encode_result(&result))
    };
    // Run in the background: the answer may be a long list, and the current thread also serves
    // other nodes.
    let answer = context.api.shared.in_background(answer).await;
    let mut response = reply::with_type(StatusCode::OK, &reply::BYTES, answer);
    if let Some(cluster) = context.node.cluster() {
        response.headers_mut().insert(&RAFT_CLUSTER, cluster.0.into());
    }
    Ok(response)
}

async fn serve(
    shared: &Shared,
    request: Request,
    deadline: Instant,
    origin: RequestOrigin,
) -> Result<Answer, Failure> {
    match (request, shared.node.cluster_name()) {
        (Request::SetMap { cluster: theirs, .. }, Some(ours)) if ours != theirs => {
            Err(refused(MapRefused::WrongClusterName { ours, theirs }.to_string()))
        }
        // Reading a piece (a batch of keys for a slot move) may scan all keys. Use another thread,
        // because the current thread also serves forwarded requests.
        (Request::Shard(request), _) if matches!(*request, ShardRequest::Piece { .. }) => {
            let store = shared.view(deadline, ReadLevel::Linearizable).await?;
            let answer = tokio::task::spawn_blocking(move || request.read(&store)).await;
            let answer = answer.unwrap_or(Err(Reason::ShuttingDown));
            answer.map(Answer::Shard).map_err(Failure::without_outcome)
        }
        (request, _) => shared.node.serve_request(request, deadline, origin).await,
    }
}
