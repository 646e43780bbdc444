//! `kv export`, `import` and `mirror`: copy keys between clusters, or to and from text.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write as _};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kv_client::json::parse_item;
use kv_client::{Client, Error, ListOptions, Precondition, ServerUrl, Settings, WatchOptions};
use kv_service::key_range::KeyRange;
use kv_service::request::{EventId, ReadLevel};
use kv_service::store::command::{Command, KeyOrRange, Operation};
use serde_json::Value;

use crate::args::{ExportArgs, ImportArgs, MirrorArgs};
use crate::cluster::{ask_until_success, get_json};
use crate::data::record_fields;
use crate::exit::CliError;
use crate::lock::is_lock_key;
use crate::output::{self, count_with_noun};
use crate::session::{Session, read_tls};

/// How many keys are read or written at a time.
const BATCH_KEYS_MAX: usize = 1000;
const BATCH_BYTES_MAX: usize = 4 << 20;

/// The maximum number of attempts for a write whose outcome is unknown.
const ATTEMPTS_MAX: u32 = 10;

/// The pause before `kv mirror` retries a failed write.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The maximum number of concurrent single-key reads or writes.
const CONCURRENT_REQUESTS_MAX: usize = 64;

const SEVERAL_CLUSTERS_ERROR: &str = "the source has several clusters: use kv export and import";

/// New values of keys; `None` deletes a key.
type Batch = BTreeMap<Bytes, Option<Bytes>>;

/// `kv export`: prints each key as a line of JSON.
pub async fn export(session: &Session, args: ExportArgs) -> Result<(), CliError> {
    let mut listing = session.client.list(ListOptions {
        prefix: Bytes::from(args.prefix.into_bytes()),
        same_revision: true,
        ..ListOptions::default()
    });
    let (mut out, mut count, mut has_more) = (output::stdout(), 0, true);
    while has_more && !out.get_ref().is_closed {
        let page = listing.next_page(BATCH_KEYS_MAX as u32).await?;
        has_more = page.has_more;
        for item in page.items.into_iter().filter(|item| !is_lock_key(&item.key)) {
            count += 1;
            writeln!(out, "{}", Value::Object(record_fields(&item.key, &item.record, true)))?;
        }
        session.show_progress(&format!("{count} keys"));
    }
    session.show_progress("");
    Ok(out.flush()?)
}

/// `kv import`: writes the keys and values in a file.
pub async fn import(session: &Session, args: ImportArgs) -> Result<(), CliError> {
    match args.replace.as_deref() {
        Some("") => return Err(CliError::usage("--replace needs a prefix")),
        Some(_) if args.file == "-" => {
            let why = "--replace needs a file: if piped input were cut short, the missing keys \
                would be deleted";
            return Err(CliError::usage(why));
        }
        _ => {}
    }
    let file: Box<dyn BufRead> = match args.file.as_str() {
        "-" => Box::new(io::stdin().lock()),
        path => {
            let file = File::open(path).map_err(|error| CliError::file(Path::new(path), error));
            Box::new(BufReader::new(file?))
        }
    };
    let writer = BatchWriter::new(session.client.settings().clone()).await?;
    let mut to_delete = match &args.replace {
        Some(prefix) => Some(all_keys(&session.client, &prefix.clone().into()).await?),
        None => None,
    };
    let mut has_key_with_prefix = false;
    let (mut batch, mut batch_bytes, mut keys_written) = (Batch::new(), 0, 0);
    for (line_index, line) in file.lines().enumerate() {
        let line_error = |why: String| {
            let (file, line) = (&args.file, line_index + 1);
            CliError::other(format!("{file}, line {line}: {why}; {keys_written} keys were written"))
        };
        let line = line.map_err(|why| line_error(why.to_string()))?;
        if line.trim().is_empty() {
            continue;
        }
        let (key, value) = match line.split_once('\t') {
            Some((key, value)) if !line.starts_with('{') => {
                (key.to_owned().into(), value.to_owned().into())
            }
            _ => parse_item(&line).map_err(line_error)?,
        };
        batch_bytes += key.len() + value.len();
        if let (Some(to_delete), Some(prefix)) = (&mut to_delete, &args.replace) {
            to_delete.remove(&key);
            has_key_with_prefix |= key.starts_with(prefix.as_bytes());
        }
        batch.insert(key, Some(value));
        if batch.len() == BATCH_KEYS_MAX || BATCH_BYTES_MAX <= batch_bytes {
            let batch_len = batch.len();
            writer
                .write(std::mem::take(&mut batch))
                .await
                .map_err(|it| with_keys_written(keys_written, it))?;
            keys_written += batch_len;
            batch_bytes = 0;
            session.show_progress(&format!("{keys_written} keys"));
        }
    }
    let batch_len = batch.len();
    writer.write(batch).await.map_err(|it| with_keys_written(keys_written, it))?;
    keys_written += batch_len;
    session.show_progress("");
    session.print_note(format!("wrote {}", count_with_noun(keys_written, "key")));
    if let Some(to_delete) = to_delete {
        if !has_key_with_prefix {
            let why = "nothing was deleted, because the file has no key with the --replace prefix";
            return Err(CliError::other(why));
        }
        writer.delete(&to_delete).await?;
        session.print_note(format!("deleted {}", count_with_noun(to_delete.len(), "key")));
    }
    Ok(())
}

