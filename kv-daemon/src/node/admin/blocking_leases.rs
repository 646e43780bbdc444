//! Finds the leases, in all clusters, that would keep slots from moving as a shard map plans it, and
//! counts the keys that would move.

use bytes::Bytes;
use carp::ShardMap;
use futures_util::future::join_all;
use hyper::{Method, StatusCode};
use kv_api::headers::FORWARDED;
use kv_api::json::blocking_leases::{BlockingLease, BlockingLeases, MovingKeys};
use kv_client::internal::pool::{HttpRequest, HttpResponse};
use kv_service::admin::AdminError;
use kv_service::admin::map_change::explain_map_error;
use kv_service::store::SlotLoad;
use kv_service::store::moves::leases::leases_blocking;
use kv_service::store::moves::preview::planned_loads;

use super::forward::problem_in;
use super::map_change::first_map;
use super::{Admin, compute};
use crate::transport::discovery::NodeAnswer;

const LISTED_LEASES_MAX: usize = 100;

/// A forwarded call covers only this cluster.
pub async fn find(admin: Admin<'_>, map_json: Bytes) -> Result<BlockingLeases, AdminError> {
    let (ownership, store) = (admin.raft.store.ownership(), admin.store()?);
    let cluster = match &ownership {
        Some(ownership) => ownership.cluster().clone(),
        None => first_map(admin.node, admin.raft)?.coordinator().id.clone(),
    };
    let mut call = HttpRequest::new(Method::POST, "/carp/leases");
    call.body = map_json.clone();
    call.headers.insert(&FORWARDED, 1.into());
    let search = move || {
        ShardMap::from_json(&map_json)
            .map(|map| (leases_blocking(&store, &map), planned_loads(&store, &map)))
    };
    let (own, loads) = compute(search).await?.map_err(explain_map_error)?;
    let moving = loads.into_iter().map(|(to, SlotLoad { keys, bytes })| MovingKeys {
        from: cluster.clone(),
        to,
        keys,
        bytes,
    });
    let moving = Some(moving.collect());
    let describe = |(id, key): &(u64, Bytes)| BlockingLease {
        cluster: cluster.clone(),
        id: *id,
        key: key.escape_ascii().to_string(),
    };
    let leases = Vec::from_iter(own.iter().take(LISTED_LEASES_MAX).map(describe));
    let mut found =
        BlockingLeases { more: own.len() - leases.len(), leases, unchecked: Vec::new(), moving };

    // The URLs come from the map in force, never from the request.
    let others =
        ownership.iter().filter(|_| !admin.arrival.is_forwarded).flat_map(|it| it.other_clusters());
    let (others, remote) = (Vec::from_iter(others), &admin.node.sharding.remote_clusters);
    let call = (admin.arrival.client.principal(), &call);
    let asks = others.iter().map(|it| {
        let timeout = admin.deadlines_for_each(it).work;
        remote.send_to_any_node(&it.id, &it.urls, call, timeout)
    });
    let replies = join_all(Vec::from_iter(asks)).await;
    for (other, reply) in others.into_iter().zip(replies) {
        if let Some(HttpResponse {
            status: status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN),
            body,
            ..
        }) = reply
        {
            return Err(AdminError::AtLeader(problem_in(NodeAnswer { status, body })));
        }
        match reply.and_then(|it| serde_json::from_slice::<BlockingLeases>(&it.body).ok()) {
            Some(BlockingLeases { leases, more, moving, .. }) => {
                found.moving =
                    found.moving.zip(moving).map(|(ours, theirs)| [ours, theirs].concat());
                found.leases.extend(leases);
                found.more = found.more.saturating_add(more);
            }
            None => {
                found.unchecked.push(other.id.clone());
                found.moving = None;
            }
        }
    }
    admin.confirm().await?;
    Ok(found)
}
