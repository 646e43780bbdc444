//! The requests to `/history`, `/undo` and `/usage`. Each is about one cluster, which the server that is
//! asked finds by its name.

use std::time::Duration;

use carp::ClusterName;
use futures_util::future::try_join_all;
use hyper::Method;
use kv_api::headers::REVISION;
use kv_api::json::history::{HistoryPage, UndoReport, UndoScope, UsagePage};
use kv_api::url::push_param;

use crate::classify::RequestKind;
use crate::keys::parse_json;
use crate::pool::HttpRequest;
use crate::retry::Target;
use crate::revision::{only_owner, resolve_position};
use crate::{Client, Error, KeyRange, Revision};

/// The longest that a server allows.
const UNDO_TIMEOUT: Duration = Duration::from_secs(600);

/// The clusters that may have keys of a range. A store without a shard map is one cluster without a name.
pub async fn clusters_of(
    client: &Client,
    range: &KeyRange,
) -> Result<Vec<Option<ClusterName>>, Error> {
    let Some(map) = client.known_map().await? else { return Ok(vec![None]) };
    Ok(match only_owner(&map, range) {
        Some(owner) => vec![Some(owner.clone())],
        None => map.members().iter().map(|it| Some(it.id.clone())).collect(),
    })
}

/// The position, with a cluster in each revision if there is a shard map.
pub async fn resolve(
    client: &Client,
    position: &[Revision],
    range: &KeyRange,
) -> Result<Vec<Revision>, Error> {
    resolve_position(position, client.known_map().await?.as_ref(), range)
}

/// The position after all acknowledged writes to the range.
pub async fn current_position(client: &Client, range: &KeyRange) -> Result<Vec<Revision>, Error> {
    // A failure here shows again below, with retries.
    if client.settings().use_shard_map {
        let _ = client.shard_map().await;
    }
    let revision_of = |cluster: Option<ClusterName>| async move {
        let request =
            HttpRequest::get(target_of("/history?before=0".to_owned(), cluster.as_ref(), range));
        let number =
            client.request(None, RequestKind::Read, request).await?.numeric_header(&REVISION);
        Ok(Revision {
            cluster,
            number: number.ok_or(Error::InvalidAnswer("it has no revision".to_owned()))?,
        })
    };
    try_join_all(clusters_of(client, range).await?.into_iter().map(revision_of)).await
}

/// Adds the cluster to the revision of a write to this range. The map alone may be outdated, so a cluster is named
/// only if its history has the write.
pub async fn locate_write(client: &Client, range: &KeyRange, number: u64) -> Revision {
    let map = client.is_sharded().await.then(|| client.inner.routes.shard_map());
    let map = map.flatten().filter(|it| 1 < it.members().len());
    if let Some(owner) = map.as_ref().and_then(|it| only_owner(it, range))
        && let Ok(found) = page(client, Some(owner), range, (number.checked_add(1), 1)).await
        && found.items.iter().any(|it| it.revision == number)
    {
        return Revision { cluster: Some(owner.clone()), number };
    }
    number.into()
}

/// Up to `limit` revisions below `before` that have changed the range.
pub async fn page(
    client: &Client,
    cluster: Option<&ClusterName>,
    range: &KeyRange,
    (before, limit): (Option<u64>, u64),
) -> Result<HistoryPage, Error> {
    let mut target = target_of(format!("/history?limit={limit}"), cluster, range);
    if let Some(before) = before {
        push_param(&mut target, "before", before.to_string().as_bytes());
    }
    parse_json(&client.request(None, RequestKind::Read, HttpRequest::get(target)).await?)
}

/// Takes back what revisions of one cluster have done to the range.
pub async fn undo(
    client: &Client,
    (cluster, scope): (Option<&ClusterName>, &UndoScope),
    range: &KeyRange,
    is_dry_run: bool,
) -> Result<UndoReport, Error> {
    // An undo may take minutes, but a cluster that is down must not.
    page(client, cluster, range, (Some(0), 1)).await?;
    let scope = match scope {
        UndoScope::Revisions(numbers) => {
            format!("rev={}", Vec::from_iter(numbers.iter().map(u64::to_string)).join(","))
        }
        UndoScope::After(number) => format!("to={number}"),
    };
    let target = format!("/undo?{scope}&dry_run={is_dry_run}");
    let request = HttpRequest::new(Method::POST, target_of(target, cluster, range));
    let kind = if is_dry_run { RequestKind::Read } else { RequestKind::Write };
    let target = Target { attempt_timeout: Some(UNDO_TIMEOUT), ..Target::default() };
    parse_json(&client.request_for(target, kind, request).await?)
}

/// A page of the keys and subfolders of a prefix, with their sizes.
pub async fn usage(
    client: &Client,
    cluster: Option<&ClusterName>,
    (range, separator): (&KeyRange, u8),
    cursor: Option<&str>,
) -> Result<UsagePage, Error> {
    let mut target = target_of("/usage?limit=10000".to_owned(), cluster, range);
    push_param(&mut target, "separator", &[separator]);
    cursor.inspect(|it| push_param(&mut target, "cursor", it.as_bytes()));
    parse_json(&client.request(None, RequestKind::Read, HttpRequest::get(target)).await?)
}

pub(crate) fn target_of(
    mut target: String,
    cluster: Option<&ClusterName>,
    range: &KeyRange,
) -> String {
    let cluster = cluster.map_or("", ClusterName::as_str).as_bytes();
    for (name, value) in [("cluster", cluster), ("start", &range.start), ("end", &range.end)] {
        if !value.is_empty() {
            push_param(&mut target, name, value);
        }
    }
    target
}
