//! Reads PEM files, also indented ones. A message quotes nothing of a file, so it never includes an
//! error of rustls's reader.

use std::path::{Path, PathBuf};

use crate::denied::open_file;
use kv_api::text::bounded::{PEM, read_bytes};
use kv_api::text::{self, is_blank};
use rustls::pki_types::pem::{Error, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

const DAMAGED: &str = "its PEM is cut short, saved on one line or damaged; BEGIN and END each need a \
    line of their own, with five dashes on each side, and only base64 between them";

/// Reads all certificates of a file.
///
/// # Errors
/// There is none, or one is damaged.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    read(path, |text| {
        let certificates: Result<Vec<_>, _> =
            CertificateDer::pem_slice_iter(text.as_bytes()).collect();
        let certificates = certificates.map_err(|_| DAMAGED)?;
        // The reader takes a section for a remark if its BEGIN does not start a line.
        let count = |marker| text.matches(marker).count();
        if certificates.len() < count("BEGIN CERTIFICATE-").max(count("END CERTIFICATE-")) {
            return Err(DAMAGED.to_owned());
        }
        let is_foreign = |line: &str| {
            let label = line.strip_prefix("-----BEGIN ").map(|it| it.trim_end_matches('-'));
            label.is_some_and(|it| {
                !matches!(it, "CERTIFICATE" | "EC PARAMETERS") && !it.ends_with("PRIVATE KEY")
            })
        };
        if text.lines().any(is_foreign) {
            let file = path.display();
            log::warn!(
                "{file}: a section is ignored, since it is not a plain certificate; convert it with openssl x509"
            );
        }
        if certificates.is_empty() { Err(missing("CERTIFICATE")) } else { Ok(certificates) }
    })
}

/// Reads the first private key of a file.
///
/// # Errors
/// There is none, or it is damaged or has a password.
pub fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    read(path, |text| {
        PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
            _ if text.contains("ENCRYPTED") => {
                let file = path.display().to_string().replace('\'', r"'\''");
                let command = format!("openssl pkey -in '{file}' -out plain-key.pem");
                format!("the key is encrypted with a password; remove that with `{command}`")
            }
            Error::NoItemsFound => missing("PRIVATE KEY"),
            _ => DAMAGED.to_owned(),
        })
    })
}

/// Puts the flag before an error that begins with the path of its file.
pub fn with_flag<'a>(
    error: String,
    files: impl IntoIterator<Item = (&'a str, Option<&'a PathBuf>)>,
) -> String {
    let is_meant = |path: &PathBuf| error.starts_with(&format!("{}: ", path.display()));
    let flags = files.into_iter().filter(|it| it.1.is_some_and(is_meant)).map(|it| it.0);
    match Vec::from_iter(flags).join(" and ") {
        flags if flags.is_empty() => error,
        flags => format!("{flags} {error}"),
    }
}

fn read<T>(path: &Path, parse: impl Fn(&str) -> Result<T, String>) -> Result<T, String> {
    let bytes = open_file(path).and_then(|file| read_bytes(file, &PEM));
    let parsed = bytes.map_err(|error| error.to_string()).and_then(|bytes| {
        let text = text::decode(&bytes)
            .map_err(|why| why + ". Convert DER or PKCS #12 to PEM with openssl")?;
        let lines = text.lines().map(|line| line.trim_matches(is_blank));
        parse(&Vec::from_iter(lines.filter(|line| !line.starts_with('#'))).join("\n"))
    });
    parsed.map_err(|why| text::without_secrets(&format!("{}: {why}", path.display())))
}

fn missing(label: &str) -> String {
    format!(
        "it has no {} in PEM format, which begins with a line BEGIN {label} between five dashes; \
         is it another file, or encoded in base64 or for JSON?",
        label.to_lowercase()
    )
}
