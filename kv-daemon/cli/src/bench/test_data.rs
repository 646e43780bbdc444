//! The values that the benchmark writes. They tell its keys, also those of an earlier run, from
//! those of a user.

use kv_client::{Client, ListOptions};

use super::connection::numbered_key;
use crate::args::BenchArgs;
use crate::exit::CliError;
use crate::output::escaped;

/// Servers store equal chunks of this size only once, in values of at least `STAMPED_BYTES_MIN`.
const CHUNK_BYTES: usize = 256 << 10;
const STAMPED_BYTES_MIN: usize = 1 << 10;
const STAMP_DIGITS: usize = 16;

/// Printable characters, so that people can look at a value. Short values are not taken from the
/// alphabet, because a user may well have stored `a` or `abc`.
pub fn value(size: usize) -> impl Iterator<Item = u8> {
    (b'a'..=b'z').cycle().take(size).map(move |letter| if size <= 26 { b'~' } else { letter })
}

/// Makes each chunk of a large value unique: it begins with the next number of `counter`.
pub fn stamp(value: &mut [u8], counter: &mut u64) {
    if value.len() < STAMPED_BYTES_MIN {
        return;
    }
    for chunk in value.chunks_mut(CHUNK_BYTES) {
        *counter = counter.wrapping_add(1);
        for (place, digit) in chunk.iter_mut().take(STAMP_DIGITS).enumerate() {
            *digit = b"0123456789ABCDEF"[(*counter >> (4 * place)) as usize % 16];
        }
    }
}

/// Whether this is a [`value`], with or without stamps.
fn is_test_value(found: &[u8]) -> bool {
    let is_stamp = |at: usize| {
        STAMPED_BYTES_MIN <= found.len()
            && at % CHUNK_BYTES < STAMP_DIGITS
            && found[at].is_ascii_hexdigit()
    };
    value(found.len()).enumerate().all(|(at, byte)| found[at] == byte || is_stamp(at))
}

/// Fails if one of the keys of this run holds a user's value.
pub async fn refuse_to_overwrite(client: &Client, args: &BenchArgs) -> Result<(), CliError> {
    let [start, end] = [0, args.keys].map(|number| numbered_key(&args.prefix, number));
    let key_bytes = start.len();
    let is_used = |key: &[u8]| {
        key.len() == key_bytes && key[args.prefix.len()..].iter().all(u8::is_ascii_digit)
    };
    let is_ours = |found: &[u8]| is_test_value(found) && (!found.is_empty() || args.size == 0);
    let mut listing =
        client.list(ListOptions { start: start.into(), end: end.into(), ..Default::default() });
    loop {
        let page = listing.next_page(1000).await?;
        if let Some(item) =
            page.items.iter().find(|it| is_used(&it.key) && !is_ours(&it.record.value))
        {
            return Err(CliError::other(format!(
                "{} has a value that `kv bench` has not written; choose other keys with --prefix, or \
                 give --overwrite",
                escaped(&item.key)
            )));
        }
        if !page.has_more {
            return Ok(());
        }
    }
}

/// Says which keys a run leaves behind, and how to delete them.
pub fn cleanup_advice(args: &BenchArgs) -> String {
    let [first, last] =
        [0, args.keys - 1].map(|number| escaped(&numbered_key(&args.prefix, number)));
    let common_bytes = first.bytes().zip(last.bytes()).take_while(|(a, b)| a == b).count();
    // The prefix ends within the numbers on purpose. Without a digit, it might take a user's names.
    let yes = if args.prefix.len() < common_bytes { " --yes" } else { "" };
    format!(
        "the keys {first} to {last} stay in the store; to remove them: kv delete {} --prefix{yes}",
        &first[..common_bytes]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamped_values_share_no_chunk_and_are_recognized() {
        let (mut bytes, mut counter) = (Vec::from_iter(value(CHUNK_BYTES + 3)), u64::MAX);
        let mut chunks = std::collections::BTreeSet::new();
        for _ in 0..3 {
            assert!(is_test_value(&bytes));
            stamp(&mut bytes, &mut counter);
            assert!(bytes.chunks(CHUNK_BYTES).all(|chunk| chunks.insert(chunk.to_vec())));
        }
        bytes[STAMP_DIGITS] = b'0';
        assert!(!is_test_value(&bytes));
    }
}
