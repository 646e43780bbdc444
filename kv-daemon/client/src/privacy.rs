//! Decides which connections of a client use TLS, and which it does not open at all. Every connection, for HTTP
//! and for gRPC, passes this in `Pool::connect`.
//!
//! - An address without a scheme means TLS if the client has certificates, or if a secret would leave the machine.
//! - A client that has a secret, and uses TLS for any given server, opens plain connections only to given servers.
//!   So no member list, shard map or redirect can make it expose that secret.

use kv_api::url::ServerUrl;

use crate::Settings;

const NO_DOWNGRADE: &str = "the token is not sent to an http:// URL that was not given, nor is a \
    password: start that node with --tls-cert, or give its URL too";

/// The default follows each URL as it is.
#[derive(Clone, Debug, Default)]
pub(crate) struct Privacy {
    has_certificates: bool,
    /// Whether a token or a password travels.
    pub has_secret: bool,
    /// The only servers for plain connections; `None` if any will do.
    plain_servers: Option<Vec<ServerUrl>>,
}

impl Privacy {
    pub fn new(settings: &Settings, has_secret: bool) -> Privacy {
        let has_certificates = settings.tls.is_some();
        let privacy = Privacy { has_certificates, has_secret, plain_servers: None };
        let (encrypted, plain): (Vec<_>, Vec<_>) =
            settings.servers.iter().map(|it| privacy.resolve(it)).partition(ServerUrl::uses_tls);
        let encrypts_all = settings.tls.as_ref().is_some_and(|it| it.always_encrypt);
        let is_limited = has_secret && !encrypted.is_empty() && !encrypts_all;
        Privacy { plain_servers: is_limited.then_some(plain), ..privacy }
    }

    /// The URL that an address stands for.
    pub fn resolve(&self, server: &ServerUrl) -> ServerUrl {
        let is_exposed = self.has_secret && !server.is_loopback();
        server.clone().with_tls_by_default(self.has_certificates || is_exposed)
    }

    /// The URL to connect to, or why the client must not.
    pub fn admit(&self, server: &ServerUrl) -> Result<ServerUrl, String> {
        let server = self.resolve(server);
        let is_allowed =
            server.uses_tls() || self.plain_servers.as_ref().is_none_or(|it| it.contains(&server));
        if is_allowed { Ok(server) } else { Err(NO_DOWNGRADE.to_owned()) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::tls::{ALPN_HTTP, ClientTls, TlsFiles};

    #[test]
    fn a_secret_travels_in_plain_text_only_where_that_was_asked_for() {
        let tls = Arc::new(ClientTls::read(TlsFiles::default(), ALPN_HTTP, false).unwrap());
        for (has, given, address, expected) in [
            ("", "db:1", "db:1", Some("http://db:1")),
            ("ca", "db:1", "db:1", Some("https://db:1")),
            ("ca", "localhost:1", "localhost:1", Some("https://localhost:1")),
            ("ca secret", "http://db:1", "http://db:1", Some("http://db:1")),
            ("secret", "db:1", "db:1", Some("https://db:1")),
            ("secret", "10.0.0.1:1", "10.0.0.1:1", Some("https://10.0.0.1:1")),
            ("secret", "localhost.db:1", "localhost.db:1", Some("https://localhost.db:1")),
            ("secret", "LocalHost:1", "LocalHost:1", Some("http://LocalHost:1")),
            ("secret", "127.0.0.2:1", "127.0.0.2:1", Some("http://127.0.0.2:1")),
            ("secret", "[::1]:1", "[::1]:1", Some("http://[::1]:1")),
            // These addresses are learned from a server.
            ("secret", "http://db:1", "http://other:1", Some("http://other:1")),
            ("secret", "http://db:1", "other:1", Some("https://other:1")),
            ("ca", "https://db:1", "http://other:1", Some("http://other:1")),
            ("secret", "https://db:1", "http://db:1", None),
            ("secret", "db:1", "http://other:1", None),
            ("ca secret", "localhost:1", "http://localhost:2", None),
            ("secret", "https://db:1,http://old:1", "http://other:1", None),
            (
                "secret",
                "https://db:1,localhost:1",
                "http://localhost:1",
                Some("http://localhost:1"),
            ),
        ] {
            let mut settings =
                Settings::new(given.split(',').map(|it| it.parse().unwrap()).collect());
            settings.tls = has.contains("ca").then(|| Arc::clone(&tls));
            let privacy = Privacy::new(&settings, has.contains("secret"));
            let url = privacy.admit(&address.parse().unwrap()).ok().map(|it| it.to_string());
            assert_eq!(url.as_deref(), expected, "{address} with {has:?} and {given}");
        }
    }
}
