//! Chooses the host names of the nodes.
//!
//! A name that ends in `.svc` is found only through the search list of the resolver, which musl skips
//! for a name with at least `ndots` dots. So nodes get full names, unless their certificate lacks them.

use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;

use crate::resource::KvCluster;

/// The domain of Kubernetes, from the search list that a kubelet writes into `/etc/resolv.conf`.
pub fn from_search_list(resolv_conf: &str) -> Option<String> {
    let list = resolv_conf.lines().find_map(|line| line.strip_prefix("search"))?;
    let names = Vec::from_iter(list.split_whitespace().map(|it| it.trim_end_matches('.')));
    // The list begins with `NAMESPACE.svc.DOMAIN svc.DOMAIN DOMAIN`, and a namespace may be called `svc`.
    names.get(1)?.strip_prefix("svc.").map(str::to_owned)
}

/// Fills in `spec.clusterDomain`. Fails if the certificate lacks the names that the spec asks for, or both kinds.
pub fn choose(
    cluster: &mut KvCluster,
    default: Option<&str>,
    certificate: Option<&[u8]>,
) -> Result<(), String> {
    let is_given = cluster.spec.cluster_domain.is_some();
    if !is_given {
        cluster.spec.cluster_domain = default.map(str::to_owned);
    }
    let lacks =
        |host: &String| certificate.is_some_and(|pem| is_valid_for(pem, host) == Some(false));
    let first_lacking = |cluster: &KvCluster| {
        (0..cluster.spec.replicas).map(|it| cluster.host(&cluster.pod_name(it))).find(lacks)
    };
    let Some(host) = first_lacking(cluster) else { return Ok(()) };
    if is_given {
        return Err(format!("the certificate must be valid for {host}, because of clusterDomain"));
    }
    let domain = cluster.spec.cluster_domain.take();
    if first_lacking(cluster).is_some() {
        cluster.spec.cluster_domain = domain;
        return Err(format!("the certificate must be valid for {host}"));
    }
    Ok(())
}

/// `None` if the certificate cannot be read, which a node explains best.
fn is_valid_for(pem: &[u8], host: &str) -> Option<bool> {
    let der = CertificateDer::from_pem_slice(pem).ok()?;
    let name = ServerName::try_from(host).ok()?;
    Some(EndEntityCert::try_from(&der).ok()?.verify_is_valid_for_subject_name(&name).is_ok())
}
