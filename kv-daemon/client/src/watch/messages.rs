//! Splits the HTTP response body of a watch into server-sent events (SSE). This module does not
//! interpret the events.

use bytes::{Buf, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Incoming;

use super::cluster::{EndReason, SILENCE_MAX};
use super::delegate::EventMemory;
use crate::error::{Error, Problem};

/// The size limit for one event: the largest value and the one before it, in JSON, where a byte
/// takes up to six. Unit tests cannot allocate that much.
const EVENT_BYTES_MAX: usize =
    (crate::VALUE_BYTES_MAX as usize).saturating_mul(if cfg!(test) { 1 } else { 13 });

const KEPT_BYTES_MAX: usize = 64 << 10;

/// A server-sent event.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Message {
    pub id: String,
    pub kind: String,
    pub data: String,
}

/// Splits a body into server-sent events.
#[derive(Default)]
pub(super) struct MessageReader {
    buffer: BytesMut,
    /// How many bytes at the start of `buffer` are known to contain no newline.
    searched_bytes: usize,
    partial_message: Message,
}

impl MessageReader {
    /// Reads the next event; `None` at the end of the body.
    pub async fn next(
        &mut self,
        body: &mut Incoming,
        memory: &mut EventMemory,
    ) -> Result<Option<Message>, EndReason> {
        loop {
            if let Some(message) = self.take_message() {
                return Ok(Some(message));
            }
            let frame = tokio::time::timeout(SILENCE_MAX, body.frame()).await;
            match frame.map_err(|_| EndReason::silent())? {
                None => return Ok(None),
                Some(Err(error)) => return Err(EndReason::Retry(error.to_string())),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.push(&data)?;
                        if !memory.cover(self.buffer.len()).await {
                            return Err(EndReason::Retry("no memory for an event".to_owned()));
                        }
                    }
                }
            }
        }
    }

    fn push(&mut self, data: &Bytes) -> Result<(), EndReason> {
        if EVENT_BYTES_MAX < self.buffer.len() + data.len() {
            // Every server would send the same event again, so a retry cannot help.
            return Err(EndReason::Fatal(Error::TooLarge(Problem {
                title: "an event is too large".to_owned(),
                detail: "Read the keys again, and begin a new watch after that read.".to_owned(),
                ..Problem::default()
            })));
        }
        self.buffer.extend_from_slice(data);
        Ok(())
    }

    /// The next event, if it is complete.
    fn take_message(&mut self) -> Option<Message> {
        while let Some(end) =
            self.buffer[self.searched_bytes..].iter().position(|byte| *byte == b'\n')
        {
            let line = self.buffer.split_to(self.searched_bytes + end);
            self.buffer.advance(1);
            // The rest would keep the memory of a long line alive.
            if KEPT_BYTES_MAX < line.len() {
                self.buffer = BytesMut::from(&self.buffer[..]);
            }
            self.searched_bytes = 0;
            let line = String::from_utf8_lossy(&line);
            let line = line.trim_end_matches('\r');
            if line.is_empty() {
                let message = std::mem::take(&mut self.partial_message);
                // An empty line ends an event, but it also follows a comment such as `: hello`.
                // After a comment the message is empty, and there is no event to return.
                if message != Message::default() {
                    return Some(message);
                }
                continue;
            }
            let (name, value) = line.split_once(':').unwrap_or((line, ""));
            let value = value.strip_prefix(' ').unwrap_or(value);
            match name {
                "id" => value.clone_into(&mut self.partial_message.id),
                "event" => value.clone_into(&mut self.partial_message.kind),
                "data" if self.partial_message.data.is_empty() => {
                    value.clone_into(&mut self.partial_message.data)
                }
                "data" => {
                    self.partial_message.data.push('\n');
                    self.partial_message.data.push_str(value);
                }
                _ => {}
            }
        }
        self.searched_bytes = self.buffer.len();
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_parsed_for_every_chunk_size() {
        let text = ": hello\n\nid: 7.0\nevent: put\ndata: {\"a\":1}\n\n\
                    event:x\r\ndata:1\r\ndata: 2\r\n\r\n";
        let message = |id: &str, kind: &str, data: &str| Message {
            id: id.to_owned(),
            kind: kind.to_owned(),
            data: data.to_owned(),
        };
        let expected = [message("7.0", "put", "{\"a\":1}"), message("", "x", "1\n2")];
        for chunk_bytes in 1..text.len() {
            let mut reader = MessageReader::default();
            let mut received = Vec::new();
            for part in text.as_bytes().chunks(chunk_bytes) {
                reader.push(&Bytes::copy_from_slice(part)).unwrap();
                received.extend(std::iter::from_fn(|| reader.take_message()));
            }
            assert_eq!(received, expected, "parts of {chunk_bytes} bytes");
        }
    }

    /// Regression: a watch used to reconnect forever, and received the same oversized event each
    /// time.
    #[test]
    fn an_event_that_is_too_large_ends_the_watch() {
        // These zeros are never read, so they take no real memory.
        let data = Bytes::from(vec![0; EVENT_BYTES_MAX + 1]);
        let result = MessageReader::default().push(&data);
        assert!(matches!(result, Err(EndReason::Fatal(Error::TooLarge(_)))), "{result:?}");
    }
}
