//! Writes, reads and deletes keys, and runs transactions. Each method builds the request and reads
//! the answer. Retries and the choice of the server are in [`crate::retry`].

use bytes::Bytes;
use hyper::Method;
use hyper::header::{ETAG, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::classify::Access;
use crate::error::{Error, Problem};
use crate::headers::{CREATE_REVISION, IDEMPOTENCY_KEY, LEASE, VERSION};
use crate::json::{transaction, transaction_result};
use crate::list::ListOptions;
use crate::pool::{Call, Reply};
use crate::retry::random;
use crate::url::{key_path, push_param};
use crate::{Client, grpc};
use kv_service::request::{Expiry, LIST_ITEMS_MAX, ReadLevel, Record, TransactionResult};
use kv_service::store::command::Command;

/// The condition of a write. The server checks it and writes in one atomic step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Precondition {
    /// No condition.
    #[default]
    Always,
    /// Only if the key does not exist.
    Absent,
    /// Only if the key exists.
    Exists,
    /// Only if the key is at this revision.
    AtRevision(u64),
}

/// How to write a value. `Client::put` also accepts a bare [`Precondition`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PutOptions {
    /// The condition.
    pub precondition: Precondition,
    /// How long the key lives. Overwriting the key without an expiry removes its previous expiry.
    pub expiry: Expiry,
}

impl From<Precondition> for PutOptions {
    fn from(precondition: Precondition) -> PutOptions {
        PutOptions { precondition, expiry: Expiry::Never }
    }
}

/// The result of writing a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct Put {
    /// The new revision of the key and of the store.
    pub revision: u64,
    /// How many times the key was written since it was created.
    pub version: u64,
    /// Whether this write created the key.
    pub created: bool,
}

/// The result of deleting one or more keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct Deleted {
    /// The number of keys deleted; 0 if none existed.
    pub deleted: u64,
    /// The revision of the store.
    pub revision: u64,
}

/// If a prefix has too many keys for one request, `delete_prefix` deletes them in steps. Each step
/// covers this many pages of a listing.
const DELETE_STEP_PAGES: usize = 5;

impl Client {
    /// Sets `key` (1 to 4096 bytes) to `value`.
    ///
    /// # Errors
    /// After [`Error::OutcomeUnknown`] or [`Error::InvalidAnswer`], the value may have been
    /// written. After any other error it was not.
    pub async fn put(
        &self,
        key: &[u8],
        value: impl Into<Bytes>,
        options: impl Into<PutOptions>,
    ) -> Result<Put, Error> {
        if self.uses_grpc() {
            return grpc::keys::put(self, key, value.into(), options.into()).await;
        }
        let PutOptions { precondition, expiry } = options.into();
        let mut call = Call::new(Method::PUT, key_path(key));
        call.body = value.into();
        match expiry {
            Expiry::Never => {}
            Expiry::After { ttl_ms } => {
                push_param(&mut call.target, "ttl", format!("{ttl_ms}ms").as_bytes());
            }
            Expiry::WithLease { id } => {
                push_param(&mut call.target, "lease", id.to_string().as_bytes());
            }
        }
        set_condition(&mut call, precondition);
        self.add_retry_key(&mut call);
        parse_json(&self.request(Some(key), Access::Write, call).await?)
    }

    /// The value of `key` with its revisions; `None` if there is no such key.
    ///
    /// # Errors
    /// The key could not be read.
    pub async fn get(&self, key: &[u8], level: ReadLevel) -> Result<Option<Record>, Error> {
        if self.uses_grpc() {
            return grpc::keys::get(self, key, level).await;
        }
        let mut call = Call::get(key_path(key));
        push_read_level(&mut call.target, level);
        let reply = self.request(Some(key), Access::Read, call).await?;
        if reply.status == hyper::StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let invalid = || Error::InvalidAnswer("the key's revision headers are missing".to_owned());
        let tag = reply.header(&ETAG).map(|tag| tag.trim_matches('"').parse());
        Ok(Some(Record {
            mod_revision: tag.and_then(Result::ok).ok_or_else(invalid)?,
            create_revision: reply.number(&CREATE_REVISION).ok_or_else(invalid)?,
            version: reply.number(&VERSION).ok_or_else(invalid)?,
            lease: reply.number(&LEASE).unwrap_or(0),
            value: reply.body,
        }))
    }

