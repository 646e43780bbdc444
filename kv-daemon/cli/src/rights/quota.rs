//! `kv quota`: the quotas for prefixes, which are kept with the rights.

use carp::ClusterName;
use hyper::Method;
use kv_client::Error;
use kv_client::internal::rights::{self, PrefixQuota, quotas_target};

use super::report;
use crate::args::{Format, QuotaCommand};
use crate::du::format_size;
use crate::exit::{CliError, OUTCOME_UNKNOWN, UNHEALTHY};
use crate::hints::NO_WILDCARD;
use crate::output::{self, Table, escaped};
use crate::session::Session;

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

/// The quotas that cover any key of a folder. A server that is too old has none.
pub async fn of_folder(
    session: &Session,
    cluster: Option<&ClusterName>,
    prefix: &[u8],
) -> Result<Vec<PrefixQuota>, Error> {
    match rights::quotas(&session.client, cluster, prefix).await {
        Err(Error::InvalidRequest(problem)) if problem.kind == "no-route" => Ok(Vec::new()),
        result => result,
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
    let cluster = quota.cluster.as_ref().map_or("the cluster", |it| it.as_str());
    Err(CliError::new(
        UNHEALTHY,
        format!("{cluster} enforces no quotas below level 9: finish its upgrade"),
    ))
}

fn explain(error: Error) -> CliError {
    match error {
        Error::OutcomeUnknown(why) => CliError::new(
            OUTCOME_UNKNOWN,
            format!("the change may have been made ({why}); see kv quota list"),
        ),
        Error::InvalidRequest(problem) if problem.kind == "no-route" => {
            CliError::other("a server is too old for quotas: upgrade it")
        }
        error => error.into(),
    }
}

fn prefix_of(quota: &PrefixQuota) -> String {
    escaped(&quota.prefix.decode().unwrap_or_default())
}

fn percent(quota: &PrefixQuota) -> u64 {
    quota.used.saturating_mul(100) / quota.limit.max(1)
}
