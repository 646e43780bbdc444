//! Keeps large values out of memory while a client reads a response. Each of them is replaced by a
//! short *placeholder* before the response is encoded. While the response is sent, the value is read
//! from its files and encoded in the placeholder's place, one piece at a time.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kv_api::failure::{Failure, Reason};
use kv_api::keys::Record;
use kv_service::reference::{Records, Reference, first_chunk_in};
use kv_service::store::pins::PinGuard;
use raft_core::node::random_bits;

use super::shared::cancelled;
use crate::connection::body::SMALL_BODY_BYTES;
use crate::node::requests::value_reader::ValueReader;
use crate::node::{KvNode, RunningRaft};

/// No piece of a value is longer than this when it is encoded. Values up to this size are loaded.
pub const PIECE_BYTES: usize = SMALL_BODY_BYTES as usize;

/// A placeholder is the response's prefix and the value's number, in hexadecimal digits.
const NUMBER_DIGITS: usize = 8;

/// How a response has its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    Raw,
    Base64,
    /// As the content of a JSON string. A value that is not UTF-8 is in base64.
    Text,
}

/// The values that were taken out of one response.
#[derive(Default)]
pub struct LargeValues {
    /// Random, so that no key or value contains it.
    prefix: String,
    values: Vec<LargeValue>,
}

/// The rest of a response.
#[derive(Default)]
pub struct Pieces(VecDeque<Part>);

enum Part {
    Encoded(Bytes),
    Value(Box<LargeValue>),
}

struct LargeValue {
    reader: ValueReader,
    /// `None` once the response was cancelled, because it kept too much old data.
    reference: Arc<Mutex<Option<Bytes>>>,
    _pin: PinGuard,
    form: Form,
    unsent: Range<usize>,
    encoded_length: usize,
}

/// Whether the record's value is sent in pieces.
pub fn is_large(record: &Record) -> bool {
    record.is_reference() && PIECE_BYTES < record.value_length()
}

impl LargeValues {
    /// Replaces the large values of a result by placeholders, and loads the others. Reads each large
    /// value once, so that damage is found while the response can still report it.
    pub async fn take<T: Records + Send + 'static>(
        node: &KvNode,
        mut result: T,
        form: Form,
    ) -> Result<(T, LargeValues), Failure> {
        let (raft, mut taken) = (node.raft().ok_or(Reason::Restoring)?, LargeValues::default());
        result.for_each_record(&mut |record| {
            taken.values.extend(is_large(record).then(|| LargeValue::new(raft, record, form)));
        });
        if !taken.is_empty() {
            for (number, value) in taken.values.iter_mut().enumerate() {
                match Box::pin(value.measure()).await {
                    Err(Failure { reason: Reason::DamagedValue { .. }, .. }) => {
                        return Err(Failure::damaged(key_of_large(result, number)));
                    }
                    measured => measured?,
                }
            }
            // Decoded from base64, this begins with the byte 255, and so is not UTF-8.
            taken.prefix = format!("/w{:016x}{:06x}", random_bits(), random_bits() >> 40);
            let mut placeholders = (0..).zip(&taken.values).map(|it| taken.placeholder(it));
            result.for_each_record(&mut |record| {
                if is_large(record) {
                    record.take_reference();
                    record.value = placeholders.next().unwrap_or_default();
                }
            });
        }
        Ok((raft.reader.load(result).await?, taken))
    }

    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// The placeholders in an encoded response, each with the length of what replaces it.
    pub fn lengths_in<'a>(&self, encoded: &'a [u8]) -> Vec<(&'a [u8], usize)> {
        let places = self.find(encoded).into_iter();
        places.map(|(at, number)| (&encoded[at], self.values[number].encoded_length)).collect()
    }

    /// The response with its values.
    pub fn insert_into(self, encoded: Bytes) -> Pieces {
        let (places, mut parts, mut start) = (self.find(&encoded), VecDeque::new(), 0);
        let mut values = Vec::from_iter(self.values.into_iter().map(|it| Some(Box::new(it))));
        for (at, number) in places {
            parts.push_back(Part::Encoded(encoded.slice(start..at.start)));
            parts.extend(values[number].take().map(Part::Value));
            start = at.end;
        }
        parts.extend((start < encoded.len()).then(|| Part::Encoded(encoded.slice(start..))));
        Pieces(parts)
    }

    /// The bytes that are encoded as the placeholder.
    fn placeholder(&self, (number, value): (u32, &LargeValue)) -> Bytes {
        let text = format!("{}{number:0NUMBER_DIGITS$x}", self.prefix);
        match value.form {
            Form::Base64 => STANDARD.decode(text).expect("a placeholder is valid base64").into(),
            Form::Raw | Form::Text => text.into(),
        }
    }

    /// Where the placeholders are, and the numbers of their values.
    fn find(&self, encoded: &[u8]) -> Vec<(Range<usize>, usize)> {
        let length = self.prefix.len() + NUMBER_DIGITS;
        let windows = encoded.windows(length).enumerate().filter(|(_, it)| it[0] == b'/');
        let places = windows.filter_map(|(start, window)| {
            let digits = str::from_utf8(window.strip_prefix(self.prefix.as_bytes())?).ok()?;
            let number = usize::from_str_radix(digits, 16).ok()?;
            (number < self.values.len()).then_some((start..start + length, number))
        });
        places.take(self.values.len()).collect()
    }
}

