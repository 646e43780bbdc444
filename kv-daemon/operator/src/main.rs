//! The operator for Kubernetes. It makes each `KvCluster` run as its spec says.
//!
//! One pass of `reconcile` builds a `view` of a cluster (`observe` asks Kubernetes, `nodes` asks
//! the nodes), lets `step` choose one step, carries it out, and writes the `status`. Nothing is
//! remembered between two passes, so the operator may be killed at any moment.

mod backups;
mod domain;
mod manifests;
mod nodes;
mod objects;
mod observe;
mod probe;
mod reconcile;
mod resource;
mod status;
mod step;
#[cfg(test)]
mod tests;
mod view;

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use futures_util::{StreamExt, TryStreamExt};
use kube::runtime::controller::{self, Action, Controller};
use kube::runtime::{WatchStreamExt, predicates, reflector, watcher};
use kube::{Api, Client, Config};

use crate::reconcile::Context;

/// Errors end up in the status, for people to read.
type Error = Box<dyn std::error::Error + Send + Sync>;
type Result<T> = std::result::Result<T, Error>;

/// The API server ends a watch after this time, so that a silent connection is always a broken one.
const WATCH_SECONDS: u32 = 20;
/// With all its time limits, a pass takes less than half of this.
const SILENCE_MAX: Duration = Duration::from_secs(240);

/// Runs clusters of raft-kv on Kubernetes. Uses the service account of its pod, or KUBECONFIG.
#[derive(Parser)]
#[command(version)]
struct Flags {
    /// Manage only the clusters in this namespace [default: all namespaces]
    #[arg(long)]
    namespace: Option<String>,
    /// Answer probes over HTTP on this port
    #[arg(long)]
    probe_port: Option<u16>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let flags = Flags::parse();
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn,kv_operator=info"));

    let mut config = Config::infer().await?;
    // An eviction that was refused must be decided again on a new view, and not just be repeated.
    config.default_retry = false;
    config.read_timeout = Some(reconcile::TIMEOUT);
    let client = Client::try_from(config)?;
    let clusters = match &flags.namespace {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    };

    log::info!("watching {}", flags.namespace.as_deref().unwrap_or("all namespaces"));
    let resolv_conf = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let context = Context { client, domain: domain::from_search_list(&resolv_conf) };
    let (store, writer) = reflector::store();
    let has_listed = Arc::new(AtomicBool::new(false));
    let listed = Arc::clone(&has_listed);
    // A new status causes no pass: it has counters, so each pass would cause the next.
    let changes = watcher(clusters, watcher::Config::default().timeout(WATCH_SECONDS))
        .default_backoff()
        .inspect_ok(move |event| {
            listed.fetch_or(matches!(event, watcher::Event::InitDone), Ordering::Relaxed);
        })
        .reflect(writer)
        .applied_objects()
        .predicate_filter(predicates::generation, Default::default());

    let last_pass_at = Cell::new(Instant::now());
    let retry = |_, _: &_, _| Action::requeue(reconcile::BUSY_INTERVAL);
    let passes = Controller::for_stream(changes, store.clone())
        .shutdown_on_signal()
        .run(reconcile::reconcile, retry, Arc::new(context))
        .for_each(async |result| match result {
            Err(controller::Error::ReconcilerFailed(error, cluster)) => {
                last_pass_at.set(Instant::now());
                log::warn!("{cluster}: {error}");
            }
            Err(controller::Error::QueueError(error)) => log::warn!("{error}"),
            // The other errors are about clusters that were deleted meanwhile.
            _ => last_pass_at.set(Instant::now()),
        });
    let Some(port) = flags.probe_port else {
        passes.await;
        return Ok(());
    };
    let problem = || {
        if !has_listed.load(Ordering::Relaxed) {
            return Some("the clusters have not been listed yet");
        } else if store.is_empty() {
            last_pass_at.set(Instant::now());
        }
        (SILENCE_MAX < last_pass_at.get().elapsed()).then_some("no cluster is looked at")
    };
    tokio::select! {
        () = passes => {}
        () = probe::serve(probe::listen(port).await?, problem) => {}
    }
    Ok(())
}
