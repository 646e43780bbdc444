//! Handlers that show the shard map, and statistics of its slots, as this node knows them. Keys are
//! hashed to slots, and the map assigns each slot to a member, which is a cluster.

use carp::draft::table::{MembershipTable, TableMember};
use carp::{MemberState, Ownership, ShardMap, Slot, SlotState};
use kv_api::headers::CLUSTER;
use kv_api::json::map_reports::{
    ClusterStats, MapChanges, MapMember, MapRanges, SlotOwner, SlotStats,
};
use kv_service::store::SlotLoad;
use serde_json::value::RawValue;
use warp::http::header::ETAG;
use warp::http::{HeaderMap, HeaderValue, StatusCode};

use crate::front::http::condition;
use crate::front::http::reply::{self, Problem, Response};
use crate::front::http::request::{HttpError, RequestContext, bad_param};
use crate::front::http::sharding::require_shard_map;
use crate::node::admin::shard_map::map_digest;
use crate::sharding::remote::add_store_id;

/// How many slots `/carp/stats` lists without `?top=`.
const TOP_SLOTS_DEFAULT: u64 = 10;

/// `GET /carp`: the map as JSON. `?format=ranges` lists the slots of each member in a readable
/// form, `?since=EPOCH` returns only the changes since that epoch, and `?wait=EPOCH` waits for a
/// map with a higher epoch. An epoch is the version number of a map.
pub async fn get_map(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let wait_epoch = context.params.take_number("wait")?;
    let since_epoch = context.params.take_number("since")?;
    let format = context.params.take_text("format")?;
    context.refuse_unknown_params()?;
    let condition = condition::from_headers(context.headers)?;
    if condition.if_match.is_some() {
        return Err(bad_param("`if-match` does not apply to this request; leave it out".into()));
    }
    if let Some(known_epoch) = wait_epoch {
        let mut epochs = context.node.sharding.subscribe_to_epochs();
        let newer_epoch = epochs.wait_for(|epoch| known_epoch < *epoch);
        // If the wait times out, the client's map is still current, so the answer is 304.
        let _ = tokio::time::timeout_at(context.deadline.into(), newer_epoch).await;
    }
    let ownership = require_shard_map(&context)?;
    let (map, epoch) = (ownership.shard_map(), ownership.shard_map().epoch().0);
    let matches_epoch = |revision_match| condition::matches(&revision_match, Some(epoch));
    let is_unchanged = condition.if_none_match.is_some_and(matches_epoch)
        || wait_epoch.is_some_and(|known_epoch| epoch <= known_epoch);
    let mut response = match (is_unchanged, format.as_deref(), since_epoch) {
        (true, None | Some("ranges"), _) => reply::empty(StatusCode::NOT_MODIFIED),
        (false, None, None) => whole_map(map),
        (false, None, Some(since)) => changes_since(&context, map, since),
        (false, Some("ranges"), None) => {
            reply::json(StatusCode::OK, &MapRanges::of(map), context.pretty)
        }
        (false, Some("ranges"), Some(_)) => {
            return Err(bad_param("give `format` or `since`, not both".to_owned()));
        }
        (_, Some(_), _) => return Err(bad_param("`format` can only be `ranges`".to_owned())),
    };
    add_headers(response.headers_mut(), &ownership);
    add_store_id(response.headers_mut(), context.require_serving()?.store_id());
    Ok(response)
}

/// `GET /carp.txt`: the map in the membership table format of the Internet draft for CARP (Cache
/// Array Routing Protocol).
pub async fn get_table(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let ownership = require_shard_map(&context)?;
    let map = ownership.shard_map();
    let table = MembershipTable {
        is_enabled: true,
        config_id: map.epoch().0 as u32,
        array_name: map.name().to_owned(),
        list_ttl_s: map.ttl_s(),
        members: map.members().iter().zip(map.slot_counts()).filter_map(table_member).collect(),
    };
    match table.to_text() {
        Ok(text) => Ok(reply::text(StatusCode::OK, text)),
        Err(error) => {
            let title = "this map cannot be written as a CARP table";
            Err(Problem::new(StatusCode::CONFLICT, "no-text", title, format!("{error}.")))
        }
    }
}

/// Converts a cluster and its slot count to a table row; `None` if the cluster has no URL.
fn table_member((member, slot_count): (&carp::Member, usize)) -> Option<TableMember> {
    let url = member.urls.first()?.trim_end_matches('/');
    let (scheme, authority) = url.split_once("://").unwrap_or(("http", url));
    let (address, port) = authority.rsplit_once(':').unwrap_or((authority, ""));
    Some(TableMember {
        name: member.id.to_string(),
        address: address.to_owned(),
        port: port.parse().unwrap_or(if scheme == "https" { 443 } else { 80 }),
        table_url: format!("{scheme}://{authority}/carp.txt"),
        // This text warns readers of the table that kv-daemon assigns keys by slot, not with the
        // draft's hash function.
        agent: "kv-daemon(slots,see-/carp)".to_owned(),
        state_time_s: 0,
        is_up: member.state == MemberState::Active,
        load_factor: member.effective_weight().max(1),
        // The draft has no field for the number of slots, so it is shown as the cache size.
        cache_mb: u32::try_from(slot_count).unwrap_or(u32::MAX),
    })
}

