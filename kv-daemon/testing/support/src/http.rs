//! An HTTP/1.1 client that can also send incomplete and invalid requests. It never retries and does
//! not follow redirects. Its errors tell whether the request might have been sent.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use serde_json::Value;

use super::TIMEOUT;

pub type Headers = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub method: &'a str,
    /// The path and query, already percent-encoded.
    pub target: &'a str,
    /// Header lines, as `Name: value`. `Host` and `Content-Length` are added.
    pub headers: &'a [&'a str],
    pub body: &'a [u8],
}

#[derive(Clone, Debug)]
pub struct Response {
    pub status: u16,
    headers: Headers,
    pub body: Vec<u8>,
}

/// Why a request got no response.
#[derive(Debug)]
pub enum CallError {
    /// There was no connection, so nothing was sent.
    NothingSent(io::Error),
    /// The connection failed or timed out after it was opened, so the request might have been sent.
    MaybeSent(io::Error),
}

impl<'a> Request<'a> {
    pub fn new(method: &'a str, target: &'a str) -> Request<'a> {
        Request { method, target, headers: &[], body: &[] }
    }

    pub fn get(target: &'a str) -> Request<'a> {
        Request::new("GET", target)
    }

    pub fn put(target: &'a str, body: &'a [u8]) -> Request<'a> {
        Request { body, ..Request::new("PUT", target) }
    }

    pub fn post(target: &'a str, body: &'a [u8]) -> Request<'a> {
        Request { body, ..Request::new("POST", target) }
    }

    /// Sets the header lines.
    pub fn with_headers(self, headers: &'a [&'a str]) -> Request<'a> {
        Request { headers, ..self }
    }
}

/// A connection that stays open between requests. After an error it must not be used again.
pub struct Connection {
    stream: BufReader<TcpStream>,
}

impl Connection {
    /// Connects to this port of 127.0.0.1, and panics if no node is listening there.
    pub fn to_port(port: u16) -> Connection {
        Connection::open(port, TIMEOUT).unwrap_or_else(|error| panic!("port {port}: {error}"))
    }

