//! Serializes 64-bit ids as strings of 16 hex digits, for `#[serde(with = "hex_id")]`. JSON numbers
//! would not work, because many parsers keep only 53 bits of a number.

use serde::{Deserialize, Deserializer, Serializer, de::Error};

use crate::types::{ClusterId, NodeId};

/// An id made of 64 bits.
pub trait HexId: Copy {
    /// The id as an integer.
    fn bits(self) -> u64;
    /// The id with these bits.
    fn from_bits(bits: u64) -> Self;
}

impl HexId for NodeId {
    fn bits(self) -> u64 {
        self.0
    }
    fn from_bits(bits: u64) -> NodeId {
        NodeId(bits)
    }
}

impl HexId for ClusterId {
    fn bits(self) -> u64 {
        self.0
    }
    fn from_bits(bits: u64) -> ClusterId {
        ClusterId(bits)
    }
}

/// Parses 1 to 16 hex digits. A leading `n` is allowed, because node ids are printed with one.
pub fn parse(text: &str) -> Option<u64> {
    let digits = text.strip_prefix('n').unwrap_or(text);
    // `from_str_radix` would also accept a leading `+`.
    let has_valid_form = (1..=16).contains(&digits.len()) && !digits.starts_with('+');
    has_valid_form.then(|| u64::from_str_radix(digits, 16).ok()).flatten()
}

/// Writes the id.
pub fn serialize<T: HexId, S: Serializer>(id: &T, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&format!("{:016x}", id.bits()))
}

/// Reads the id.
pub fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: HexId,
    D: Deserializer<'de>,
{
    let text = String::deserialize(deserializer)?;
    let bits = parse(&text).ok_or_else(|| D::Error::custom("an id is 1 to 16 hex digits"))?;
    Ok(T::from_bits(bits))
}

/// Serializes an `Option<ClusterId>` as hex digits, for `#[serde(with = "hex_id::option")]`.
pub mod option {
    use super::{ClusterId, Deserialize, Deserializer, Error, Serializer};

    /// Writes the id, or `None`.
    pub fn serialize<S: Serializer>(
        id: &Option<ClusterId>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match id {
            Some(id) => super::serialize(id, serializer),
            None => serializer.serialize_none(),
        }
    }

    /// Reads the id, if there is one.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<ClusterId>, D::Error> {
        let Some(text) = Option::<String>::deserialize(deserializer)? else { return Ok(None) };
        let bits =
            super::parse(&text).ok_or_else(|| D::Error::custom("an id is 1 to 16 hex digits"))?;
        Ok(Some(ClusterId(bits)))
    }
}
