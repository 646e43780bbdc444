//! `kv probe`: the health check of a container. It ignores the options for servers, certificates and
//! tokens, which the container's environment may set for other commands.

use std::time::Duration;

use kv_api::failure::Unready;
use kv_client::{Client, HttpRequest, ServerUrl, Settings};

use crate::exit::{CliError, NO_SERVER, UNHEALTHY};

/// Leaves out what a restart would not mend: a lost majority, lag, and a full disk.
const TARGET: &str = "/readyz?exclude=leader,applied,storage";

pub fn probe(host: &str, port: u16, timeout: Duration) -> Result<(), CliError> {
    let address = match host.trim_matches(['[', ']']) {
        "0.0.0.0" => format!("127.0.0.1:{port}"),
        "::" => format!("[::1]:{port}"),
        host if host.contains(':') => format!("[{host}]:{port}"),
        host => format!("{host}:{port}"),
    };
    let server: ServerUrl = address.parse().map_err(CliError::usage)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(CliError::from_library)?;
    let client = Client::new(Settings { timeout, ..Settings::new(vec![server.clone()]) });
    match runtime.block_on(client.request_to_server(&server, HttpRequest::get(TARGET))) {
        Ok(reply) if reply.status.is_success() => Ok(()),
        Ok(reply) if waits_for_members(&reply.body) => Ok(()),
        Ok(reply) => Err(CliError::new(UNHEALTHY, String::from_utf8_lossy(&reply.body).trim())),
        Err(error) => Err(CliError::new(NO_SERVER, error.to_string())),
    }
}

/// Such a node refuses clients, but only its majority is missing.
fn waits_for_members(body: &[u8]) -> bool {
    let answer = |why: &Unready| format!("[-]node failed: {why}\nnot ready\n");
    [Unready::RightsOfCluster, Unready::TokensOfVoters]
        .iter()
        .any(|it| answer(it).as_bytes() == body)
}
