//! Writes, reads and deletes keys, and runs transactions. Each method builds the request and reads
//! the answer. Retries and the choice of the server are in [`crate::retry`].

use bytes::Bytes;
use hyper::Method;
use hyper::header::{ETAG, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use kv_api::headers::{CREATE_REVISION, IDEMPOTENCY_KEY, LEASE, VERSION};
use kv_api::json::keys::{DeletedKeys, DeletedRange};
use kv_api::json::{transaction, transaction_result};
use kv_api::keys::{Expiry, LIST_ITEMS_MAX, ReadLevel, Record, TransactionResult};
use kv_api::transaction::{Command, routing_key};
use kv_api::url::{key_path, push_param};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::classify::RequestKind;
use crate::error::{Error, Problem};
use crate::list::ListOptions;
use crate::pool::{HttpRequest, HttpResponse};
use crate::retry::random_u64;
use crate::revision::{Revision, is_part_from_old_node, parse_position, several_clusters};
use crate::{Client, grpc};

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
    /// Only if the key was last changed at this revision.
    AtRevision(u64),
}

/// How to write a value. `Client::put` also accepts a bare [`Precondition`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PutOptions {
    /// The value is written only if this holds.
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
pub struct PutResult {
    /// The new revision of the key and of the store.
    pub revision: u64,
    /// How many times the key has been written since it was created.
    pub version: u64,
    /// Whether this write created the key.
    pub created: bool,
}

/// The result of deleting one or more keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct DeleteResult {
    /// The number of keys deleted; 0 if none existed.
    pub deleted: u64,
    /// The revision of the store. A prefix in several clusters has none, and gets 9,000,000,000,000,000, which
    /// no request takes.
    pub revision: u64,
}

/// If a prefix has too many keys for one request, `delete_prefix` deletes them in steps. Each step
/// covers this many pages of a listing.
const DELETE_STEP_PAGES: usize = 5;

