//! Tells the keys of held locks from ordinary keys with similar names.

use kv_api::keys::Record;

/// Whether a process holds this key as a lock, or waits with it for one. A copy of such a key would
/// have no lease, so it would never expire.
pub fn is_lock(key: &[u8], record: &Record) -> bool {
    lease_in_name(key) == Some(record.lease)
}

/// The lease in a key of the form `locks/NAME/LEASE`.
pub fn lease_in_name(key: &[u8]) -> Option<u64> {
    let (_, digits) = str::from_utf8(key.strip_prefix(b"locks/")?).ok()?.rsplit_once('/')?;
    let lease = u64::from_str_radix(digits, 16).ok()?;
    (lease != 0 && format!("{lease:016x}") == digits).then_some(lease)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_held_by_the_lease_in_its_name() {
        for (key, lease, expected) in [
            ("locks/{a}/000000000000001f", 31, true),
            ("locks/{a/b}/000000000000001f", 31, true),
            ("locks/{a}/000000000000001f", 0, false),
            ("locks/{a}/000000000000001f", 32, false),
            ("locks/{a}/0000000000000000", 0, false),
            ("locks/{a}/1f", 31, false),
            ("locks/000000000000001f", 31, false),
            ("doors/{a}/000000000000001f", 31, false),
        ] {
            let record =
                Record { value: "".into(), create_revision: 2, mod_revision: 2, version: 1, lease };
            assert_eq!(is_lock(key.as_bytes(), &record), expected, "{key}, lease {lease}");
        }
    }
}
