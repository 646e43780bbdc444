//! TLS for accepted connections. Also tells clients and other nodes apart.
//!
//! Clients and nodes connect to the same port. A caller that asks for the protocol [`PEER_ALPN`] in
//! the TLS handshake (ALPN) is a node. The server presents `--peer-cert` to such a caller, and
//! requires a certificate signed by the certificate authority (CA) in `--peer-ca`. All other
//! callers are clients, to which the server presents `--tls-cert`. Without `--tls-cert`, clients
//! connect without TLS.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use kv_client::internal::Trust;
use kv_client::internal::reloadable::Reloadable;
use kv_client::internal::stream::Stream;
use kv_client::internal::tls_errors::{NEEDS_TLS, Side};
use kv_client::tls::{
    ALPN_HTTP, CertificateFiles, ChainCheck, ClientTls, TlsFiles, crypto_provider,
    read_certificate_and_key,
};
use rustls::ServerConfig;
use rustls::pki_types::UnixTime;
use rustls::server::Acceptor;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;

use super::common_name::common_name;
use super::node_authority::{Authorities, NodeAuthority};
use super::origin::is_own_machine;
use crate::config::security::{PeerCertificates, SecurityConfig};

/// The ALPN protocol of connections between nodes.
pub const PEER_ALPN: &[u8] = b"raft-kv";

/// The title and the detail of the error response when a client sends a request that only nodes may
/// send.
pub const ONLY_FOR_NODES_ERROR: (&str, &str) = (
    "only nodes may send this request",
    "Nodes need a certificate: start all of them with --peer-cert, --peer-key and --peer-ca.",
);

/// The first byte of a TLS connection.
const TLS_FIRST_BYTE: u8 = 0x16;

/// The minimum time between log lines about refused nodes. A refused node retries many times a
/// second, and would otherwise flood the log.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// How long a refused caller may take to send its request and read the refusal.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// The TLS and authentication settings for accepted connections.
pub struct ConnectionSecurity {
    tls_for_clients: Option<Reloadable<ServerConfig>>,
    tls_for_nodes: Option<Reloadable<ServerConfig>>,
    node_authority: Arc<NodeAuthority>,
    /// Whether everybody who can connect may send node-to-node requests.
    trusts_all_peers: bool,
    /// Whether only programs on this machine can connect.
    is_local: bool,
    pub audits_writes: bool,
    /// The time of the last log line about a failed handshake with a client, and with a node.
    refusal_logged_at: [Mutex<Option<Instant>>; 2],
}

/// Who has opened a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    pub address: SocketAddr,
    /// Whether it runs on the machine of this node, by the addresses of its socket.
    pub is_on_own_machine: bool,
    /// Whether the caller has presented a node certificate, which grants full access.
    pub has_node_certificate: bool,
    /// Whether the caller is allowed to send node-to-node requests: it is a node, or everybody is
    /// trusted.
    pub may_use_node_routes: bool,
    /// The name in a client's certificate.
    pub common_name: Option<Arc<str>>,
    /// Whether all its writes get into the audit log.
    pub is_audited: bool,
    /// Whether it has named HTTP/1.1 in a TLS handshake.
    pub offers_http1: bool,
    /// Whether its requests are calls of gRPC.
    pub speaks_grpc: bool,
}

impl ConnectionSecurity {
    /// Reads the certificates.
    pub fn read(config: &SecurityConfig) -> Result<ConnectionSecurity, String> {
        let read_server_config = |own_certificate: &CertificateFiles,
                                  authorities: Option<&PathBuf>,
                                  protocol| {
            let paths = [&own_certificate.certificate, &own_certificate.key]
                .into_iter()
                .chain(authorities)
                .cloned();
            let (own_certificate, authorities, config) =
                (own_certificate.clone(), authorities.cloned(), config.clone());
            Reloadable::load(paths.collect(), move || {
                Authorities::read(&config)
                    .and_then(|_| server_config(&own_certificate, authorities.as_ref(), protocol))
                    .map_err(|error| config.with_flag(error))
            })
        };
        let tls_for_clients = config
            .client_tls
            .as_ref()
            .map(|(own, authorities)| read_server_config(own, authorities.as_ref(), ALPN_HTTP))
            .transpose()?;
        let tls_for_nodes = config
            .node_tls
            .as_ref()
            .map(|PeerCertificates { own, ca_file }| {
                read_server_config(own, Some(ca_file), PEER_ALPN)
            })
            .transpose()?;
        let trusts_all_peers = config.trusts_all_peers();
        let refusal_logged_at = Default::default();
        Ok(ConnectionSecurity {
            tls_for_clients,
            tls_for_nodes,
            node_authority: Arc::new(NodeAuthority::read(config)?),
            trusts_all_peers,
            is_local: config.is_local,
            audits_writes: false,
            refusal_logged_at,
        })
    }

    /// Reads the certificates again if they have changed: those for clients, and those for nodes.
    pub fn reload_if_changed(&self) -> [Option<Result<bool, String>>; 2] {
        // The other two read the same files.
        let _ = self.node_authority.0.reload_if_changed();
        [&self.tls_for_clients, &self.tls_for_nodes]
            .map(|it| Some(it.as_ref()?.reload_if_changed()))
    }

    /// What is wrong with the certificates of this node and its CAs, or soon will be.
    pub fn warnings(&self) -> Vec<String> {
        let (known, now) = (self.node_authority.0.get(), UnixTime::now().as_secs());
        known
            .validities
            .iter()
            .filter_map(|it| it.warning(now))
            .chain(known.flaws.clone())
            .collect()
    }

    /// Whether `--tls-cert` is valid for a host name.
    pub fn is_certified_for(&self, name: &str) -> bool {
        self.node_authority.0.get().is_certified_for(name)
    }