/// `GET /carp/route?key=`: which cluster owns a key, and why.
pub async fn get_route(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let key = context.params.take("key");
    context.refuse_unknown_params_and_conditions()?;
    let key = key.filter(|key| !key.is_empty());
    let key = key.ok_or_else(|| bad_param("give the `key` to look up".to_owned()))?;
    let ownership = require_shard_map(&context)?;
    let body = SlotOwner::of_key(&ownership, &key);
    Ok(reply::json(StatusCode::OK, &body, context.pretty))
}

/// `GET /carp/slots/{n}`: which cluster owns a slot, and why.
pub async fn get_slot(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let ownership = require_shard_map(&context)?;
    let slot = context
        .path_param
        .parse()
        .ok()
        .map(Slot)
        .filter(|slot| ownership.shard_map().slot_bits().contains(*slot));
    let slot = slot.ok_or_else(|| {
        let last_slot = ownership.shard_map().slot_bits().slot_count() - 1;
        let detail = format!("Slots are numbered from 0 to {last_slot}.");
        Problem::new(StatusCode::NOT_FOUND, "no-slot", "there is no such slot", detail)
    })?;
    let body = SlotOwner::of_slot(&ownership, slot);
    Ok(reply::json(StatusCode::OK, &body, context.pretty))
}

/// `GET /carp/stats`: how many keys and bytes this cluster holds, and its largest slots. `?top=`
/// says how many slots to list.
pub async fn get_stats(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let top_count = context.params.take_number("top")?.unwrap_or(TOP_SLOTS_DEFAULT);
    context.refuse_unknown_params_and_conditions()?;
    let ownership = require_shard_map(&context)?;
    let totals = context.require_serving()?.totals()?;
    let (keys, bytes) = (totals.key_count, totals.bytes);
    let loads = match top_count {
        0 => None,
        _ => context.node.slot_loads(&context.client).await?,
    };
    let has_loads = loads.is_some();
    let has_keys = |(_, load): &(usize, SlotLoad)| 0 < load.keys;
    let mut largest_slots: Vec<(usize, SlotLoad)> =
        loads.into_iter().flatten().enumerate().filter(has_keys).collect();
    largest_slots.sort_by_key(|(slot, load)| (std::cmp::Reverse((load.bytes, load.keys)), *slot));
    let slots_with_keys = has_loads.then_some(largest_slots.len());
    largest_slots.truncate(usize::try_from(top_count).unwrap_or(usize::MAX));
    let top_slots: Vec<SlotStats> = largest_slots
        .into_iter()
        .map(|(slot, SlotLoad { keys, bytes })| SlotStats { slot, keys, bytes })
        .collect();
    let sharding = &context.node.sharding;
    let read_counter =
        |counter: &std::sync::atomic::AtomicU64| counter.load(std::sync::atomic::Ordering::Relaxed);
    let map = ownership.shard_map();
    let slots_importing =
        ownership.slot_count_in(SlotState::Importing) + ownership.slot_count_in(SlotState::Ready);
    let stats = ClusterStats {
        cluster: ownership.cluster().to_string(),
        map: map.name().to_owned(),
        epoch: map.epoch().0,
        digest: map_digest(map),
        slots: map.slot_bits().slot_count(),
        slots_serving: ownership.slots_serving(),
        slots_importing,
        slots_with_keys,
        keys,
        bytes,
        forwarded: read_counter(&sharding.forwarded_requests),
        misdirected: read_counter(&sharding.redirected_requests),
        members: MapMember::all_of(map),
        top: top_slots,
    };
    Ok(context.json(&stats))
}

/// Adds the headers that identify the map and the cluster that answers.
fn add_headers(headers: &mut HeaderMap, ownership: &Ownership) {
    headers.insert(ETAG, condition::etag(ownership.shard_map().epoch().0));
    let cluster = HeaderValue::from_str(ownership.cluster().as_str());
    headers.insert(&CLUSTER, cluster.expect("the name of a cluster is visible ASCII"));
}

fn whole_map(map: &ShardMap) -> Response {
    let json = RawValue::from_string(map.to_json()).expect("`to_json` writes JSON");
    reply::json(StatusCode::OK, &json, false)
}

/// The changes since the map of epoch `since`, or the whole current map if this node no longer has
/// that earlier map.
fn changes_since(context: &RequestContext<'_>, map: &ShardMap, since: u64) -> Response {
    let Some(earlier_map) = context.node.sharding.recent_map(since) else {
        return whole_map(map);
    };
    reply::json(StatusCode::OK, &MapChanges::between(&earlier_map, map), context.pretty)
}

#[cfg(test)]
mod tests {
    use carp::{ClusterName, Member};

    use super::*;

    /// Regression: with TLS, the table used to have URLs like `http://https://db1:8001/carp.txt`.
    #[test]
    fn a_table_row_takes_address_and_port_from_the_members_url() {
        for (url, address, port, table_url) in [
            ("http://db1:8001", "db1", 8001, "http://db1:8001/carp.txt"),
            ("https://db1:8001/", "db1", 8001, "https://db1:8001/carp.txt"),
            ("https://db1", "db1", 443, "https://db1/carp.txt"),
        ] {
            let member = Member::new(ClusterName::new("a").unwrap(), vec![url.to_owned()]);
            let row = table_member((&member, 7)).unwrap();
            assert_eq!((&*row.address, row.port, &*row.table_url), (address, port, table_url));
        }
    }
}
