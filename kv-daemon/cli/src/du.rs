//! `kv du`: the keys and bytes of each folder in all clusters, the largest first.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use kv_api::json::history::UsagePage;
use kv_api::json::insert_bytes;
use kv_client::KeyRange;
use kv_client::internal::history::{clusters_of, usage};
use kv_client::internal::rights;
use serde_json::{Map, json};

use crate::args::{DuArgs, Format};
use crate::exit::CliError;
use crate::hints::NO_WILDCARD;
use crate::output::{self, Table, count_with_noun, escaped};
use crate::rights::listing::readable_ranges;
use crate::rights::quota;
use crate::session::Session;

pub async fn du(session: &Session, args: DuArgs) -> Result<(), CliError> {
    let prefix = session.bytes(&args.prefix)?;
    let ranges = match prefix.is_empty() {
        true => readable_ranges(session).await,
        false => None,
    };
    let ranges = ranges.unwrap_or_else(|| vec![KeyRange::with_prefix(&prefix)]);
    let (mut sizes, mut clusters) = (BTreeMap::<Bytes, (u64, u64)>::new(), Vec::new());
    let (mut quotas, mut keys, mut bytes) = (Vec::new(), 0, 0);
    for cluster in clusters_of(&session.client, &KeyRange::with_prefix(&prefix)).await? {
        let mut last_page = None;
        for range in &ranges {
            let (folder, mut cursor) = ((range, args.separator), None);
            let page = loop {
                let mut page =
                    usage(&session.client, cluster.as_ref(), folder, cursor.as_deref()).await?;
                for item in std::mem::take(&mut page.items) {
                    let size = sizes.entry(item.key.decode().unwrap_or_default()).or_default();
                    *size = (size.0 + item.bytes, size.1 + item.keys);
                }
                cursor = page.next.take();
                if cursor.is_none() {
                    break page;
                }
            };
            (keys, bytes) = (keys + page.keys, bytes + page.bytes);
            last_page = Some(page);
        }
        clusters.extend(last_page);
        quotas.extend(rights::quotas(&session.client, cluster.as_ref(), &prefix).await?);
    }
    let mut sizes = Vec::from_iter(sizes);
    sizes.sort_by_key(|(_, size)| Reverse(*size));
    let others = sizes.split_off(args.limit.unwrap_or(usize::MAX).min(sizes.len()));

    let (mut table, mut items) = (Table::new(&[">size", ">keys", "name"]), Vec::new());
    for (name, (bytes, keys)) in sizes {
        let size =
            if session.format == Format::Table { format_size(bytes) } else { bytes.to_string() };
        table.add_row([size, keys.to_string(), escaped(&name)]);
        let mut item =
            Map::from_iter([("bytes".into(), bytes.into()), ("keys".into(), keys.into())]);
        insert_bytes(&mut item, "key", &name);
        items.push(item);
    }
    let limits = Vec::from_iter(clusters.iter().map(|it| {
        json!({ "cluster": it.cluster, "quotas": it.quotas, "history_bytes": it.history_bytes, "lease_owners": it.lease_owners })
    }));
    let more = !others.is_empty();
    let document = json!({
        "items": items, "more": more, "keys": keys, "bytes": bytes, "clusters": limits,
        "prefix_quotas": quotas,
    });
    output::print_data(session.format, &table, &document)?;
    if more {
        let size = format_size(others.iter().map(|(_, (bytes, _))| bytes).sum());
        session.print_note(format!("{} more, with {size}, are not shown", others.len()));
    }
    if keys == 0 && prefix.contains(&b'*') {
        session.print_note(NO_WILDCARD);
    }
    if session.format != Format::Json {
        session.print_note(format!(
            "{}, with {}",
            count_with_noun(keys, "key"),
            format_size(bytes)
        ));
        for page in &clusters {
            session.print_note(describe_limits(page));
            describe_parts(page).for_each(|it| session.print_note(it));
        }
        quotas.iter().for_each(|it| session.print_note(quota::describe(it)));
    }
    Ok(())
}

fn describe_limits(page: &UsagePage) -> String {
    let quotas = page.quotas.iter().map(|it| {
        let percent = it.used.saturating_mul(100) / it.limit.max(1);
        format!("{} of {} {} ({percent} %)", format_size(it.used), it.flag, format_size(it.limit))
    });
    let name = page.cluster.as_ref().map_or("the store", |it| it.as_str());
    let (quotas, history) = (Vec::from_iter(quotas).join(" and "), format_size(page.history_bytes));
    format!("{name} uses {quotas}; its history takes another {history}")
}

fn describe_parts(page: &UsagePage) -> impl Iterator<Item = String> {
    let parts = page.quotas.iter().filter_map(|it| {
        let parts = it.parts.as_ref().filter(|parts| parts.data != it.used)?;
        let [data, overhead, leases] = [parts.data, parts.overhead, parts.leases].map(format_size);
        Some(format!(
            "of {}, keys and values take {data}, their overhead {overhead}, and leases {leases}",
            it.flag
        ))
    });
    let owners = page
        .lease_owners
        .iter()
        .map(|it| format!("{} has {}", escaped(it.user.as_bytes()), it.leases));
    let owners = Some(Vec::from_iter(owners).join(", ")).filter(|it| !it.is_empty());
    parts.chain(
        owners.map(|it| {
            format!("of the leases, {it}; kv lease revoke --user NAME ends those of a user")
        }),
    )
}

pub fn format_size(bytes: u64) -> String {
    if bytes < 1024 { format!("{bytes} B") } else { output::format_bytes(bytes as f64) }
}
