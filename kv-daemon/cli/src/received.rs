//! An answer of a server that `kv` both reads and prints.

use std::ops::Deref;

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

/// Reads as a `T`, and is printed as it came, with the fields that only a newer server knows.
#[derive(Debug, Default)]
pub struct Received<T> {
    parsed: T,
    pub json: Value,
}

impl<T> Deref for Received<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.parsed
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Received<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::Object(Map::deserialize(deserializer)?);
        Ok(Received { parsed: T::deserialize(&json).map_err(D::Error::custom)?, json })
    }
}

impl<T> Serialize for Received<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use kv_api::json::status::Leader;

    use super::*;

    #[test]
    fn no_field_is_lost_or_added() {
        let json = r#"{"id":"a","zone":7}"#;
        let leader: Received<Leader> = serde_json::from_str(json).unwrap();
        assert_eq!((&*leader.id, &*serde_json::to_string(&leader).unwrap()), ("a", json));
    }
}
