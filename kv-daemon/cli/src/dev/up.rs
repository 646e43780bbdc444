//! `kv dev up`: chooses ports, starts the nodes, waits until they are ready, and keeps running
//! until it is stopped.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use kv_client::ServerUrl;
use kv_client::internal::pool::HttpRequest;

use super::layout::{Layout, SHARD_MAP_FILE};
use super::process::Process;
use super::state::State;
use super::supervise::{Log, POLL_INTERVAL, StartedNode, start_node, stop_nodes};
use super::{private_files, status};
use crate::args::UpArgs;
use crate::exit::{CliError, FAILURE};
use crate::interrupt::{self, StopSignals};
use crate::session::Session;
use crate::shard_map;

/// How long to wait until all nodes are ready, which usually takes one to two seconds.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn up(session: &Session, args: &UpArgs) -> Result<(), CliError> {
    let canonical_dir =
        private_files::create_dir_all(&args.dir).and_then(|()| args.dir.canonicalize());
    let dir = canonical_dir.map_err(|error| CliError::file(&args.dir, error))?;
    let state = State::new(choose_layout(args, &dir)?);
    if args.detach {
        return start_detached(session, args, &dir, &state.layout).await;
    }
    supervise(session, &dir, state).await
}

/// The layout (clusters, nodes and ports) saved in the directory, or a new layout built from the
/// arguments if none is saved.
fn choose_layout(args: &UpArgs, dir: &Path) -> Result<Layout, CliError> {
    let Some(state) = State::load(dir)? else {
        let (cluster_count, nodes_per_cluster) =
            (args.clusters.unwrap_or(1), args.nodes.unwrap_or(3));
        return match args.port_base {
            Some(base)
                if u32::from(base) + u32::from(cluster_count * nodes_per_cluster) <= 65536 =>
            {
                Ok(Layout::new(cluster_count, nodes_per_cluster, base))
            }
            Some(base) => Err(CliError::usage(format!(
                "--port-base {base} is too high: the last port would be above 65535"
            ))),
            None => Layout::on_free_ports(cluster_count, nodes_per_cluster),
        };
    };
    if let Some((name, process)) = state.running_processes().first() {
        return Err(CliError::other(format!(
            "the clusters in {} are already running ({name}, process {}); see {} and {}",
            dir.display(),
            process.pid,
            super::command_for(dir, "status"),
            super::command_for(dir, "down")
        )));
    }
    let layout = state.layout;
    let (cluster_count, nodes_per_cluster) = (layout.clusters.len(), layout.nodes_per_cluster());
    let port_base = layout.first_port();
    let is_unset_or_equal =
        |wanted: Option<u16>, actual: usize| wanted.is_none_or(|it| usize::from(it) == actual);
    if is_unset_or_equal(args.clusters, cluster_count)
        && is_unset_or_equal(args.nodes, nodes_per_cluster)
    {
        if args.port_base.is_some_and(|wanted| wanted != port_base) {
            return Err(CliError::usage(format!(
                "the nodes in {} already have ports, starting at {port_base}: omit --port-base, or use another \
                 --dir",
                dir.display()
            )));
        }
        return Ok(layout);
    }
    Err(CliError::usage(format!(
        "{} already has {cluster_count} clusters of {nodes_per_cluster} nodes: omit --clusters and -n to start them \
         again, or use another --dir",
        dir.display()
    )))
}

