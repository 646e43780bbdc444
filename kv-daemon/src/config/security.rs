//! The security settings: TLS certificates, client tokens, and the key for disk encryption. They
//! are checked so that a node is never exposed to a network by accident.

use std::path::PathBuf;

use clap::Args;
use kv_client::internal::pem::with_flag;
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

    /// Listen on a network without TLS, and let everybody in while there are no rights or tokens
    #[arg(long, env = "KV_INSECURE")]
    pub insecure: bool,
}

/// The checked settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecurityConfig {
    /// The certificate that this node presents to clients. If clients must present a certificate
    /// too, the second element is the CA file that verifies the clients' certificates.
    pub client_tls: Option<(CertificateFiles, Option<PathBuf>)>,
    /// The certificates for connections between nodes.
    pub node_tls: Option<PeerCertificates>,
    /// The file with the tokens of clients.
    pub token_file: Option<PathBuf>,
    /// The file with the secret that encrypts the data directory.
    pub encryption_key_file: Option<PathBuf>,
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
    pub ca_file: PathBuf,
}

impl SecurityFlags {
    /// Checks that the node is not open to a network by accident. `is_local` means that only
    /// programs on this machine can connect. `has_peers` means that `--peers` or `--join` is given.
    /// The error tells the user which flags to set.
    pub fn check(&self, is_local: bool, has_peers: bool) -> Result<SecurityConfig, String> {
        let certificate_files = |certificate: &Option<PathBuf>, key: &Option<PathBuf>| {
            let (certificate, key) = (certificate.clone()?, key.clone()?);
            Some(CertificateFiles { certificate, key })
        };
        let client_tls = certificate_files(&self.tls_cert, &self.tls_key);
        let node_tls = certificate_files(&self.peer_cert, &self.peer_key);
        if has_peers && client_tls.is_some() && node_tls.is_none() {
            return Err("with --tls-cert, connections between nodes need certificates too: set \
                 --peer-cert, --peer-key and --peer-ca"
                .to_owned());
        }
        if has_peers && node_tls.is_none() && self.auth_file.is_some() {
            let why = "with --auth-file, nodes must authenticate each other: set --peer-cert, \
                --peer-key and --peer-ca";
            return Err(why.to_owned());
        }
        if !self.insecure {
            if !is_local && client_tls.is_none() {
                let why = match self.auth_file {
                    Some(_) => {
                        "tokens would cross the network in plain text: set --tls-cert and --tls-key, \
                        or --insecure if something else encrypts the connections; tokens are then \
                        still checked"
                    }
                    None => {
                        "this node would be open to the network without TLS: set --tls-cert and \
                        --tls-key, or --insecure if that is intended"
                    }
                };
                return Err(why.to_owned());
            }
            if has_peers && node_tls.is_none() && !is_local {
                return Err("anyone on the network could act as a node of this cluster: set \
                    --peer-cert, --peer-key and --peer-ca, or --insecure if that is intended"
                    .to_owned());
            }
        }
        Ok(SecurityConfig {
            client_tls: client_tls.map(|own| (own, self.tls_client_ca.clone())),
            node_tls: node_tls
                .zip(self.peer_ca.clone())
                .map(|(own, ca_file)| PeerCertificates { own, ca_file }),
            token_file: self.auth_file.clone(),
            encryption_key_file: self.encryption_key_file.clone(),
            insecure: self.insecure,
            is_local,
        })
    }
}

impl SecurityConfig {
    /// Names the flag in an error about a file of certificates or keys.
    pub fn with_flag(&self, error: String) -> String {
        let (clients, nodes) = (self.client_tls.as_ref(), self.node_tls.as_ref());
        let files = [
            ("--tls-cert", clients.map(|(own, _)| &own.certificate)),
            ("--tls-key", clients.map(|(own, _)| &own.key)),
            ("--tls-client-ca", clients.and_then(|(_, ca)| ca.as_ref())),
            ("--peer-cert", nodes.map(|it| &it.own.certificate)),
            ("--peer-key", nodes.map(|it| &it.own.key)),
            ("--peer-ca", nodes.map(|it| &it.ca_file)),
        ];
        with_flag(error, files)
    }

    /// Whether anyone who can connect may act as a node.
    ///
    /// Never true if clients need tokens. Requests between nodes carry no token, so a client that
    /// could act as a node would bypass the token check.
    pub fn trusts_all_peers(&self) -> bool {
        self.node_tls.is_none() && self.token_file.is_none() && (self.insecure || self.is_local)
    }

    /// Whether only the rights in the store can keep a client out, and nobody has opened the node.
    pub(crate) fn relies_on_rights(&self) -> bool {
        let has_client_ca = matches!(self.client_tls, Some((_, Some(_))));
        !self.insecure && self.token_file.is_none() && !has_client_ca
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the flags, and returns whether anyone who can connect may then act as a node.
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
        let no_flags = SecurityFlags::default();
        assert_eq!(trusts_all_peers(&no_flags, true, true), Ok(true));
        assert!(trusts_all_peers(&no_flags, false, false).unwrap_err().contains("--tls-cert"));
        let insecure = SecurityFlags { insecure: true, ..no_flags.clone() };
        assert_eq!(trusts_all_peers(&insecure, false, true), Ok(true));

        let with_tokens = SecurityFlags { auth_file: file(), ..no_flags.clone() };
        assert_eq!(trusts_all_peers(&with_tokens, true, false), Ok(false));
        let refusal = trusts_all_peers(&with_tokens, false, false).unwrap_err();
        assert!(refusal.contains("--tls-cert") && refusal.contains("--insecure"), "{refusal}");
        assert!(trusts_all_peers(&with_tokens, true, true).unwrap_err().contains("--peer-cert"));
        let insecure_with_tokens = SecurityFlags { insecure: true, ..with_tokens.clone() };
        assert_eq!(trusts_all_peers(&insecure_with_tokens, false, false), Ok(false));
        assert!(
            trusts_all_peers(&insecure_with_tokens, false, true)
                .unwrap_err()
                .contains("--peer-cert")
        );
        let with_client_tls = SecurityFlags { tls_cert: file(), tls_key: file(), ..no_flags };
        assert_eq!(trusts_all_peers(&with_client_tls, false, false), Ok(false));
        assert!(
            trusts_all_peers(&with_client_tls, false, true).unwrap_err().contains("--peer-cert")
        );
        let with_node_tls =
            SecurityFlags { peer_cert: file(), peer_key: file(), peer_ca: file(), ..with_tokens };
        assert_eq!(trusts_all_peers(&with_node_tls, true, true), Ok(false));
        assert!(trusts_all_peers(&with_node_tls, false, true).unwrap_err().contains("plain text"));
    }

    #[test]
    fn a_certificate_of_the_node_alone_keeps_nobody_out() {
        let file = || Some(PathBuf::from("x"));
        let tls = SecurityFlags { tls_cert: file(), tls_key: file(), ..SecurityFlags::default() };
        for (flags, relies_on_rights) in [
            (SecurityFlags::default(), true),
            (tls.clone(), true),
            (
                SecurityFlags {
                    peer_cert: file(),
                    peer_key: file(),
                    peer_ca: file(),
                    ..tls.clone()
                },
                true,
            ),
            (SecurityFlags { tls_client_ca: file(), ..tls.clone() }, false),
            (SecurityFlags { auth_file: file(), ..tls.clone() }, false),
            (SecurityFlags { insecure: true, ..tls }, false),
        ] {
            let config = flags.check(true, false).unwrap();
            assert_eq!(config.relies_on_rights(), relies_on_rights, "{flags:?}");
        }
    }
}
