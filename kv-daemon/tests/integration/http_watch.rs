//! Watches, long polls and reads of older revisions. The event id `3.2` means change number 2
//! (counted from 0) of revision 3.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::http::{Request, send_once};
use crate::support::one_node::OneNode;
use crate::support::{TIMEOUT, wait_until};

/// An open `GET /watch`.
struct WatchStream {
    socket: TcpStream,
    received: String,
}

impl WatchStream {
    fn open(port: u16, query: &str, headers: &str) -> WatchStream {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        write!(socket, "GET /watch?{query} HTTP/1.1\r\nhost: x\r\n{headers}\r\n").unwrap();
        let mut stream = WatchStream { socket, received: String::new() };
        stream.read_until("\r\n\r\n");
        stream
    }

    /// Reads until the text `end` has arrived. Returns everything received so far.
    fn read_until(&mut self, end: &str) -> &str {
        let mut buffer = [0; 4096];
        while !self.received.contains(end) {
            let count = self.socket.read(&mut buffer).expect("more data");
            assert_ne!(count, 0, "the stream ended before {end:?}: {}", self.received);
            self.received += &String::from_utf8_lossy(&buffer[..count]);
        }
        &self.received
    }
}

#[test]
fn events_have_ids_from_which_a_client_can_continue() {
    let node = OneNode::start("");
    node.put("/kv/other", b"x");
    let mut stream = WatchStream::open(node.port(), "prefix=a/&prev", "");
    assert!(stream.received.starts_with("HTTP/1.1 200"), "{}", stream.received);
    let batch = json!({"success": [
        {"put": {"key": "a/1", "value": "1"}}, {"put": {"key": "b", "value": "2"}},
        {"put": {"key": "a/3", "value": "3"}},
    ]});
    node.request("POST", "/txn", &[], batch.to_string().as_bytes());
    node.request("DELETE", "/kv/a/1", &[], b"");
    let text = stream.read_until("id:4.0").replace('\r', "");
    let text = &text[text.find("event:put").unwrap()..];
    assert!(text.contains("\"key\":\"a/1\",\"value\":\"1\",\"revision\":3"), "{text}");
    assert!(
        text.contains("id:3.0") && text.contains("id:3.2") && !text.contains("id:3.1"),
        "{text}"
    );
    let delete_event = stream.read_until("\"version\":1}}").rsplit("event:").next().unwrap();
    assert!(
        delete_event.contains("{\"key\":\"a/1\",\"revision\":4,\"previous\":{\"value\":\"1\""),
        "{delete_event}"
    );

    // Resume in the middle of the transaction, then after it, then from a given revision.
    let mut resumed_stream = WatchStream::open(node.port(), "", "last-event-id: 3.0\r\n");
    assert!(resumed_stream.read_until("id:4.0").contains("id:3.1"));
    let mut resumed_stream = WatchStream::open(node.port(), "", "last-event-id: 3\r\n");
    assert!(!resumed_stream.read_until("id:4.0").contains("id:3."));
    let mut key_stream = WatchStream::open(node.port(), "key=b&from=2", "");
    node.put("/kv/b", b"last");
    let text = key_stream.read_until("id:5.0");
    assert!(text.contains("id:3.1") && !text.contains("id:3.0"), "{text}");

    for (query, headers, status) in [
        ("key=a&prefix=b", "", 400),
        ("key=", "", 400),
        ("frm=1", "", 400),
        ("", "last-event-id: x\r\n", 400),
        ("from=x", "", 400),
    ] {
        let refused = WatchStream::open(node.port(), query, headers);
        assert!(refused.received.starts_with(&format!("HTTP/1.1 {status}")), "{query} {headers}");
    }
}

#[test]
fn a_read_can_wait_for_a_change() {
    let node = OneNode::start("");
    node.put("/kv/a", b"1");
    let port = node.port();
    let response = thread::scope(|scope| {
        let request = Request::get("/kv/a?wait=1m&index=2");
        let long_poll = scope.spawn(move || send_once(port, &request).unwrap());
        wait_until("the read waits", || node.get("/metrics").text().contains("kv_watchers 1"));
        node.put("/kv/b", b"other");
        node.put("/kv/a", b"2");
        long_poll.join().unwrap()
    });
    assert_eq!((response.text(), response.header("etag")), ("2", "\"4\""));
    assert_eq!(node.get("/kv/a?wait=1m&index=2").text(), "2", "the key has already changed");
    assert_eq!(node.get("/kv/a?wait=10ms&index=9").text(), "2");
    assert_eq!(node.get("/kv/a?wait=10ms").status, 400);
}

#[test]
fn older_states_can_be_read_until_the_history_is_compacted() {
    let node = OneNode::start("--quota 1MiB");
    (1..=3).for_each(|n| drop(node.put("/kv/a", n.to_string().as_bytes())));
    assert_eq!(node.get("/kv/a?rev=3").text(), "2");
    assert_eq!(node.get("/kv?rev=2").json()["items"][0]["value"], "1");
    assert_eq!(node.get("/kv/a?rev=5").problem_kind(), "future-revision");
    // The history is limited to an eighth of the quota, so these writes cause a compaction.
    let mut connection = node.connect();
    let value = [b'v'; 1000];
    for _ in 0..200 {
        let put = Request::put("/kv/b", &value);
        assert_eq!(connection.call(&put).unwrap().status / 100, 2);
    }
    wait_until("the leader compacts the history", || node.get("/kv/a?rev=3").status == 410);
    let refused = WatchStream::open(node.port(), "from=3", "");
    assert!(refused.received.starts_with("HTTP/1.1 410"), "{}", refused.received);
    assert_eq!(node.get("/kv/a").text(), "3");
}

/// A long poll (a read with `?wait=`) waits even if the key's last change has been compacted out of
/// the history. If the poll returned at once, the client would poll that key in a busy loop.
#[test]
fn a_long_poll_waits_although_the_last_change_of_the_key_is_compacted() {
    let node = OneNode::start("--quota 1MiB");
    node.put("/kv/old", b"1");
    wait_until("the key's last change is compacted", || {
        node.put("/kv/other", &[b'x'; 60_000]);
        node.get("/kv/old?rev=2").status == 410
    });
    let start = Instant::now();
    assert_eq!(node.get("/kv/old?wait=300ms&index=2").text(), "1");
    assert!(Duration::from_millis(300) <= start.elapsed());
    assert_eq!(node.get("/kv/old?wait=1m&index=1").text(), "1", "changed after index 1");
}
