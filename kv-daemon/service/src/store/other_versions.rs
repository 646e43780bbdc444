//! Tells an operator which program has written bytes that have a valid checksum, but that this
//! program cannot decode.

use bytes::Bytes;

use super::answers::{
    WITH_IDEMPOTENCY_KEY_NO_VALUES_TAG, WITH_IDEMPOTENCY_KEY_TAG, decode_with_idempotency_key,
};

/// The kinds of commands that are not written any more. No new kind may take one of these numbers.
const RETIRED_TAGS: [u8; 2] = [1, 3];

/// Whether a command, or the command inside one with an idempotency key, is of a retired kind.
pub(super) fn is_of_older_program(command: &Bytes) -> bool {
    let inner = match command.first() {
        Some(&(WITH_IDEMPOTENCY_KEY_TAG | WITH_IDEMPOTENCY_KEY_NO_VALUES_TAG)) => {
            decode_with_idempotency_key(command).ok().map(|(_, inner)| inner)
        }
        _ => None,
    };
    inner.as_ref().unwrap_or(command).first().is_some_and(|tag| RETIRED_TAGS.contains(tag))
}

pub(super) fn advice_for_unknown_format(is_older: bool) -> &'static str {
    match is_older {
        true => {
            "An older program wrote it, in a format that this one does not read: start that \
             program, and move the keys with kv export and kv import"
        }
        false => "A newer program wrote it: start that program on this directory",
    }
}
