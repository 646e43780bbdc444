//! What the store has now under the keys of an import.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kv_client::{Client, Error, Expiry, ReadLevel};
use kv_service::call::room::Size;

use crate::args::ExpiryArgs;
use crate::expiring::ENDED;

pub const CONCURRENT_READS: usize = 16;

/// What each key gets, or `None` to delete it.
pub type Changes = BTreeMap<Bytes, Option<Put>>;

#[derive(Clone)]
pub struct Put {
    pub value: Bytes,
    pub expiry: Expiry,
}

/// Which existing keys an import leaves alone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Spared {
    None,
    Expiring,
    All,
}

pub struct Present {
    pub revision: u64,
    pub lease: u64,
    /// Of the key, or of its lease. It is [`ENDED`] if the read does not show how long it is.
    pub ttl_ms: Option<u64>,
    pub value_bytes: u64,
    pub has_new_value: bool,
}

impl Present {
    pub fn expires(&self) -> bool {
        self.ttl_ms.is_some()
    }

    /// Whether the key keeps its lease or its time to live when an import with these options writes it.
    pub fn keeps_expiry(&self, args: &ExpiryArgs) -> bool {
        args.keep_ttl || (self.lease != 0 && args.expiry() == Expiry::Never)
    }

    pub fn size(&self) -> Size {
        Size { value_bytes: self.value_bytes as usize, has_ttl: self.expires() && self.lease == 0 }
    }
}

impl Spared {
    /// No import deletes a key that is on a lease.
    pub fn includes(self, present: &Present, is_delete: bool) -> bool {
        self == Spared::All
            || (self == Spared::Expiring && present.expires())
            || (is_delete && present.lease != 0)
    }
}

/// One result for each change. The client must use HTTP.
pub async fn read(
    client: &Client,
    changes: &Changes,
    level: ReadLevel,
) -> Result<Vec<Option<Present>>, Error> {
    let reads = stream::iter(changes)
        .map(|(key, new)| read_one(client, key, new.as_ref().map(|it| &it.value[..]), level));
    reads.buffered(CONCURRENT_READS).try_collect().await
}

/// The same for keys alone.
pub async fn read_keys(
    client: &Client,
    keys: impl Iterator<Item = &Bytes>,
) -> Result<Vec<Option<Present>>, Error> {
    let reads = stream::iter(keys).map(|key| read_one(client, key, None, ReadLevel::Linearizable));
    reads.buffered(CONCURRENT_READS).try_collect().await
}

async fn read_one(
    client: &Client,
    key: &[u8],
    new: Option<&[u8]>,
    level: ReadLevel,
) -> Result<Option<Present>, Error> {
    let Some(mut value) = client.get_stream(key, level).await? else { return Ok(None) };
    let mut uncompared = new.filter(|it| it.len() as u64 == value.size());
    while let Some(rest) = uncompared
        && let Some(chunk) = value.next_chunk().await?
    {
        uncompared = rest.strip_prefix(&chunk[..]);
    }
    let record = value.record();
    Ok(Some(Present {
        revision: record.mod_revision,
        lease: record.lease,
        ttl_ms: value
            .time_to_live()
            .map(|it| it.as_millis() as u64)
            .or(ENDED.filter(|_| record.lease != 0)),
        value_bytes: value.size(),
        has_new_value: uncompared.is_some(),
    }))
}
