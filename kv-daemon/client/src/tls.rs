//! TLS: encrypts outgoing connections, and reads certificate files. Servers also use this module
//! to read their certificates.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::pem::{read_certificates, read_key};
use crate::reloadable::Reloadable;
use crate::stream::Stream;
use crate::tls_errors::{Side, failure_message};
use crate::trust::Trust;

/// The name of HTTP in the TLS handshake (ALPN).
#[doc(hidden)]
pub const ALPN_HTTP: &[u8] = b"http/1.1";

/// A certificate chain and its private key, each in a PEM file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// The certificate files for outgoing connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// A PEM file with the certificate authorities (CAs) that sign the certificates of servers.
    /// With `None`, the authorities that this machine trusts are used.
    pub authorities: Option<PathBuf>,
    /// The certificate of this program, for servers that ask for one.
    pub client_certificate: Option<CertificateFiles>,
}

/// A further check of certificates that the handshake has verified.
#[doc(hidden)]
pub trait ChainCheck: std::fmt::Debug + Send + Sync {
    /// The error says why the other side is refused.
    fn check(&self, chain: &[CertificateDer<'_>]) -> Result<(), String>;
}

/// Makes encrypted connections. Files that have changed are read again for the next one.
#[derive(Debug)]
pub struct ClientTls {
    config: Reloadable<ClientConfig>,
    /// Set on a node, for its connections to other nodes.
    node_check: Option<Arc<dyn ChainCheck>>,
    /// Whether to encrypt all connections, also to servers with an `http://` URL.
    pub always_encrypt: bool,
}

impl ClientTls {
    /// Reads the files. `protocol` is the ALPN protocol name, such as [`ALPN_HTTP`]. If
    /// `always_encrypt` is set, connections to `http://` URLs are encrypted too.
    ///
    /// # Errors
    /// A file cannot be read or is not valid.
    pub fn read(
        files: TlsFiles,
        protocol: &[u8],
        always_encrypt: bool,
    ) -> Result<ClientTls, String> {
        let client_paths =
            files.client_certificate.iter().flat_map(|own| [&own.certificate, &own.key]);
        let paths = files.authorities.iter().chain(client_paths).cloned().collect();
        let protocol = protocol.to_vec();
        let config = Reloadable::load(paths, move || client_config(&files, &protocol))?;
        Ok(ClientTls { config, node_check: None, always_encrypt })
    }

    /// For connections between nodes.
    #[doc(hidden)]
    pub fn between_nodes(self, check: Arc<dyn ChainCheck>) -> ClientTls {
        ClientTls { node_check: Some(check), ..self }
    }

    pub(crate) fn side(&self) -> Side {
        if self.node_check.is_some() { Side::NODE } else { Side::CLIENT }
    }

    /// Reads the files again if they have changed, and returns whether they were read. See
    /// [`Reloadable::reload_if_changed`].
    ///
    /// # Errors
    /// A file is not valid. The previously loaded certificates stay in use.
    pub fn reload_if_changed(&self) -> Result<bool, String> {
        self.config.reload_if_changed()
    }

    /// Encrypts `stream`, a connection to `address` (`host:port`). Checks that the server's
    /// certificate is valid for that host.
    ///
    /// # Errors
    /// A human-readable message that says why the TLS connection could not be set up.
    #[doc(hidden)]
    pub async fn encrypt(&self, address: &str, stream: TcpStream) -> Result<Stream, String> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
        let name = name.map_err(|_| format!("`{host}` is not a valid host name for TLS"))?;
        // A node reloads by itself, and reports the result. Files that are half written keep the old
        // certificates in use.
        if self.node_check.is_none() {
            let _ = self.config.reload_if_changed();
        }
        let connector = TlsConnector::from(self.config.get());
        let stream = connector.connect(name, stream).await;
        let stream = stream.map_err(|error| failure_message(self.side().explain(&error)))?;
        if let Some(node_check) = &self.node_check {
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            node_check.check(chain).map_err(failure_message)?;
        }
        Ok(Stream::Tls(Box::new(stream.into())))
    }
}

fn client_config(files: &TlsFiles, protocol: &[u8]) -> Result<ClientConfig, String> {
    let trust = match &files.authorities {
        Some(path) => Trust::read(path)?,
        None => Trust::new(rustls_native_certs::load_native_certs().certs),
    };
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(trust));
    let mut config = match &files.client_certificate {
        None => builder.with_no_client_auth(),
        Some(client_files) => {
            let (certificates, key) = read_certificate_and_key(client_files)?;
            let config_result = builder.with_client_auth_cert(certificates, key);
            config_result
                .map_err(|error| format!("{}: {error}", client_files.certificate.display()))?
        }
    };
    config.alpn_protocols = vec![protocol.to_vec()];
    Ok(config)
}

/// The cryptography library that rustls uses: `ring`.
#[expect(deprecated, reason = "the alternative, aws-lc-rs, needs cmake and takes minutes to build")]
#[doc(hidden)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Reads a certificate and its key.
///
/// # Errors
/// The certificate or the key cannot be read.
#[doc(hidden)]
pub fn read_certificate_and_key(
    files: &CertificateFiles,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), String> {
    let key = read_key(&files.key)?;
    let chain = read_certificates(&files.certificate)?;
    let pair =
        rustls::sign::CertifiedKey::from_der(chain.clone(), key.clone_key(), &crypto_provider());
    let why = match pair {
        Err(rustls::Error::InconsistentKeys(_)) => format!(
            "does not belong to the key {} (KeyMismatch): give the key that it was issued for, and \
             put CAs after it",
            files.key.display()
        ),
        Err(rustls::Error::InvalidCertificate(why)) => {
            crate::tls_errors::certificate_problem(&why, "--ca")
        }
        _ => return Ok((chain, key)),
    };
    Err(format!("{}: the first certificate {why}", files.certificate.display()))
}
