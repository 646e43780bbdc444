//! Checks, before a node starts, whether other nodes will be able to reach it at the address in its
//! flags. Each error is one sentence that says what to do; the process then ends with exit code 2.
//!
//! This file does not use the network. The caller resolves host names.

use std::net::IpAddr;

use raft_core::internal::bootstrap::PeerSpec;
use raft_core::internal::bootstrap::address::{is_loopback, split_address};

/// The address at which other nodes reach this one: `--advertise` if given, otherwise
/// `--host:--port`.
pub fn own_address(host: &str, port: u16, advertise: Option<&str>) -> Result<String, String> {
    if let Some(advertise) = advertise {
        return match split_address(advertise) {
            Some((host, port)) if !host.is_empty() && port != 0 && !is_unspecified(host) => {
                Ok(advertise.to_owned())
            }
            _ => Err(format!(
                "--advertise {advertise:?} is not an address that other nodes can reach; use one like \
                 db1.example:{port}"
            )),
        };
    }
    if is_unspecified(host) {
        return Err(format!(
            "--host {host} listens on all interfaces and is not an address that other nodes can \
             use: add --advertise with the name of this machine, as in --advertise db1.example:{port}"
        ));
    }
    Ok(format_host_port(host, port))
}

/// `host:port`, with brackets around an IPv6 address.
pub(crate) fn format_host_port(host: &str, port: u16) -> String {
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Refuses to start if this node listens on the loopback interface only, but a peer is on another
/// machine and could never reach this node. `resolve` returns the addresses of a host name, or an
/// empty list if the name is unknown.
pub fn check_reachability(
    host: &str,
    peers: &[PeerSpec],
    resolve: impl Fn(&str) -> Vec<IpAddr>,
) -> Result<(), String> {
    let is_local = |host: &str| is_local_only(host, &resolve);
    if !is_local(host) {
        return Ok(());
    }
    let remote_peer = peers.iter().find(|peer| {
        let host = split_address(&peer.address).map_or(peer.address.as_str(), |(host, _)| host);
        !is_local(host)
    });
    match remote_peer {
        None => Ok(()),
        Some(peer) => Err(format!(
            "{} is on another machine, but --host {host} listens on this \
             machine only: add --host 0.0.0.0 and --advertise with the name and port of this \
             machine",
            peer.address
        )),
    }
}

/// Whether only programs on this machine can connect to a server that listens on this host.
pub(crate) fn is_local_only(host: &str, resolve: impl Fn(&str) -> Vec<IpAddr>) -> bool {
    if is_loopback(host) {
        return true;
    }
    let addresses = resolve(host);
    !addresses.is_empty() && addresses.iter().all(IpAddr::is_loopback)
}

fn is_unspecified(host: &str) -> bool {
    let without_brackets = host.trim_start_matches('[').trim_end_matches(']');
    without_brackets.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}
