//! Keeps an import from a backup away from existing keys, unless the store can guard a write against
//! a new time to live.

use carp::ShardMap;
use kv_client::Client;
use kv_service::internal::TTL_GUARD_LEVEL;

use crate::exit::CliError;
use crate::expiring::cluster_without_ttl_guard;
use crate::output::escaped;

/// `key` is about to be overwritten or deleted. Every cluster counts, because keys can move.
pub async fn require_guard(
    client: &Client,
    map: Option<&ShardMap>,
    key: &[u8],
) -> Result<(), CliError> {
    let Some(cluster) = cluster_without_ttl_guard(client, map).await? else { return Ok(()) };
    let name = cluster.map_or("the cluster".to_owned(), |it| format!("cluster {it}"));
    Err(CliError::other(format!(
        "`{}` exists, and {name} is below level {TTL_GUARD_LEVEL}, so it could not spare a key that \
         gets a time to live during the import: use --missing, after deleting the keys that are \
         wrong, or run kv upgrade finish",
        escaped(key)
    )))
}
