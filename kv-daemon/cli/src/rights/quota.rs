//! `kv quota`: the quotas for prefixes, which are kept with the rights.

use std::collections::BTreeSet;

use carp::ClusterName;
use hyper::Method;
use kv_api::json::rights::{PrefixQuota, Role};
use kv_client::internal::history::{clusters_of, usage};
use kv_client::internal::rights::{self, quotas_target};
use kv_client::{Error, KeyRange};

use super::report;
use crate::args::{Format, QuotaCommand};
use crate::du::format_size;
use crate::exit::{CliError, OUTCOME_UNKNOWN, UNHEALTHY};
use crate::hints::NO_WILDCARD;
use crate::output::{self, NAMED_KEYS_MAX, Table, escaped};
use crate::session::Session;
use crate::upgrade::below_floor;

pub async fn run(session: &Session, command: QuotaCommand) -> Result<(), CliError> {
    let change = async |method: Method, target: String, note: &str| {
        let changed = rights::change(&session.client, method, &target, None).await;
        report(session, &changed.map_err(explain)?, note)
    };
    let mut quotas = Vec::<PrefixQuota>::new();
    let mut list = async |prefix: &[u8]| {
        let ask = async |cluster: Option<ClusterName>| {
            let answer = rights::quotas(&session.client, cluster.as_ref(), prefix).await;
            answer.map(|it| quotas.extend(it)).map_err(explain)
        };
        session.in_each_cluster(prefix, ask).await
    };
    match command {
        QuotaCommand::Set { prefix, size } => {
            let prefix = session.bytes(&prefix)?;
            change(
                Method::PUT,
                format!("{}&limit={size}", quotas_target(&prefix)),
                "the quota is set",
            )
            .await?;
            if prefix.contains(&b'*') {
                session.print_note(NO_WILDCARD);
            }
            warn_of_neighbors(session, &prefix).await;
            list(&prefix).await.flatten().map_err(|it| {
                CliError::new(
                    UNHEALTHY,
                    format!("the quota is set, but a cluster may not enforce it: {}", it.message),
                )
            })?;
            quotas.iter().for_each(|it| session.print_note(describe(it)));
            check_enforced(&quotas)
        }
        QuotaCommand::Remove { prefix } => {
            change(Method::DELETE, quotas_target(&session.bytes(&prefix)?), "the quota is removed")
                .await
        }
        QuotaCommand::List => {
            let completeness = list(b"").await?;
            quotas.sort_by_cached_key(|it| it.prefix.decode());
            let mut table = Table::new(&["prefix", ">used", ">limit", ">%", "cluster"]);
            let size = |bytes: u64| {
                if session.format == Format::Table { format_size(bytes) } else { bytes.to_string() }
            };
            for it in &quotas {
                let cluster = it.cluster.as_ref().map_or("-", |it| it.as_str()).to_owned();
                table.add_row([
                    prefix_of(it),
                    size(it.used),
                    size(it.limit),
                    percent(it).to_string(),
                    cluster,
                ]);
            }
            output::print_data(session.format, &table, &quotas)?;
            completeness.and(check_enforced(&quotas))
        }
    }
}

/// Names what a prefix such as `pay` covers beside `pay/`: keys, or the grants of a team that has none yet. This is only
/// advice, so a failure means none.
async fn warn_of_neighbors(session: &Session, prefix: &[u8]) {
    let is_letter = |it: &u8| it.is_ascii_alphanumeric() || !it.is_ascii();
    if !prefix.last().is_some_and(is_letter) {
        return;
    }
    let (client, range) = (&session.client, KeyRange::with_prefix(prefix));
    let roles = rights::read::<Vec<Role>>(client, "/auth/roles").await.unwrap_or_default();
    let grants = roles.iter().flat_map(|it| &it.grants);
    let mut names = BTreeSet::from_iter(grants.filter_map(|it| Some(it.keys.range().ok()?.start)));
    for cluster in clusters_of(client, &range).await.unwrap_or_default() {
        let Ok(page) = usage(client, cluster.as_ref(), (&range, b'/'), None).await else {
            continue;
        };
        names.extend(page.items.iter().filter_map(|it| it.key.decode()));
    }
    names.retain(|name| match name.strip_prefix(prefix) {
        None | Some([] | [b'/', ..]) => false,
        Some(rest) => is_letter(&rest[0]) || rest.contains(&b'/'),
    });
    let named = names.iter().take(NAMED_KEYS_MAX).map(|it| format!("`{}`", escaped(it)));
    let more = if NAMED_KEYS_MAX < names.len() { ", ..." } else { "" };
    if !names.is_empty() {
        let (named, prefix) = (Vec::from_iter(named).join(", "), escaped(prefix));
        session.print_warning(format!(
            "this quota also covers {named}{more}; if you mean only `{prefix}/`, remove it and set one for that"
        ));
    }
}

/// For a command that copies the keys with this prefix.
pub async fn note_uncopied(session: &Session, prefix: &[u8]) {
    // All clusters have the same quotas.
    let clusters = clusters_of(&session.client, &KeyRange::default()).await.unwrap_or_default();
    let cluster = clusters.first().and_then(Option::as_ref);
    if rights::quotas(&session.client, cluster, prefix).await.is_ok_and(|it| !it.is_empty()) {
        session.print_note("quotas are not copied; kv quota list shows them");
    }
}

pub fn describe(quota: &PrefixQuota) -> String {
    let place = quota.cluster.as_ref().map_or(String::new(), |it| format!(" in cluster {it}"));
    let [used, limit] = [quota.used, quota.limit].map(format_size);
    format!(
        "{} uses {used} of its quota of {limit}{place} ({} %)",
        prefix_of(quota),
        percent(quota)
    )
}

fn check_enforced(quotas: &[PrefixQuota]) -> Result<(), CliError> {
    let Some(quota) = quotas.iter().find(|it| !it.enforced) else { return Ok(()) };
    let why = below_floor(quota.cluster.as_ref());
    Err(CliError::new(UNHEALTHY, format!("a quota is not enforced, because {why}")))
}

fn explain(error: Error) -> CliError {
    match error {
        Error::OutcomeUnknown(why) => CliError::new(
            OUTCOME_UNKNOWN,
            format!("the change may have been made ({why}); see kv quota list"),
        ),
        error => error.into(),
    }
}

fn prefix_of(quota: &PrefixQuota) -> String {
    escaped(&quota.prefix.decode().unwrap_or_default())
}

fn percent(quota: &PrefixQuota) -> u64 {
    quota.used.saturating_mul(100) / quota.limit.max(1)
}
