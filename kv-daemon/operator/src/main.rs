//! The operator for Kubernetes. It makes each `KvCluster` run as its spec says.
//!
//! One pass of `reconcile` builds a `view` of a cluster (`observe` asks Kubernetes, `nodes` asks
//! the nodes), lets `step` choose one step, carries it out, and writes the `status`. Nothing is
//! remembered between two passes, so the operator may be killed at any moment.

mod backups;
mod manifests;
mod nodes;
mod objects;
mod observe;
mod reconcile;
mod resource;
mod status;
mod step;
#[cfg(test)]
mod tests;
mod view;

use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use futures_util::StreamExt;
use kube::runtime::controller::{self, Action, Controller};
use kube::runtime::watcher;
use kube::{Api, Client, Config};

/// Errors end up in the status, for people to read.
type Error = Box<dyn std::error::Error + Send + Sync>;
type Result<T> = std::result::Result<T, Error>;

/// The shortest pause between two passes over a cluster. Each new status causes another pass.
const DEBOUNCE: Duration = Duration::from_millis(500);

/// Runs clusters of raft-kv on Kubernetes. Uses the service account of its pod, or KUBECONFIG.
#[derive(Parser)]
#[command(version)]
struct Flags {
    /// Manage only the clusters in this namespace [default: all namespaces]
    #[arg(long)]
    namespace: Option<String>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let flags = Flags::parse();
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn,kv_operator=info"));

    let mut config = Config::infer().await?;
    // An eviction that was refused must be decided again on a new view, and not just be repeated.
    config.default_retry = false;
    let client = Client::try_from(config)?;
    let clusters = match &flags.namespace {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    };

    log::info!("watching {}", flags.namespace.as_deref().unwrap_or("all namespaces"));
    let retry = |_, _: &_, _| Action::requeue(reconcile::BUSY_INTERVAL);
    Controller::new(clusters, watcher::Config::default())
        .with_config(controller::Config::default().debounce(DEBOUNCE))
        .shutdown_on_signal()
        .run(reconcile::reconcile, retry, Arc::new(client))
        .for_each(async |result| match result {
            Err(controller::Error::ReconcilerFailed(error, cluster)) => {
                log::warn!("{cluster}: {error}");
            }
            Err(controller::Error::QueueError(error)) => log::warn!("{error}"),
            // The other errors are about clusters that were deleted meanwhile.
            _ => {}
        })
        .await;
    Ok(())
}
