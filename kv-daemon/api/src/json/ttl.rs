//! Items, pages and events with the field `ttl_ms`, which a request asks for with the parameter `ttl`.

use carp::ClusterName;
use serde::{Deserialize, Serialize, Serializer};

use super::PageJson;
use crate::failure::Reason;

/// Every refusal of the parameter names it so. Nothing else tells it from other invalid requests.
const QUOTED_PARAM: &str = "`ttl`";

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

/// Refuses the parameter because another cluster does not know it. `None` if it is unknown which.
pub fn ttl_refusal(cluster: Option<&ClusterName>) -> Reason {
    let advice = match cluster {
        Some(cluster) => format!("cluster {cluster}: upgrade it"),
        None => "all clusters: upgrade them".to_owned(),
    };
    Reason::invalid(format!("{QUOTED_PARAM} needs release 0.8.0 in {advice}"))
}

/// Whether the `detail` of an invalid request is a [`ttl_refusal`], or the answer of release 0.7.0 to
/// the parameter, which it does not know.
pub fn is_ttl_refusal(detail: &str) -> bool {
    detail.contains(QUOTED_PARAM)
}
