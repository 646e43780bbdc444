//! The id that all clusters of one store share, and how a request says which store it is meant for.

use std::fmt;
use std::num::NonZeroU64;

/// A random number, written as 16 hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreId(pub NonZeroU64);

impl StoreId {
    /// The id of a new store.
    pub fn new(random_bits: u64) -> StoreId {
        StoreId(NonZeroU64::new(random_bits).unwrap_or(NonZeroU64::MIN))
    }

    /// Reads what `Display` writes.
    pub fn parse(text: &str) -> Option<StoreId> {
        NonZeroU64::new(u64::from_str_radix(text, 16).ok()?).map(StoreId)
    }
}

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// What a client or a cluster says about the map from which it has the address.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sender<'a> {
    /// `None` if the receiver is not in that map.
    pub map_name: Option<&'a str>,
    /// `None` from a store that has no id yet.
    pub store_id: Option<StoreId>,
}

impl<'a> Sender<'a> {
    /// Reads `NAME`, `NAME@ID` or `@ID`.
    pub fn parse(text: &'a str) -> Sender<'a> {
        let (name, id) = text.split_once('@').unwrap_or((text, ""));
        Sender { map_name: Some(name).filter(|it| !it.is_empty()), store_id: StoreId::parse(id) }
    }

    /// What [`Sender::parse`] reads.
    pub fn text(self) -> String {
        let id = self.store_id.map(|id| format!("@{id}"));
        format!("{}{}", self.map_name.unwrap_or(""), id.unwrap_or_default())
    }
}