impl Pieces {
    /// The length of the whole response.
    pub fn length(&self) -> usize {
        let length_of = |part: &Part| match part {
            Part::Encoded(bytes) => bytes.len(),
            Part::Value(value) => value.encoded_length,
        };
        self.0.iter().map(length_of).sum()
    }

    /// `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        match self.0.pop_front() {
            None => Ok(None),
            Some(Part::Encoded(bytes)) => Ok(Some(bytes)),
            Some(Part::Value(mut value)) => {
                let piece = Box::pin(value.next_piece()).await?;
                if !value.unsent.is_empty() {
                    self.0.push_front(Part::Value(value));
                }
                Ok(Some(piece.into()))
            }
        }
    }
}

impl LargeValue {
    fn new(raft: &RunningRaft, record: &Record, form: Form) -> LargeValue {
        let reference = Arc::new(Mutex::new(Some(record.value.clone())));
        let held = Arc::clone(&reference);
        let cancel = move || *held.lock().unwrap_or_else(PoisonError::into_inner) = None;
        LargeValue {
            reader: raft.reader.clone(),
            reference,
            _pin: raft.pins().value(&record.value, cancel),
            form,
            unsent: 0..record.value_length(),
            encoded_length: 0,
        }
    }

    /// Finds the form and the length of the encoded value.
    async fn measure(&mut self) -> Result<(), Failure> {
        let (length, mut text_length) = (self.unsent.end, 0);
        while self.form == Form::Text && !self.unsent.is_empty() {
            let bytes = self.read(PIECE_BYTES).await?;
            let text = leading_text(&bytes);
            if text.is_empty() {
                self.form = Form::Base64;
            }
            text_length += escaped(text).len();
            self.unsent.start += text.len();
            // A value in the cache never waits, and would keep the thread until its end.
            tokio::task::yield_now().await;
        }
        while let Some((id, part)) = first_chunk_in(&self.reference()?, &self.unsent) {
            self.reader.chunk(id).await?;
            self.unsent.start += part.len();
        }
        self.unsent.start = 0;
        self.encoded_length = match self.form {
            Form::Raw => length,
            Form::Base64 => length.div_ceil(3) * 4,
            Form::Text => text_length,
        };
        Ok(())
    }

    async fn next_piece(&mut self) -> Result<Vec<u8>, Failure> {
        let bytes = self
            .read(if self.form == Form::Raw { PIECE_BYTES } else { PIECE_BYTES / 4 * 3 })
            .await?;
        let (count, piece) = match self.form {
            Form::Raw => (bytes.len(), bytes),
            Form::Base64 => (bytes.len(), STANDARD.encode(bytes).into()),
            Form::Text => {
                let encode =
                    |bytes: &[u8]| (leading_text(bytes).len(), escaped(leading_text(bytes)));
                // In JSON, a byte takes up to six.
                Some(encode(&bytes))
                    .filter(|(_, piece)| piece.len() <= PIECE_BYTES)
                    .unwrap_or_else(|| encode(&bytes[..PIECE_BYTES / 6]))
            }
        };
        self.unsent.start += count;
        Ok(piece)
    }

    fn reference(&self) -> Result<Bytes, Failure> {
        let reference = self.reference.lock().unwrap_or_else(PoisonError::into_inner).clone();
        reference.ok_or_else(|| {
            drop(cancelled("a response"));
            Reason::Busy.into()
        })
    }

    /// A copy of the first unsent bytes. A slice would keep its whole chunk in memory.
    async fn read(&self, bytes_max: usize) -> Result<Vec<u8>, Failure> {
        tokio::task::yield_now().await;
        let range = self.unsent.start..self.unsent.end.min(self.unsent.start + bytes_max);
        self.reader.part(&self.reference()?, range).await
    }
}

/// The key of the large value with this number, if the result has keys.
fn key_of_large(mut result: impl Records, number: usize) -> Option<Bytes> {
    let mut numbers = 0..;
    result.for_each_record(&mut |record| {
        if !is_large(record) || numbers.next() != Some(number) {
            record.take_reference();
        }
    });
    result.first_unloaded_key()
}

/// The bytes before the first that is not UTF-8, or whose character is cut off.
fn leading_text(bytes: &[u8]) -> &str {
    str::from_utf8(bytes)
        .or_else(|error| str::from_utf8(&bytes[..error.valid_up_to()]))
        .unwrap_or_default()
}

/// A JSON string without its quotes.
fn escaped(text: &str) -> Vec<u8> {
    let json = serde_json::to_vec(text).expect("a string can always be serialized");
    json[1..json.len() - 1].to_vec()
}
