//! Encodes a map as serde encodes a `BTreeMap`. In bincode, a map to `()` has the bytes of a `BTreeSet`.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::OrderedMap;

struct MapVisitor<K, V, const WIDTH: usize>(PhantomData<(K, V)>);

impl<K, V, const WIDTH: usize> Serialize for OrderedMap<K, V, WIDTH>
where
    K: Ord + Clone + Serialize,
    V: Clone + Serialize,
{
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.len()))?;
        self.iter().try_for_each(|(key, value)| map.serialize_entry(key, value))?;
        map.end()
    }
}

impl<'de, K, V, const WIDTH: usize> Deserialize<'de> for OrderedMap<K, V, WIDTH>
where
    K: Ord + Clone + Deserialize<'de>,
    V: Clone + Deserialize<'de>,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MapVisitor(PhantomData))
    }
}

impl<'de, K, V, const WIDTH: usize> Visitor<'de> for MapVisitor<K, V, WIDTH>
where
    K: Ord + Clone + Deserialize<'de>,
    V: Clone + Deserialize<'de>,
{
    type Value = OrderedMap<K, V, WIDTH>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let mut map = OrderedMap::default();
        while let Some((key, value)) = entries.next_entry()? {
            map.append(key, value);
        }
        Ok(map)
    }
}