    /// Finds out who has opened a connection, and completes the TLS handshake if there is one. A
    /// returned error is meant for the log, and is not sent to the other side.
    pub async fn accept(
        &self,
        stream: TcpStream,
        address: SocketAddr,
        prefers_http2: bool,
        started: impl Future<Output = ()>,
    ) -> io::Result<(Stream, Caller)> {
        let mut caller = Caller {
            address,
            is_on_own_machine: self.is_local
                || is_own_machine(address.ip(), stream.local_addr()?.ip()),
            has_node_certificate: false,
            may_use_node_routes: self.trusts_all_peers,
            common_name: None,
            is_audited: self.audits_writes,
            offers_http1: false,
            speaks_grpc: false,
        };
        if self.tls_for_clients.is_none() && self.tls_for_nodes.is_none() {
            return Ok((Stream::Plain(stream), caller));
        }
        let mut first_byte = [0];
        if stream.peek(&mut first_byte).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first_byte != [TLS_FIRST_BYTE] {
            return match self.tls_for_clients {
                None => Ok((Stream::Plain(stream), caller)),
                Some(_) => {
                    close_after(stream, &bad_request(NEEDS_TLS)).await;
                    Err(io::Error::other("the client does not use TLS"))
                }
            };
        }
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let offers =
            |name| handshake.client_hello().alpn().into_iter().flatten().any(|it| it == name);
        let is_node = offers(PEER_ALPN);
        caller.offers_http1 = offers(ALPN_HTTP);
        // All clients of gRPC reconnect at once. Their handshakes would take the time of a start.
        if offers(b"h2") && !caller.offers_http1 {
            started.await;
        }
        let (config, side, flag) = match is_node {
            true => (&self.tls_for_nodes, Side::NODE, "--peer-cert"),
            false => (&self.tls_for_clients, Side::SERVER, "--tls-cert"),
        };
        let Some(config) = config else {
            let why = format!("this node has no {flag}");
            // Answer as a node without any certificates does.
            close_after(handshake.io, &bad_request(&why)).await;
            return Err(self.log_refusal(address, is_node, why));
        };
        let mut config = config.get();
        if !prefers_http2 {
            Arc::make_mut(&mut config).alpn_protocols.reverse();
        }
        let stream = match handshake.into_stream(config).into_fallible().await {
            Ok(stream) => stream,
            Err((error, stream)) if error.kind() == io::ErrorKind::InvalidData => {
                let error = self.log_refusal(address, is_node, side.explain(&error));
                close_after(stream, "").await;
                return Err(error);
            }
            Err((error, _)) => return Err(error),
        };
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        if is_node {
            self.node_authority.check(chain).map_err(|why| self.log_refusal(address, true, why))?;
        } else {
            caller.common_name = chain.first().and_then(common_name);
        }
        caller.has_node_certificate = is_node;
        caller.may_use_node_routes |= is_node;
        Ok((Stream::Tls(Box::new(stream.into())), caller))
    }

    fn log_refusal(&self, address: SocketAddr, is_node: bool, why: String) -> io::Error {
        let logged_at = &self.refusal_logged_at[usize::from(is_node)];
        let mut logged_at = logged_at.lock().unwrap_or_else(PoisonError::into_inner);
        if logged_at.is_none_or(|last| REFUSAL_LOG_INTERVAL < last.elapsed()) {
            *logged_at = Some(Instant::now());
            let (caller, rule) = match is_node {
                true => ("node", "; both nodes need a valid certificate from the same authority"),
                false => ("client", ""),
            };
            log::warn!("the TLS handshake with the {caller} at {address} failed: {why}{rule}");
        }
        io::Error::other(why)
    }
}

fn bad_request(line: &str) -> String {
    format!(
        "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: text/plain; charset=utf-8\r\n\
         content-length: {}\r\n\r\n{line}\n",
        line.len() + 1
    )
}

/// Sends `answer`, and reads until the caller has closed the connection. Closing a socket with
/// unread data resets the connection, and the caller might then lose the reason for its refusal.
async fn close_after(mut stream: TcpStream, answer: &str) {
    let close = async {
        stream.write_all(answer.as_bytes()).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    let _ = timeout(LINGER_TIMEOUT, close).await;
}

/// The TLS settings for connecting to other nodes; `None` if nodes do not use TLS.
pub fn read_outgoing_node_tls(
    config: &SecurityConfig,
    incoming: &ConnectionSecurity,
) -> Result<Option<Arc<ClientTls>>, String> {
    let Some(PeerCertificates { own, ca_file }) = &config.node_tls else { return Ok(None) };
    let files =
        TlsFiles { authorities: Some(ca_file.clone()), client_certificate: Some(own.clone()) };
    let tls = ClientTls::read(files, PEER_ALPN, true)?;
    Ok(Some(Arc::new(tls.between_nodes(incoming.node_authority.clone()))))
}

fn server_config(
    own_certificate: &CertificateFiles,
    authorities: Option<&PathBuf>,
    protocol: &[u8],
) -> Result<ServerConfig, String> {
    let (certificates, key) = read_certificate_and_key(own_certificate)?;
    let builder = ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = match authorities {
        None => builder.with_no_client_auth(),
        Some(path) => builder.with_client_cert_verifier(Arc::new(Trust::read(path)?)),
    };
    let config = builder.with_single_cert(certificates, key);
    let mut config =
        config.map_err(|error| format!("{}: {error}", own_certificate.certificate.display()))?;
    config.alpn_protocols = vec![protocol.to_vec()];
    if protocol == ALPN_HTTP {
        // Some gRPC clients offer both.
        config.alpn_protocols.insert(0, b"h2".to_vec());
    }
    Ok(config)
}
