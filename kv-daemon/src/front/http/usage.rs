//! `GET /usage`: what a folder and each of its subfolders take in this cluster, beside the quotas.

use kv_api::json::encode_cursor;
use kv_api::json::history::{LeaseOwner, QuotaParts, QuotaUsage, UsageItem, UsagePage};
use kv_api::json::keys::KeyJson;
use kv_api::json::transaction::LIST_ITEMS_DEFAULT;
use kv_api::key_range::KeyRange;
use kv_api::keys::{ListQuery, ListShape, ReadLevel};
use kv_service::store::owners::lease_counts;

use super::keys::take_read_level;
use super::lists::{take_cursor, take_key_range, take_limit, take_separator};
use super::reply::Response;
use super::request::{HttpError, RequestContext};
use crate::front::large_values::LargeValues;

const LEASE_OWNERS_MAX: usize = 10;

pub async fn show(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let query = ListQuery {
        range: take_key_range(&mut context)?,
        after: take_cursor(&mut context)?,
        limit: take_limit(&mut context, LIST_ITEMS_DEFAULT)?,
        shape: ListShape::Keys,
        reverse: false,
    };
    let separator = take_separator(&mut context)?.unwrap_or(b'/');
    let level = take_read_level(&mut context)?;
    context.refuse_unknown_params_and_conditions()?;
    let store = context.view(&query.range, level).await?;
    context.require_whole(store.ownership(), &query.range, "kv du")?;
    let raft = context.require_serving()?;
    let history_bytes = raft.totals()?.history_bytes;
    let quotas = Vec::from_iter(context.node.quota.meters().map(|(flag, meter)| {
        let [data, overhead, leases] = raft.parts_of(meter);
        let (used, parts) = (data + overhead + leases, Some(QuotaParts { data, overhead, leases }));
        QuotaUsage {
            flag: flag.to_owned(),
            used,
            limit: meter.limit(),
            key_overhead: store.key_overhead(),
            parts,
        }
    }));
    // Only an administrator gets the whole store.
    let whole = context
        .node
        .whole_store(&context.client, ReadLevel::Stale { max_stale: None }, context.deadline)
        .await;
    let counts =
        whole.map(|it| lease_counts(&it)).unwrap_or_default().into_iter().take(LEASE_OWNERS_MAX);
    let lease_owners =
        Vec::from_iter(counts.map(|(user, leases)| LeaseOwner { user: user.to_string(), leases }));
    let page = context.api.shared.run_in_background(async move {
        let folder = store.list_folder(&query, separator);
        let items = folder.items.iter().map(|(key, record)| {
            let range =
                if record.is_some() { KeyRange::of_key(key) } else { KeyRange::with_prefix(key) };
            let (keys, bytes) = store.size_of(&range);
            UsageItem { key: KeyJson::new(key), keys, bytes }
        });
        let (keys, bytes) = store.size_of(&query.range);
        UsagePage {
            cluster: store.ownership().map(|it| it.cluster().clone()),
            keys,
            bytes,
            items: items.collect(),
            next: folder.next.as_deref().map(encode_cursor),
            quotas,
            history_bytes,
            lease_owners,
        }
    });
    let page = page.await;
    context.json_with_values(&page, LargeValues::default())
}
