//! Which certificates a file of CAs makes trusted: those that its CAs have signed, and its own.
//!
//! `openssl req -x509` marks a certificate as a CA, and rustls refuses a CA as the certificate of a
//! server or a client. Other programs accept it if it is exactly one that they were told to trust.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use crate::pem::read_certificates;
use crate::tls::crypto_provider;
use crate::tls_errors::is_ca_used_as_end_entity;

/// Verifies the certificates of servers and of clients.
#[derive(Debug)]
pub struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
    subjects: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    /// Leaves out the certificates that cannot be parsed.
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Trust {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        let (subjects, roots) = (roots.subjects(), Arc::new(roots));
        let algorithms = crypto_provider().signature_verification_algorithms;
        Trust { certificates, roots, subjects, algorithms }
    }

    /// Reads a file of CAs. The error names it.
    pub fn read(path: &Path) -> Result<Trust, String> {
        let certificates = read_certificates(path)?;
        for certificate in &certificates {
            let added = RootCertStore::empty().add(certificate.clone());
            added.map_err(|error| format!("{}: {error}", path.display()))?;
        }
        Ok(Trust::new(certificates))
    }

    /// The CAs.
    pub fn roots(&self) -> &RootCertStore {
        &self.roots
    }

    /// Verifies the certificate of a server, but not its name.
    pub fn verify_server_chain(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let (parsed, algorithms) = (ParsedCertificate::try_from(certificate)?, self.algorithms.all);
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )
        .or_else(|error| self.accept_if_listed(certificate, error))
    }

    /// rustls has checked the times before it finds this error, for which it has no variant.
    fn accept_if_listed(
        &self,
        certificate: &CertificateDer<'_>,
        error: Error,
    ) -> Result<(), Error> {
        let is_listed = self.certificates.iter().any(|it| it[..] == certificate[..]);
        match error {
            Error::InvalidCertificate(why) if is_listed && is_ca_used_as_end_entity(&why) => Ok(()),
            error => Err(error),
        }
    }
}

/// The methods that both kinds of verifier have.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signature, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_server_chain(certificate, intermediates, now)?;
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for Trust {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let builder =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), crypto_provider());
        let verifier = builder.build().map_err(|error| Error::General(error.to_string()))?;
        let verified = verifier.verify_client_cert(certificate, intermediates, now).map(drop);
        verified.or_else(|error| self.accept_if_listed(certificate, error))?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}
