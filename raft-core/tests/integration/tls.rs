//! `TcpTransport` with TLS.

use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::{fs, thread};

use raft_core::prelude::*;
use raft_core::transport::{MemberTransport, RequestError, conformance};

use crate::node_support::{CommandList, TIMEOUT, answer, options, write_certificates};

fn load(dir: &Path, [ca, certificate, key]: [&str; 3]) -> io::Result<Tls> {
    Tls::from_files(dir.join(ca), dir.join(certificate), dir.join(key))
}

/// With the authority of one folder, and the certificate of another.
fn access(dir: &Path, trusted: &str, own: &str) -> AllowedPeers {
    let authorities = [trusted, own].map(|it| fs::read(dir.join(it).join("ca.pem")).unwrap());
    fs::write(dir.join("both.pem"), authorities.concat()).unwrap();
    let files = [format!("{own}/node.pem"), format!("{own}/node-key.pem")];
    AllowedPeers::Tls(load(dir, ["both.pem", &files[0], &files[1]]).unwrap())
}

fn bind(access: AllowedPeers) -> TcpTransport {
    TcpTransport::bind_with("127.0.0.1:0", TcpOptions { access, ..TcpOptions::default() }).unwrap()
}

fn two_authorities() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    ["a", "b"].into_iter().for_each(|it| write_certificates(&dir.path().join(it)));
    dir
}

#[test]
fn tls_passes_the_conformance_test() {
    let ours = access(two_authorities().path(), "a", "a");
    conformance::check_member_transport(|| bind(ours.clone())).unwrap();
    conformance::check_peer_down(|node| conformance::listen(bind(ours.clone()), node)).unwrap();
}

#[test]
fn only_a_node_with_a_certificate_of_the_authority_is_answered() {
    let (dir, data) = (two_authorities(), tempfile::tempdir().unwrap());
    let transport = bind(access(dir.path(), "a", "a"));
    let address = transport.address();
    let members = MemberOptions { node: options(), ..MemberOptions::form([&address]) };
    let members = MemberOptions { form_after: Some(Default::default()), ..members };
    let _node = Node::open_member(data.path(), members, CommandList::default(), transport).unwrap();
    let ask = |access| bind(access).request(&address, "?".into(), TIMEOUT);
    answer(|| ask(access(dir.path(), "a", "a")));
    for stranger in
        [access(dir.path(), "a", "b"), access(dir.path(), "b", "b"), AllowedPeers::Loopback]
    {
        let result = ask(stranger);
        assert!(
            matches!(&result, Err(RequestError::NotSent(why)) if why.contains("TLS")),
            "{result:?}"
        );
    }
}

#[test]
fn nothing_is_sent_in_the_clear() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let transport = bind(access(two_authorities().path(), "a", "a"));
    let asking = thread::spawn(move || transport.request(&address, "secret".into(), TIMEOUT));
    let mut seen = Vec::new();
    io::copy(&mut listener.accept().unwrap().0, &mut seen).unwrap();
    assert!(matches!(asking.join().unwrap(), Err(RequestError::NotSent(_))));
    assert!(!seen.is_empty() && !String::from_utf8_lossy(&seen).contains("RAFTTCP"));
}

#[test]
fn a_wrong_file_is_named_at_once() {
    let dir = two_authorities();
    for (files, named) in [
        (["missing.pem", "a/node.pem", "a/node-key.pem"], "missing.pem: "),
        (["a/ca.pem", "a/node-key.pem", "a/node.pem"], "node-key.pem: it has no certificate"),
        (["b/ca.pem", "a/node.pem", "a/node-key.pem"], "a/node.pem: a member with"),
        (["a/ca.pem", "a/node.pem", "b/node-key.pem"], "b/node-key.pem: "),
    ] {
        let error = load(dir.path(), files).err().unwrap().to_string();
        assert!(error.contains(named), "{error}");
    }
    let (access, advertise) = (access(dir.path(), "a", "a"), Some("other.example:1".to_owned()));
    let options = TcpOptions { access, advertise, ..TcpOptions::default() };
    let error = TcpTransport::bind_with("127.0.0.1:0", options).unwrap_err().to_string();
    assert!(error.contains("does not suit other.example:1"), "{error}");
}
