//! One connection of the benchmark, which sends one request at a time.
//!
//! Requests bypass the client library, so that the benchmark measures the server and not the
//! client. Each request is serialized once, and only the digits of its key and the stamps of a
//! large value are overwritten before each send. Only the necessary parts of an answer are parsed.
//! There are no redirects to follow: if a key has moved to another cluster, the server forwards
//! the request.

use std::hash::{BuildHasher, RandomState};
use std::io;

use kv_api::json::problem::ProblemJson;
use kv_client::internal::stream::Stream;
use kv_client::{Client, ServerUrl};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::test_data;

/// The number of digits that follow the prefix of a key.
const KEY_DIGITS: usize = 10;

/// The maximum length of an answer's head (the HTTP status line and headers).
const HEAD_BYTES_MAX: usize = 16 << 10;

/// A serialized request to one server. The digits of its key are filled in before each send.
pub struct PreparedRequest {
    bytes: Vec<u8>,
    /// The offset in `bytes` at which the digits of the key begin.
    key_digits_offset: usize,
    body_offset: usize,
    /// Begins at random, so that other clients and runs write other values.
    stamp_counter: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Answer {
    pub status: u16,
    /// The error type from the server's JSON error body, for example `no-leader`; empty if there is
    /// none.
    pub problem_type: String,
}

pub struct Connection {
    stream: Stream,
    buffer: Vec<u8>,
}

/// The key that consists of `prefix` and `number` as ten digits. `number` must be below 10^10.
pub fn numbered_key(prefix: &str, number: u64) -> Vec<u8> {
    let mut key = [prefix.as_bytes(), &[0; KEY_DIGITS]].concat();
    write_digits(number, &mut key[prefix.len()..]);
    key
}

impl PreparedRequest {
    /// A request that writes `value` to a key. `prefix` goes into the URL without escaping.
    pub fn put(
        server: &ServerUrl,
        token: Option<&str>,
        prefix: &str,
        value: &[u8],
    ) -> PreparedRequest {
        let headers = format!("{}Content-Length: {}\r\n", authorization_header(token), value.len());
        PreparedRequest::new(format!("PUT /kv/{prefix}"), server, "", &headers, value)
    }

    /// A request that reads a key; `query` is empty or starts with `?`.
    pub fn get(
        server: &ServerUrl,
        token: Option<&str>,
        prefix: &str,
        query: &str,
    ) -> PreparedRequest {
        PreparedRequest::new(
            format!("GET /kv/{prefix}"),
            server,
            query,
            &authorization_header(token),
            b"",
        )
    }

    /// `bytes_before_digits` is everything before the digits of the key.
    fn new(
        bytes_before_digits: String,
        server: &ServerUrl,
        query: &str,
        headers: &str,
        body: &[u8],
    ) -> PreparedRequest {
        let mut bytes = bytes_before_digits.into_bytes();
        let key_digits_offset = bytes.len();
        bytes.extend_from_slice(&[b'0'; KEY_DIGITS]);
        let host = server.authority();
        let rest_of_head = format!("{query} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n");
        bytes.extend_from_slice(rest_of_head.as_bytes());
        let (body_offset, stamp_counter) = (bytes.len(), RandomState::new().hash_one(0));
        bytes.extend_from_slice(body);
        PreparedRequest { bytes, key_digits_offset, body_offset, stamp_counter }
    }

    /// The bytes of the request for the key with this number.
    pub fn bytes_for_key(&mut self, key_number: u64) -> &[u8] {
        let digit_range = self.key_digits_offset..self.key_digits_offset + KEY_DIGITS;
        write_digits(key_number, &mut self.bytes[digit_range]);
        test_data::stamp(&mut self.bytes[self.body_offset..], &mut self.stamp_counter);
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
            if let Some(head_length) = find_head_length(&self.buffer)? {
                return self.read_body(head_length).await;
            }
        }
    }

