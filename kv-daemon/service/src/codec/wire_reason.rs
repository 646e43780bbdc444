//! The reasons that the last release has no variant for, and how they are sent.

use kv_api::failure::{DAMAGED_VALUE, Reason, SEVERAL_CLUSTERS};

/// The denial follows as JSON.
const DENIED: &str = "rights: ";
const RANGE_NEEDS_TAG: &str =
    "a range in a transaction needs a {tag} in its prefix if there are several clusters";

pub(super) fn encode(reason: Reason) -> Reason {
    match reason {
        Reason::Denied(denial) => {
            let json = serde_json::to_string(&denial).expect("texts can be encoded");
            Reason::invalid(format!("{DENIED}{json}"))
        }
        Reason::DamagedValue { .. } => Reason::invalid(DAMAGED_VALUE),
        Reason::RangeNeedsTag => Reason::invalid(RANGE_NEEDS_TAG),
        Reason::PartOfStore { advice } => Reason::invalid(format!("{SEVERAL_CLUSTERS}, {advice}")),
        Reason::Unready(unready) => encode(unready.nearest_reason()),
        reason => reason,
    }
}

pub(super) fn decode(reason: Reason) -> Reason {
    let Reason::Invalid { why } = &reason else { return reason };
    match why.as_str() {
        DAMAGED_VALUE => Reason::DamagedValue { key: None },
        RANGE_NEEDS_TAG => Reason::RangeNeedsTag,
        why if let Some(Ok(denial)) = why.strip_prefix(DENIED).map(serde_json::from_str) => {
            Reason::Denied(denial)
        }
        why => Reason::decode_part_of_store(why).unwrap_or(reason),
    }
}
