//! The guards of the HTTP/2 library do not close the connection of an ordinary client.

use std::net::TcpListener;
use std::ops::Range;
use std::thread;
use std::time::Duration;

use rustix::process::Signal;

use crate::support::cluster::Cluster;
use crate::support::etcd::GrpcClient;
use crate::support::frames::{
    DATA, END_HEADERS, END_STREAM, Frames, HEADERS, KEY_A, RST_STREAM, call_frames, frame, preface,
    reset_frame,
};

fn start() -> (Cluster, Frames) {
    let cluster = Cluster::start(1, &[]);
    let mut client = Frames::connect(cluster.ports()[0]);
    client.send(&preface());
    client.ping();
    (cluster, client)
}

fn for_calls(calls: Range<u32>, frames_of_stream: impl Fn(u32) -> Vec<u8>) -> Vec<u8> {
    calls.flat_map(|it| frames_of_stream(2 * it + 1)).collect()
}

/// tonic ends a request with a frame of its own. The calls are more than any of h2's limits allows to be reset.
#[test]
fn requests_may_end_after_their_responses() {
    let (_cluster, mut client) = start();
    for round in 0..100 {
        let calls = 100 * round..100 * (round + 1);
        let method = if round % 10 == 0 { "KV/Range" } else { "KV/Unknown" };
        client.send(&for_calls(calls.clone(), |id| call_frames(id, method, KEY_A)));
        for _ in calls.clone() {
            client.receive(|it| it.kind == HEADERS && it.flags & END_STREAM != 0);
        }
        client.send(&for_calls(calls, |id| frame(DATA, END_STREAM, id, &[])));
    }
    client.ping();
}

#[test]
fn a_client_may_give_up_many_calls_while_the_node_stalls() {
    let (mut cluster, mut client) = start();
    // `GET /` in the static table of HPACK, so that all requests fit into the buffers of the sockets.
    let get = |id| frame(HEADERS, END_HEADERS | END_STREAM, id, &[0x82, 0x86, 0x84]);
    let given_up = for_calls(0..2200, |id| [get(id), reset_frame(id)].concat());
    cluster.daemon(0).signal(Signal::STOP);
    client.send(&[given_up, call_frames(9001, "KV/Range", KEY_A)].concat());
    cluster.daemon(0).signal(Signal::CONT);
    client.expect_response(9001);
}

#[test]
fn a_client_may_begin_too_many_calls_before_it_knows_the_limit() {
    let (_cluster, mut client) = start();
    client.send(&for_calls(0..2500, |id| call_frames(id, "KV/Range", &KEY_A[..1])));
    client.ping();
}

#[test]
fn our_client_takes_late_responses_to_cancelled_calls() {
    const CALLS: usize = 2000;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let server = thread::spawn(move || {
        let mut server = Frames::accept(&listener);
        for _ in 0..CALLS {
            let stream = server.receive(|it| it.kind == RST_STREAM).stream;
            // This is the status 200 in the static table of HPACK.
            server.send(&frame(HEADERS, END_HEADERS, stream, &[0x88]));
        }
        server.ping();
    });
    let grpc = GrpcClient::connect(port);
    (0..CALLS).for_each(|_| drop(grpc.open_stream("KV/Range")));
    grpc.block_on(async {
        while !server.is_finished() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    server.join().unwrap();
}