    /// Parses the head, which is already in the buffer, and reads the body.
    async fn read_body(&mut self, head_length: usize) -> io::Result<Answer> {
        let head = Head::parse(&self.buffer[..head_length])?;
        while self.buffer.len() < head_length + head.body_length {
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        // 404 is the normal answer for a key that does not exist.
        let is_problem = 400 <= head.status && head.status != 404;
        let problem_type = if is_problem {
            parse_problem_type(&self.buffer[head_length..])
        } else {
            String::new()
        };
        Ok(Answer { status: head.status, problem_type })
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
        // The status code follows `HTTP/1.1 `.
        let status = head
            .get(9..12)
            .and_then(parse_number)
            .ok_or_else(|| invalid_data_error("no HTTP status"))?;
        let mut body_length = None;
        for line in head.split(|byte| *byte == b'\n').skip(1) {
            let Some(colon) = line.iter().position(|byte| *byte == b':') else { continue };
            let (name, value) = (&line[..colon], line[colon + 1..].trim_ascii());
            if name.eq_ignore_ascii_case(b"content-length") {
                body_length = Some(
                    parse_number(value)
                        .ok_or_else(|| invalid_data_error("invalid Content-Length"))?,
                );
            }
        }
        let has_no_body = status == 204 || status == 304;
        let body_length = if has_no_body { Some(0) } else { body_length };
        let body_length = body_length.ok_or_else(|| invalid_data_error("no Content-Length"))?;
        let status = u16::try_from(status).map_err(|_| invalid_data_error("no HTTP status"))?;
        Ok(Head { status, body_length })
    }
}

fn authorization_header(token: Option<&str>) -> String {
    let token = token.map(|it| it.trim_matches(kv_api::text::is_blank));
    token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default()
}

/// The length of the head; `None` if it is not complete yet.
fn find_head_length(buffer: &[u8]) -> io::Result<Option<usize>> {
    match buffer.windows(4).position(|window| window == b"\r\n\r\n") {
        Some(at) => Ok(Some(at + 4)),
        None if HEAD_BYTES_MAX < buffer.len() => {
            Err(invalid_data_error("the HTTP headers are too long"))
        }
        None => Ok(None),
    }
}

/// The `type` field of a JSON error body, without the prefix `urn:kv:`; empty if there is none.
fn parse_problem_type(body: &[u8]) -> String {
    ProblemJson::parse(body).kind().unwrap_or_default().to_owned()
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

fn invalid_data_error(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_of_a_prepared_request_changes() {
        let server: ServerUrl = "127.0.0.1:8001".parse().unwrap();
        let mut put = PreparedRequest::put(&server, None, "bench/", b"blue");
        let expected_put = |number: u64| {
            format!(
                "PUT /kv/bench/{number:010} HTTP/1.1\r\nHost: 127.0.0.1:8001\r\nContent-Length: \
                 4\r\n\r\nblue"
            )
        };
        assert_eq!(put.bytes_for_key(17), expected_put(17).as_bytes());
        assert_eq!(put.bytes_for_key(9_999_999_999), expected_put(9_999_999_999).as_bytes());
        assert_eq!(numbered_key("bench/", 17), b"bench/0000000017");
        let mut get = PreparedRequest::get(&server, None, "bench/", "?consistency=stale");
        let get_bytes = get.bytes_for_key(3);
        assert!(get_bytes.starts_with(b"GET /kv/bench/0000000003?consistency=stale HTTP/1.1\r\n"));
        assert!(get_bytes.ends_with(b"\r\n\r\n"));
    }

    #[test]
    fn the_lengths_of_head_and_body_are_parsed() {
        let parse_head =
            |text: &str| Head::parse(text.as_bytes()).map_err(|error| error.to_string());
        let with_body = Head { status: 200, body_length: 12 };
        assert_eq!(parse_head("HTTP/1.1 200 OK\r\ncontent-length: 12\r\n\r\n"), Ok(with_body));
        let without_body = Head { status: 204, body_length: 0 };
        assert_eq!(parse_head("HTTP/1.1 204 No Content\r\nETag: \"1\"\r\n\r\n"), Ok(without_body));
        assert!(parse_head("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").is_err());
        assert!(parse_head("SSH-2.0-OpenSSH\r\n\r\n").is_err());
        assert!(parse_head("\r\n\r\n").is_err());

        assert_eq!(find_head_length(b"HTTP/1.1 200 OK\r\n\r").unwrap(), None);
        assert_eq!(find_head_length(b"HTTP/1.1 200 OK\r\n\r\nbody").unwrap(), Some(19));
        assert!(find_head_length(&[b'x'; HEAD_BYTES_MAX + 1]).is_err());
    }

    #[test]
    fn the_problem_type_is_parsed_from_the_error_body() {
        assert_eq!(parse_problem_type(br#"{"type":"urn:kv:no-leader","status":503}"#), "no-leader");
        assert_eq!(parse_problem_type(b"<html>"), "");
    }
}