/// Adds to an error message how many keys were written before the error.
fn with_keys_written(keys_written: usize, error: CliError) -> CliError {
    CliError {
        message: format!("{}; {keys_written} keys were written before the error", error.message),
        ..error
    }
}

/// `kv mirror`: copies all keys, then every change as it happens.
pub async fn mirror(session: &Session, args: MirrorArgs) -> Result<(), CliError> {
    let mut settings = Settings::new(args.to);
    settings.timeout = session.client.settings().timeout;
    // The source's token is never used here, because the target could use that token to access the
    // source.
    settings.token = args.dest_token;
    settings.tls = read_tls(args.dest_ca, args.dest_cert, args.dest_cert_key)?;
    let target = Client::new(settings.clone());
    let writer = BatchWriter::new(settings).await.map_err(with_target_hint)?;
    let writer = BatchWriter { is_mirror: true, ..writer };
    let prefix = Bytes::from(args.prefix.into_bytes());
    // Send one request only to check the source's token. If the token is refused, `cluster_id`
    // below would misleadingly report that no server answers.
    if let Err(error @ Error::Denied(_)) = session.client.shard_map().await {
        return Err(error.into());
    }
    if cluster_id(&session.client).await? == cluster_id(&target).await? {
        return Err(CliError::usage("the source and the target are the same cluster"));
    }
    // `copied_keys` records which of the target's keys came from the source. Each round of the loop
    // below copies all keys, and then deletes the recorded keys that the source no longer has. The
    // target's other keys are left alone. With `--delete`, all of the target's keys with the prefix
    // count as copied, so the first round deletes those of them that the source lacks.
    let mut copied_keys = match args.delete {
        true => all_keys(&target, &prefix).await?,
        false => BTreeSet::new(),
    };
    loop {
        let mut listing =
            session.client.list(ListOptions { prefix: prefix.clone(), ..Default::default() });
        let (mut has_more, mut watch_start) = (true, None);
        let mut to_delete = std::mem::take(&mut copied_keys);
        while has_more {
            let page = listing.next_page(BATCH_KEYS_MAX as u32).await?;
            let revision = page.revision.ok_or_else(|| CliError::usage(SEVERAL_CLUSTERS_ERROR))?;
            watch_start = watch_start.or(Some(EventId { revision: revision + 1, number: 0 }));
            has_more = page.has_more;
            let items = page.items.into_iter().filter(|item| !is_lock_key(&item.key));
            let batch: Batch = items.map(|item| (item.key, Some(item.record.value))).collect();
            for key in batch.keys() {
                to_delete.remove(key);
                copied_keys.insert(key.clone());
            }
            writer.write(batch).await?;
            session.show_progress(&format!("{} keys", copied_keys.len()));
        }
        writer.delete(&to_delete).await?;
        session.show_progress("");
        let keys = count_with_noun(copied_keys.len(), "key");
        session.print_note(format!("copied {keys}; following the changes"));
        // The watch replays the changes made during the copy. The copy may contain some of them
        // already, but applying a change twice is harmless.
        let range = KeyRange::with_prefix(&prefix);
        let mut watcher = session
            .client
            .watch(WatchOptions { range, from: watch_start, with_previous: false })
            .await;
        let mut changes = Batch::new();
        loop {
            // Collect the events that have already arrived, and write them as one batch.
            let timeout = if changes.is_empty() { Duration::MAX } else { Duration::ZERO };
            match tokio::time::timeout(timeout, watcher.next()).await {
                Ok(Some(Ok(event))) if is_lock_key(&event.key) => continue,
                Ok(Some(Ok(event))) => {
                    changes.insert(event.key, event.record.map(|record| record.value));
                    if changes.len() < BATCH_KEYS_MAX {
                        continue;
                    }
                }
                Ok(Some(Err(error @ Error::Unavailable(_)))) => {
                    session.print_note(format!("{error}; trying again"))
                }
                // Some changes were missed: copy everything again, and delete what is gone.
                Ok(Some(Err(Error::Compacted)) | None) => break,
                Ok(Some(Err(error))) => return Err(error.into()),
                Err(_) => {}
            }
            // Stop if the source has become sharded: changes from several clusters have no common
            // order.
            if session.client.is_sharded().await {
                return Err(CliError::usage(SEVERAL_CLUSTERS_ERROR));
            }
            for (key, value) in &changes {
                match value {
                    Some(_) => copied_keys.insert(key.clone()),
                    None => copied_keys.remove(key),
                };
            }
            writer.write(std::mem::take(&mut changes)).await?;
        }
    }
}

