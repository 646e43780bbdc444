//! `kv lease`: grants, renews, shows and revokes leases.
//!
//! Each lease belongs to one cluster. The `key` of a subcommand only selects that cluster: the
//! request goes to the cluster that owns the key.

use kv_client::Error;
use kv_client::internal::lock::keep_renewing;
use kv_service::request::LeaseInfo;
use serde_json::json;

use crate::args::{Format, LeaseCommand};
use crate::exit::CliError;
use crate::output::{self, count_with_noun, escaped};
use crate::session::Session;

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

async fn keep_alive(session: &Session, id: u64, key: &[u8]) -> Result<(), CliError> {
    let Err(error) = keep_renewing(&session.client, key, id, |_, result| match result {
        // The lease may still exist when a server becomes available again.
        Err(error @ (Error::Unavailable(_) | Error::Timeout(_) | Error::NotApplied(_))) => {
            session.print_note(format!("{error}; trying again"));
            Ok(())
        }
        result => result.map(drop),
    })
    .await;
    Err(error.into())
}
