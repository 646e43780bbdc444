//! Handlers for operators and monitoring: health, readiness, the leader, metrics, and taking a
//! snapshot. The response bodies are mostly built in `observe/`.

use kv_api::failure::{Failure, Reason};
use kv_api::json::status::{Leader, Version, VersionReport};
use kv_service::admin::members::node_id_hex;
use tokio::time::timeout_at;
use warp::http::StatusCode;

use crate::front::http::reply::{self, Response};
use crate::front::http::request::{HttpError, RequestContext, bad_param};
use crate::node::admin::backup::take_snapshot;
use crate::node::observe::etcd_version::EtcdVersion;
use crate::node::observe::problems::{self, Code};
use crate::node::observe::{metrics, status};
use crate::telemetry::prometheus::MetricsWriter;

/// etcd's checks, each with those of ours that it stands for.
const ETCD_CHECKS: [(&str, &[&str]); 4] = [
    ("linearizable_read", &["leader", "applied"]),
    ("serializable_read", &[]),
    ("data_corruption", &[]),
    ("non_learner", &[]),
];

/// `GET /health`. As in etcd, `?serializable=true` asks for no quorum, and `?exclude=` names alarms.
pub async fn health(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let is_local = context.params.take_flag("serializable")?;
    let alarms = context.params.take_text("exclude")?.unwrap_or_default();
    context.refuse_unknown_params_and_conditions()?;
    let mut skipped_checks = if is_local { vec!["leader", "applied"] } else { Vec::new() };
    skipped_checks.extend(alarms.split(',').any(|it| it == "NOSPACE").then_some("storage"));
    let list = problems::list_for(context.node, &context.client);
    let health = status::health(context.node, &skipped_checks, &list);
    let status =
        if health.health.is_ok() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok(reply::json(status, &health, context.pretty))
}

/// `GET /livez`: the liveness probe. It does not depend on a quorum, because a network partition
/// would then make an orchestrator restart every node.
pub async fn livez(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let verbose = context.params.take_flag("verbose")?;
    context.params.take("exclude");
    context.refuse_unknown_params_and_conditions()?;
    Ok(match status::fatal_failure(context.node) {
        None if verbose => reply::text(StatusCode::OK, "[+]serializable_read ok\nok\n"),
        None => reply::text(StatusCode::OK, "ok\n"),
        Some(why) => reply::text(StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    })
}

/// `GET /readyz`: whether clients should be sent to this node. `?exclude=` skips the named checks,
/// `?noleader` skips the check for a leader, `?sync` also checks that a linearizable read succeeds,
/// and `?verbose` lists all checks instead of only the failed ones.
pub async fn readyz(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let verbose = context.params.take_flag("verbose")?;
    let skips_leader_check = context.params.take_flag("noleader")?;
    let adds_read_check = context.params.take_flag("sync")?;
    let excluded_names = context.params.take_text("exclude")?.unwrap_or_default();
    context.refuse_unknown_params_and_conditions()?;

    let mut checks = status::checks(context.node);
    let ours =
        |name| ETCD_CHECKS.iter().find(|it| it.0 == name).map_or(vec![name], |it| it.1.to_vec());
    let mut skipped_checks: Vec<&str> =
        excluded_names.split(',').filter(|name| !name.is_empty()).flat_map(ours).collect();
    if let Some(name) = skipped_checks.iter().find(|name| checks.iter().all(|c| c.name != **name)) {
        return Err(bad_param(format!("`exclude`: there is no check `{name}`")));
    }
    skipped_checks.extend(skips_leader_check.then_some("leader"));
    checks.retain(|check| !skipped_checks.contains(&check.name));
    if adds_read_check {
        let problem = match context.node.raft() {
            None => Some("not started yet".to_owned()),
            Some(raft) => {
                let barrier = raft.read_barrier(context.deadline).await;
                barrier.err().map(|why| format!("not confirmed by a leader: {why:?}"))
            }
        };
        checks.push(status::Check { name: "sync", code: Code::NoLeader, problem });
    }
    let is_ready = checks.iter().all(|check| check.problem.is_none());
    let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let mut text = String::new();
    for check in checks.iter().filter(|check| verbose || check.problem.is_some()) {
        match &check.problem {
            None => text.push_str(&format!("[+]{} ok\n", check.name)),
            Some(problem) => text.push_str(&format!("[-]{} failed: {problem}\n", check.name)),
        }
    }
    text.push_str(if is_ready { "ok\n" } else { "not ready\n" });
    Ok(reply::text(status, text))
}

pub async fn cluster_status(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let raft = context.require_serving()?;
    Ok(reply::json(StatusCode::OK, &status::cluster_status(context.node, raft), context.pretty))
}

pub async fn leader(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let status = context.require_serving()?.status();
    let member = status.leader().and_then(|id| status.core.membership.member(id).map(|m| (id, m)));
    let Some((id, member)) = member else {
        return Err(Failure::from(Reason::NoLeader).into());
    };
    let leader = Leader {
        id: member.name.clone(),
        node_id: node_id_hex(id),
        address: member.address.clone(),
        url: context.node.tls.url(&member.address),
        term: status.core.term.0,
    };
    Ok(reply::json(StatusCode::OK, &leader, context.pretty))
}

/// `POST /cluster/snapshot`: takes a snapshot now and compacts the log.
pub async fn snapshot(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let snapshot = timeout_at(context.deadline.into(), take_snapshot(context.local_admin()?));
    let snapshot = snapshot.await.map_err(|_| Failure::from(Reason::Deadline))??;
    Ok(context.json(&snapshot))
}

pub async fn metrics(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let mut writer = MetricsWriter::default();
    metrics::write(context.node, &mut writer);
    super::memory_metrics::write(&context.api.shared, &mut writer);
    context.api.metrics.write(&mut writer);
    context.api.shared.write_metrics(&mut writer);
    Ok(reply::with_content_type(StatusCode::OK, &reply::PROMETHEUS, writer.finish()))
}

/// `GET /config`: the settings, the name of the cluster, and the epoch (version) of its shard map.
pub async fn config(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    Ok(reply::json(StatusCode::OK, &status::config(context.node), context.pretty))
}

pub async fn version(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let etcd = EtcdVersion::of(context.node);
    let version = Version {
        name: env!("CARGO_PKG_NAME").to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        build: crate::version::build().to_owned(),
        etcdserver: etcd.server.to_owned(),
        etcdcluster: etcd.cluster.to_owned(),
    };
    let version = VersionReport::new(version, etcd.storage.map(str::to_owned));
    Ok(reply::json(StatusCode::OK, &version, context.pretty))
}