/// A request of etcd's API has at most 10 MiB, so a larger value is sent over HTTP.
pub(super) const GRPC_VALUE_BYTES_MAX: usize = (10 << 20) - (32 << 10);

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
    ) -> Result<PutResult, Error> {
        let options: PutOptions = options.into();
        self.check_lease(key, options.expiry)?;
        let value: Bytes = value.into();
        if self.uses_grpc() && value.len() <= GRPC_VALUE_BYTES_MAX {
            return grpc::keys::put(self, key, value, options).await;
        }
        self.send_put(key, value, self.put_request(key, options)).await
    }

    /// Like [`Client::put`], but an existing key keeps its lease or the time that it has left to live. Only
    /// a new key gets the expiry of `options`. Always uses HTTP.
    ///
    /// # Errors
    /// The same as for [`Client::put`].
    pub async fn put_keeping_expiry(
        &self,
        key: &[u8],
        value: impl Into<Bytes>,
        options: impl Into<PutOptions>,
    ) -> Result<PutResult, Error> {
        let (value, options): (Bytes, PutOptions) = (value.into(), options.into());
        self.keep_or_create(key, options, |request| self.send_put(key, value.clone(), request))
            .await
    }

    async fn send_put(
        &self,
        key: &[u8],
        body: Bytes,
        request: HttpRequest,
    ) -> Result<PutResult, Error> {
        let request = HttpRequest { body, ..request };
        parse_json(&self.request(Some(key), RequestKind::Write, request).await?)
    }

    /// A put can keep the expiry only of a key that exists. So this tries that, and then to create the key,
    /// until one of the two has met the state that it needs.
    pub(super) async fn keep_or_create<F: Future<Output = Result<PutResult, Error>>>(
        &self,
        key: &[u8],
        PutOptions { precondition: wanted, expiry }: PutOptions,
        mut send: impl FnMut(HttpRequest) -> F,
    ) -> Result<PutResult, Error> {
        self.check_lease(key, expiry)?;
        let is_free = wanted == Precondition::Always;
        let mut precondition = if is_free { Precondition::Exists } else { wanted };
        loop {
            let is_new = matches!(precondition, Precondition::Absent | Precondition::AtRevision(0));
            let expiry = if is_new { expiry } else { Expiry::Never };
            let mut request = self.put_request(key, PutOptions { precondition, expiry });
            if !is_new {
                push_param(&mut request.path_and_query, "keep_ttl", b"true");
            }
            match send(request).await {
                Err(Error::ConditionFailed { .. }) if is_free => {}
                result => return result,
            }
            precondition = if is_new { Precondition::Exists } else { Precondition::Absent };
        }
    }

    /// The value of `key` with its revisions; `None` if there is no such key.
    ///
    /// # Errors
    /// The key could not be read.
    pub async fn get(&self, key: &[u8], level: ReadLevel) -> Result<Option<Record>, Error> {
        if self.uses_grpc() {
            match grpc::keys::get(self, key, level).await {
                Err(Error::TooLarge(_)) => {}
                result => return result,
            }
        }
        parse_record(self.request(Some(key), RequestKind::Read, get_request(key, level)).await?)
    }

    /// Deletes `key`. A missing key is not an error.
    ///
    /// # Errors
    /// The same as for [`Client::put`].
    pub async fn delete(
        &self,
        key: &[u8],
        precondition: Precondition,
    ) -> Result<DeleteResult, Error> {
        if self.uses_grpc() {
            return grpc::keys::delete(self, key, precondition).await;
        }
        let mut request = HttpRequest::new(Method::DELETE, key_path(key));
        set_precondition(&mut request, precondition);
        self.add_idempotency_key(&mut request);
        parse_json(&self.request(Some(key), RequestKind::Write, request).await?)
    }

    /// Deletes all keys that begin with `prefix` (1 to 4096 bytes). Up to 100,000 keys are deleted
    /// in one atomic step; more keys take several steps. If several clusters share a shard map,
    /// each cluster deletes its own keys in a separate step.
    ///
    /// # Errors
    /// The same as for [`Client::put`]. If the deletion takes several steps, some of the keys may
    /// have been deleted even after an error.
    pub async fn delete_prefix(&self, prefix: &[u8]) -> Result<DeleteResult, Error> {
        self.delete_in_steps(prefix, &mut Vec::new()).await
    }

    async fn delete_in_steps(
        &self,
        prefix: &[u8],
        steps: &mut Vec<Revision>,
    ) -> Result<DeleteResult, Error> {
        if self.uses_grpc() {
            match grpc::keys::delete_prefix(self, prefix).await {
                Err(error) if grpc::keys::spans_clusters(&error) => {}
                result => {
                    let done = result.iter().filter(|it| it.deleted != 0);
                    steps.extend(done.map(|it| Revision::from(it.revision)));
                    return result;
                }
            }
        }
        let mut deleted_count = 0;
        loop {
            match self.delete_prefix_before(prefix, None, steps).await {
                Err(Error::InvalidRequest(problem)) if problem.kind == "too-many-keys" => {}
                result => {
                    let last_step = result?;
                    return Ok(DeleteResult {
                        deleted: deleted_count + last_step.deleted,
                        ..last_step
                    });
                }
            }
            // There are too many keys for one request. List the first few pages to find a key at
            // which this step can stop.
            let mut listing = self.list(ListOptions {
                prefix: Bytes::copy_from_slice(prefix),
                keys_only: true,
                ..ListOptions::default()
            });
            let mut step_end = None;
            for _ in 0..DELETE_STEP_PAGES {
                let page = listing.next_page(LIST_ITEMS_MAX).await?;
                step_end = page.items.last().map(|last| last.key.clone()).or(step_end);
            }
            deleted_count +=
                self.delete_prefix_before(prefix, step_end.as_deref(), steps).await?.deleted;
        }
    }

    /// Deletes all keys that begin with `prefix` and sort before `end`, in one atomic step per
    /// cluster.
    async fn delete_prefix_before(
        &self,
        prefix: &[u8],
        end: Option<&[u8]>,
        steps: &mut Vec<Revision>,
    ) -> Result<DeleteResult, Error> {
        let is_sharded = self.spans_clusters().await? || self.inner.routes.knows_map_exists();
        let (first_result, only_cluster_reached) =
            self.send_range_delete(prefix, end, is_sharded, steps).await?;
        if only_cluster_reached.is_none() {
            return Ok(first_result);
        }
        // The client did not know that the store is sharded. Only the cluster that got the request
        // has deleted its keys, so repeat the delete on all clusters.
        let (all_clusters_result, _) =
            self.send_range_delete(prefix, end, true, steps).await.map_err(|error| {
                Error::OutcomeUnknown(format!(
                    "one cluster has deleted its keys, but then: {error}"
                ))
            })?;
        Ok(DeleteResult {
            deleted: first_result.deleted + all_clusters_result.deleted,
            ..all_clusters_result
        })
    }

    /// Sends one range delete, which reaches all clusters if `is_sharded`. If the delete reached
    /// only one of several clusters, the name of that cluster is returned with the result.
    async fn send_range_delete(
        &self,
        prefix: &[u8],
        end: Option<&[u8]>,
        is_sharded: bool,
        steps: &mut Vec<Revision>,
    ) -> Result<(DeleteResult, Option<String>), Error> {
        let mut request = HttpRequest::new(Method::DELETE, "/kv");
        push_param(&mut request.path_and_query, "prefix", prefix);
        if let Some(end) = end {
            push_param(&mut request.path_and_query, "end", end);
        }
        if is_sharded {
            push_param(&mut request.path_and_query, "scatter", b"true");
        }
        let DeletedRange { keys: DeletedKeys { deleted, revision, cluster, .. }, position, .. } =
            parse_json(&self.request(None, RequestKind::Write, request).await?)?;
        match position {
            Some(text) => steps.extend(parse_position(&text).unwrap_or_default()),
            None if deleted == 0 || is_sharded => {}
            None => steps.push(Revision { cluster: cluster.clone(), number: revision }),
        }
        Ok((DeleteResult { deleted, revision }, cluster.map(String::from)))
    }

    /// Reads and writes several keys atomically.
    ///
    /// # Errors
    /// The same as for [`Client::put`]. It is not an error if a condition of the transaction is
    /// false.
    pub async fn transaction(&self, command: &Command) -> Result<TransactionResult, Error> {
        let mut request = HttpRequest::new(Method::POST, "/txn");
        let json = transaction::to_json(command).ok_or_else(|| {
            let title =
                "`POST /txn` does not support queries, rewrites or lists of revisions".to_owned();
            Error::InvalidRequest(Problem { title, ..Problem::default() })
        })?;
        self.check_leases_in(command)?;
        // A node of 0.7.0 would limit a lone range to its own cluster.
        let needs_tag = || {
            "with several clusters, a range in a transaction needs a {tag} in its prefix".to_owned()
        };
        if command.key_ranges().iter().any(|it| routing_key(it).is_none())
            && self.known_map().await?.is_some_and(|it| 1 < it.members().len())
        {
            return Err(several_clusters(needs_tag() + "; list or delete it outside of one"));
        }
        request.body = json.to_string().into();
        let request_kind =
            if command.only_reads() { RequestKind::Read } else { RequestKind::Write };
        if request_kind == RequestKind::Write {
            self.add_idempotency_key(&mut request);
        }
        let response = self.request(None, request_kind, request).await?;
        if is_part_from_old_node(&response.headers) {
            return Err(match request_kind {
                RequestKind::Read => several_clusters(needs_tag()),
                RequestKind::Write => Error::OutcomeUnknown(needs_tag()),
            });
        }
        transaction_result::parse_result(&response.body).map_err(Error::InvalidAnswer)
    }
}

