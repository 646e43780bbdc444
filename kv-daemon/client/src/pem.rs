//! Reads PEM files, also those that were indented, or saved on one line for a variable or for JSON.
//! A message quotes nothing of a file but the label of a section.

use std::fs::File;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kv_service::text::{self, at_line, is_blank, line_at};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";

/// Reads all certificates of a file.
///
/// # Errors
/// There is none, or one is damaged.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    read(path, |sections| {
        let mut certificates = Vec::new();
        for section in sections {
            if section.label == "CERTIFICATE" {
                certificates.push(section.decode()?.into());
            } else if !section.is_key() && section.label != "EC PARAMETERS" {
                log::warn!(
                    "{}: line {}: ignored, since it is not a plain certificate",
                    path.display(),
                    section.line
                );
            }
        }
        match sections.first() {
            _ if !certificates.is_empty() => Ok(certificates),
            Some(first) => {
                Err(format!("it has no certificate in PEM format, but a {}", first.label))
            }
            None => {
                Err("it has no certificate in PEM format: no BEGIN CERTIFICATE line".to_owned())
            }
        }
    })
}

/// Reads the first private key of a file.
///
/// # Errors
/// There is none, or it is damaged or has a password.
pub fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    read(path, |sections| {
        let Some(key) = sections.iter().find(|it| it.is_key()).or(sections.first()) else {
            return Err("no private key in PEM format: no BEGIN PRIVATE KEY line".to_owned());
        };
        if key.label.starts_with("ENCRYPTED") || key.body.contains("Proc-Type:") {
            let file = path.display().to_string().replace('\'', r"'\''");
            let command = format!("openssl pkey -in '{file}' -out plain-key.pem");
            return Err(format!(
                "the key is encrypted with a password; remove that with `{command}`"
            ));
        }
        match key.label {
            "PRIVATE KEY" => Ok(PrivateKeyDer::Pkcs8(key.decode()?.into())),
            "RSA PRIVATE KEY" => Ok(PrivateKeyDer::Pkcs1(key.decode()?.into())),
            "EC PRIVATE KEY" => Ok(PrivateKeyDer::Sec1(key.decode()?.into())),
            label => Err(format!("no private key for TLS, but a {label}")),
        }
    })
}

fn read<T>(path: &Path, select: impl Fn(&[Section<'_>]) -> Result<T, String>) -> Result<T, String> {
    let bytes = File::open(path).and_then(text::read_bytes).map_err(|error| error.to_string());
    let selected = bytes.and_then(|bytes| {
        let bytes = text::to_utf8(&bytes)?;
        // The remarks between sections may be in any encoding.
        let text = String::from_utf8_lossy(&bytes);
        let lines = text.split_inclusive(['\n', '\r']).map(|line| {
            match line.trim_start().starts_with('#') {
                true => &line[line.trim_end().len()..],
                false => line,
            }
        });
        let text: String = lines.collect();
        if !text.contains(BEGIN) && bytes.starts_with(b"0") && text.contains('\u{fffd}') {
            return Err("it is binary (DER or PKCS #12); convert it to PEM with openssl".to_owned());
        }
        if text.starts_with("LS0tLS1") {
            return Err("it is PEM inside base64; decode it with `base64 -d`".to_owned());
        }
        select(&sections(&text)?)
    });
    selected.map_err(|why| text::without_secrets(&format!("{}: {why}", path.display())))
}

struct Section<'a> {
    line: usize,
    label: &'a str,
    body: &'a str,
}

fn sections(text: &str) -> Result<Vec<Section<'_>>, String> {
    let (mut sections, mut line) = (Vec::new(), 1);
    for (index, part) in text.split(BEGIN).enumerate() {
        if let Some((offset, _)) = part.match_indices(END).nth(index.min(1)) {
            let line = line + line_at(part.as_bytes(), offset) - 1;
            return Err(at_line(line, "this END has no BEGIN line with five dashes on each side"));
        }
        if 0 < index {
            let is_label =
                |it: &str| it.bytes().all(|it| matches!(it, b'A'..=b'Z' | b'0'..=b'9' | b' '));
            let start = part.split_once("-----").filter(|(label, _)| is_label(label));
            let (label, rest) =
                start.ok_or_else(|| at_line(line, "the BEGIN line must end with five dashes"))?;
            let (body, _) = rest.split_once(END).ok_or_else(|| {
                at_line(line, "this BEGIN has no END line; is the file cut short?")
            })?;
            sections.push(Section { line, label, body });
        }
        line += line_at(part.as_bytes(), part.len()) - 1;
    }
    Ok(sections)
}

impl Section<'_> {
    fn is_key(&self) -> bool {
        self.label.ends_with("PRIVATE KEY")
    }

    fn decode(&self) -> Result<Vec<u8>, String> {
        let base64 = self.body.replace("\\n", "").replace("\\r", "");
        let decoded = STANDARD.decode(base64.replace(|c| c == '\\' || is_blank(c), ""));
        decoded.map_err(|_| at_line(self.line, format!("this {} is not valid base64", self.label)))
    }
}
