//! Reads the common name of a client's certificate, which names a user.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

/// 2.5.4.3
const COMMON_NAME_ID: &[u8] = &[0x55, 4, 3];
/// UTF8String, PrintableString, TeletexString and IA5String.
const TEXT_TAGS: [u8; 4] = [0x0c, 0x13, 0x14, 0x16];

/// The last one, as in etcd. A subject is a list of sets, each with pairs of an id and a text.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<Arc<str>> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let pairs = elements(certificate.subject()).flat_map(|(_, set)| elements(set));
    let names = pairs.filter_map(|(_, pair)| {
        let mut pair = elements(pair);
        (pair.next()?.1 == COMMON_NAME_ID).then(|| pair.next())?
    });
    let (_, text) = names.last().filter(|(tag, _)| TEXT_TAGS.contains(tag))?;
    str::from_utf8(text)
        .ok()
        .filter(|it| !it.is_empty() && !it.contains(char::is_control))
        .map(Arc::from)
}

/// The tags and contents of the DER elements that follow each other in `rest`.
fn elements(mut rest: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (tag, length, bytes) = match *rest {
            [tag, length @ ..=0x7f, ref bytes @ ..] | [tag, 0x81, length, ref bytes @ ..] => {
                (tag, length.into(), bytes)
            }
            [tag, 0x82, high, low, ref bytes @ ..] => (tag, u16::from_be_bytes([high, low]), bytes),
            _ => return None,
        };
        let contents;
        (contents, rest) = bytes.split_at_checked(length.into())?;
        Some((tag, contents))
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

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
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            assert_eq!(common_name(certificate.der()).as_deref(), expected);
        }
    }
}
