//! `kv put` and `kv get` with values that are streamed: against a node, and against scripted servers
//! whose connections break.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

use crate::support::kv::{kv, kv_command, kv_output, kv_with_stdin};
use crate::support::one_node::OneNode;

const SIZE: usize = 1_000_000;
/// More than sockets can buffer.
const HUGE_SIZE: u64 = 64 << 20;
const CREATED: &[u8] = br#"{"revision":7,"version":1,"created":true}"#;

type Peer = BufReader<TcpStream>;

fn value() -> Vec<u8> {
    (0..SIZE as u32 / 4).flat_map(u32::to_le_bytes).collect()
}

/// Starts a server that calls `react` with the head of each request for a key, and then closes the
/// connection. Returns its address.
fn server(mut react: impl FnMut(&str, &mut Peer) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut peer, mut head) = (BufReader::new(stream.unwrap()), String::new());
            while peer.read_line(&mut head).is_ok_and(|length| 2 < length) {}
            match head.contains(" /kv/") {
                true => react(&head, &mut peer),
                false => answer(&mut peer, "404 X", 0, b""),
            }
        }
    });
    address
}

fn answer(peer: &mut Peer, status: &str, length: usize, body: &[u8]) {
    let head =
        format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
    let _ = peer.get_mut().write_all(&[head.as_bytes(), body].concat());
}

/// Promises the value from `start` on, but sends it only up to `end`.
fn send_value(peer: &mut Peer, revision: u64, start: usize, end: usize) {
    let status = match start {
        0 => "200 X".to_owned(),
        _ => format!("206 X\r\ncontent-range: bytes {start}-{}/{SIZE}", SIZE - 1),
    };
    let head =
        format!("{status}\r\netag: \"{revision}\"\r\nkv-create-revision: 1\r\nkv-version: 1");
    answer(peer, &head, SIZE - start, &value()[start..end]);
}

fn receive(peer: &mut Peer, length: u64) -> Vec<u8> {
    let _ = peer.get_mut().write_all(b"HTTP/1.1 100 Continue\r\n\r\n");
    let mut body = Vec::new();
    let _ = peer.take(length).read_to_end(&mut body);
    body
}

fn header<'a>(head: &'a str, start: &str) -> Option<&'a str> {
    head.lines().find_map(|line| line.strip_prefix(start))
}

fn huge_file() -> File {
    let file = tempfile::tempfile().unwrap();
    file.set_len(HUGE_SIZE).unwrap();
    file
}

#[test]
fn a_large_value_is_returned_unchanged() {
    let node = OneNode::start("--max-value-size 2MiB");
    let (port, file) = (&node.port().to_string(), tempfile::NamedTempFile::new().unwrap());
    let path = file.path().to_str().unwrap();
    fs::write(path, value()).unwrap();
    let put = kv(&["-p", port, "--verbose", "put", "file", "--file", path]);
    assert!(put.stderr.contains("-X PUT --data-binary @VALUE_OF_1000000_BYTES"), "{put:?}");
    assert_eq!(kv(&["-p", port, "put", "file", "--file", path, "--create"]).code, Some(5));
    let put = kv_with_stdin(&["-p", port, "put", "pipe", "-"], &value());
    assert_eq!(put.stderr, "created, revision 3\n");
    let put_rest = |file: File| {
        kv_output(kv_command(&["-p", port, "put", "rest", "-"]).stdin(file).output().unwrap())
    };
    let mut rest = file.reopen().unwrap();
    rest.seek(SeekFrom::Start(5)).unwrap();
    assert_eq!(put_rest(rest).code, Some(0));
    assert_eq!(put_rest(huge_file()).code, Some(1), "it is too large");
    for (key, start) in [("file", 0), ("pipe", 0), ("rest", 5)] {
        assert!(kv(&["-p", port, "get", key]).stdout == value()[start..], "{key}");
    }
    assert_eq!(kv(&["-p", port, "get", "file", "--meta", "--format=json"]).json()["bytes"], SIZE);
}

#[test]
fn an_upload_is_repeated_whole_and_with_the_same_idempotency_key() {
    let (sender, attempts) = mpsc::channel();
    let mut is_first = true;
    let address = server(move |head, peer| {
        let key = header(head, "idempotency-key: ").unwrap().to_owned();
        let length = header(head, "content-length: ").unwrap().parse().unwrap();
        sender.send((key, receive(peer, length))).unwrap();
        if !std::mem::take(&mut is_first) {
            answer(peer, "201 X", CREATED.len(), CREATED);
        }
    });
    let put = kv_with_stdin(&["-s", &address, "put", "k", "-"], &value());
    assert_eq!(put.code, Some(0), "{put:?}");
    let attempts = Vec::from_iter(attempts.try_iter());
    assert!(attempts[0] == attempts[1] && attempts[1].1 == value());
}

#[test]
fn the_outcome_of_an_upload_is_unknown_only_if_all_of_it_was_sent() {
    for (received_bytes, code) in [(1000, 7), (HUGE_SIZE, 6)] {
        let mut is_first = true;
        let address = server(move |_, peer| match std::mem::take(&mut is_first) {
            true => drop(receive(peer, received_bytes)),
            false => answer(peer, "403 X", 0, b""),
        });
        let put = kv_command(&["-s", &address, "put", "k", "-"]).stdin(huge_file()).output();
        assert_eq!(kv_output(put.unwrap()).code, Some(code));
    }
}

#[test]
fn a_file_that_shrinks_is_not_written() {
    let file = huge_file();
    let stdin = file.try_clone().unwrap();
    let address = server(move |_, peer| {
        file.set_len(1000).unwrap();
        receive(peer, HUGE_SIZE);
    });
    let put = kv_command(&["-s", &address, "put", "k", "-"]).stdin(stdin).output();
    let put = kv_output(put.unwrap());
    assert!(put.code == Some(1) && put.stderr.contains("has shrunk"), "{put:?}");
}

#[test]
fn a_download_resumes_as_long_as_it_advances() {
    for serves_ranges in [true, false] {
        let address = server(move |head, peer| {
            let range = header(head, "range: bytes=");
            let start = range.map_or(0, |it| it.trim_end_matches('-').parse().unwrap());
            let end = if start < SIZE / 2 { start + SIZE / 10 } else { SIZE };
            send_value(peer, 7, if serves_ranges { start } else { 0 }, end);
        });
        let get = kv(&["-s", &address, "get", "k"]);
        assert!(get.code == Some(0) && get.stdout == value(), "{}", get.stderr);
    }
}

#[test]
fn a_download_that_cannot_be_completed_fails() {
    let check = |resume: fn(&mut Peer), code, message: &str| {
        let address = server(move |head, peer| match header(head, "if-range: ") {
            Some("\"7\"") => resume(peer),
            _ => send_value(peer, 7, 0, 1000),
        });
        let get = kv(&["-s", &address, "get", "k"]);
        assert!(get.code == Some(code) && get.stderr.contains(message), "{}", get.stderr);
        assert!(get.stderr.contains("incomplete") && value()[..1000].starts_with(&get.stdout));
    };
    check(|peer| send_value(peer, 7, 0, 1000), 6, "cut short");
    check(|peer| send_value(peer, 8, 0, SIZE), 1, "the key has changed");
    check(|peer| send_value(peer, 7, 2000, SIZE), 6, "another part");
    const DAMAGED: &[u8] = br#"{"type":"urn:kv:value-damaged","title":"no good copy"}"#;
    check(|peer| answer(peer, "500 X", DAMAGED.len(), DAMAGED), 1, "no good copy");
}
