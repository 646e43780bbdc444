//! Reads the files that are given in command-line flags, before the node starts.

use std::sync::Arc;

use kv_client::internal::reloadable::Reloadable;
use kv_client::tls::ClientTls;
use kv_service::sharding::map_sync::MapFile;

use super::exit::Exit;
use crate::config::Config;
use crate::config::data_dir_opener::DataDirOpener;
use crate::connection::tls::{ConnectionSecurity, read_outgoing_node_tls};
use crate::node::access::token_file::Tokens;
use crate::sharding::initial_map;

/// The contents of the files. The backup named by `--restore` may be large, and is read later.
pub struct StartupFiles {
    /// The shard map (which cluster owns which keys), from the file named by `--carp`.
    pub initial_map: Option<MapFile>,
    pub security: ConnectionSecurity,
    /// The certificates for connections between nodes.
    pub node_tls: Option<Arc<ClientTls>>,
    pub tokens: Option<Reloadable<Tokens>>,
    /// Opens data directories, with the encryption key if there is one.
    pub data_dir_opener: DataDirOpener,
}

impl StartupFiles {
    /// Reads all files. An error names the file that is unreadable or invalid.
    pub fn read(config: &Config) -> Result<StartupFiles, Exit> {
        let read = || -> Result<StartupFiles, String> {
            let security = &config.security;
            let incoming = ConnectionSecurity::read(security)?;
            Ok(StartupFiles {
                initial_map: match (&config.flags.carp, &config.cluster_name) {
                    (Some(path), Some(cluster_name)) => {
                        Some(initial_map::read(path, cluster_name)?)
                    }
                    (_, _) => None,
                },
                node_tls: read_outgoing_node_tls(security, &incoming)?,
                security: incoming,
                tokens: security.token_file.clone().map(Tokens::load).transpose()?,
                data_dir_opener: DataDirOpener::new(
                    security.encryption_key_file.as_deref(),
                    &[&config.data_dir],
                )?,
            })
        };
        read().map_err(Exit::usage)
    }
}
