//! Parses the addresses in `--peers`: `host:port`, or `name=host:port`. If a name is given, the
//! cluster forms only if the node at that address was started with that name as its `--id`. This
//! module never resolves host names.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

/// One address in `--peers`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerSpec {
    /// The name that the node at this address must have, if one was given.
    pub name: Option<String>,
    /// `host:port`; an IPv6 host is written in brackets.
    pub address: String,
}

impl FromStr for PeerSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<PeerSpec, String> {
        let (name, address) = match text.trim().split_once('=') {
            Some((name, address)) => (Some(name.to_owned()), address),
            None => (None, text.trim()),
        };
        let syntax_error = || {
            format!(
                "{text:?} is neither host:port nor name=host:port, as in localhost:8002 \
                 or node2=localhost:8002"
            )
        };
        let (host, port) = split_address(address).ok_or_else(syntax_error)?;
        if host.is_empty() || host.contains(['/', '@', ' ']) || name.as_deref() == Some("") {
            return Err(syntax_error());
        }
        if port == 0 {
            return Err(format!("{text:?} has port 0; use the port of that node"));
        }
        Ok(PeerSpec { name, address: address.to_owned() })
    }
}

impl fmt::Display for PeerSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{name}={}", self.address),
            None => f.write_str(&self.address),
        }
    }
}

/// The address in a form that can be compared: in lower case, and with `localhost` for every
/// loopback host.
pub fn canonical_address(address: &str) -> String {
    match split_address(address) {
        Some((host, port)) if is_loopback(host) => format!("localhost:{port}"),
        _ => address.to_ascii_lowercase(),
    }
}

/// Splits `host:port`, and removes the brackets of an IPv6 host. `None` for any other text.
pub fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let port = port.parse().ok()?;
    match host.strip_prefix('[') {
        Some(rest) => {
            let ipv6_host = rest.strip_suffix(']')?;
            ipv6_host.parse::<Ipv6Addr>().ok()?;
            Some((ipv6_host, port))
        }
        None => (!host.contains(':')).then_some((host, port)),
    }
}

/// Whether this host is a loopback address or a `localhost` name.
pub fn is_loopback(host: &str) -> bool {
    let name = host.to_ascii_lowercase();
    name == "localhost"
        || name.ends_with(".localhost")
        || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

pub(crate) fn is_same_address(one: &str, other: &str) -> bool {
    one == other || canonical_address(one) == canonical_address(other)
}
