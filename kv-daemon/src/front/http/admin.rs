//! Handlers for operators and monitoring: health, readiness, the leader, metrics, and taking a
//! snapshot. The response bodies are mostly built in `observe/`.

use std::time::Instant;

use raft_core::replica::SnapshotFailure;
use serde::Serialize;
use serde_json::json;
use warp::http::StatusCode;

use crate::front::http::reply::{self, Problem, Response};
use crate::front::http::request::{Refused, RequestContext, bad_param};
use crate::observe::prometheus::Text;
use crate::observe::{metrics, status};
use kv_service::request::{Failure, Reason};

pub async fn health(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let health = status::health(context.node);
    let status = if health.is_ok() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok(reply::json(status, &health, context.pretty))
}

/// `GET /livez`: the liveness probe. It does not depend on a quorum, because a network partition
/// would then make an orchestrator restart every node.
pub async fn livez(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    Ok(match status::fatal_failure(context.node) {
        None => reply::text(StatusCode::OK, "ok\n"),
        Some(why) => reply::text(StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    })
}

/// `GET /readyz`: whether clients should be sent to this node. `?exclude=` skips the named checks,
/// `?noleader` skips the check for a leader, `?sync` adds a linearizable read, `?verbose` lists all
/// checks.
pub async fn readyz(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    let verbose = context.params.take_flag("verbose")?;
    let no_leader = context.params.take_flag("noleader")?;
    let sync = context.params.take_flag("sync")?;
    let excluded = context.params.take_text("exclude")?.unwrap_or_default();
    context.refuse_more_params_or_conditions()?;

    let mut checks = status::checks(context.node);
    let mut skipped_checks: Vec<&str> =
        excluded.split(',').filter(|name| !name.is_empty()).collect();
    if let Some(name) = skipped_checks.iter().find(|name| checks.iter().all(|c| c.name != **name)) {
        return Err(bad_param(format!("`exclude`: there is no check `{name}`")));
    }
    skipped_checks.extend(no_leader.then_some("leader"));
    checks.retain(|check| !skipped_checks.contains(&check.name));
    if sync {
        let fault = match context.node.serving() {
            None => Some("not started yet".to_owned()),
            Some(serving) => {
                let barrier = serving.handle.read_barrier(Some(context.deadline)).await;
                barrier.err().map(|why| format!("not confirmed by a leader: {why:?}"))
            }
        };
        checks.push(status::Check { name: "sync", fault });
    }
    let ready = checks.iter().all(|check| check.fault.is_none());
    let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let mut text = String::new();
    for check in checks.iter().filter(|check| verbose || check.fault.is_some()) {
        match &check.fault {
            None => text.push_str(&format!("[+]{} ok\n", check.name)),
            Some(fault) => text.push_str(&format!("[-]{} failed: {fault}\n", check.name)),
        }
    }
    text.push_str(if ready { "ok\n" } else { "not ready\n" });
    Ok(reply::text(status, text))
}

pub async fn cluster_status(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let serving = context.serving()?;
    Ok(reply::json(StatusCode::OK, &status::cluster(context.node, serving), context.pretty))
}

pub async fn leader(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    #[derive(Serialize)]
    struct Leader<'a> {
        id: &'a str,
        node_id: String,
        address: &'a str,
        url: String,
        term: u64,
    }
    context.refuse_more_params_or_conditions()?;
    let status = context.serving()?.handle.status();
    let member = status.leader().and_then(|id| status.core.membership.member(id).map(|m| (id, m)));
    let Some((id, member)) = member else {
        return Err(Failure::without_outcome(Reason::NoLeader).into());
    };
    let leader = Leader {
        id: &member.name,
        node_id: status::hex(id),
        address: &member.address,
        url: context.node.tls.url(&member.address),
        term: status.core.term.0,
    };
    Ok(reply::json(StatusCode::OK, &leader, context.pretty))
}

/// `POST /cluster/snapshot`: takes a snapshot now and compacts the log.
pub async fn snapshot(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    #[derive(Serialize)]
    struct Taken {
        index: u64,
        bytes: u64,
        took_ms: u128,
    }
    context.refuse_more_params_or_conditions()?;
    let serving = context.serving()?;
    let started = Instant::now();
    let deadline = tokio::time::Instant::from_std(context.deadline);
    let taken = tokio::time::timeout_at(deadline, serving.handle.snapshot_now()).await;
    let failure = match taken {
        Ok(Ok(meta)) => {
            let taken = Taken {
                index: meta.position.index.0,
                bytes: meta.body_bytes,
                took_ms: started.elapsed().as_millis(),
            };
            return Ok(reply::json(StatusCode::OK, &taken, context.pretty));
        }
        Ok(Err(SnapshotFailure::NothingNew)) => {
            // The newest snapshot is up to date, so the request has succeeded.
            let index = serving.handle.status().core.snapshot.index.0;
            let taken = Taken { index, bytes: 0, took_ms: 0 };
            return Ok(reply::json(StatusCode::OK, &taken, context.pretty));
        }
        Ok(Err(failure)) => failure,
        Err(_) => return Err(Failure::without_outcome(Reason::Deadline).into()),
    };
    Err(match failure {
        SnapshotFailure::InProgress => Problem::new(
            StatusCode::CONFLICT,
            "snapshot-in-progress",
            "a snapshot is being written",
            "Wait for it to finish.",
        )
        .retry(std::time::Duration::from_secs(1)),
        SnapshotFailure::Restoring => Failure::without_outcome(Reason::Restoring).into(),
        SnapshotFailure::Failed(why) => Problem::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "snapshot",
            "the snapshot could not be written",
            format!("{why}."),
        ),
        SnapshotFailure::Stopped | SnapshotFailure::NothingNew => {
            Failure::without_outcome(Reason::ShuttingDown).into()
        }
    })
}

pub async fn metrics(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let mut text = Text::default();
    metrics::write(context.node, &mut text);
    context.api.metrics.write(&mut text);
    context.api.shared.etcd_calls.write(&mut text);
    Ok(reply::with_type(StatusCode::OK, &reply::PROMETHEUS, text.finish()))
}

/// `GET /config`: the settings, the name of the cluster, and the epoch (version) of its shard map.
pub async fn config(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    Ok(reply::json(StatusCode::OK, &status::config(context.node), context.pretty))
}

pub async fn version(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let version = json!({
        "name": env!("CARGO_PKG_NAME"),
        "version": env!("CARGO_PKG_VERSION"),
        "etcdserver": kv_proto::ETCD_VERSION,
        "etcdcluster": kv_proto::ETCD_CLUSTER_VERSION,
    });
    Ok(reply::json(StatusCode::OK, &version, context.pretty))
}
