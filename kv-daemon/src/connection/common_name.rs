//! Reads the common name of a client's certificate, which names a user.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use x509_parser::parse_x509_certificate;

/// The last one, as in etcd.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<Arc<str>> {
    let (_, certificate) = parse_x509_certificate(certificate).ok()?;
    let name = certificate.subject().iter_common_name().last()?;
    let text = str::from_utf8(name.as_slice()).ok()?;
    (!text.is_empty() && !text.contains(char::is_control)).then(|| text.into())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, CustomExtension, DistinguishedName, DnType, KeyPair};

    use super::*;

    #[test]
    fn only_the_common_name_names_a_user() {
        let long = "n".repeat(300);
        for (name, expected) in [
            (Some("päy"), Some("päy")),
            (Some(&*long), Some(&*long)),
            (Some("a\nb"), None),
            (None, None),
        ] {
            let mut params = CertificateParams::default();
            params.distinguished_name = DistinguishedName::new();
            params.distinguished_name.push(DnType::OrganizationName, "root");
            name.inspect(|it| params.distinguished_name.push(DnType::CommonName, *it));
            // Ids below 2.25 have numbers of more than 32 bits.
            params.custom_extensions =
                vec![CustomExtension::from_oid_content(&[2, 25, 1 << 60], vec![5, 0])];
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            assert_eq!(common_name(certificate.der()).as_deref(), expected);
        }
    }
}
