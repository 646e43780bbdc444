//! How `TcpTransport` begins a connection.

use std::net::TcpListener;

use super::*;
use crate::recording::{check, variants};

/// Calls `near` and then `far`, each with its end of a new connection.
fn exchange<T>(
    near: impl FnOnce(&mut DeadlineStream<'_>) -> io::Result<()>,
    far: impl FnOnce(&mut DeadlineStream<'_>) -> io::Result<T>,
) -> T {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let opened = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (accepted, timeout) = (listener.accept().unwrap().0, Duration::from_secs(600));
    let [mut opened, mut accepted] =
        [opened, accepted].map(|it| Stream::new(it.into(), None, &AllowedPeers::Loopback).unwrap());
    near(&mut DeadlineStream::new(&mut opened, timeout)).unwrap();
    far(&mut DeadlineStream::new(&mut accepted, timeout)).unwrap()
}

#[test]
fn greetings_keep_their_bytes() {
    let purposes = variants!(Purpose:
        "control" => Control,
        "log" => Log,
        "snapshots" => Snapshots,
        "requests" => Requests,
    );
    check(
        "tcp-greeting",
        purposes,
        |purpose| new_greeting(*purpose, &AllowedPeers::Loopback).unwrap(),
        |greeting| exchange(|it| it.write_all(greeting), read_greeting).1,
    );
}

/// Real greetings have a random challenge.
#[cfg(feature = "secret")]
#[test]
fn a_proof_keeps_its_bytes() {
    let (secret, greetings) = (b"sixteen bytes!!!", [&[1; GREETING_BYTES], &[2; GREETING_BYTES]]);
    let encode = |role: &&str| {
        let write =
            |to: &mut DeadlineStream<'_>| proof::write(to, secret, role.as_bytes(), greetings);
        let mut proof = [0; 32];
        exchange(write, |from| from.read_exact(&mut proof));
        proof
    };
    let is_of = |role: &str, bytes: &[u8]| {
        exchange(
            |to| to.write_all(bytes),
            |from| Ok(proof::check(from, secret, role.as_bytes(), greetings).is_ok()),
        )
    };
    let roles = ["opener", "acceptor"];
    check("tcp-proof", roles.map(|it| (it, it)), encode, |bytes| {
        roles.into_iter().find(|role| is_of(role, bytes)).unwrap()
    });
}
