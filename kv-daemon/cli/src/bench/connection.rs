//! One connection of the benchmark, which sends one request at a time.
//!
//! Requests bypass the client library, so that the benchmark measures the server and not the
//! client. Each request is serialized once, and only the digits of its key are overwritten before
//! each send. Only the necessary parts of an answer are parsed. There are no redirects to follow:
//! if a key has moved, the server forwards the request.

use std::io;

use kv_client::stream::Stream;
use kv_client::{Client, ServerUrl};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The number of digits that follow the prefix of a key.
const KEY_DIGITS: usize = 10;

/// The maximum length of an answer's head (the HTTP status line and headers).
const HEAD_BYTES_MAX: usize = 16 << 10;

/// A prepared request to one server, for any key.
pub struct Request {
    bytes: Vec<u8>,
    /// The offset in `bytes` at which the digits of the key begin.
    digits_at: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Answer {
    pub status: u16,
    /// The error type from the server's JSON error body, for example `no-leader`; empty if there is
    /// none.
    pub problem: String,
}

pub struct Connection {
    stream: Stream,
    buffer: Vec<u8>,
}

/// The key with this number, which must be below 10^10.
pub fn key(prefix: &str, number: u64) -> Vec<u8> {
    let mut key = [prefix.as_bytes(), &[0; KEY_DIGITS]].concat();
    write_digits(number, &mut key[prefix.len()..]);
    key
}

impl Request {
    /// A request that writes `value` to a key. `prefix` goes into the URL without escaping.
    pub fn put(server: &ServerUrl, token: Option<&str>, prefix: &str, value: &[u8]) -> Request {
        let headers = format!("{}Content-Length: {}\r\n", authorization(token), value.len());
        Request::new(format!("PUT /kv/{prefix}"), server, "", &headers, value)
    }

    /// A request that reads a key; `query` is empty or starts with `?`.
    pub fn get(server: &ServerUrl, token: Option<&str>, prefix: &str, query: &str) -> Request {
        Request::new(format!("GET /kv/{prefix}"), server, query, &authorization(token), b"")
    }

    /// `start` is everything before the digits of the key.
    fn new(start: String, server: &ServerUrl, query: &str, headers: &str, body: &[u8]) -> Request {
        let mut bytes = start.into_bytes();
        let digits_at = bytes.len();
        bytes.extend_from_slice(&[b'0'; KEY_DIGITS]);
        let host = server.authority();
        let rest = format!("{query} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n");
        bytes.extend_from_slice(rest.as_bytes());
        bytes.extend_from_slice(body);
        Request { bytes, digits_at }
    }

    /// The bytes of the request for the key with this number.
    pub fn for_key(&mut self, number: u64) -> &[u8] {
        let digits = self.digits_at..self.digits_at + KEY_DIGITS;
        write_digits(number, &mut self.bytes[digits]);
        &self.bytes
    }
}

impl Connection {
    pub async fn open(client: &Client, server: &ServerUrl) -> Result<Connection, String> {
        let stream = client.connect(server).await?;
        Ok(Connection { stream, buffer: Vec::with_capacity(4096) })
    }

    /// Sends a request and reads its answer. After an error the connection cannot be used again.
    pub async fn request(&mut self, request: &[u8]) -> io::Result<Answer> {
        self.stream.write_all(request).await?;
        self.stream.flush().await?;
        self.buffer.clear();
        loop {
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if let Some(head_length) = head_length(&self.buffer)? {
                return self.read_body(head_length).await;
            }
        }
    }