/// Adds a hint about the `--dest-*` options to the error of the first request to the target. The
/// usual hints of `CliError` would mislead, because they name the options for the source.
fn with_target_hint(error: Error) -> CliError {
    let message = match &error {
        Error::Denied(_) => {
            format!("the other cluster: {error} (set its token with KV_DEST_TOKEN or --dest-token)")
        }
        _ => format!("the other cluster: {error} (for TLS, see --dest-ca and --dest-cert)"),
    };
    CliError::new(CliError::from(error).code, message)
}

/// The id of the cluster that `client` connects to.
async fn cluster_id(client: &Client) -> Result<Value, CliError> {
    let ask = async |server: &ServerUrl| get_json(client, server, "/cluster/status").await;
    let status = ask_until_success(&client.settings().servers, ask).await;
    Ok(status.map_err(CliError::no_server)?["cluster"].clone())
}

/// All keys with this prefix, except the keys that `kv lock` uses.
async fn all_keys(client: &Client, prefix: &Bytes) -> Result<BTreeSet<Bytes>, CliError> {
    let options = ListOptions { prefix: prefix.clone(), keys_only: true, ..Default::default() };
    let (mut listing, mut keys, mut has_more) = (client.list(options), BTreeSet::new(), true);
    while has_more {
        let page = listing.next_page(BATCH_KEYS_MAX as u32).await?;
        has_more = page.has_more;
        keys.extend(page.items.into_iter().map(|item| item.key).filter(|key| !is_lock_key(key)));
    }
    Ok(keys)
}

/// Writes and deletes keys in batches, with retries.
struct BatchWriter {
    client: Client,
    /// Whether the keys can belong to several clusters, so that they cannot be written in one
    /// transaction.
    is_sharded: bool,
    /// Whether this is the writer of `kv mirror`. That writer keeps retrying while no server is
    /// available. It also skips values that the target already has, so that two clusters can mirror
    /// each other without an endless loop of writes.
    is_mirror: bool,
}

impl BatchWriter {
    /// Creates a writer whose client sends no idempotency keys (ids by which the cluster recognizes
    /// a retried write). With such ids, the cluster would have to save the answer to each write.
    /// This writer can do without them, because writing a value twice is harmless.
    async fn new(mut settings: Settings) -> Result<BatchWriter, Error> {
        settings.idempotent_writes = false;
        let client = Client::new(settings);
        let is_sharded = client.shard_map().await?.is_some();
        Ok(BatchWriter { client, is_sharded, is_mirror: false })
    }

    async fn delete(&self, keys: &BTreeSet<Bytes>) -> Result<(), CliError> {
        let mut keys = keys.iter().map(|key| (key.clone(), None)).peekable();
        while keys.peek().is_some() {
            self.write(keys.by_ref().take(BATCH_KEYS_MAX).collect()).await?;
        }
        Ok(())
    }

    async fn write(&self, batch: Batch) -> Result<(), CliError> {
        let mut attempt = 1;
        loop {
            let result = match self.is_mirror {
                true => self.write_differences(batch.clone()).await,
                false => self.try_write(batch.clone()).await,
            };
            match result {
                Err(
                    error @ (Error::Unavailable(_) | Error::OutcomeUnknown(_) | Error::Timeout(_)),
                ) if self.is_mirror => {
                    CliError::other(format!("the other cluster: {error}; trying again")).print();
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(Error::OutcomeUnknown(_)) if attempt < ATTEMPTS_MAX => attempt += 1,
                result => return Ok(result?),
            }
        }
    }

    /// Reads the keys of `batch`, and writes only those whose values differ.
    async fn write_differences(&self, mut batch: Batch) -> Result<(), Error> {
        let keys: Vec<Bytes> = batch.keys().cloned().collect();
        let read = |key: Bytes| async move {
            let record = self.client.get(&key, ReadLevel::Linearizable).await?;
            Ok::<_, Error>((key, record.map(|record| record.value)))
        };
        let mut current_values =
            stream::iter(keys).map(read).buffer_unordered(CONCURRENT_REQUESTS_MAX);
        while let Some((key, value)) = current_values.try_next().await? {
            if batch.get(&key) == Some(&value) {
                batch.remove(&key);
            }
        }
        drop(current_values);
        self.try_write(batch).await
    }

    async fn try_write(&self, batch: Batch) -> Result<(), Error> {
        if batch.is_empty() {
            return Ok(());
        }
        if !self.is_sharded {
            let operation = |(key, value)| match value {
                Some(value) => Operation::Put { key, value },
                None => Operation::Delete(KeyOrRange::One(key)),
            };
            let operations = batch.into_iter().map(operation).collect();
            self.client.transaction(&Command { then: operations, ..Command::default() }).await?;
            return Ok(());
        }
        let write = |(key, value): (Bytes, Option<Bytes>)| async move {
            match value {
                Some(value) => self.client.put(&key, value, Precondition::Always).await.map(drop),
                None => self.client.delete(&key, Precondition::Always).await.map(drop),
            }
        };
        let writes = stream::iter(batch).map(write).buffer_unordered(CONCURRENT_REQUESTS_MAX);
        writes.try_collect().await
    }
}
