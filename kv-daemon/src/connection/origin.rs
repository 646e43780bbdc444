//! From which machine a request comes, and for which host it asks. Nothing here looks up a name.
//!
//! The owner of a web site can make its name resolve to a node (DNS rebinding). The browser then lets its pages
//! read the node's answers, and only the host in the request gives them away.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hyper::Request;
use hyper::header::{HOST, HeaderValue};

/// Whether the other end of a socket is on this machine. A mesh's sidecar passes on the connections of other
/// machines from a loopback address to the one that they have called.
pub fn is_own_machine(peer: IpAddr, local: IpAddr) -> bool {
    let (peer, local) = (peer.to_canonical(), local.to_canonical());
    peer == local || peer.is_loopback() && local.is_loopback()
}

/// Handlers look for the host in the header of HTTP/1, so this adds that of the target, or the `:authority` that was
/// `overwritten`. Some gRPC clients send a whole URL there.
pub fn add_host_header<B>(request: &mut Request<B>, overwritten: Option<&Vec<u8>>) {
    let host = overwritten.and_then(|it| it.rsplit(|byte| *byte == b'/').find(|it| !it.is_empty()));
    let host = host.or(request.uri().authority().map(|it| it.as_str().as_bytes()));
    if let Some(Ok(host)) = host.map(HeaderValue::from_bytes) {
        request.headers_mut().append(HOST, host);
    }
}

/// What `HOST` or `HOST:PORT` names.
#[derive(Debug, PartialEq, Eq)]
pub enum Host<'a> {
    /// An address, or a name that no web site can have.
    Harmless,
    /// A name that a web site may have, without its last dot.
    Public(&'a str),
    Malformed,
}

impl<'a> Host<'a> {
    pub fn parse(text: &'a str) -> Host<'a> {
        let is_port = |it: &str| it.bytes().all(|it| it.is_ascii_digit());
        let host = split_at_last(text, b':').filter(|it| is_port(it.1)).map_or(text, |it| it.0);
        let is_ipv6 =
            |it: &str| it.split('%').next().is_some_and(|it| it.parse::<Ipv6Addr>().is_ok());
        if !host.bytes().all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it)) {
            let in_brackets = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
            let is_address = is_ipv6(in_brackets.unwrap_or(text));
            return if is_address { Host::Harmless } else { Host::Malformed };
        }
        let name = host.strip_suffix('.').unwrap_or(host);
        match split_at_last(name, b'.') {
            Some((_, last))
                if !last.eq_ignore_ascii_case("localhost") && name.parse::<Ipv4Addr>().is_err() =>
            {
                Host::Public(name)
            }
            _ => Host::Harmless,
        }
    }

    /// Whether this is the public name `name`.
    pub fn is(&self, name: &str) -> bool {
        matches!(self, Host::Public(it) if it.eq_ignore_ascii_case(name))
    }
}

/// Like `rsplit_once`, whose search is made for long texts. Each request pays for this one.
fn split_at_last(text: &str, separator: u8) -> Option<(&str, &str)> {
    let at = text.bytes().rposition(|it| it == separator)?;
    Some((&text[..at], &text[at + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_machine_connects_over_loopback_or_from_the_address_that_it_calls() {
        for (peer, local, is_own) in [
            ("127.0.0.1", "127.0.0.1", true),
            ("127.0.0.6", "10.0.0.1", false),
            ("::1", "::1", true),
            ("::ffff:127.0.0.1", "::ffff:127.0.1.1", true),
            ("10.0.0.1", "10.0.0.1", true),
            ("::ffff:10.0.0.1", "10.0.0.1", true),
            ("fd00::1", "fd00::1", true),
            ("10.0.0.2", "10.0.0.1", false),
            ("10.0.0.2", "127.0.0.1", false),
            ("::ffff:10.0.0.2", "::ffff:10.0.0.1", false),
            ("::127.0.0.1", "fd00::1", false),
        ] {
            let answer = is_own_machine(peer.parse().unwrap(), local.parse().unwrap());
            assert_eq!(answer, is_own, "{peer} to {local}");
        }
    }

    #[test]
    fn only_a_name_with_a_dot_outside_localhost_is_public() {
        let harmless = "127.0.0.1 10.0.0.1:8001 10.0.0.1.:1 [::1] [::1]:8001 [::ffff:10.0.0.1]:1 ::1 \
            [fe80::1%25eth0]:1 localhost LOCALHOST.:8001 db1 db1: kv_nodes a.b.localhost A.LocalHost.:1";
        for text in harmless.split(' ').chain([""]) {
            assert_eq!(Host::parse(text), Host::Harmless, "{text}");
        }
        for (text, name) in [
            ("news.example", "news.example"),
            ("News.Example.:8001", "news.example"),
            ("localhost.example", "localhost.example"),
            ("news.notlocalhost", "news.notlocalhost"),
            ("127.0.0.1.example:80", "127.0.0.1.example"),
            ("news.example..", "news.example."),
        ] {
            assert!(Host::parse(text).is(name), "{text}");
        }
        let malformed = "localhost@news.example localhost:1@news.example news.example:x [news.example] \
            [::1].example news.example/.localhost news.example,a.localhost news%2eexample a:1:2 news。example";
        for text in malformed.split(' ') {
            assert_eq!(Host::parse(text), Host::Malformed, "{text}");
        }
    }

    #[test]
    fn the_host_of_the_target_counts_beside_the_header() {
        for (target, overwritten, expected) in [
            ("/kv", None, &["db1"][..]),
            ("http://news.example:1/kv", None, &["db1", "news.example:1"]),
            ("http://XXX/kv", Some("https://news.example/"), &["db1", "news.example"]),
        ] {
            let mut request = Request::get(target).header(HOST, "db1").body(()).unwrap();
            add_host_header(&mut request, overwritten.map(Vec::from).as_ref());
            assert_eq!(Vec::from_iter(request.headers().get_all(HOST)), expected, "{target}");
        }
    }
}
