//! `/quotas`: the quotas for prefixes. They change as the rights do.

use bytes::Bytes;
use kv_api::json::keys::KeyJson;
use kv_api::json::rights::PrefixQuota;
use kv_api::key_range::KeyRange;
use kv_api::params::BadParam;
use kv_api::units::parse_size;
use kv_service::rights::Change;

use super::reply::Response;
use super::request::{HttpError, RequestContext, bad_param};
use super::rights::apply;

/// `GET /quotas`
pub async fn list(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let prefix = take_prefix(&mut context).unwrap_or_default();
    context.refuse_unknown_params_and_conditions()?;
    let quotas = context.node.prefix_quotas(&context.client, &prefix, context.deadline).await?;
    let ownership = context.require_serving()?.ownership();
    // All clusters have the same quotas, but each counts only its own keys.
    if !quotas.is_empty() {
        context.require_whole(ownership.as_ref(), &KeyRange::default(), "kv quota list")?;
    }
    let cluster = ownership.map(|it| it.cluster().clone());
    Ok(context.json(&Vec::from_iter(quotas.iter().map(|it| PrefixQuota {
        prefix: KeyJson::new(&it.prefix),
        cluster: cluster.clone(),
        used: it.used,
        limit: it.limit,
        key_overhead: it.key_overhead,
        enforced: true,
    }))))
}

/// `PUT /quotas`
pub async fn set(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let given = take_prefix(&mut context).zip(context.params.take_text("limit")?);
    let (prefix, limit) = given.ok_or_else(|| {
        bad_param("give a prefix and a size, as in ?prefix=pay/&limit=200MiB".to_owned())
    })?;
    let limit = parse_size(&limit).map_err(BadParam)?;
    apply(context, vec![Change::SetQuota { prefix, limit }], None).await
}

/// `DELETE /quotas`
pub async fn remove(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let prefix = take_prefix(&mut context)
        .ok_or_else(|| bad_param("give a prefix, as in ?prefix=pay/".to_owned()))?;
    apply(context, vec![Change::RemoveQuota(prefix)], None).await
}

fn take_prefix(context: &mut RequestContext<'_>) -> Option<Bytes> {
    context.params.take("prefix").map(|it| it.into_owned().into())
}
