//! The library repeats a write over gRPC only if HTTP/2 says that the server has not processed it.

use std::net::TcpListener;
use std::thread;

use kv_client::{Client, Error, Protocol, ServerUrl, Settings};
use tokio::runtime::Runtime;

use crate::support::TIMEOUT;
use crate::support::frames::{
    DATA, END_HEADERS, END_STREAM, Frames, HEADERS, RST_STREAM, frame, goaway_frame, reset_frame,
};

const STATUS_200: &[u8] = &[0x88];
const GRPC_STATUS_OK: &[u8] = b"\0\x0bgrpc-status\x010";
const EMPTY_MESSAGE: &[u8] = &[0; 5];

/// Sends a write, which arrives on stream 1. `fail` gets its connection, and returns the one on
/// which a second attempt will succeed.
fn write(fail: impl FnOnce(Frames, &TcpListener) -> Frames + Send + 'static) -> Result<(), Error> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let settings = Settings::new(vec![ServerUrl::local(listener.local_addr().unwrap().port())]);
    let client = Client::new(Settings { protocol: Protocol::Grpc, timeout: TIMEOUT, ..settings });
    // The thread's result keeps the last connection open.
    let _server = thread::spawn(move || {
        let mut server = Frames::accept(&listener);
        server.receive(|it| it.kind == DATA);
        let mut server = fail(server, &listener);
        let stream = server.receive(|it| it.kind == DATA).stream;
        server.send(&frame(HEADERS, END_HEADERS, stream, STATUS_200));
        server.send(&frame(DATA, 0, stream, EMPTY_MESSAGE));
        server.send(&frame(HEADERS, END_HEADERS | END_STREAM, stream, GRPC_STATUS_OK));
        server
    });
    Runtime::new().unwrap().block_on(client.delete_prefix(b"a/")).map(drop)
}

fn refusal_frame() -> Vec<u8> {
    frame(RST_STREAM, 0, 1, &[0, 0, 0, 7])
}

#[test]
fn a_write_that_crosses_a_goaway_is_sent_again() {
    let result = write(|mut server, listener| {
        server.send(&goaway_frame(0));
        Frames::accept(listener)
    });
    result.unwrap();
}

#[test]
fn a_write_on_a_refused_stream_is_sent_again() {
    let result = write(|mut server, _| {
        server.send(&refusal_frame());
        server
    });
    result.unwrap();
}

#[test]
fn a_write_that_the_server_may_have_processed_is_not_sent_again() {
    let after_goaway = write(|mut server, listener| {
        server.send(&goaway_frame(1));
        drop(server);
        Frames::accept(listener)
    });
    let after_reset = write(|mut server, _| {
        server.send(&reset_frame(1));
        server
    });
    let after_headers = write(|mut server, _| {
        server.send(&[frame(HEADERS, END_HEADERS, 1, STATUS_200), refusal_frame()].concat());
        server
    });
    for result in [after_goaway, after_reset, after_headers] {
        assert!(matches!(result, Err(Error::OutcomeUnknown(_))), "{result:?}");
    }
}
