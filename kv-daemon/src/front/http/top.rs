//! `GET /top`: the heaviest clients of all nodes. The node that is asked adds up the reports of the
//! other members, and of one node of each other cluster, which does the same for its members.

use std::time::Instant;

use futures_util::future::{join, join_all};
use http_body_util::{BodyExt, Limited};
use kv_api::json::top::TopReport;
use kv_client::internal::pool::HttpRequest;
use tokio::time::timeout_at;

use super::reply::Response;
use super::request::{HttpError, RequestContext};
use super::sharding::relay;
use crate::node::admin::top::{of_other_members, report_in};
use crate::sharding::remote::RelayKind;

const REPORT_BYTES_MAX: usize = 1 << 20;

pub async fn show(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    // The rest is answered in time even if a node hangs.
    let time = context.deadline.saturating_duration_since(Instant::now()) * 3 / 4;
    let deadline = Instant::now() + time;
    context.deadline = deadline;
    let is_for_all = !context.names_cluster && context.origin()?.hops == 0;
    let ownership = context.require_serving()?.ownership().filter(|_| is_for_all);
    let mut clusters = Vec::new();
    for cluster in ownership.iter().flat_map(|it| it.other_clusters()) {
        // Each of its addresses gets a share of the time.
        let ms = (time.as_millis() / cluster.urls.len().max(1) as u128).max(1);
        let request = HttpRequest::get(format!("/top?cluster={}&timeout={ms}ms", cluster.id));
        let relayed = relay::to_cluster(&context, cluster.id.as_str(), request, RelayKind::Other)
            .ok()
            .flatten();
        let answer = timeout_at(deadline.into(), async move {
            let (head, body) = relayed?.await.ok()?.into_parts();
            Some((
                head.status,
                Limited::new(body, REPORT_BYTES_MAX).collect().await.ok()?.to_bytes(),
            ))
        });
        let name = format!("cluster {}", cluster.id);
        clusters.push(async move { report_in(&name, answer.await.ok().flatten()) });
    }
    let members = of_other_members(context.admin()?);
    let (members, clusters) = join(members, join_all(clusters)).await;
    let own = context.api.shared.node.load.report();
    Ok(context.json(&TopReport::sum(members.into_iter().chain(clusters).chain([own]))))
}