    /// Connects to this port of 127.0.0.1. `timeout` limits each read and write.
    pub fn open(port: u16, timeout: Duration) -> io::Result<Connection> {
        let stream = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, port).into(), timeout)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(Connection::from(stream))
    }

    /// Sends a request and reads its response.
    ///
    /// The server's own time limit of 5 s can be too short on a busy machine. So requests for keys
    /// and for shard maps get `timeout=100s`, unless they already have a `timeout` parameter.
    pub fn call(&mut self, request: &Request<'_>) -> io::Result<Response> {
        let Request { method, target, headers, body } = request;
        let takes_timeout = target.starts_with("/kv") || target.starts_with("/carp");
        let timeout = match target.contains('?') {
            _ if !takes_timeout || target.contains("timeout=") => "",
            true => "&timeout=100s",
            false => "?timeout=100s",
        };
        let mut head = format!("{method} {target}{timeout} HTTP/1.1\r\nHost: localhost\r\n");
        headers.iter().for_each(|line| head += &format!("{line}\r\n"));
        head += &format!("Content-Length: {}\r\n\r\n", body.len());
        let send_result = self.send(&[head.as_bytes(), body].concat());
        // A node may respond and close the connection before it has read the whole body. That
        // response is valid.
        match (self.receive(method), send_result) {
            (Ok(response), _) => Ok(response),
            (Err(_), Err(error)) | (Err(error), Ok(())) => Err(error),
        }
    }

    /// Sends exactly these bytes.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    /// Sends the head of a `PUT` whose body follows in chunks.
    pub fn begin_chunked_put(&mut self, target: &str) -> io::Result<()> {
        let head = format!("PUT {target} HTTP/1.1\r\nHost: localhost\r\n");
        self.send(format!("{head}Transfer-Encoding: chunked\r\n\r\n").as_bytes())
    }

    /// Sends a chunk of the body. An empty chunk ends the body.
    pub fn send_chunk(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.send(&[format!("{:x}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat())
    }

    /// Reads the response to a request with this method.
    pub fn receive(&mut self, method: &str) -> io::Result<Response> {
        let (line, headers) = self.read_head()?;
        let status = line.split(' ').nth(1).and_then(|status| status.parse().ok());
        let status: u16 = status.ok_or_else(|| malformed(&line))?;
        let has_body = method != "HEAD" && status != 204 && status != 304;
        let body = if has_body { self.read_body(&headers)? } else { Vec::new() };
        Ok(Response { status, headers, body })
    }

    /// Reads the first line and the headers of a request or response. Header names are converted to
    /// lower case.
    pub fn read_head(&mut self) -> io::Result<(String, Headers)> {
        let first_line = self.read_line()?;
        let mut headers = Headers::new();
        loop {
            let line = self.read_line()?;
            if line.is_empty() {
                return Ok((first_line, headers));
            }
            let (name, value) = line.split_once(':').ok_or_else(|| malformed(&line))?;
            headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
        }
    }

    pub fn read_body(&mut self, headers: &Headers) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        if headers.get("transfer-encoding").is_some_and(|coding| coding == "chunked") {
            loop {
                let chunk = self.read_chunk()?;
                body.extend(&chunk);
                if chunk.is_empty() {
                    return Ok(body);
                }
            }
        }
        let length = headers.get("content-length").map_or("0", String::as_str);
        self.read_exactly(length.parse().map_err(|_| malformed(length))?, &mut body)?;
        Ok(body)
    }

    /// The next chunk of a body; empty at its end.
    pub fn read_chunk(&mut self) -> io::Result<Vec<u8>> {
        let (line, mut chunk) = (self.read_line()?, Vec::new());
        let length = u64::from_str_radix(&line, 16).map_err(|_| malformed(&line))?;
        self.read_exactly(length, &mut chunk)?;
        // Read the line break that ends the chunk. After the last chunk, skip any trailers first.
        while !self.read_line()?.is_empty() {}
        Ok(chunk)
    }

    /// Whether the node has closed the connection while no request was in progress.
    pub fn is_closed(&self) -> bool {
        let stream = self.stream.get_ref();
        let peek_result = stream.set_nonblocking(true).and_then(|()| stream.peek(&mut [0]));
        let is_open =
            matches!(&peek_result, Err(error) if error.kind() == io::ErrorKind::WouldBlock);
        stream.set_nonblocking(false).is_err() || !is_open
    }

    /// Waits until the node closes the connection. Returns false if the node sends more data
    /// instead, or if the read times out.
    pub fn wait_closed(&mut self) -> bool {
        match self.stream.fill_buf() {
            Ok(bytes) => bytes.is_empty(),
            Err(error) => error.kind() == io::ErrorKind::ConnectionReset,
        }
    }

    fn read_exactly(&mut self, length: u64, into: &mut Vec<u8>) -> io::Result<()> {
        let bytes_read = (&mut self.stream).take(length).read_to_end(into)?;
        if bytes_read as u64 == length { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    fn read_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.stream.read_line(&mut line)?;
        match line.strip_suffix("\r\n") {
            Some(line) => Ok(line.to_owned()),
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

impl From<TcpStream> for Connection {
    fn from(stream: TcpStream) -> Connection {
        Connection { stream: BufReader::new(stream) }
    }
}

impl Response {
    /// The value of a header; empty if the header is missing. `name` must be in lower case.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    /// The body as JSON; null if it is not valid JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or(Value::Null)
    }

    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("the body is text")
    }

    /// The value of a metric in a response to `GET /metrics`.
    pub fn metric(&self, name: &str) -> u64 {
        let line = self.text().lines().find_map(|line| line.strip_prefix(&format!("{name} ")));
        line.unwrap_or_else(|| panic!("no {name} in {}", self.text())).parse().expect("a number")
    }

    /// The kind of error: the part of the `type` field after `urn:kv:`. Panics if the body is not a
    /// valid `application/problem+json` document.
    pub fn problem_kind(&self) -> String {
        assert_eq!(self.header("content-type"), "application/problem+json", "{self:?}");
        let json = self.json();
        assert_eq!(json["status"], self.status, "{json}");
        for field in ["title", "detail", "node"] {
            assert!(!json[field].as_str().unwrap_or_default().is_empty(), "{field}: {json}");
        }
        let kind = json["type"].as_str().expect("a type");
        kind.strip_prefix("urn:kv:").expect("the type starts with urn:kv:").to_owned()
    }
}

/// Sends one request on a new connection.
pub fn send_once(port: u16, request: &Request<'_>) -> Result<Response, CallError> {
    ConnectionPool::new(TIMEOUT).call(port, request)
}

/// Open connections, by port.
pub struct ConnectionPool {
    timeout: Duration,
    by_port: BTreeMap<u16, Connection>,
}

impl ConnectionPool {
    pub fn new(timeout: Duration) -> ConnectionPool {
        ConnectionPool { timeout, by_port: BTreeMap::new() }
    }

    pub fn call(&mut self, port: u16, request: &Request<'_>) -> Result<Response, CallError> {
        let mut connection = match self.by_port.remove(&port) {
            Some(pooled_connection) if !pooled_connection.is_closed() => pooled_connection,
            _ => Connection::open(port, self.timeout).map_err(CallError::NothingSent)?,
        };
        let response = connection.call(request).map_err(CallError::MaybeSent)?;
        if response.header("connection") != "close" {
            self.by_port.insert(port, connection);
        }
        Ok(response)
    }
}

fn malformed(line: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("not HTTP: {line:?}"))
}
