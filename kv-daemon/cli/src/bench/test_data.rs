//! The values that the benchmark writes. They tell its keys, also those of an earlier run, from
//! those of a user.

use kv_client::{Client, ListOptions};

use super::connection::numbered_key;
use crate::args::BenchArgs;
use crate::exit::CliError;
use crate::output::escaped;

/// Printable characters, so that people can look at a value. Short values are not taken from the
/// alphabet, because a user may well have stored `a` or `abc`.
pub fn value(size: usize) -> impl Iterator<Item = u8> {
    (b'a'..=b'z').cycle().take(size).map(move |letter| if size <= 26 { b'~' } else { letter })
}

/// Fails if one of the keys of this run holds a user's value.
pub async fn refuse_to_overwrite(client: &Client, args: &BenchArgs) -> Result<(), CliError> {
    let [start, end] = [0, args.keys].map(|number| numbered_key(&args.prefix, number));
    let key_bytes = start.len();
    let is_used = |key: &[u8]| {
        key.len() == key_bytes && key[args.prefix.len()..].iter().all(u8::is_ascii_digit)
    };
    let is_ours = |found: &[u8]| {
        value(found.len()).eq(found.iter().copied()) && (!found.is_empty() || args.size == 0)
    };
    let mut listing =
        client.list(ListOptions { start: start.into(), end: end.into(), ..Default::default() });
    loop {
        let page = listing.next_page(1000).await?;
        if let Some(item) =
            page.items.iter().find(|it| is_used(&it.key) && !is_ours(&it.record.value))
        {
            return Err(CliError::other(format!(
                "{} has a value that kv bench has not written; choose other keys with --prefix, or \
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
    format!(
        "the keys {first} to {last} stay in the store; to remove them: kv delete {} --prefix",
        &first[..common_bytes]
    )
}
