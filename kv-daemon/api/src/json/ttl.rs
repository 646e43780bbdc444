//! Items, pages and events with the field `ttl_ms`, which a request asks for with the parameter `ttl`.

use serde::{Deserialize, Serialize, Serializer};

use super::PageJson;

/// An item or an event.
#[derive(Debug, Serialize)]
pub struct WithTtl<T> {
    #[serde(flatten)]
    pub fields: T,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
}

/// `ttls` is empty, or has the time to live of each item.
#[derive(Debug)]
pub struct PageWithTtls<'a> {
    pub page: PageJson<'a>,
    pub ttls: &'a [Option<u64>],
    pub position: &'a str,
}

impl Serialize for PageWithTtls<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.page.serialize_with(self.ttls, Some(self.position), serializer)
    }
}

/// Reads that field of an event.
pub fn parse_ttl(json: &str) -> Option<u64> {
    #[derive(Deserialize)]
    struct TtlField {
        ttl_ms: Option<u64>,
    }
    serde_json::from_str::<TtlField>(json).ok()?.ttl_ms
}
