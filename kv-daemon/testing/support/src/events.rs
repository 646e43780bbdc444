//! Reads `GET /events`.

use serde_json::Value;

use super::http::Connection;
use super::wait_for;

/// The response stream of a `GET /events` request.
pub struct EventStream(Connection);

impl EventStream {
    /// Returns `None` if the node has too many streams.
    pub fn open(port: u16, authorization: &str) -> Option<EventStream> {
        let mut connection = Connection::to_port(port);
        let request =
            format!("GET /events HTTP/1.1\r\nhost: x\r\nauthorization: {authorization}\r\n\r\n");
        connection.send(request.as_bytes()).unwrap();
        let (status_line, _) = connection.read_head().unwrap();
        assert!(status_line.contains(" 200 ") || status_line.contains(" 429 "), "{status_line}");
        status_line.contains(" 200 ").then_some(EventStream(connection))
    }

    /// The name and the data of the next event; `None` at the end of the stream.
    pub fn next_event(&mut self) -> Option<(String, Value)> {
        let chunk = String::from_utf8(self.0.read_chunk().unwrap()).unwrap();
        let (name, data) = chunk.strip_prefix("event:")?.split_once("\ndata:").unwrap();
        Some((name.to_owned(), serde_json::from_str(data).unwrap()))
    }

    /// Skips events until one with this name meets the condition.
    pub fn wait_for_event(
        &mut self,
        wanted_name: &str,
        condition: impl Fn(&Value) -> bool,
    ) -> Value {
        wait_for(&format!("an event {wanted_name} meets the condition"), || {
            let (name, data) = self.next_event().expect("the stream continues");
            (name == wanted_name && condition(&data)).then_some(data)
        })
    }

    /// Each Raft log entry in the next `entries` event, as its kind and its key.
    pub fn next_entries(&mut self) -> Vec<String> {
        let entries = self.wait_for_event("entries", |_| true);
        let kind_and_key = |entry: &Value| {
            assert!(entry["kind"] != "hidden" || entry["bytes"].is_null(), "{entry}");
            let parts = ["kind", "key", "key_b64"].map(|name| entry[name].as_str());
            parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
        };
        entries.as_array().unwrap().iter().map(kind_and_key).collect()
    }
}
