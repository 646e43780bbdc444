//! The machine of some clients vanishes, without closing their connections.

use std::io::Write;
use std::net::TcpStream;

use crate::support::cluster::Cluster;
use crate::support::frames::{Frames, call_frames, preface};
use crate::support::host_cluster::{PORT, create_hosts};
use crate::support::http::{Connection, Request};
use crate::support::{TIMEOUT, wait_until};

/// A gRPC message that creates a watch of the key `a`.
const WATCH_A: &[u8] = b"\0\0\0\0\x05\x0a\x03\x0a\x01a";

/// Regression: an event that was never acknowledged kept such a watch open for a quarter of an hour.
#[test]
fn the_watches_of_a_machine_that_vanishes_end() {
    let Some(hosts) = create_hosts(2) else { return };
    let address = format!("{}:{PORT}", hosts.address(0));
    let flags = ["--host", "0.0.0.0", "--insecure", "--advertise", &address];
    let mut cluster = Cluster::prepare(1, &flags);
    let setup = cluster.node_setup_mut(0);
    setup.port = PORT;
    let _node = setup.start_with_wrapper(hosts.command_on(0));
    let ask = |request: &Request<'_>| {
        let response = hosts.run_on(0, || Connection::open(PORT, TIMEOUT).ok()?.call(request).ok());
        response.filter(|it| it.status < 300)
    };
    let write = || wait_until("a put succeeds", || ask(&Request::put("/kv/a", b"1")).is_some());
    let has_watchers =
        |count| ask(&Request::get("/metrics")).is_some_and(|it| it.metric("kv_watchers") == count);
    write();

    let connect = || hosts.run_on(1, || TcpStream::connect(&address)).unwrap();
    let (mut http, mut grpc) = (connect(), Frames::new(connect()));
    write!(http, "GET /watch?key=a HTTP/1.1\r\nhost: {address}\r\n\r\n").unwrap();
    grpc.send(&[preface(), call_frames(1, "Watch/Watch", WATCH_A)].concat());
    wait_until("both watches are open", || has_watchers(2));
    hosts.disconnect(1);
    write();
    wait_until("both watches have ended", || has_watchers(0));
}
