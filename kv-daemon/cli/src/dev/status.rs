//! `kv dev status`, and the message that `kv dev up` prints when the clusters are ready.

use std::io::Write;
use std::path::Path;

use kv_client::ServerUrl;
use kv_client::internal::pool::HttpRequest;
use serde_json::json;

use super::layout::{Layout, SHARD_MAP_FILE};
use super::state::State;
use crate::args::Format;
use crate::exit::{CliError, NO_SERVER, UNHEALTHY};
use crate::output::{self, Table};
use crate::session::Session;

/// `kv dev status`: exit code 0 if all nodes are ready, 8 if some are not, 3 if no node is running.
pub async fn status(session: &Session, dir: &Path) -> Result<(), CliError> {
    let Some(state) = State::load(dir)? else {
        return Err(CliError::new(
            NO_SERVER,
            format!(
                "there are no clusters in {}; start some with {}",
                dir.display(),
                super::command_for(dir, "up")
            ),
        ));
    };
    let mut table = Table::new(&["cluster", "node", "url", ">process", "state"]);
    let mut nodes_json = Vec::new();
    let (mut running_count, mut ready_count, mut node_count) = (0, 0, 0);
    for (cluster, node) in state.layout.nodes() {
        let process = state.nodes.get(&node.name).filter(|process| process.is_running());
        let state_name = match process {
            None => "stopped",
            Some(_) if is_ready(session, &node.url()).await => "ready",
            Some(_) => "not ready",
        };
        node_count += 1;
        running_count += usize::from(process.is_some());
        ready_count += usize::from(state_name == "ready");
        let pid = process.map(|process| process.pid);
        table.add_row([
            cluster.name.clone(),
            node.name.clone(),
            node.url().to_string(),
            pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string()),
            state_name.to_owned(),
        ]);
        nodes_json.push(json!({
            "cluster": cluster.name, "node": node.name, "url": node.url().to_string(),
            "process": pid, "state": state_name,
        }));
    }
    output::print_data(session.format, &table, &json!({ "nodes": nodes_json }))?;
    match (running_count, ready_count) {
        (0, _) => Err(CliError::new(
            NO_SERVER,
            format!("no node is running; start them with {}", super::command_for(dir, "up")),
        )),
        (_, ready_count) if ready_count == node_count => Ok(()),
        _ => {
            Err(CliError::new(UNHEALTHY, format!("{ready_count} of {node_count} nodes are ready")))
        }
    }
}

/// Prints where the nodes listen, and which commands to try next.
pub fn print_ready_message(
    session: &Session,
    dir: &Path,
    layout: &Layout,
    is_detached: bool,
) -> Result<(), CliError> {
    let mut table = Table::new(&["cluster", "node", "url", "data"]);
    for (cluster, node) in layout.nodes() {
        let data_dir = dir.join(&node.name).display().to_string();
        table.add_row([cluster.name.clone(), node.name.clone(), node.url().to_string(), data_dir]);
    }
    let mut out = output::stdout();
    match session.format {
        // This message has no JSON form: programs that need JSON can read `dev.json` in `dir`.
        Format::Json | Format::Plain => table.write_as(Format::Plain, &mut out)?,
        Format::Table => table.write_as(Format::Table, &mut out)?,
    }
    out.flush()?;
    let port = format!(" -p {}", layout.first_port());
    let (place, ctrl_c) =
        if is_detached { ("", "") } else { (" in another terminal", "press Ctrl-C or ") };
    let mut hints = format!(
        "\nThe clusters are ready. Try{place}:\n    kv{port} put color blue\n    \
         kv{port} get color\n    kv{port} cluster-status\n"
    );
    if 1 < layout.clusters.len() {
        hints += &format!(
            "    kv{port} carp show\n    kv{port} carp weight a 2\n\
             The initial shard map is in {}.\n",
            dir.join(SHARD_MAP_FILE).display()
        );
    }
    hints += &format!(
        "The log of all nodes is in {}. To stop them, {ctrl_c}run {}",
        dir.join("log").display(),
        super::command_for(dir, "down")
    );
    session.print_note(hints);
    Ok(())
}

/// Whether a node accepts requests.
pub async fn is_ready(session: &Session, server: &ServerUrl) -> bool {
    let reply = session.client.request_to_server(server, HttpRequest::get("/readyz")).await;
    reply.is_ok_and(|reply| reply.status.is_success())
}