/// Starts the nodes and watches them until this process is asked to stop or all nodes have exited.
async fn supervise(session: &Session, dir: &Path, mut state: State) -> Result<(), CliError> {
    if let Some(port) = state.layout.first_port_in_use() {
        return Err(CliError::other(format!(
            "port {port} is already in use: stop the program that listens there, or use another \
             --dir with --port-base"
        )));
    }
    let map_file = dir.join(SHARD_MAP_FILE);
    if let Some(map) = state.layout.shard_map().filter(|_| !map_file.exists()) {
        private_files::write(&map_file, shard_map::pretty_json(&map))
            .map_err(|error| CliError::file(&map_file, error))?;
    }
    let mut signals = StopSignals::new(interrupt::ALL)?;
    let log = Log::new(dir, !session.quiet)?;
    let mut nodes = Vec::new();
    for (cluster, node) in state.layout.nodes() {
        nodes.push(start_node(&state.layout, cluster, node, dir, &log)?);
    }
    state.supervisor = Process::find(std::process::id());
    state.nodes = nodes.iter().map(|node| (node.name.clone(), node.process.clone())).collect();
    state.save(dir)?;

    let watch_nodes = async {
        wait_until_ready(session, &state.layout, &mut nodes, &log).await?;
        state.ready = true;
        state.save(dir)?;
        status::print_ready_message(session, dir, &state.layout, false)?;
        while nodes.iter().any(StartedNode::is_running) {
            tokio::time::sleep(POLL_INTERVAL).await;
            log_exited_nodes(&mut nodes, &log);
        }
        Err(CliError::new(FAILURE, "all nodes have exited"))
    };
    let result = tokio::select! {
        result = watch_nodes => result,
        _ = signals.next() => Ok(()),
    };
    log.write_line("dev", "stopping");
    stop_nodes(&mut nodes, &log, async { _ = signals.next().await }).await;
    State::new(state.layout).save(dir)?;
    let up = super::command_for(dir, "up");
    session.print_note(format!("stopped; the data is kept, and the next {up} will reuse it"));
    result
}

async fn wait_until_ready(
    session: &Session,
    layout: &Layout,
    nodes: &mut [StartedNode],
    log: &Log,
) -> Result<(), CliError> {
    let deadline = Instant::now() + READY_TIMEOUT;
    for (_, node) in layout.nodes() {
        while !is_ready_with_map(session, &node.url(), layout.clusters.len()).await {
            if let Some(message) = log_exited_nodes(nodes, log) {
                return Err(CliError::other(format!("{message}; its output is in the log")));
            }
            if deadline < Instant::now() {
                let name = &node.name;
                return Err(CliError::other(format!(
                    "{name} is not ready after {READY_TIMEOUT:?}; its output is in the log"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Whether a node accepts requests. If there are several clusters, the node must also have the
/// shard map, which says which cluster owns which keys.
async fn is_ready_with_map(session: &Session, server: &ServerUrl, cluster_count: usize) -> bool {
    let has_map = async || {
        let reply = session.client.request_to_server(server, HttpRequest::get("/carp")).await;
        reply.is_ok_and(|reply| reply.status.is_success())
    };
    status::is_ready(session, server).await && (cluster_count < 2 || has_map().await)
}

/// Logs which nodes have ended since the last call. Returns the message about the last of them.
fn log_exited_nodes(nodes: &mut [StartedNode], log: &Log) -> Option<String> {
    let mut last_message = None;
    for message in nodes.iter_mut().filter_map(StartedNode::poll_exit) {
        log.write_line("dev", &message);
        last_message = Some(message);
    }
    last_message
}

/// `--detach`: runs `kv dev up` as a background process. Returns when the nodes are ready.
async fn start_detached(
    session: &Session,
    args: &UpArgs,
    dir: &PathBuf,
    layout: &Layout,
) -> Result<(), CliError> {
    use std::os::unix::process::CommandExt;

    let start_error = |error: std::io::Error| CliError::other(format!("cannot start: {error}"));
    let error_file = dir.join("up.err");
    let mut command = Command::new(std::env::current_exe().map_err(start_error)?);
    command.args(["--quiet", "dev", "up", "--dir"]).arg(dir);
    command.args(["--clusters", &layout.clusters.len().to_string()]);
    command.args(["-n", &layout.nodes_per_cluster().to_string()]);
    command.args(["--port-base", &layout.first_port().to_string()]);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(private_files::create(&error_file).map_err(start_error)?)
        .process_group(0);
    let mut child = command.spawn().map_err(start_error)?;
    loop {
        if let Some(status) = child.try_wait().map_err(start_error)? {
            let stderr = fs::read_to_string(&error_file).unwrap_or_default();
            let reason = stderr.trim().trim_start_matches("kv: ");
            return Err(CliError::other(format!("{reason} ({status})")));
        }
        let state = State::load(dir)?;
        let is_ready = state.is_some_and(|state| {
            let is_our_child = state.supervisor.as_ref().is_some_and(|it| it.pid == child.id());
            is_our_child && state.ready
        });
        if is_ready {
            return status::print_ready_message(session, &args.dir, layout, true);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
