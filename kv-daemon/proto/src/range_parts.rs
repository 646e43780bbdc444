//! Encodes a [`RangeResponse`] in parts, so that it can be sent before all its values are read.

use bytes::BufMut;
use prost::{Message, length_delimiter_len};

use crate::encoding::Encoding;
use crate::{KeyValue, RangeResponse};

/// The bytes of the response are: [`start`](Self::start), one or more [`pairs`](Self::pairs) that are
/// not empty, and [`end`](Self::end).
pub struct RangeEncoder {
    encoding: Encoding,
    /// The response without its pairs.
    outline: RangeResponse,
    has_pairs: bool,
}

/// What a pair adds to the protobuf of a response. `pair` has no value yet.
pub fn pair_length(pair: &KeyValue, value_length: usize) -> usize {
    let field_length = |length| 1 + length_delimiter_len(length) + length;
    field_length(
        pair.encoded_len() + if value_length == 0 { 0 } else { field_length(value_length) },
    )
}

impl RangeEncoder {
    /// `outline` has a header and a count, and no pairs.
    pub fn new(encoding: Encoding, outline: RangeResponse) -> RangeEncoder {
        RangeEncoder { encoding, outline, has_pairs: false }
    }

    /// Takes the sum of all [`pair_length`]s. `None` beyond the 2 GiB that protobuf allows.
    pub fn start(&self, pairs_length: usize) -> Option<Vec<u8>> {
        let length = i32::try_from(self.outline.encoded_len() + pairs_length).ok()?;
        let head = RangeResponse { header: self.outline.header, ..Default::default() };
        let mut out = self.encoding.encode(&head);
        if self.encoding == Encoding::Grpc {
            (&mut out[1..]).put_i32(length);
        } else {
            out.pop();
            out.put_slice(br#","kvs":["#);
        }
        Some(out)
    }

    /// Encodes the next pairs.
    pub fn pairs(&mut self, kvs: Vec<KeyValue>) -> Vec<u8> {
        if self.encoding == Encoding::Grpc {
            return RangeResponse { kvs, ..Default::default() }.encode_to_vec();
        }
        let mut out = Vec::with_capacity(kvs.iter().map(|it| 200 + it.encoded_len() * 4 / 3).sum());
        for pair in kvs {
            if std::mem::replace(&mut self.has_pairs, true) {
                out.push(b',');
            }
            serde_json::to_writer(&mut out, &pair).expect("a pair has only bytes and numbers");
        }
        out
    }

    /// Encodes the fields that follow the pairs.
    pub fn end(self) -> Vec<u8> {
        let tail = RangeResponse { header: None, ..self.outline };
        match self.encoding {
            Encoding::Grpc => tail.encode_to_vec(),
            json => [b"],", &json.encode(&tail)[1..]].concat(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_equal_the_whole() {
        let pair = KeyValue { key: "a".into(), version: 300, lease: -1, ..Default::default() };
        let lengths = [0, 1, 108, 109, 127, 128, 20_000];
        let kvs = lengths.map(|it| KeyValue { value: vec![7; it].into(), ..pair.clone() });
        let header = Some(Default::default());
        let outline = RangeResponse { header, count: 9, more: true, kvs: Vec::new() };
        for encoding in [Encoding::Grpc, Encoding::Json] {
            let mut encoder = RangeEncoder::new(encoding, outline.clone());
            assert_eq!(encoder.start(2 << 30), None);
            let mut out =
                encoder.start(lengths.iter().map(|it| pair_length(&pair, *it)).sum()).unwrap();
            kvs.chunks(3).for_each(|it| out.extend(encoder.pairs(it.to_vec())));
            out.extend(encoder.end());
            assert!(
                out == encoding.encode(&RangeResponse { kvs: kvs.to_vec(), ..outline.clone() })
            );
        }
    }
}
