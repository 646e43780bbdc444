//! Installs a shard map: the client sends it to one server of any cluster, and the other clusters
//! fetch it from there. The servers decide whether the map may replace the current one.

use bytes::Bytes;
use carp::ShardMap;
use hyper::Method;
use serde::Deserialize;

use crate::Client;
use crate::classify::Access;
use crate::error::Error;
use crate::keys::parse_json;
use crate::pool::Call;
use crate::url::ServerUrl;

/// The answer of a cluster that was sent a shard map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct InstalledMap {
    /// The epoch of the map that the cluster uses now.
    pub epoch: u64,
    /// Whether the map has changed; false if it was already in force.
    pub changed: bool,
}

impl Client {
    /// Installs a shard map in the cluster of the first server that can be reached. Clusters that
    /// already have a map fetch the new one from there. A cluster without a map must be sent the
    /// map directly, with [`Client::set_shard_map_at`].
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if the map is invalid (400) or cannot replace the current map
    /// (409). [`Error::OutcomeUnknown`] if the map may or may not have been installed.
    pub async fn set_shard_map(&self, map: &ShardMap) -> Result<InstalledMap, Error> {
        parse_json(&self.request(None, Access::Write, put_map(map)).await?)
    }

    /// Installs a shard map in the cluster of this server, without retries.
    ///
    /// # Errors
    /// As [`Client::set_shard_map`].
    pub async fn set_shard_map_at(
        &self,
        server: &ServerUrl,
        map: &ShardMap,
    ) -> Result<InstalledMap, Error> {
        parse_json(&self.write_at(server, put_map(map)).await?)
    }
}

fn put_map(map: &ShardMap) -> Call {
    let mut call = Call::new(Method::PUT, "/carp");
    call.body = Bytes::from(map.to_json());
    call
}