    /// Deletes `key`. A missing key is not an error.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn delete(&self, key: &[u8], precondition: Precondition) -> Result<Deleted, Error> {
        if self.uses_grpc() {
            return grpc::keys::delete(self, key, precondition).await;
        }
        let mut call = Call::new(Method::DELETE, key_path(key));
        set_condition(&mut call, precondition);
        self.add_retry_key(&mut call);
        parse_json(&self.request(Some(key), Access::Write, call).await?)
    }

    /// Deletes all keys that begin with `prefix` (1 to 4096 bytes). Up to 100,000 keys are deleted
    /// in one atomic step; more keys take several steps. If several clusters share a shard map,
    /// each cluster deletes its keys in a separate step.
    ///
    /// # Errors
    /// As [`Client::put`]. If the deletion takes several steps, some of the keys may have been
    /// deleted.
    pub async fn delete_prefix(&self, prefix: &[u8]) -> Result<Deleted, Error> {
        if self.uses_grpc() {
            return grpc::keys::delete_prefix(self, prefix).await;
        }
        let mut deleted = 0;
        loop {
            match self.delete_before(prefix, None).await {
                Err(Error::InvalidRequest(problem)) if problem.kind == "too-many-keys" => {}
                result => {
                    let last = result?;
                    return Ok(Deleted { deleted: deleted + last.deleted, ..last });
                }
            }
            let mut keys = self.list(ListOptions {
                prefix: Bytes::copy_from_slice(prefix),
                keys_only: true,
                ..ListOptions::default()
            });
            let mut end = None;
            for _ in 0..DELETE_STEP_PAGES {
                let page = keys.next(LIST_ITEMS_MAX).await?;
                end = page.items.last().map(|last| last.key.clone()).or(end);
            }
            deleted += self.delete_before(prefix, end.as_deref()).await?.deleted;
        }
    }

    /// Deletes all keys that begin with `prefix` and sort before `end`, in one atomic step per
    /// cluster.
    async fn delete_before(&self, prefix: &[u8], end: Option<&[u8]>) -> Result<Deleted, Error> {
        let (first, cluster) = self.delete_range(prefix, end, self.is_sharded().await).await?;
        if cluster.is_none() {
            return Ok(first);
        }
        // The client did not know that the store is sharded. Only the cluster that got the request
        // has deleted its keys, so repeat the delete on all clusters.
        let (others, _) = self.delete_range(prefix, end, true).await?;
        Ok(Deleted { deleted: first.deleted + others.deleted, ..others })
    }

    /// Sends one range delete, which reaches all clusters if `is_sharded`. Returns the result, and
    /// the name of the cluster if the delete reached only one of several clusters.
    async fn delete_range(
        &self,
        prefix: &[u8],
        end: Option<&[u8]>,
        is_sharded: bool,
    ) -> Result<(Deleted, Option<String>), Error> {
        #[derive(Deserialize)]
        struct Received {
            #[serde(flatten)]
            deleted: Deleted,
            cluster: Option<String>,
        }
        let mut call = Call::new(Method::DELETE, "/kv");
        push_param(&mut call.target, "prefix", prefix);
        if let Some(end) = end {
            push_param(&mut call.target, "end", end);
        }
        if is_sharded {
            push_param(&mut call.target, "scatter", b"true");
        }
        let Received { deleted, cluster } =
            parse_json(&self.request(None, Access::Write, call).await?)?;
        Ok((deleted, cluster))
    }

    /// Reads and writes several keys atomically.
    ///
    /// # Errors
    /// As [`Client::put`]. A compare (a condition) that is false is not an error.
    pub async fn transaction(&self, command: &Command) -> Result<TransactionResult, Error> {
        let mut call = Call::new(Method::POST, "/txn");
        let json = transaction::to_json(command).ok_or_else(|| {
            let title =
                "`POST /txn` does not support queries, rewrites or lists of revisions".to_owned();
            Error::InvalidRequest(Problem { title, ..Problem::default() })
        })?;
        call.body = json.to_string().into();
        let access = if command.only_reads() { Access::Read } else { Access::Write };
        if access == Access::Write {
            self.add_retry_key(&mut call);
        }
        let reply = self.request(None, access, call).await?;
        transaction_result::parse_result(&reply.body).map_err(Error::InvalidAnswer)
    }
}

impl Client {
    /// If `idempotent_writes` is set, adds a random `Idempotency-Key`, which makes the write safe
    /// to retry.
    pub(super) fn add_retry_key(&self, call: &mut Call) {
        if self.settings().idempotent_writes {
            let key = format!("{:016x}{:016x}", random(), random());
            let key = HeaderValue::from_str(&key).expect("digits are visible ASCII");
            call.headers.insert(&IDEMPOTENCY_KEY, key);
        }
    }
}

fn set_condition(call: &mut Call, precondition: Precondition) {
    let any = HeaderValue::from_static("*");
    match precondition {
        Precondition::Always => {}
        Precondition::Absent => drop(call.headers.insert(IF_NONE_MATCH, any)),
        Precondition::Exists => drop(call.headers.insert(IF_MATCH, any)),
        Precondition::AtRevision(revision) => {
            let tag = HeaderValue::from_str(&format!("\"{revision}\""));
            let tag = tag.expect("digits in quotes are visible ASCII");
            call.headers.insert(IF_MATCH, tag);
        }
    }
}

/// For a stale read, adds the query parameters `consistency=stale` and, if set, `max_stale`. Adds
/// nothing for a linearizable read, which is the server's default.
pub(super) fn push_read_level(target: &mut String, level: ReadLevel) {
    if let ReadLevel::Stale { max_stale } = level {
        push_param(target, "consistency", b"stale");
        if let Some(limit) = max_stale {
            push_param(target, "max_stale", format!("{}ms", limit.as_millis()).as_bytes());
        }
    }
}

/// Reads the JSON of an answer.
pub(super) fn parse_json<T: DeserializeOwned>(reply: &Reply) -> Result<T, Error> {
    serde_json::from_slice(&reply.body).map_err(|error| Error::InvalidAnswer(error.to_string()))
}
