//! The certificates of a cluster, which are the same for both systems.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use kv_client::tls::{ClientTls, TlsFiles};

use crate::cluster::System;
use crate::programs::command;
use crate::{Result, Run};

/// Returns what a client of gRPC needs.
pub fn make_certificates(run: &Run, dir: &Path) -> Result<Arc<ClientTls>> {
    let output = command(&run.programs.kv).args(["dev", "certs"]).arg(dir).output()?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into());
    }
    let files = TlsFiles { authorities: Some(dir.join("ca.pem")), client_certificate: None };
    Ok(Arc::new(ClientTls::read(files, b"h2", false)?))
}

pub fn add_flags(node: &mut Command, system: System, dir: &Path) {
    for (ours, of_etcd, file) in [
        ("--tls-cert", "--cert-file", "node.pem"),
        ("--tls-key", "--key-file", "node-key.pem"),
        ("--peer-cert", "--peer-cert-file", "node.pem"),
        ("--peer-key", "--peer-key-file", "node-key.pem"),
        ("--peer-ca", "--peer-trusted-ca-file", "ca.pem"),
    ] {
        node.arg(if system == System::RaftKv { ours } else { of_etcd }).arg(dir.join(file));
    }
}
