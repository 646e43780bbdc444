//! `kv lease`: grants, renews, shows and revokes leases.
//!
//! Each lease belongs to one cluster. The `key` of a subcommand only selects that cluster: the
//! request goes to the cluster that owns the key.

use std::time::Duration;

use bytes::Bytes;
use kv_client::Error;
use kv_service::request::LeaseInfo;
use serde_json::json;
use tokio::time::sleep;

use crate::args::{Format, LeaseCommand};
use crate::exit::CliError;
use crate::output::{self, count_with_noun, escaped};
use crate::session::Session;

/// The pause before `keepalive` asks again when no server was available.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub async fn run(session: &Session, command: LeaseCommand) -> Result<(), CliError> {
    let client = &session.client;
    match command {
        LeaseCommand::Grant { ttl, key } => {
            let id = client.grant_lease(key.as_bytes(), ttl).await?;
            match session.format {
                Format::Json => output::print_json(&json!({ "id": id }))?,
                Format::Plain | Format::Table => output::print_json(&id)?,
            }
        }
        LeaseCommand::Keepalive { id, key, once: true } => {
            client.renew_lease(key.as_bytes(), id).await?;
        }
        LeaseCommand::Keepalive { id, key, .. } => keep_alive(session, id, key.as_bytes()).await?,
        LeaseCommand::Show { id, key } => {
            let LeaseInfo { id, ttl_ms, left_ms, keys, key_count } =
                client.lease(key.as_bytes(), id).await?;
            if (keys.len() as u64) < key_count {
                session.print_warning(format!(
                    "only {} of its {key_count} keys are listed",
                    keys.len()
                ));
            }
            let keys: Vec<String> = keys.iter().map(|key| escaped(key)).collect();
            output::print_json(&json!({
                "id": id, "ttl_ms": ttl_ms, "left_ms": left_ms, "key_count": key_count, "keys": keys,
            }))?;
        }
        LeaseCommand::Revoke { id, key } => {
            let response = client.revoke_lease(key.as_bytes(), id).await?;
            session.print_note(format!(
                "revoked the lease and deleted {}",
                count_with_noun(response.deleted, "key")
            ));
        }
        LeaseCommand::List { key } => {
            for id in client.leases(key.as_bytes()).await? {
                output::print_json(&id)?;
            }
            if key.is_empty() && matches!(client.shard_map().await, Ok(Some(_))) {
                session.print_warning("these are the leases of one cluster; --key selects another");
            }
        }
    }
    Ok(())
}

/// Without a given key, this names a key of the lease. So it follows the lease to another cluster, and
/// outlives the one that has granted it.
async fn keep_alive(session: &Session, id: u64, given_key: &[u8]) -> Result<(), CliError> {
    let mut own_key: Option<Bytes> = None;
    loop {
        let key = own_key.as_deref().unwrap_or(given_key);
        let pause = match session.client.renew_lease(key, id).await {
            Ok(lease) => {
                own_key =
                    lease.keys.into_iter().next().or(own_key).filter(|_| given_key.is_empty());
                Duration::from_millis(lease.ttl_ms / 3)
            }
            // Keep trying: the lease may still exist when a server becomes available again.
            Err(error @ (Error::Unavailable(_) | Error::Timeout(_) | Error::NotApplied(_))) => {
                session.print_note(format!("{error}; trying again"));
                RETRY_PAUSE
            }
            // The key may have left the lease, and moved without it.
            Err(Error::InvalidRequest(problem))
                if problem.kind == "no-lease" && own_key.is_some() =>
            {
                own_key = None;
                Duration::ZERO
            }
            Err(error) => return Err(error.into()),
        };
        sleep(pause).await;
    }
}
