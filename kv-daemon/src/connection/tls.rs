//! TLS for accepted connections. Also tells clients and other nodes apart.
//!
//! Clients and nodes connect to the same port. A caller that asks for the ALPN protocol
//! [`PEER_ALPN`] is a node: it gets this node's `--peer-cert`, and must present a certificate
//! signed by the peer CA. All other callers are clients and get the certificate in `--tls-cert`.
//! Without `--tls-cert`, clients connect without TLS.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustls::ServerConfig;
use rustls::server::{Acceptor, WebPkiClientVerifier};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;

use crate::config::security::{PeerCertificates, SecurityConfig};
use kv_client::reloadable::Reloadable;
use kv_client::stream::Stream;
use kv_client::tls::{
    CertificateFiles, ClientTls, HTTP, TlsFiles, provider, read_authorities, read_certificate,
};

/// The ALPN protocol of connections between nodes.
pub const PEER_ALPN: &[u8] = b"raft-kv";

/// The title and the detail of the error response when a client sends a request that only nodes may
/// send.
pub const ONLY_FOR_NODES: (&str, &str) = (
    "only nodes may send this request",
    "Nodes need a certificate: start all of them with --peer-cert, --peer-key and --peer-ca.",
);

/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;

/// The minimum time between log lines about refused nodes, which retry many times a second.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

const NEEDS_TLS_MESSAGE: &str = "This port needs TLS: use an https:// URL.\n";

/// The TLS and authentication settings for accepted connections.
pub struct ConnectionSecurity {
    clients: Option<Reloadable<ServerConfig>>,
    nodes: Option<Reloadable<ServerConfig>>,
    /// Whether requests between nodes are accepted from everybody who can connect.
    trusts_all_peers: bool,
    needs_tokens: bool,
    /// When a failed handshake with a node was last logged.
    refusal_logged_at: Mutex<Option<Instant>>,
}

/// Who has opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    pub address: SocketAddr,
    /// Whether the caller has presented a node certificate, which grants full access.
    pub is_node: bool,
    /// Whether the caller is allowed to send node-to-node requests: it is a node, or everybody is
    /// trusted.
    pub may_act_as_node: bool,
    /// Whether clients need a token.
    pub needs_token: bool,
}

impl ConnectionSecurity {
    /// Reads the certificates.
    pub fn read(config: &SecurityConfig) -> Result<ConnectionSecurity, String> {
        let server = |own: &CertificateFiles, authorities: Option<&PathBuf>, protocol| {
            let paths = [&own.certificate, &own.key].into_iter().chain(authorities).cloned();
            let (own, authorities, config) = (own.clone(), authorities.cloned(), config.clone());
            Reloadable::read(paths.collect(), move || {
                check_authorities_differ(&config)?;
                server_config(&own, authorities.as_ref(), protocol)
            })
        };
        let clients = config
            .clients
            .as_ref()
            .map(|(own, authorities)| server(own, authorities.as_ref(), HTTP))
            .transpose()?;
        let nodes = config
            .nodes
            .as_ref()
            .map(|PeerCertificates { own, authorities }| server(own, Some(authorities), PEER_ALPN))
            .transpose()?;
        let trusts_all_peers = config.trusts_all_peers();
        let needs_tokens = config.tokens.is_some();
        let refusal_logged_at = Mutex::default();
        Ok(ConnectionSecurity { clients, nodes, trusts_all_peers, needs_tokens, refusal_logged_at })
    }

    /// Reads the certificates again if they have changed.
    pub fn refresh(&self) {
        for files in [&self.clients, &self.nodes].into_iter().flatten() {
            log_refresh("the certificates", files.refresh());
        }
    }

    /// Finds out who has opened a connection, and completes the TLS handshake if there is one. The
    /// error is only for the log.
    pub async fn accept(
        &self,
        stream: TcpStream,
        address: SocketAddr,
    ) -> io::Result<(Stream, Caller)> {
        let (may_act_as_node, needs_token) = (self.trusts_all_peers, self.needs_tokens);
        let mut caller = Caller { address, is_node: false, may_act_as_node, needs_token };
        if self.clients.is_none() && self.nodes.is_none() {
            return Ok((Stream::Plain(stream), caller));
        }
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first != [TLS_HANDSHAKE] {
            return match self.clients {
                None => Ok((Stream::Plain(stream), caller)),
                Some(_) => {
                    // Ignore a timeout: a client that is slow to read the explanation is not worth
                    // waiting for.
                    let _ = timeout(Duration::from_secs(1), explain_tls(stream)).await;
                    Err(io::Error::other("the client does not use TLS"))
                }
            };
        }
        let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let is_node =
            hello.client_hello().alpn().is_some_and(|mut names| names.any(|it| it == PEER_ALPN));
        let config = if is_node { &self.nodes } else { &self.clients };
        let Some(config) = config else {
            let who = if is_node { "nodes" } else { "clients" };
            return Err(io::Error::other(format!("no certificate is configured for {who}")));
        };
        let accepted = hello.into_stream(config.get()).await;
        if let (true, Err(error)) = (is_node, &accepted) {
            self.log_refused(address, error);
        }
        caller.is_node = is_node;
        caller.may_act_as_node |= is_node;
        Ok((Stream::Tls(Box::new(accepted?.into())), caller))
    }

