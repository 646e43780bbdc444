//! `kv dev certs`: certificates for nodes and clients, and the certificate authorities (CAs) that
//! sign them.
//!
//! Nodes accept any certificate signed by the node CA as proof that its holder is a node. So client
//! certificates need a separate CA, or a client could pose as a node. Whoever has the node CA's key
//! (`ca-key.pem`) can add nodes to the cluster. In production, keep that key off the nodes, or use
//! your company's existing CA.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use super::private_files;
use crate::args::CertsArgs;
use crate::exit::CliError;
use crate::session::Session;

/// Names by which programs on this machine reach a node.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Writes the certificates, their keys and `node.env` to `args.dir`. Always replaces the node and
/// client certificates. Creates a CA only if its key is missing.
pub fn create(session: &Session, args: &CertsArgs) -> Result<(), CliError> {
    let dir = &args.dir;
    private_files::create_dir_all(dir).map_err(|error| CliError::file(dir, error))?;
    let hosts = [&LOCAL_NAMES.map(String::from)[..], &args.hosts].concat();
    // A node also needs `ClientAuth`, because it is the TLS client when it connects to a peer.
    let node_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    issue_certificate(
        dir,
        "node",
        hosts.clone(),
        node_usages,
        &load_or_create_ca(dir, "ca", "raft-kv nodes")?,
    )?;
    let client_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let client_ca = load_or_create_ca(dir, "client-ca", "raft-kv clients")?;
    issue_certificate(dir, "client", Vec::new(), client_usages, &client_ca)?;

    // Write the TLS settings of a node to a file that can be passed to `--env-file`. A node
    // presents the same certificate to clients and to peers.
    let absolute_dir = fs::canonicalize(dir).map_err(|error| CliError::file(dir, error))?;
    let settings = [
        ("KV_TLS_CERT", "node.pem"),
        ("KV_TLS_KEY", "node-key.pem"),
        ("KV_TLS_CLIENT_CA", "client-ca.pem"),
        ("KV_PEER_CERT", "node.pem"),
        ("KV_PEER_KEY", "node-key.pem"),
        ("KV_PEER_CA", "ca.pem"),
    ];
    let env_line = |(name, file): (&str, &str)| {
        let path = absolute_dir.join(file).display().to_string();
        let quote = if path.contains(['#', '$', ';']) && !path.contains('\'') { "'" } else { "" };
        format!("{name}={quote}{path}{quote}\n")
    };
    write_atomically(&dir.join("node.env"), &settings.map(env_line).concat(), 0o644)?;
    session.print_note(format!(
        "{} now contains the certificates node.pem and client.pem, their CAs ca.pem and \
         client-ca.pem, all private keys, and node.env with a node's TLS settings. node.pem is \
         valid only for {}",
        dir.display(),
        hosts.join(", ")
    ));
    Ok(())
}

/// Loads the CA whose key is in `{file_stem}-key.pem`. Creates the CA if that file is missing.
fn load_or_create_ca(
    dir: &Path,
    file_stem: &str,
    common_name: &str,
) -> Result<Issuer<'static, KeyPair>, CliError> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    let key_path = dir.join(format!("{file_stem}-key.pem"));
    if key_path.exists() {
        let der = kv_client::internal::pem::read_key(&key_path).map_err(CliError::other)?;
        let key = KeyPair::try_from(&der).map_err(|error| CliError::file(&key_path, error))?;
        return Ok(Issuer::new(params, key));
    }
    let key = new_key()?;
    let certificate = params.self_signed(&key).map_err(CliError::from_library)?;
    write_atomically(&dir.join(format!("{file_stem}.pem")), &certificate.pem(), 0o644)?;
    write_atomically(&key_path, &key.serialize_pem(), 0o600)?;
    Ok(Issuer::new(params, key))
}

/// Writes a new certificate and its key. `hosts` are its subject alternative names.
fn issue_certificate(
    dir: &Path,
    name: &str,
    hosts: Vec<String>,
    usages: Vec<ExtendedKeyUsagePurpose>,
    ca: &Issuer<'_, KeyPair>,
) -> Result<(), CliError> {
    let mut params = CertificateParams::new(hosts).map_err(CliError::from_library)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = usages;
    let key = new_key()?;
    let certificate = params.signed_by(&key, ca).map_err(CliError::from_library)?;
    // Between these two writes, a running node might read the new certificate with the old key.
    // That is harmless: the node notices the mismatch, and reloads both files later.
    write_atomically(&dir.join(format!("{name}.pem")), &certificate.pem(), 0o644)?;
    write_atomically(&dir.join(format!("{name}-key.pem")), &key.serialize_pem(), 0o600)
}

/// With the library's default curve, P-384, a handshake takes several times as long.
fn new_key() -> Result<KeyPair, CliError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(CliError::from_library)
}

/// Replaces a file atomically.
fn write_atomically(path: &Path, text: &str, mode: u32) -> Result<(), CliError> {
    let temporary_path = path.with_extension("new");
    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).truncate(true).mode(mode).open(&temporary_path);
    let write_result = file.and_then(|mut file| file.write_all(text.as_bytes()));
    write_result
        .and_then(|()| fs::rename(&temporary_path, path))
        .map_err(|error| CliError::file(path, error))
}
