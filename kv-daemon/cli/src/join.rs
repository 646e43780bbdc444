//! `kv join-cluster` for a node that already runs.

use std::ffi::OsString;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use clap::error::ErrorKind;
use kv_api::json::members::JoinRequest;
use kv_api::json::status::Health;
use kv_api::text::bare_address;
use kv_client::{HttpRequest, ServerUrl};
use serde::de::IgnoredAny;

use crate::args::GlobalArgs;
use crate::exit::{CliError, UNHEALTHY};
use crate::session::Session;

pub const COMMAND: &str = "join-cluster";

/// The server's exit code for a port that is in use.
const PORT_IN_USE: u8 = 10;
const DEFAULT_WAIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Takes a command line that was translated to `kv serve`, and translates it back if it is meant for
/// a running node: it has no flag that only a server takes, and names a server or a port in use.
pub fn for_running_node(arguments: &[OsString]) -> Option<Vec<OsString>> {
    let shorten_port =
        |argument: &OsString| match argument.to_str().and_then(|it| it.strip_prefix("--port")) {
            Some(value) => format!("-p{value}").into(),
            None => argument.clone(),
        };
    let mut arguments = Vec::from_iter(arguments.iter().map(shorten_port));
    arguments[1] = COMMAND.into();
    let mut words = arguments.iter().filter_map(|it| it.to_str());
    let names_server = words.any(|it| it.starts_with("-s") || it.starts_with("--server"));
    let is_for_running_node = match crate::parse_args(&arguments).map(|it| it.global.local_port) {
        Ok(port) => port.is_some_and(|port| TcpStream::connect(("localhost", port)).is_ok()),
        Err(error) => error.kind() == ErrorKind::DisplayHelp,
    };
    (names_server || is_for_running_node).then_some(arguments)
}

/// Returns once the node serves as a member of the other cluster.
pub async fn run(
    session: &Session,
    global: &GlobalArgs,
    members: &[String],
    is_learner: bool,
) -> Result<(), CliError> {
    let [server] = &session.client.settings().servers[..] else {
        return Err(CliError::usage("name the one node that is to join, with -p or --server"));
    };
    let reply = session.client.request_to_server(server, HttpRequest::get("/health")).await?;
    if serde_json::from_slice::<IgnoredAny>(&reply.body).is_err() {
        let why = format!("{server} is in use by another program: choose another port");
        return Err(CliError::new(PORT_IN_USE, why));
    }
    let addresses = members.iter().map(|it| bare_address(it).to_owned()).collect();
    let request = JoinRequest { addresses, voter: !is_learner };
    let cluster = session.client.join_cluster(&request).await?.cluster;
    let wait = if global.has_default_timeout { DEFAULT_WAIT } else { global.timeout };
    let (started_at, mut status) = (Instant::now(), "it does not answer".to_owned());
    while started_at.elapsed() < wait {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(health) = health(session, server).await else { continue };
        if !health.is_ok() {
            status = health.status;
        } else if health.cluster.as_ref() == Some(&cluster) {
            session
                .print_note(format!("{server} has joined cluster {cluster}; see kv member list"));
            return Ok(());
        } else {
            return Err(CliError::other(format!(
                "{server} has not joined cluster {cluster}: a write arrived just before it closed, or its \
                 directory cannot be renamed. Its log has the reason"
            )));
        }
    }
    Err(CliError::new(
        UNHEALTHY,
        format!("{server} has not joined yet, and keeps trying: {status}"),
    ))
}

async fn health(session: &Session, server: &ServerUrl) -> Option<Health> {
    let reply = session.client.request_to_server(server, HttpRequest::get("/health")).await.ok()?;
    serde_json::from_slice(&reply.body).ok()
}