impl Client {
    /// A `PUT` without its body.
    pub(super) fn put_request(&self, key: &[u8], options: PutOptions) -> HttpRequest {
        let PutOptions { precondition, expiry } = options;
        let mut request = HttpRequest::new(Method::PUT, key_path(key));
        match expiry {
            Expiry::Never => {}
            Expiry::After { ttl_ms } => {
                push_param(&mut request.path_and_query, "ttl", format!("{ttl_ms}ms").as_bytes());
            }
            Expiry::WithLease { id } => {
                push_param(&mut request.path_and_query, "lease", id.to_string().as_bytes());
            }
        }
        set_precondition(&mut request, precondition);
        self.add_idempotency_key(&mut request);
        request
    }

    /// If `idempotent_writes` is set, adds a random `Idempotency-Key`, which makes the write safe
    /// to retry.
    pub(super) fn add_idempotency_key(&self, request: &mut HttpRequest) {
        if self.settings().idempotent_writes {
            let key = format!("{:016x}{:016x}", random_u64(), random_u64());
            let key = HeaderValue::from_str(&key).expect("digits are visible ASCII");
            request.headers.insert(&IDEMPOTENCY_KEY, key);
        }
    }
}

fn set_precondition(request: &mut HttpRequest, precondition: Precondition) {
    let any = HeaderValue::from_static("*");
    match precondition {
        Precondition::Always => {}
        Precondition::Absent => drop(request.headers.insert(IF_NONE_MATCH, any)),
        Precondition::Exists => drop(request.headers.insert(IF_MATCH, any)),
        Precondition::AtRevision(revision) => {
            drop(request.headers.insert(IF_MATCH, etag(revision)))
        }
    }
}

