//! `kv dev certs`: certificates for nodes and clients, and the authorities that sign them.
//!
//! Any certificate signed by the node CA is trusted as a node, so clients need a separate CA.
//! Whoever has the key `ca-key.pem` can add nodes to the cluster. In production, keep that key off
//! the nodes, or use your company's existing CA.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use crate::args::CertsArgs;
use crate::exit::CliError;
use crate::session::Session;

/// Names by which programs on this machine reach a node.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Writes the files. Always replaces the node and client certificates. Creates a CA only if its key
/// is missing.
pub fn create(session: &Session, args: &CertsArgs) -> Result<(), CliError> {
    let dir = &args.dir;
    fs::create_dir_all(dir).map_err(|error| CliError::file(dir, error))?;
    let hosts = LOCAL_NAMES.iter().map(|name| (*name).to_owned()).chain(args.hosts.clone());
    // A node also needs `ClientAuth`, because it is the TLS client when it connects to a peer.
    let uses = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    sign(dir, "node", hosts.collect(), uses, &load_or_create_ca(dir, "ca", "raft-kv nodes")?)?;
    let uses = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let client_ca = load_or_create_ca(dir, "client-ca", "raft-kv clients")?;
    sign(dir, "client", Vec::new(), uses, &client_ca)?;

    // The settings of a node, for `--env-file`. A node presents the same certificate to clients and
    // to peers.
    let path = fs::canonicalize(dir).map_err(|error| CliError::file(dir, error))?;
    let settings = [
        ("KV_TLS_CERT", "node.pem"),
        ("KV_TLS_KEY", "node-key.pem"),
        ("KV_TLS_CLIENT_CA", "client-ca.pem"),
        ("KV_PEER_CERT", "node.pem"),
        ("KV_PEER_KEY", "node-key.pem"),
        ("KV_PEER_CA", "ca.pem"),
    ];
    let line = |(name, file): (&str, &str)| format!("{name}={}\n", path.join(file).display());
    write(&dir.join("node.env"), &settings.map(line).concat(), 0o644)?;
    session.note(format!(
        "{} now contains the certificates node.pem and client.pem, their CAs ca.pem and \
         client-ca.pem, all private keys, and node.env with a node's TLS settings",
        dir.display()
    ));
    Ok(())
}

/// Loads the CA whose key is in `{file}-key.pem`. Creates the CA if that file is missing.
fn load_or_create_ca(
    dir: &Path,
    file: &str,
    common_name: &str,
) -> Result<Issuer<'static, KeyPair>, CliError> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    let path = dir.join(format!("{file}-key.pem"));
    if path.exists() {
        let text = fs::read_to_string(&path).map_err(|error| CliError::file(&path, error))?;
        let key = KeyPair::from_pem(&text).map_err(|error| CliError::file(&path, error))?;
        return Ok(Issuer::new(params, key));
    }
    let key = KeyPair::generate().map_err(CliError::from_library)?;
    let certificate = params.self_signed(&key).map_err(CliError::from_library)?;
    write(&dir.join(format!("{file}.pem")), &certificate.pem(), 0o644)?;
    write(&path, &key.serialize_pem(), 0o600)?;
    Ok(Issuer::new(params, key))
}

/// Writes a new certificate and its key. `hosts` are its subject alternative names.
fn sign(
    dir: &Path,
    name: &str,
    hosts: Vec<String>,
    uses: Vec<ExtendedKeyUsagePurpose>,
    authority: &Issuer<'_, KeyPair>,
) -> Result<(), CliError> {
    let mut params = CertificateParams::new(hosts).map_err(CliError::from_library)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = uses;
    let key = KeyPair::generate().map_err(CliError::from_library)?;
    let signed = params.signed_by(&key, authority).map_err(CliError::from_library)?;
    // A running node might read the new certificate with the old key. The node notices the
    // mismatch, and reloads both files later.
    write(&dir.join(format!("{name}.pem")), &signed.pem(), 0o644)?;
    write(&dir.join(format!("{name}-key.pem")), &key.serialize_pem(), 0o600)
}

/// Replaces a file atomically.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), CliError> {
    let temporary_path = path.with_extension("new");
    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).truncate(true).mode(mode).open(&temporary_path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written
        .and_then(|()| fs::rename(&temporary_path, path))
        .map_err(|error| CliError::file(path, error))
}
