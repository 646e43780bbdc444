//! Brings the addresses in flags from the forms that people type into the form `host:port`.

use std::net::Ipv6Addr;

use kv_api::text::{bare_address, is_blank};

use super::Flags;

pub fn normalize(flags: &mut Flags) -> Result<(), String> {
    let has_tls = flags.security.tls_cert.is_some() || flags.security.peer_cert.is_some();
    let bare = |flag: &str, text: &str| {
        if !has_tls && text.to_ascii_lowercase().contains("https://") {
            return Err(format!(
                "{flag} has an https:// address, but this node has no certificate: set --tls-cert \
                 and --peer-cert, or write HOST:PORT"
            ));
        }
        Ok(bare_address(text).to_owned())
    };
    flags.host = bare("--host", &flags.host)?;
    let ip = flags.host.trim_matches(['[', ']']).split('%').next().unwrap_or_default();
    if flags.host.contains(':') && ip.parse::<Ipv6Addr>().is_err() {
        return Err(format!("--host `{}` must have no port; give that with --port", flags.host));
    }
    flags.host = flags.host.trim_matches(['[', ']']).to_owned();
    for (flag, address) in
        [("--advertise", &mut flags.advertise), ("--bind-address", &mut flags.bind_address)]
    {
        *address = address.as_ref().map(|it| bare(flag, it)).transpose()?;
    }
    for (flag, peers) in [("--peers", &mut flags.peers), ("--join", &mut flags.join)] {
        let list = peers.join(",").split('=').map(str::trim).collect::<Vec<_>>().join("=");
        let items = list.split(|c| c == ',' || c == ';' || is_blank(c)).filter(|it| !it.is_empty());
        let normalized = items.map(|peer| match peer.split_once('=') {
            Some((name, address)) => Ok(format!("{name}={}", bare(flag, address)?)),
            None => bare(flag, peer),
        });
        *peers = normalized.collect::<Result<_, _>>()?;
    }
    Ok(())
}
