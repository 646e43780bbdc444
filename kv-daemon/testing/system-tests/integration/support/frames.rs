//! HTTP/2 frame by frame, for tests that decide when each is sent.

use std::io::{BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use super::TIMEOUT;

// HTTP/2 frame types.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
const GOAWAY: u8 = 7;
pub const CONTINUATION: u8 = 9;

/// The HTTP/2 flag that marks the last frame of a request's headers.
pub const END_HEADERS: u8 = 4;
pub const END_STREAM: u8 = 1;
pub const ACK: u8 = 1;

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The HTTP/2 frames that start a gRPC call and send `data`, without ending the stream.
pub fn call_frames(stream: u32, method: &str, data: &[u8]) -> Vec<u8> {
    let path = format!("/etcdserverpb.{method}");
    // The headers are the method (POST), the scheme (http), the path and the content type. They are
    // encoded with indexes into the static table of HPACK, the header compression of HTTP/2.
    let headers =
        [&[0x83, 0x86, 4, path.len() as u8], path.as_bytes(), b"\x0f\x10\x10application/grpc"];
    [frame(HEADERS, END_HEADERS, stream, &headers.concat()), frame(DATA, 0, stream, data)].concat()
}

/// Closes a connection without an error. No stream after `last_stream` is processed.
pub fn goaway_frame(last_stream: u32) -> Vec<u8> {
    frame(GOAWAY, 0, 0, &[last_stream.to_be_bytes(), [0; 4]].concat())
}

/// Cancels a call.
pub fn reset_frame(stream: u32) -> Vec<u8> {
    frame(RST_STREAM, 0, stream, &[0, 0, 0, 8])
}

/// What a client sends first.
pub fn preface() -> Vec<u8> {
    [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, &[])].concat()
}

/// A gRPC message with only the key `a`, for `KV/Range` or `KV/Put`.
pub const KEY_A: &[u8] = b"\0\0\0\0\x03\x0a\x01a";

pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

/// One end of a connection.
pub struct Frames(BufReader<TcpStream>);

impl Frames {
    pub fn new(socket: TcpStream) -> Frames {
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.set_nodelay(true).unwrap();
        Frames(BufReader::new(socket))
    }

    pub fn connect(port: u16) -> Frames {
        Frames::new(TcpStream::connect(("127.0.0.1", port)).unwrap())
    }

    /// Greets our own client, which begins with a ping.
    pub fn accept(listener: &TcpListener) -> Frames {
        let mut server = Frames::new(listener.accept().unwrap().0);
        server.0.read_exact(&mut [0; 24]).expect("the text before the first frame");
        server.send(&frame(SETTINGS, 0, 0, &[]));
        let ping = server.receive(|it| it.kind == PING);
        server.send(&frame(PING, ACK, 0, &ping.payload));
        server
    }

    pub fn send(&mut self, frames: &[u8]) {
        self.0.get_mut().write_all(frames).expect("the connection is open");
    }

    /// Skips all other frames. Panics if the connection fails.
    pub fn receive(&mut self, is_wanted: impl Fn(&Frame) -> bool) -> Frame {
        loop {
            let mut head = [0; 9];
            self.0.read_exact(&mut head).expect("the connection is open");
            let [high, middle, low, kind, flags, stream @ ..] = head;
            let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            self.0.read_exact(&mut payload).expect("a whole frame");
            assert!(kind != GOAWAY || payload[4..8] == [0; 4], "GOAWAY {}", payload.escape_ascii());
            let frame = Frame { kind, flags, stream: u32::from_be_bytes(stream), payload };
            if is_wanted(&frame) {
                return frame;
            }
        }
    }

    /// Waits until the other end has taken everything that was sent.
    pub fn ping(&mut self) {
        self.send(&frame(PING, 0, 0, &[0; 8]));
        self.receive(|it| it.kind == PING);
    }

    /// Waits for the response message of a call.
    pub fn expect_response(&mut self, stream: u32) {
        let is_head = |it: &Frame| it.kind == HEADERS && it.flags & END_STREAM == 0;
        assert_eq!(self.receive(|it| it.stream == stream && !is_head(it)).kind, DATA);
    }
}
