//! Reads the common name of a client's certificate, which names a user.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Tag, Tagged};
use x509_cert::name::Name;

const TEXT_TAGS: [Tag; 4] =
    [Tag::Utf8String, Tag::PrintableString, Tag::TeletexString, Tag::Ia5String];

/// The last one, as in etcd.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<Arc<str>> {
    // `x509_cert` gets only the subject, since it refuses some extensions that rustls accepts.
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let subject: Name = AnyRef::new(Tag::Sequence, certificate.subject()).ok()?.decode_as().ok()?;
    let name = subject.iter().filter(|it| it.oid == COMMON_NAME).last()?;
    let text = str::from_utf8(name.value.value()).ok()?;
    let is_text = TEXT_TAGS.contains(&name.value.tag()) && !text.contains(char::is_control);
    (is_text && !text.is_empty()).then(|| text.into())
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
