//! TLS 1.3 between members, in which both ends show a certificate. The exchange of greetings drives
//! the handshake of TLS, so one deadline covers both.

use std::fmt::Display;
use std::io::{self, BufReader, ErrorKind, IoSlice, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};

use crate::bootstrap::address::split_address;

/// The certificates of a member, for [`AllowedPeers::Tls`](super::AllowedPeers::Tls).
#[derive(Clone)]
pub struct Tls {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    verifier: Arc<WebPkiServerVerifier>,
    chain: Vec<CertificateDer<'static>>,
}

pub(super) struct Session {
    tls: rustls::Connection,
    /// rustls reads only 4 KiB at a time.
    incoming: BufReader<Socket>,
    /// Until data has arrived, a read also sends the handshake. Later it must not wait for a write.
    is_established: bool,
}

struct Socket(Arc<TcpStream>);

impl Tls {
    /// Reads three files in PEM: the certificates of the cluster's authority, this member's certificate
    /// with any intermediate ones after it, and its key.
    ///
    /// Whoever has a certificate from the authority controls the cluster, so make an authority for it
    /// alone. The certificate must name the host of the member's address, and suit servers and clients.
    pub fn from_files(
        authority: impl AsRef<Path>,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> io::Result<Tls> {
        let (authority, certificate, key) =
            (authority.as_ref(), certificate.as_ref(), key.as_ref());
        let mut roots = RootCertStore::empty();
        for root in read_pem(authority, "certificate")? {
            roots.add(root).map_err(about(authority))?;
        }
        let chain: Vec<CertificateDer<'_>> = read_pem(certificate, "certificate")?;
        let secret: PrivateKeyDer<'_> = read_pem(key, "unencrypted private key")?.remove(0);
        #[allow(deprecated, reason = "the other provider needs cmake and minutes to build")]
        let (roots, provider) =
            (Arc::new(roots), Arc::new(rustls::crypto::ring::default_provider()));
        let of_clients =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let of_clients = of_clients.build().map_err(about(authority))?;
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider.clone());
        let verifier = verifier.build().map_err(about(authority))?;
        let own = of_clients.verify_client_cert(&chain[0], &chain[1..], UnixTime::now());
        own.map_err(|why| format!("a member with {} would refuse it ({why}). It must be a current X.509 v3 certificate \
                that this authority has signed, for servers and clients, and no authority itself", authority.display()))
            .map_err(about(certificate))?;

        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map(|it| it.with_client_cert_verifier(of_clients))
            .and_then(|it| it.with_single_cert(chain.clone(), secret.clone_key()));
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map(|it| it.with_webpki_verifier(verifier.clone()))
            .and_then(|it| it.with_client_auth_cert(chain.clone(), secret));
        let (mut server, client) = (server.map_err(about(key))?, client.map_err(about(key))?);
        // A session that is resumed would skip the check of the certificates.
        server.send_tls13_tickets = 0;
        Ok(Tls { client: Arc::new(client), server: Arc::new(server), verifier, chain })
    }

    /// Whether other members will accept this one at its address.
    pub(super) fn check_address(&self, address: &str) -> Result<(), String> {
        let name = server_name(address).map_err(|why| why.to_string())?;
        let (own, others) = (&self.chain[0], &self.chain[1..]);
        let checked = self.verifier.verify_server_cert(own, others, &name, &[], UnixTime::now());
        checked.map(drop).map_err(|why| format!("the certificate does not suit {address}: {why}"))
    }

    pub(super) fn begin(&self, socket: &Arc<TcpStream>, to: Option<&str>) -> io::Result<Session> {
        let tls = match to {
            Some(to) => {
                ClientConnection::new(self.client.clone(), server_name(to)?).map(Into::into)
            }
            None => ServerConnection::new(self.server.clone()).map(Into::into),
        };
        let incoming = BufReader::with_capacity(64 << 10, Socket(Arc::clone(socket)));
        Ok(Session { tls: tls.map_err(io::Error::other)?, incoming, is_established: false })
    }
}

impl Session {
    /// Reads the socket at most once.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut has_read = false;
        loop {
            match self.tls.reader().read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // Frames and records have lengths, so a cut is noticed without a `close_notify`.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(0),
                result => return result.inspect(|_| self.is_established = true),
            }
            if std::mem::replace(&mut has_read, true) && self.incoming.buffer().is_empty() {
                return Err(ErrorKind::Interrupted.into());
            }
            if !self.is_established {
                self.flush()?;
            }
            self.tls.read_tls(&mut self.incoming)?;
            if let Err(why) = self.tls.process_new_packets() {
                // An alert tells the other end why.
                let _ = self.flush();
                return Err(io::Error::other(format!(
                    "TLS: {why}; all members need TLS, with certificates from one authority"
                )));
            }
        }
    }

    pub fn write(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.flush()?;
        self.tls.writer().write_vectored(slices)
    }

    pub fn has_unsent_bytes(&self) -> bool {
        self.tls.wants_write()
    }

    pub fn flush(&mut self) -> io::Result<()> {
        while self.has_unsent_bytes() {
            self.tls.write_tls(&mut &*self.incoming.get_ref().0)?;
        }
        Ok(())
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self.0).read(buffer)
    }
}

/// At least one item.
fn read_pem<T: PemObject>(file: &Path, what: &str) -> io::Result<Vec<T>> {
    let bytes = std::fs::read(file).map_err(about(file))?;
    let items = T::pem_slice_iter(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&bytes));
    let items = items.collect::<Result<Vec<T>, _>>().map_err(about(file))?;
    if items.is_empty() { Err(about(file)(format!("it has no {what} in PEM"))) } else { Ok(items) }
}

fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = split_address(address).map_or(address, |(host, _)| host);
    ServerName::try_from(host.to_owned()).map_err(io::Error::other)
}

fn about<E: Display>(file: &Path) -> impl Fn(E) -> io::Error {
    move |why| io::Error::new(ErrorKind::InvalidInput, format!("{}: {why}", file.display()))
}
