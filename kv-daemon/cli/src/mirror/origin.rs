//! Which clusters a target has its keys from. No IO.
//!
//! A mirror without a partner records its source in the target, in a key that counts as a mark, so
//! that nothing copies or replaces it. The value is a revision that the source has reached. The mark
//! of a pair names its source too.

use bytes::Bytes;

use super::mark::{VALUE_PREFIX, mark_key, split_key};

const NAME_PREFIX: &str = "from-";
/// Stands for the revision of a source that has gone back. No later write makes up for what that
/// source has lost, so it never reaches this one.
pub const GONE_BACK: u64 = u64::MAX;

/// A cluster that has been mirrored to the target.
#[derive(Debug, PartialEq)]
pub struct Origin {
    pub prefix: Bytes,
    pub source: String,
    /// Whether this is known from the mark of a pair.
    pub is_paired: bool,
}

pub fn record_key(prefix: &[u8], source: &str) -> Bytes {
    mark_key(prefix, &format!("{NAME_PREFIX}{source}"))
}

/// The values sort like their revisions. They have one length, since a store at its quota refuses a
/// value that grows.
pub fn record_value(revision: u64) -> Bytes {
    format!("{VALUE_PREFIX}{revision:020}").into()
}

/// The reverse of [`record_value`].
pub fn revision_in(value: &[u8]) -> Option<u64> {
    str::from_utf8(value).ok()?.strip_prefix(VALUE_PREFIX)?.parse().ok()
}

pub fn has_record_name(key: &[u8]) -> bool {
    split_key(key).is_some_and(|(_, name)| name.starts_with(NAME_PREFIX.as_bytes()))
}

impl Origin {
    pub fn from_key(key: &[u8]) -> Option<Origin> {
        let (prefix, name) = split_key(key)?;
        let name = std::str::from_utf8(name).ok()?;
        let recorded = name.strip_prefix(NAME_PREFIX);
        Some(Origin {
            prefix: Bytes::copy_from_slice(prefix),
            source: recorded.unwrap_or(name).to_owned(),
            is_paired: recorded.is_none(),
        })
    }
}

/// The origins of keys that a mirror of `prefix` can change, unless its source is known to share those keys.
pub fn rivals<'a>(origins: &'a [Origin], source: &str, prefix: &[u8]) -> Vec<&'a Origin> {
    let is_known =
        |keys: &[u8]| origins.iter().any(|it| it.source == source && keys.starts_with(&it.prefix));
    let is_rival = |origin: &&Origin| match &origin.prefix[..] {
        _ if origin.source == source => false,
        longer if longer.starts_with(prefix) => !is_known(longer),
        other => prefix.starts_with(other) && !is_known(prefix),
    };
    origins.iter().filter(is_rival).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rival_has_keys_that_the_source_is_not_known_to_share() {
        for (keys, prefix, expected) in [
            ("", "", ""),
            ("app/.kv-mirror/from-a", "app/", "a"),
            ("app/.kv-mirror/a", "app/", "a"),
            ("app/.kv-mirror/from-a", "", "a"),
            ("app/.kv-mirror/from-a", "app/x/", "a"),
            ("app/.kv-mirror/from-a", "web/", ""),
            ("app/.kv-mirror/from-me", "", ""),
            (".kv-mirror/from-a .kv-mirror/from-me", "app/", ""),
            (".kv-mirror/from-a app/.kv-mirror/from-me", "", "a"),
            ("app/.kv-mirror/from-a app/.kv-mirror/me web/.kv-mirror/from-b", "", "b"),
        ] {
            let origins = keys.split(' ').filter_map(|it| Origin::from_key(it.as_bytes()));
            let origins = Vec::from_iter(origins);
            let found = rivals(&origins, "me", prefix.as_bytes());
            let found = String::from_iter(found.iter().map(|it| it.source.as_str()));
            assert_eq!(found, expected, "{keys}, for `{prefix}`");
        }
    }
}
