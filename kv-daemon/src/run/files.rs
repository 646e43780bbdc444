//! Reads the files that the flags name, before anything starts.

use std::sync::Arc;

use kv_client::reloadable::Reloadable;
use kv_client::tls::ClientTls;

use super::exit::Exit;
use crate::config::Config;
use crate::connection::tls::{ConnectionSecurity, peer_tls};
use crate::data_files::DataFiles;
use crate::front::access::Tokens;
use crate::sharding::initial_map::InitialMap;

/// The contents of the files. The backup named by `--restore` may be large, and is read later.
pub struct Files {
    pub initial_map: Option<InitialMap>,
    pub security: ConnectionSecurity,
    /// The certificates for connections between nodes.
    pub nodes: Option<Arc<ClientTls>>,
    pub tokens: Option<Reloadable<Tokens>>,
    /// Opens data directories, with the encryption key if there is one.
    pub data: DataFiles,
}

impl Files {
    /// Reads all files. An error names the file that is unreadable or invalid.
    pub fn read(config: &Config) -> Result<Files, Exit> {
        let read = || -> Result<Files, String> {
            let security = &config.security;
            Ok(Files {
                initial_map: match (&config.flags.carp, &config.cluster_name) {
                    (Some(path), Some(me)) => Some(InitialMap::read(path, me)?),
                    (_, _) => None,
                },
                security: ConnectionSecurity::read(security)?,
                nodes: peer_tls(security)?,
                tokens: security.tokens.clone().map(Tokens::read).transpose()?,
                data: DataFiles::new(security.encryption_key.as_deref())?,
            })
        };
        read().map_err(Exit::usage)
    }
}
