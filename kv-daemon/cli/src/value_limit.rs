//! Limits what `kv` reads of an input with values by the largest value that the servers take. They are
//! asked only once an input is large.

use std::cell::LazyCell;

use futures_util::future::join_all;
use kv_api::text::bounded::{Limit, Size};
use kv_api::units::format_size;
use kv_client::internal::status_of;
use kv_client::{Client, Error, VALUE_BYTES_MAX};
use tokio::runtime::Handle;

/// What is read.
#[derive(Clone, Copy)]
pub enum Input {
    /// The bytes of a value.
    Value,
    /// A line, a row or an item of an import.
    Record,
    /// The JSON of a transaction.
    Transaction,
}

type Ask = Box<dyn FnOnce() -> Result<u64, Error>>;

pub struct ValueLimit {
    input: Input,
    value_bytes_max: LazyCell<Result<u64, Error>, Ask>,
}

impl ValueLimit {
    pub fn of_servers(client: &Client, input: Input) -> ValueLimit {
        let client = client.clone();
        // The readers are not async.
        let ask = move || tokio::task::block_in_place(|| Handle::current().block_on(ask(&client)));
        ValueLimit { input, value_bytes_max: LazyCell::new(Box::new(ask)) }
    }

    #[cfg(test)]
    pub fn fixed(input: Input, value_bytes_max: u64) -> ValueLimit {
        ValueLimit { input, value_bytes_max: LazyCell::new(Box::new(move || Ok(value_bytes_max))) }
    }
}

impl Limit for ValueLimit {
    fn check(&self, Size { bytes, backslashes }: Size) -> Result<(), String> {
        // This much passes with any server. In a text, it is the room for all but the largest value.
        let (what, base_bytes) = match self.input {
            Input::Value => ("the value", 64 << 20),
            Input::Record => ("the line or record", 4 << 20),
            Input::Transaction => ("the transaction", 32 << 20),
        };
        if bytes <= base_bytes {
            return Ok(());
        }
        let value_bytes_max = *self.value_bytes_max.as_ref().map_err(|error| {
            let base = format_size(base_bytes);
            format!("{what} is larger than {base}, and no server tells its limit: {error}")
        })?;
        // Base64 and quotes at most double a value. An escape such as `\u0000` takes four bytes more.
        let (bytes_max, escape_bytes) = match self.input {
            Input::Value => (value_bytes_max, 0),
            _ => (base_bytes + 2 * value_bytes_max, 4 * backslashes.min(value_bytes_max)),
        };
        if bytes <= bytes_max + escape_bytes {
            return Ok(());
        }
        Err(format!(
            "{what} is larger than {}, because the servers take values of up to {} (--max-value-size)",
            format_size(bytes_max),
            format_size(value_bytes_max)
        ))
    }
}

/// The largest limit among the clusters that answer. One that does not name it may have the highest.
async fn ask(client: &Client) -> Result<u64, Error> {
    let map = client.shard_map().await?;
    let members = map.iter().flat_map(|map| map.members()).map(|it| Some(&it.id));
    let clusters = members.chain(map.is_none().then_some(None));
    let answers = join_all(clusters.map(|it| status_of(client, it))).await.into_iter();
    let limits = answers.map(|it| Ok(it?.value_bytes_max.unwrap_or(VALUE_BYTES_MAX)));
    limits
        .max_by_key(|it: &Result<u64, Error>| it.as_ref().ok().copied())
        .expect("a map has members")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_value_fits_in_any_notation_and_much_more_does_not() {
        const MIB: u64 = 1 << 20;
        for (input, mib, backslashes_mib, fits) in [
            (Input::Value, 64, 0, true),
            (Input::Value, 65, 65, false),
            (Input::Record, 132, 0, true),
            (Input::Record, 133, 0, false),
            (Input::Record, 6 * 64 + 1, 64, true),
            (Input::Record, 400, 400, false),
            (Input::Transaction, 160, 0, true),
            (Input::Transaction, 161, 0, false),
        ] {
            let size = Size { bytes: mib * MIB, backslashes: backslashes_mib * MIB };
            assert_eq!(ValueLimit::fixed(input, 64 * MIB).check(size).is_ok(), fits, "{size:?}");
        }
    }
}
