//! Keeps clients from passing for nodes, and checks this node's own certificates.
//!
//! The CA of the clients may be signed by `--peer-ca`, or the other way round. So a certificate is a
//! node's only if it leads to `--peer-ca` without passing through `--tls-client-ca`.

use std::path::PathBuf;

use kv_client::internal::Trust;
use kv_client::internal::reloadable::Reloadable;
use kv_client::internal::tls_errors::certificate_problem;
use kv_client::tls::{CertificateFiles, ChainCheck, read_certificate_and_key};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, Error, RootCertStore};

use super::validity::Validity;
use crate::config::security::SecurityConfig;

#[derive(Debug)]
pub struct NodeAuthority(pub Reloadable<Authorities>);

pub struct Authorities {
    of_nodes: Trust,
    of_clients: Trust,
    /// The first certificate in `--tls-cert`.
    shown_to_clients: Option<CertificateDer<'static>>,
    pub validities: Vec<Validity>,
    /// Why others would refuse the certificates of this node, apart from their times.
    pub flaws: Vec<String>,
}

impl NodeAuthority {
    pub fn read(config: &SecurityConfig) -> Result<NodeAuthority, String> {
        let of_clients = config
            .client_tls
            .iter()
            .flat_map(|(own, ca)| ca.iter().chain([&own.certificate, &own.key]));
        let of_nodes =
            config.node_tls.iter().flat_map(|it| [&it.ca_file, &it.own.certificate, &it.own.key]);
        let (paths, config) = (of_clients.chain(of_nodes).cloned().collect(), config.clone());
        let load = move || Authorities::read(&config).map(|it| it.with_own(&config));
        Reloadable::load(paths, load).map(NodeAuthority)
    }
}

impl ChainCheck for NodeAuthority {
    fn check(&self, chain: &[CertificateDer<'_>]) -> Result<(), String> {
        match self.0.get().is_client(chain) {
            true => Err("its certificate is from --tls-client-ca, so it is a client".to_owned()),
            false => Ok(()),
        }
    }
}

impl Authorities {
    /// Fails if clients and nodes have a CA in common, and so cannot be told apart.
    pub fn read(config: &SecurityConfig) -> Result<Authorities, String> {
        let read =
            |path: Option<&PathBuf>| path.map_or(Ok(Trust::new(Vec::new())), |it| Trust::read(it));
        let authorities = Authorities {
            of_nodes: read(config.node_tls.as_ref().map(|it| &it.ca_file))?,
            of_clients: read(config.client_tls.as_ref().and_then(|(_, ca)| ca.as_ref()))?,
            shown_to_clients: None,
            validities: Vec::new(),
            flaws: Vec::new(),
        };
        if authorities.has_client_key(authorities.of_nodes.roots()) {
            let why = "--tls-client-ca and --peer-ca have the same authority, so every client could \
                act as a node: sign client certificates with a different authority";
            return Err(why.to_owned());
        }
        Ok(authorities)
    }

    pub fn is_certified_for(&self, name: &str) -> bool {
        let own =
            self.shown_to_clients.as_ref().and_then(|it| ParsedCertificate::try_from(it).ok());
        own.zip(ServerName::try_from(name).ok())
            .is_some_and(|(own, name)| verify_server_name(&own, &name).is_ok())
    }

    fn has_client_key(&self, store: &RootCertStore) -> bool {
        let mut keys = store.roots.iter().map(|it| &it.subject_public_key_info);
        keys.any(|key| {
            self.of_clients.roots().roots.iter().any(|it| it.subject_public_key_info == *key)
        })
    }

    /// For a chain that leads to `--peer-ca`.
    fn is_client(&self, chain: &[CertificateDer<'_>]) -> bool {
        let is_client_ca = |certificate: &CertificateDer<'_>| {
            let mut store = RootCertStore::empty();
            store.add(certificate.clone()).is_err() || self.has_client_key(&store)
        };
        let others = Vec::from_iter(chain.iter().filter(|it| !is_client_ca(it)).cloned());
        chain.first().is_none_or(is_client_ca)
            || (others.len() < chain.len() && self.verify_node(&others).is_err())
    }

    /// A node is both a server and a client of the other nodes.
    fn verify_node(&self, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        verify_server(chain, &self.of_nodes)?;
        self.of_nodes.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).map(drop)
    }

    /// Examines the certificates of this node. Only warns, because the other side decides: it may have
    /// other CAs, or another clock.
    fn with_own(self, config: &SecurityConfig) -> Authorities {
        let chain_of = |own: &CertificateFiles| read_certificate_and_key(own).ok().map(|it| it.0);
        let of_clients = config.client_tls.as_ref().and_then(|(own, _)| {
            // Clients may trust exactly this certificate.
            let chain = chain_of(own)?;
            match verify_server(&chain, &Trust::new(chain[..1].to_vec())) {
                Err(Error::InvalidCertificate(why))
                    if !matches!(
                        why,
                        CertificateError::UnknownIssuer | CertificateError::BadSignature
                    ) =>
                {
                    Some((
                        "--tls-cert",
                        own,
                        certificate_problem(&why, "the clients' --ca"),
                        is_timing(&why),
                    ))
                }
                _ => None,
            }
        });
        let of_nodes = config.node_tls.as_ref().map(|it| &it.own).and_then(|own| {
            let chain = chain_of(own)?;
            let (problem, is_timing) = match self.verify_node(&chain) {
                Err(Error::InvalidCertificate(why)) => {
                    (certificate_problem(&why, "--peer-ca"), is_timing(&why))
                }
                _ if self.is_client(&chain) => {
                    ("is from --tls-client-ca: nodes need another CA".into(), false)
                }
                _ => return None,
            };
            Some(("--peer-cert", own, problem, is_timing))
        });
        let mut flaws = Vec::new();
        for (flag, own, problem, is_timing) in of_clients.into_iter().chain(of_nodes) {
            let flaw = format!("{flag} {} {problem}", own.certificate.display());
            // `--check` has no list of problems.
            log::warn!("{flaw}");
            flaws.extend((!is_timing).then_some(flaw));
        }
        let shown_to_clients =
            config.client_tls.as_ref().and_then(|(own, _)| chain_of(own)?.into_iter().next());
        Authorities { shown_to_clients, validities: Validity::of_files(config), flaws, ..self }
    }
}

fn is_timing(error: &CertificateError) -> bool {
    matches!(
        error,
        CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. }
    )
}

fn verify_server(chain: &[CertificateDer<'_>], trust: &Trust) -> Result<(), Error> {
    let (own, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
    trust.verify_server_chain(own, intermediates, UnixTime::now())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::security::PeerCertificates;

    #[test]
    fn clients_and_nodes_cannot_have_the_same_authority() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["a", "b"] {
            let authority = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            std::fs::write(dir.path().join(name), authority.cert.pem()).unwrap();
        }
        let own = || CertificateFiles { certificate: "unread".into(), key: "unread".into() };
        let refusal = |of_clients| {
            let config = SecurityConfig {
                client_tls: Some((own(), Some(dir.path().join(of_clients)))),
                node_tls: Some(PeerCertificates { own: own(), ca_file: dir.path().join("a") }),
                ..SecurityConfig::default()
            };
            Authorities::read(&config).err()
        };
        assert!(refusal("a").unwrap().contains("have the same authority"));
        assert_eq!(refusal("b"), None);
    }
}