pub(super) fn etag(revision: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{revision}\"")).expect("digits in quotes are visible ASCII")
}

pub(super) fn get_request(key: &[u8], level: ReadLevel) -> HttpRequest {
    let mut request = HttpRequest::get(key_path(key));
    push_read_level(&mut request.path_and_query, level);
    request
}

/// Reads the answer to a [`get_request`].
pub(super) fn parse_record(response: HttpResponse) -> Result<Option<Record>, Error> {
    if response.status == hyper::StatusCode::NOT_FOUND {
        return Ok(None);
    }
    let missing_headers =
        || Error::InvalidAnswer("the key's revision headers are missing".to_owned());
    let etag_revision = response.header(&ETAG).map(|tag| tag.trim_matches('"').parse());
    Ok(Some(Record {
        mod_revision: etag_revision.and_then(Result::ok).ok_or_else(missing_headers)?,
        create_revision: response.numeric_header(&CREATE_REVISION).ok_or_else(missing_headers)?,
        version: response.numeric_header(&VERSION).ok_or_else(missing_headers)?,
        lease: response.numeric_header(&LEASE).unwrap_or(0),
        value: response.body,
    }))
}

/// For a stale read, adds the query parameters `consistency=stale` and, if set, `max_stale`. Adds
/// nothing for a linearizable read, which is the server's default.
pub(super) fn push_read_level(path_and_query: &mut String, level: ReadLevel) {
    if let ReadLevel::Stale { max_stale } = level {
        push_param(path_and_query, "consistency", b"stale");
        if let Some(limit) = max_stale {
            push_param(path_and_query, "max_stale", format!("{}ms", limit.as_millis()).as_bytes());
        }
    }
}

/// Like [`Client::delete_prefix`]. Adds the revision of each step that has deleted keys to `steps`, also if a
/// later one fails.
pub async fn delete_prefix(
    client: &Client,
    prefix: &[u8],
    steps: &mut Vec<Revision>,
) -> Result<DeleteResult, Error> {
    client.delete_in_steps(prefix, steps).await
}

/// The revision at which the history of a cluster begins; 0 if it lacks nothing. `key` is any key that
/// the client may read.
pub async fn oldest_revision(client: &Client, key: &[u8]) -> Result<u64, Error> {
    let mut request = get_request(key, ReadLevel::Linearizable);
    push_param(&mut request.path_and_query, "rev", b"1");
    let mut failure = String::from("no server is known");
    for server in client.known_servers() {
        match client.request_to_server(&server, request.clone()).await {
            Ok(response) if matches!(response.status.as_u16(), 200 | 404) => return Ok(0),
            Ok(response) => match parse_json::<serde_json::Value>(&response)
                .ok()
                .and_then(|it| it["oldest_revision"].as_u64())
            {
                Some(revision) => return Ok(revision),
                None => failure = crate::classify::problem_from_response(&response).to_string(),
            },
            Err(error) => failure = error.to_string(),
        }
    }
    Err(Error::Unavailable(failure))
}

/// Reads the JSON of an answer.
pub(super) fn parse_json<T: DeserializeOwned>(response: &HttpResponse) -> Result<T, Error> {
    serde_json::from_slice(&response.body).map_err(|error| Error::InvalidAnswer(error.to_string()))
}
