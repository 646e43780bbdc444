//! Certificates that end when a test wants them to.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, DnType, Issuer, KeyPair};

use super::kv::kv;

/// Makes the files of `kv dev certs`, and returns the flags for TLS between nodes.
pub fn peer_flags(dir: &Path) -> Vec<String> {
    assert_eq!(kv(&["dev", "certs", dir.to_str().unwrap()]).code, Some(0));
    let files = [("cert", "node.pem"), ("key", "node-key.pem"), ("ca", "ca.pem")];
    files.map(|(flag, file)| format!("--peer-{flag}={}", dir.join(file).display())).into()
}

/// Replaces `node.pem` by a certificate of many years that has this much time left, or is over.
pub fn issue_for_node(dir: &Path, seconds_left: i64) {
    let key_in = |file| KeyPair::from_pem(&fs::read_to_string(dir.join(file)).unwrap()).unwrap();
    let mut ca = CertificateParams::default();
    ca.distinguished_name.push(DnType::CommonName, "raft-kv nodes");
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let (now, span) = (SystemTime::now(), Duration::from_secs(seconds_left.unsigned_abs()));
    params.not_after = if seconds_left < 0 { now - span } else { now + span }.into();
    let certificate =
        params.signed_by(&key_in("node-key.pem"), &Issuer::new(ca, key_in("ca-key.pem")));
    fs::write(dir.join("node.pem"), certificate.unwrap().pem()).unwrap();
}