    /// Parses the head and reads the body.
    async fn read_body(&mut self, head_length: usize) -> io::Result<Answer> {
        let head = Head::parse(&self.buffer[..head_length])?;
        while self.buffer.len() < head_length + head.body_length {
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let is_problem = 400 <= head.status && head.status != 404;
        let problem =
            if is_problem { problem_type(&self.buffer[head_length..]) } else { String::new() };
        Ok(Answer { status: head.status, problem })
    }
}

/// The parts of an answer's head that the benchmark needs.
#[derive(Debug, PartialEq, Eq)]
struct Head {
    status: u16,
    body_length: usize,
}

impl Head {
    fn parse(head: &[u8]) -> io::Result<Head> {
        let status =
            head.get(9..12).and_then(parse_number).ok_or_else(|| invalid("no HTTP status"))?;
        let mut body_length = None;
        for line in head.split(|byte| *byte == b'\n').skip(1) {
            let Some(colon) = line.iter().position(|byte| *byte == b':') else { continue };
            let (name, value) = (&line[..colon], line[colon + 1..].trim_ascii());
            if name.eq_ignore_ascii_case(b"content-length") {
                body_length =
                    Some(parse_number(value).ok_or_else(|| invalid("invalid Content-Length"))?);
            }
        }
        let has_no_body = status == 204 || status == 304;
        let body_length = if has_no_body { Some(0) } else { body_length };
        let body_length = body_length.ok_or_else(|| invalid("no Content-Length"))?;
        let status = u16::try_from(status).map_err(|_| invalid("no HTTP status"))?;
        Ok(Head { status, body_length })
    }
}

fn authorization(token: Option<&str>) -> String {
    token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default()
}

/// The length of the head; `None` if it is not complete yet.
fn head_length(buffer: &[u8]) -> io::Result<Option<usize>> {
    match buffer.windows(4).position(|four| four == b"\r\n\r\n") {
        Some(at) => Ok(Some(at + 4)),
        None if HEAD_BYTES_MAX < buffer.len() => Err(invalid("the HTTP headers are too long")),
        None => Ok(None),
    }
}

/// The `type` field of a JSON error body, without the prefix `urn:kv:`; empty if there is none.
fn problem_type(body: &[u8]) -> String {
    let parsed: Option<serde_json::Value> = serde_json::from_slice(body).ok();
    let r#type = parsed.as_ref().and_then(|problem| problem["type"].as_str());
    r#type.map_or_else(String::new, |text| text.trim_start_matches("urn:kv:").to_owned())
}

fn parse_number(digits: &[u8]) -> Option<usize> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

fn write_digits(mut number: u64, digits: &mut [u8]) {
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_of_a_prepared_request_changes() {
        let server: ServerUrl = "127.0.0.1:8001".parse().unwrap();
        let mut put = Request::put(&server, None, "bench/", b"blue");
        let text = |number: u64| {
            format!(
                "PUT /kv/bench/{number:010} HTTP/1.1\r\nHost: 127.0.0.1:8001\r\nContent-Length: \
                 4\r\n\r\nblue"
            )
        };
        assert_eq!(put.for_key(17), text(17).as_bytes());
        assert_eq!(put.for_key(9_999_999_999), text(9_999_999_999).as_bytes());
        assert_eq!(key("bench/", 17), b"bench/0000000017");
        let mut get = Request::get(&server, None, "bench/", "?consistency=stale");
        let text = get.for_key(3);
        assert!(text.starts_with(b"GET /kv/bench/0000000003?consistency=stale HTTP/1.1\r\n"));
        assert!(text.ends_with(b"\r\n\r\n"));
    }

    #[test]
    fn the_lengths_of_head_and_body_are_parsed() {
        let head = |text: &str| Head::parse(text.as_bytes()).map_err(|error| error.to_string());
        let ok = Head { status: 200, body_length: 12 };
        assert_eq!(head("HTTP/1.1 200 OK\r\ncontent-length: 12\r\n\r\n"), Ok(ok));
        let none = Head { status: 204, body_length: 0 };
        assert_eq!(head("HTTP/1.1 204 No Content\r\nETag: \"1\"\r\n\r\n"), Ok(none));
        assert!(head("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").is_err());
        assert!(head("SSH-2.0-OpenSSH\r\n\r\n").is_err());
        assert!(head("\r\n\r\n").is_err());

        assert_eq!(head_length(b"HTTP/1.1 200 OK\r\n\r").unwrap(), None);
        assert_eq!(head_length(b"HTTP/1.1 200 OK\r\n\r\nbody").unwrap(), Some(19));
        assert!(head_length(&[b'x'; HEAD_BYTES_MAX + 1]).is_err());
    }

    #[test]
    fn a_problem_has_the_name_that_the_server_gives() {
        assert_eq!(problem_type(br#"{"type":"urn:kv:no-leader","status":503}"#), "no-leader");
        assert_eq!(problem_type(b"<html>"), "");
    }
}
