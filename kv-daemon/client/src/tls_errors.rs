//! Explains why a TLS handshake has failed, with the flag that mends it. No IO.
//!
//! Some causes survive only as text: the client's public errors hold a `String`, and so does the h2
//! crate. Only this file writes and recognizes those texts.

use std::fmt::Display;
use std::{io, iter};

use rustls::{AlertDescription as Alert, CertificateError, Error};

use crate::pool::HttpResponse;

/// The beginning of the messages about outgoing connections.
const PREFIX: &str = "no secure connection";

/// A node's answer to a request without TLS.
pub const NEEDS_TLS: &str = "This port needs TLS: use an https:// URL.";

/// Whether the body of a node's answer is [`NEEDS_TLS`].
pub fn is_needs_tls(body: &str) -> bool {
    body == NEEDS_TLS
}

/// The message for an outgoing connection that has failed because of TLS.
pub(crate) fn failure_message(why: impl Display) -> String {
    format!("{PREFIX}: {why}")
}

/// Whether `text` holds a [`failure_message`].
pub(crate) fn is_failure_message(text: &str) -> bool {
    text.contains(PREFIX)
}

/// Whether `text` reports that the other side has found no algorithms in common with ours.
pub fn is_handshake_failure(text: &str) -> bool {
    reports_alert(text, Alert::HandshakeFailure)
}

fn reports_alert(text: &str, alert: Alert) -> bool {
    text.contains(&Error::AlertReceived(alert).to_string())
}

/// The flags for the certificate and the CAs, on this side of a connection and on the other.
#[derive(Clone, Copy, Debug)]
pub struct Side {
    own: [&'static str; 2],
    other: [&'static str; 2],
}

impl Side {
    /// A client that talks to a node.
    pub const CLIENT: Side =
        Side { own: ["--cert and --cert-key", "--ca"], other: ["--tls-cert", "--tls-client-ca"] };
    /// A node that talks to a client.
    pub const SERVER: Side = Side { own: Side::CLIENT.other, other: Side::CLIENT.own };
    /// A node that talks to another node.
    pub const NODE: Side =
        Side { own: ["--peer-cert", "--peer-ca"], other: ["--peer-cert", "--peer-ca"] };

    /// Explains a failed handshake. "It" is the other side.
    pub fn explain(self, error: &io::Error) -> String {
        let ([_, ca], [certificate, _]) = (self.own, self.other);
        match error.get_ref().and_then(|it| it.downcast_ref()) {
            Some(Error::InvalidCertificate(why)) => {
                format!("its certificate ({certificate}) {}", certificate_problem(why, ca))
            }
            Some(Error::NoCertificatesPresented) => {
                format!("it has no certificate ({certificate}), which {ca} requires")
            }
            Some(Error::InvalidMessage(_)) => {
                format!("it does not speak TLS: give it {certificate}, or use plain http://")
            }
            _ => self.refusal_in(error).unwrap_or_else(|| error.to_string()),
        }
    }

    /// The message for an outgoing connection that has ended because our certificate was refused.
    pub fn refusal(self, error: &(dyn std::error::Error + 'static)) -> Option<String> {
        self.refusal_in(error).map(failure_message)
    }

    /// Why the other side has refused our certificate, if that caused `error`. In TLS 1.3 a client
    /// learns this only after it has sent its request, of which the server then reads nothing.
    fn refusal_in(self, error: &(dyn std::error::Error + 'static)) -> Option<String> {
        let ([certificate, _], [_, ca]) = (self.own, self.other);
        // The h2 crate keeps only the text of an IO error.
        let causes: String =
            iter::successors(Some(error), |it| it.source()).map(ToString::to_string).collect();
        let is = |alert| reports_alert(&causes, alert);
        let why = if is(Alert::CertificateRequired) {
            return Some(format!("it requires a client certificate: give {certificate}"));
        } else if is(Alert::UnknownCA) || is(Alert::DecryptError) {
            format!("is not signed by a CA in its {ca}")
        } else if is(Alert::CertificateExpired) {
            "has expired or is not valid yet".to_owned()
        } else if is(Alert::UnsupportedCertificate) {
            "lacks the extendedKeyUsage (clientAuth, serverAuth)".to_owned()
        } else if is(Alert::BadCertificate) || is(Alert::CertificateUnknown) {
            "may be self-signed, of X.509 version 1, or for another host".to_owned()
        } else {
            return None;
        };
        Some(format!("it refuses our certificate ({certificate}), which {why}"))
    }
}

/// Completes "the certificate ...". `ca` is the flag with the CAs that were tried.
pub fn certificate_problem(error: &CertificateError, ca: &str) -> String {
    use CertificateError::*;
    match error {
        UnknownIssuer | BadSignature => format!(
            "is self-signed, or from an unknown issuer: give the issuer's certificate with {ca}, \
             and put intermediate certificates after the certificate in its file"
        ),
        Expired | ExpiredContext { .. } => "has expired: renew it, or correct the clock".to_owned(),
        NotValidYet | NotValidYetContext { .. } => "is not valid yet: check the clocks".to_owned(),
        NotValidForName | NotValidForNameContext { .. } => {
            format!("needs this host as a subjectAltName, as from `kv dev certs DIR HOST`: {error}")
        }
        _ if is_ca_used_as_end_entity(error) => format!(
            "is a CA (CA:TRUE): give exactly this certificate with {ca}, or use one that a CA has \
             signed, as from `kv dev certs`"
        ),
        _ if is_from_verifier(error, "UnsupportedCertVersion") => {
            "is of X.509 version 1: issue it again, with a subjectAltName".to_owned()
        }
        _ => format!("is not valid: {error}"),
    }
}

/// Whether the certificate was refused because it is a CA.
pub(crate) fn is_ca_used_as_end_entity(error: &CertificateError) -> bool {
    is_from_verifier(error, "CaUsedAsEndEntity")
}

/// rustls has no variants for some errors of its verifier, and does not export their type.
fn is_from_verifier(error: &CertificateError, name: &str) -> bool {
    format!("{error:?}").contains(name)
}

/// Whether a node, nginx or a Go server says that it has got plain HTTP on a port for TLS.
pub(crate) fn asks_for_tls(response: &HttpResponse) -> bool {
    response.status == 400 && !response.body.starts_with(b"{") && {
        let body = String::from_utf8_lossy(&response.body);
        [NEEDS_TLS, "sent to HTTPS port", "to an HTTPS server"].iter().any(|it| body.contains(it))
    }
}
