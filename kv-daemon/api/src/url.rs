//! Server URLs, and the encoding of keys and parameters in a request target (the path and the
//! query of an HTTP request).

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::str::FromStr;

use crate::text::{bare_address, is_blank, without_secrets};

/// The root URL of a server: `http://host:port`, `https://host:port`, or `host:port`.
///
/// Without a scheme, a client uses TLS if it has certificates, or if its token would leave the machine.
/// Such a URL is printed and compared as if it began with `http://`.
#[derive(Clone, Debug)]
pub struct ServerUrl {
    authority: String,
    uses_tls: bool,
    has_scheme: bool,
}

impl ServerUrl {
    /// The server on this machine that listens on `port`.
    pub fn local(port: u16) -> ServerUrl {
        ServerUrl { authority: format!("127.0.0.1:{port}"), uses_tls: false, has_scheme: true }
    }

    /// The same server, with TLS.
    #[must_use]
    pub fn with_tls(self) -> ServerUrl {
        ServerUrl { uses_tls: true, has_scheme: true, ..self }
    }

    /// The same server, with TLS if `is_default` and the URL has no scheme.
    #[must_use]
    pub fn with_tls_by_default(self, is_default: bool) -> ServerUrl {
        if is_default && !self.has_scheme { self.with_tls() } else { self }
    }

    /// Whether the URL was written with `http://` or `https://`.
    pub fn has_scheme(&self) -> bool {
        self.has_scheme
    }

    /// Whether the host is this machine, whatever a name server says.
    pub fn is_loopback(&self) -> bool {
        let host = self.authority.rsplit_once(':').map_or("", |it| it.0);
        let ip = host.trim_matches(['[', ']']).parse().map(|it: IpAddr| it.to_canonical());
        host.eq_ignore_ascii_case("localhost")
            || ip.is_ok_and(|it| it.is_loopback() || it.is_unspecified())
    }

    /// Whether the URL begins with `https://`.
    pub fn uses_tls(&self) -> bool {
        self.uses_tls
    }

    /// `host:port`, for connecting and for the `Host` header.
    pub fn authority(&self) -> &str {
        &self.authority
    }

    fn identity(&self) -> (&str, bool) {
        (&self.authority, self.uses_tls)
    }
}

impl PartialEq for ServerUrl {
    fn eq(&self, other: &ServerUrl) -> bool {
        self.identity() == other.identity()
    }
}

impl Eq for ServerUrl {}

impl PartialOrd for ServerUrl {
    fn partial_cmp(&self, other: &ServerUrl) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ServerUrl {
    fn cmp(&self, other: &ServerUrl) -> Ordering {
        self.identity().cmp(&other.identity())
    }
}

impl Hash for ServerUrl {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

impl fmt::Display for ServerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.uses_tls { "https" } else { "http" }, self.authority)
    }
}

impl FromStr for ServerUrl {
    type Err = String;

    /// Accepts `http://host:port`, `http://host` (port 80), `host:port`, and the same forms with
    /// `https://` (default port 443), each with or without a slash at the end.
    fn from_str(text: &str) -> Result<ServerUrl, String> {
        let invalid_url = || {
            let text = without_secrets(text);
            format!("`{text}` is not a server URL; use the form http://127.0.0.1:8001")
        };
        let scheme = text.trim_matches(is_blank).split_once("://").map(|it| it.0);
        let uses_tls = scheme.is_some_and(|it| it.eq_ignore_ascii_case("https"));
        let rest = bare_address(text);
        let is_visible_ascii = rest.bytes().all(|byte| byte.is_ascii_graphic());
        if rest.is_empty() || !is_visible_ascii || rest.contains(['/', '?', '#', '@', '\\', '"']) {
            return Err(invalid_url());
        }
        // `[::1]:8001`: a colon inside the brackets does not start the port.
        let host_end = rest.rfind(']').map_or(0, |at| at + 1);
        let authority = match rest[host_end..].split_once(':') {
            Some((host, port)) => {
                let has_host = 0 < host_end || !host.is_empty();
                let port = port.parse::<u16>().ok().filter(|port| has_host && *port != 0);
                port.ok_or_else(invalid_url)?;
                rest.to_owned()
            }
            None if uses_tls => format!("{rest}:443"),
            None if scheme.is_some() => format!("{rest}:80"),
            None => return Err(invalid_url()),
        };
        Ok(ServerUrl { authority, uses_tls, has_scheme: scheme.is_some() })
    }
}

/// The path of a key: `/kv/` and the key, percent-encoded where necessary.
pub fn key_path(key: &[u8]) -> String {
    let mut path = String::with_capacity(4 + key.len());
    path.push_str("/kv/");
    percent_encode(&mut path, key, b"-._~/");
    path
}

/// The path of the cluster member (a node) with this name or node id.
pub fn node_path(member: &str) -> String {
    let mut path = "/cluster/nodes/".to_owned();
    percent_encode(&mut path, member.as_bytes(), b"-._~");
    path
}

/// The path of a member of the shard map (the table of which cluster owns which keys). Each such
/// member is a whole cluster.
pub fn map_member_path(member: &str) -> String {
    let mut path = "/carp/members/".to_owned();
    percent_encode(&mut path, member.as_bytes(), b"-._~");
    path
}

/// Appends `name=value` to a target, after `?` if it is the first parameter, else after `&`.
pub fn push_param(target: &mut String, name: &str, value: &[u8]) {
    target.push(if target.contains('?') { '&' } else { '?' });
    target.push_str(name);
    target.push('=');
    percent_encode(target, value, b"-._~");
}

/// Writes letters, digits and the bytes in `unescaped` as they are, and every other byte as `%xx`.
pub fn percent_encode(out: &mut String, bytes: &[u8], unescaped: &[u8]) {
    for byte in bytes {
        if byte.is_ascii_alphanumeric() || unescaped.contains(byte) {
            out.push(char::from(*byte));
        } else {
            out.push('%');
            for digit in [byte >> 4, byte & 15] {
                out.push(char::from(b"0123456789ABCDEF"[usize::from(digit)]));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_urls_may_leave_out_the_scheme_or_the_port() {
        let rows = [
            ("http://127.0.0.1:8001", "127.0.0.1:8001"),
            ("http://db1.example:8001/", "db1.example:8001"),
            ("localhost:8001", "localhost:8001"),
            (" HTTP://kv:1/\r", "kv:1"),
            ("http://kv", "kv:80"),
            ("http://[::1]:8001", "[::1]:8001"),
            ("http://[::1]", "[::1]:80"),
        ];
        for (text, authority) in rows {
            assert_eq!(text.parse::<ServerUrl>().unwrap().authority(), authority, "{text}");
        }
        for invalid_url in
            ["", "kv", "http://", "http://a:0", "a:b", ":8001", "http://a/kv", "a:1:2", "a b:1"]
        {
            let error = invalid_url.parse::<ServerUrl>().unwrap_err();
            assert!(error.contains("http://127.0.0.1:8001"), "{invalid_url}: {error}");
        }
        let url: ServerUrl = "https://a/".parse().unwrap();
        assert_eq!((url.authority(), url.to_string().as_str()), ("a:443", "https://a:443"));
    }

    #[test]
    fn parameters_are_encoded_and_separated() {
        let mut target = "/kv".to_owned();
        push_param(&mut target, "prefix", b"a b/");
        push_param(&mut target, "limit", b"7");
        assert_eq!(target, "/kv?prefix=a%20b%2F&limit=7");
    }
}
