//! The security settings: TLS certificates, client tokens, and the key for disk encryption. They
//! are checked so that a node is never exposed to a network by accident.

use std::path::PathBuf;

use clap::Args;
use kv_client::tls::CertificateFiles;

/// The flags about security.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct SecurityFlags {
    /// The certificate of this node for clients, in a PEM file. Clients then need https:// URLs
    #[arg(long, env = "KV_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    pub tls_cert: Option<PathBuf>,

    /// The private key of --tls-cert
    #[arg(long, env = "KV_TLS_KEY", value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,

    /// Accept only clients whose certificate is signed by a CA in this file
    #[arg(long, env = "KV_TLS_CLIENT_CA", value_name = "FILE", requires = "tls_cert")]
    pub tls_client_ca: Option<PathBuf>,

    /// The certificate that this node presents to other nodes. Must be valid for its --advertise
    /// address
    #[arg(long, env = "KV_PEER_CERT", value_name = "FILE", requires_all = ["peer_key", "peer_ca"])]
    pub peer_cert: Option<PathBuf>,

    /// The private key of --peer-cert
    #[arg(long, env = "KV_PEER_KEY", value_name = "FILE", requires = "peer_cert")]
    pub peer_key: Option<PathBuf>,

    /// The CA that signs the certificates of all nodes. It must sign no other certificates
    #[arg(long, env = "KV_PEER_CA", value_name = "FILE", requires = "peer_cert")]
    pub peer_ca: Option<PathBuf>,

    /// Require clients to send one of the tokens in this file. Create tokens with `kv token new`
    #[arg(long, env = "KV_AUTH_FILE", value_name = "FILE")]
    pub auth_file: Option<PathBuf>,

    /// Encrypt the data directory with the content of this file: at least 32 random bytes, which
    /// cannot be changed later
    #[arg(long, env = "KV_ENCRYPTION_KEY_FILE", value_name = "FILE")]
    pub encryption_key_file: Option<PathBuf>,

    /// Accept connections from the network even without certificates or tokens
    #[arg(long, env = "KV_INSECURE")]
    pub insecure: bool,
}

/// The checked settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecurityConfig {
    /// The certificate that this node presents to clients. If clients must present a certificate
    /// too, the second element is the CA file that verifies them.
    pub clients: Option<(CertificateFiles, Option<PathBuf>)>,
    /// The certificates for connections between nodes.
    pub nodes: Option<PeerCertificates>,
    /// The file with the tokens of clients.
    pub tokens: Option<PathBuf>,
    /// The file with the secret that encrypts the data directory.
    pub encryption_key: Option<PathBuf>,
    /// Whether `--insecure` was given.
    pub insecure: bool,
    /// Whether only programs on this machine can connect.
    pub is_local: bool,
}

/// The certificates with which the nodes of a cluster authenticate each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerCertificates {
    /// The certificate of this node.
    pub own: CertificateFiles,
    /// The CA file that verifies the certificates of all nodes.
    pub authorities: PathBuf,
}

impl SecurityFlags {
    /// Checks that the node is not open to a network by accident. `is_local` means that only
    /// programs on this machine can connect, and `has_peers` that `--peers` or `--join` is given.
    /// The error says what to do.
    pub fn check(&self, is_local: bool, has_peers: bool) -> Result<SecurityConfig, String> {
        let pair = |certificate: &Option<PathBuf>, key: &Option<PathBuf>| {
            let (certificate, key) = (certificate.clone()?, key.clone()?);
            Some(CertificateFiles { certificate, key })
        };
        let clients = pair(&self.tls_cert, &self.tls_key);
        let nodes = pair(&self.peer_cert, &self.peer_key);
        if has_peers && clients.is_some() && nodes.is_none() {
            return Err("with --tls-cert, connections between nodes need certificates too: set \
                 --peer-cert, --peer-key and --peer-ca"
                .to_owned());
        }
        if has_peers && nodes.is_none() && self.auth_file.is_some() {
            let why = "with --auth-file, nodes must authenticate each other: set --peer-cert, \
                --peer-key and --peer-ca";
            return Err(why.to_owned());
        }
        if !self.insecure {
            if !is_local && clients.is_none() && self.auth_file.is_none() {
                return Err("this node would be open to the network with neither TLS nor tokens: \
                    set --tls-cert and --tls-key, or --auth-file, or --insecure if that is \
                    intended"
                    .to_owned());
            }
            if has_peers && nodes.is_none() && !is_local {
                return Err("anyone on the network could act as a node of this cluster: set \
                    --peer-cert, --peer-key and --peer-ca, or --insecure if that is intended"
                    .to_owned());
            }
        }
        Ok(SecurityConfig {
            clients: clients.map(|own| (own, self.tls_client_ca.clone())),
            nodes: nodes
                .zip(self.peer_ca.clone())
                .map(|(own, authorities)| PeerCertificates { own, authorities }),
            tokens: self.auth_file.clone(),
            encryption_key: self.encryption_key_file.clone(),
            insecure: self.insecure,
            is_local,
        })
    }
}

impl SecurityConfig {
    /// Whether anyone who can connect may act as a node. Never true if tokens are required: nodes
    /// send no token, so a client could bypass the check by acting as a node.
    pub fn trusts_all_peers(&self) -> bool {
        self.nodes.is_none() && self.tokens.is_none() && (self.insecure || self.is_local)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the flags, and returns whether the node then trusts everybody.
    fn trusts_all_peers(
        flags: &SecurityFlags,
        is_local: bool,
        has_peers: bool,
    ) -> Result<bool, String> {
        flags.check(is_local, has_peers).map(|config| config.trusts_all_peers())
    }

    #[test]
    fn nothing_is_open_to_a_network_by_accident() {
        let file = || Some(PathBuf::from("x"));
        let none = SecurityFlags::default();
        assert_eq!(trusts_all_peers(&none, true, true), Ok(true));
        assert!(trusts_all_peers(&none, false, false).unwrap_err().contains("--tls-cert"));
        let insecure = SecurityFlags { insecure: true, ..none.clone() };
        assert_eq!(trusts_all_peers(&insecure, false, true), Ok(true));

        let tokens = SecurityFlags { auth_file: file(), ..none.clone() };
        assert_eq!(trusts_all_peers(&tokens, false, false), Ok(false));
        assert!(trusts_all_peers(&tokens, true, true).unwrap_err().contains("--peer-cert"));
        let both = SecurityFlags { insecure: true, ..tokens.clone() };
        assert_eq!(trusts_all_peers(&both, false, false), Ok(false));
        assert!(trusts_all_peers(&both, false, true).unwrap_err().contains("--peer-cert"));
        let tls = SecurityFlags { tls_cert: file(), tls_key: file(), ..none };
        assert_eq!(trusts_all_peers(&tls, false, false), Ok(false));
        assert!(trusts_all_peers(&tls, false, true).unwrap_err().contains("--peer-cert"));
        let nodes =
            SecurityFlags { peer_cert: file(), peer_key: file(), peer_ca: file(), ..tokens };
        assert_eq!(trusts_all_peers(&nodes, false, true), Ok(false));
    }
}
