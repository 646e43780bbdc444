//! `kv lease`: grants, renews, shows and revokes leases.
//!
//! Each lease belongs to one cluster. The `key` of a subcommand only selects that cluster: the
//! request goes to the cluster that owns the key.

use bytes::Bytes;
use carp::ClusterName;
use futures_util::{StreamExt, stream};
use kv_api::json::lease::{LeaseJson, LeasePage};
use kv_api::json::rights::AuthStatus;
use kv_api::keys::LeaseInfo;
use kv_client::internal::history::clusters_of;
use kv_client::internal::lock::keep_renewing;
use kv_client::internal::rights::read;
use kv_client::internal::{leases_of_user, revoke_lease_in};
use kv_client::{Error, Item, KeyRange, ListOptions};
use kv_service::store::owners::owner_name;
use serde_json::json;

use crate::args::{Format, LeaseCommand};
use crate::exit::{CliError, DENIED};
use crate::output::{self, count_with_noun, escaped};
use crate::rights::listing::ReadableListing;
use crate::session::Session;

const CONCURRENT_REVOCATIONS: usize = 32;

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
        LeaseCommand::Show { id, key } => show(session, id, key.as_bytes()).await?,
        LeaseCommand::Revoke { id: None, user, .. } => {
            revoke_all_of(session, &user.unwrap_or_default()).await?
        }
        LeaseCommand::Revoke { id: Some(id), key, .. } => {
            let response = client.revoke_lease(key.as_bytes(), id).await?;
            session.print_note(format!(
                "revoked the lease and deleted {}",
                count_with_noun(response.deleted, "key")
            ));
        }
        LeaseCommand::List { user: Some(user), .. } => print_all_of(session, Some(&user)).await?,
        LeaseCommand::List { key, .. } if !key.is_empty() => {
            for id in client.leases(key.as_bytes()).await? {
                output::print_json(&id)?;
            }
        }
        LeaseCommand::List { .. } => match print_all_of(session, None).await {
            Err(error) if error.code == DENIED => {
                let user = own_name(session).await.ok_or(error)?;
                session.print_warning("only the leases that you have asked for are listed");
                print_all_of(session, Some(&user)).await?;
            }
            result => result?,
        },
    }
    Ok(())
}

async fn show(session: &Session, id: u64, key: &[u8]) -> Result<(), CliError> {
    let LeaseInfo { id, ttl_ms, left_ms, mut keys, key_count } =
        session.client.lease(key, id).await?;
    if (keys.len() as u64) < key_count {
        let neighbor = keys.first().map_or(key, |it| it);
        match find_keys(session, id, neighbor).await {
            // The client may read no key.
            Err(Error::Denied(_)) if keys.is_empty() => {}
            found => keys = found?,
        }
    }
    let key_count = key_count.max(keys.len() as u64);
    if (keys.len() as u64) < key_count {
        session.print_warning(format!(
            "only {} of its {key_count} keys are listed: the others are not yours to read, or have just left it",
            keys.len()
        ));
    }
    let user = user_of(session, id, key).await;
    let keys: Vec<String> = keys.iter().map(|key| escaped(key)).collect();
    Ok(output::print_json(&json!({
        "id": id, "ttl_ms": ttl_ms, "left_ms": left_ms, "key_count": key_count, "keys": keys,
        "user": user,
    }))?)
}

/// A server names only the first keys of a lease, so this looks through all keys. Only those in the cluster
/// of `neighbor` count, since another cluster may have a lease with the same id.
async fn find_keys(session: &Session, id: u64, neighbor: &[u8]) -> Result<Vec<Bytes>, Error> {
    let map = session.client.shard_map().await?.filter(|_| !neighbor.is_empty());
    let owner = |key: &[u8]| map.as_ref().map(|it| &it.route(key).member.id);
    let options = ListOptions { keys_only: true, ..ListOptions::default() };
    let mut listing = ReadableListing::new(session, options, &[]);
    let (mut keys, mut has_more) = (Vec::new(), true);
    while has_more {
        let (page, _) = listing.next_page(u64::MAX).await?;
        has_more = page.has_more;
        let is_attached = |it: &&Item| it.record.lease == id && owner(&it.key) == owner(neighbor);
        keys.extend(
            page.items.iter().filter(is_attached).map(|it| Bytes::copy_from_slice(&it.key)),
        );
    }
    Ok(keys)
}

/// What `--user` calls this client.
async fn own_name(session: &Session) -> Option<String> {
    let AuthStatus { name, from_file, .. } = read(&session.client, "/auth").await.ok()?;
    Some(owner_name(&name?, from_file).into_owned())
}

/// Prints the leases of a user, or else all, of each cluster.
async fn print_all_of(session: &Session, user: Option<&str>) -> Result<(), CliError> {
    let print = async |cluster: Option<ClusterName>| {
        for id in all_of(session, cluster.as_ref(), user).await? {
            output::print_json(&id)?;
        }
        Ok(())
    };
    session.in_each_cluster(b"", print).await?
}

/// Only the nodes of the cluster that has a lease know its user.
async fn user_of(session: &Session, id: u64, key: &[u8]) -> Option<String> {
    let range = KeyRange::of_key(key);
    let target = match &clusters_of(&session.client, &range).await.ok()?[..] {
        [Some(cluster)] if !key.is_empty() => format!("/leases/{id}?cluster={cluster}"),
        _ => format!("/leases/{id}"),
    };
    read::<LeaseJson>(&session.client, &target).await.ok()?.user
}

async fn all_of(
    session: &Session,
    cluster: Option<&ClusterName>,
    user: Option<&str>,
) -> Result<Vec<u64>, Error> {
    let (mut ids, mut next) = (Vec::new(), Some(0));
    while let Some(after) = next {
        let page: LeasePage = match user {
            Some(user) => leases_of_user(&session.client, cluster, user, after).await?,
            None => {
                let cluster = cluster.map(|it| format!("&cluster={it}")).unwrap_or_default();
                read(&session.client, &format!("/leases?after={after}{cluster}")).await?
            }
        };
        next = page.next;
        ids.extend(page.leases);
    }
    Ok(ids)
}

async fn revoke_all_of(session: &Session, user: &str) -> Result<(), CliError> {
    let (mut lease_count, mut key_count, mut is_sharded) = (0_u64, 0_u64, false);
    let mut denials = (0_u64, String::new());
    let revoke_all = async |cluster: Option<ClusterName>| {
        is_sharded = cluster.is_some();
        let ids = all_of(session, cluster.as_ref(), Some(user)).await?;
        let revoke = |id| revoke_lease_in(&session.client, cluster.as_ref(), id);
        let mut results = stream::iter(ids).map(revoke).buffer_unordered(CONCURRENT_REVOCATIONS);
        while let Some(deleted) = results.next().await {
            match deleted {
                // Another team may have attached a key.
                Err(error @ Error::Denied(_)) => denials = (denials.0 + 1, error.to_string()),
                deleted => (lease_count, key_count) = (lease_count + 1, key_count + deleted?),
            }
        }
        Ok(())
    };
    let completeness = session.in_each_cluster(b"", revoke_all).await?;
    let (leases, keys) = (count_with_noun(lease_count, "lease"), count_with_noun(key_count, "key"));
    session.print_note(format!("revoked {leases} and deleted {keys}"));
    if is_sharded {
        session.print_warning("leases that have moved between clusters have no user, and stay");
    }
    completeness?;
    match denials {
        (0, _) => Ok(()),
        (count, why) => {
            Err(CliError::new(DENIED, format!("left {}: {why}", count_with_noun(count, "lease"))))
        }
    }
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