    fn log_refused(&self, address: SocketAddr, error: &io::Error) {
        let mut last = self.refusal_logged_at.lock().unwrap_or_else(PoisonError::into_inner);
        if last.is_none_or(|last| LOG_INTERVAL < last.elapsed()) {
            *last = Some(Instant::now());
            log::warn!(
                "the TLS handshake with the node at {address} failed: both nodes need a valid \
                 certificate from the same authority ({error})"
            );
        }
    }
}

/// Tells a client that sent plain text to use TLS. Reads until the client has closed the
/// connection, because closing it while there is unread data could lose the answer.
async fn explain_tls(mut stream: TcpStream) -> io::Result<()> {
    let length = NEEDS_TLS_MESSAGE.len();
    let head = format!(
        "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: text/plain\r\n\
         content-length: {length}\r\n\r\n"
    );
    stream.write_all(&[head.as_bytes(), NEEDS_TLS_MESSAGE.as_bytes()].concat()).await?;
    stream.shutdown().await?;
    let mut unread = [0; 4096];
    while stream.read(&mut unread).await? != 0 {}
    Ok(())
}

/// The TLS settings for connecting to other nodes; `None` if nodes do not use TLS.
pub fn peer_tls(config: &SecurityConfig) -> Result<Option<Arc<ClientTls>>, String> {
    let Some(PeerCertificates { own, authorities }) = &config.nodes else { return Ok(None) };
    let files = TlsFiles { authorities: Some(authorities.clone()), own: Some(own.clone()) };
    ClientTls::read(files, PEER_ALPN, true).map(|tls| Some(Arc::new(tls)))
}

/// Logs the result of reloading the files described by `what`. `Ok(true)` means that they changed.
pub fn log_refresh(what: &str, refreshed: Result<bool, String>) {
    match refreshed {
        Ok(false) => {}
        Ok(true) => log::info!("{what} have changed, and the new ones are in use"),
        Err(error) => log::error!("cannot reload {what}, keeping the old ones: {error}"),
    }
}

/// Checks that clients and nodes have different CAs. With a shared CA, every client with a
/// certificate could act as a node, and would need no token.
fn check_authorities_differ(config: &SecurityConfig) -> Result<(), String> {
    let (Some((_, Some(clients))), Some(nodes)) = (&config.clients, &config.nodes) else {
        return Ok(());
    };
    let keys = |path| {
        read_authorities(path).map(|it| it.roots.into_iter().map(|it| it.subject_public_key_info))
    };
    let node_ca_keys: Vec<_> = keys(&nodes.authorities)?.collect();
    if keys(clients)?.any(|key| node_ca_keys.contains(&key)) {
        return Err(
            "--tls-client-ca and --peer-ca have the same authority, so every client could \
                    act as a node: sign client certificates with a different authority"
                .to_owned(),
        );
    }
    Ok(())
}

fn server_config(
    own: &CertificateFiles,
    authorities: Option<&PathBuf>,
    protocol: &[u8],
) -> Result<ServerConfig, String> {
    let (certificates, key) = read_certificate(own)?;
    let builder = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = match authorities {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let authorities = Arc::new(read_authorities(path)?);
            let verifier = WebPkiClientVerifier::builder_with_provider(authorities, provider());
            let verifier = verifier.build();
            builder.with_client_cert_verifier(
                verifier.map_err(|error| format!("{}: {error}", path.display()))?,
            )
        }
    };
    let config = builder.with_single_cert(certificates, key);
    let mut config = config.map_err(|error| format!("{}: {error}", own.certificate.display()))?;
    config.alpn_protocols = vec![protocol.to_vec()];
    if protocol == HTTP {
        // gRPC clients offer only `h2`. Clients that offer both get HTTP/1.1, which is listed
        // first.
        config.alpn_protocols.push(b"h2".to_vec());
    }
    Ok(config)
}
