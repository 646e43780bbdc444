//! `kv import`: writes the keys and values of a file. The module `lines` knows the file's format.

mod lines;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

use bytes::Bytes;
use carp::ShardMap;
use kv_client::{Client, Error, Item, Settings};

use crate::args::ImportArgs;
use crate::batch::{self, Batch, write_if};
use crate::exit::CliError;
use crate::output::count_with_noun;
use crate::session::Session;
use crate::user_keys::{KeyCounts, list_user_keys};

/// The maximum number of attempts for a write whose outcome is unknown.
const ATTEMPTS_MAX: u32 = 10;

pub async fn import(session: &Session, args: ImportArgs) -> Result<(), CliError> {
    let replaced_prefix = args.replace.map(|prefix| session.bytes(&prefix)).transpose()?;
    match replaced_prefix.as_deref() {
        Some([]) => return Err(CliError::usage("--replace needs a prefix")),
        Some(_) if args.file == "-" => {
            let why = "--replace needs a file: if piped input were cut short, the missing keys \
                would be deleted";
            return Err(CliError::usage(why));
        }
        _ => {}
    }
    let input: Box<dyn BufRead> = match args.file.as_str() {
        "-" => Box::new(io::stdin().lock()),
        path => {
            let file = File::open(path).map_err(|error| CliError::file(Path::new(path), error));
            Box::new(BufReader::new(file?))
        }
    };
    // The saved answers of a large import would take all room for idempotency keys, and writing a
    // value twice is harmless.
    let client =
        Client::new(Settings { idempotent_writes: false, ..session.client.settings().clone() });
    let map = client.shard_map().await?;
    let mut writer =
        Writer { session, client, map, batch: Batch::default(), written: 0, deleted: 0 };
    let mut to_delete = match &replaced_prefix {
        Some(prefix) => list_user_keys(&session.client, prefix).await?,
        None => BTreeSet::new(),
    };
    let (mut counts, mut has_key_with_prefix) = (KeyCounts::default(), false);
    for item in lines::items(input) {
        let line_error = |why| writer.with_count(CliError::other(format!("{}, {why}", args.file)));
        let Item { key, record } = item.map_err(line_error)?;
        if counts.admit(&key, &record) {
            to_delete.remove(&key);
            has_key_with_prefix |= replaced_prefix.as_ref().is_some_and(|it| key.starts_with(it));
            writer.add(key, Some(record.value)).await?;
        }
    }
    writer.flush().await?;
    let keys = count_with_noun(writer.written, "key");
    session.show_progress("");
    session.print_note(format!("wrote {keys}{}", counts.remarks()));
    if replaced_prefix.is_none() {
        return Ok(());
    }
    if !has_key_with_prefix {
        let why = "nothing was deleted, because the file has no key with the --replace prefix";
        return Err(CliError::other(why));
    }
    for key in to_delete {
        writer.add(key, None).await?;
    }
    writer.flush().await?;
    session.show_progress("");
    session.print_note(format!("deleted {}", count_with_noun(writer.deleted, "key")));
    Ok(())
}

/// Writes and deletes keys in batches, and counts them.
struct Writer<'a> {
    session: &'a Session,
    client: Client,
    map: Option<ShardMap>,
    batch: Batch<Option<Bytes>>,
    written: u64,
    deleted: u64,
}

impl Writer<'_> {
    async fn add(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), CliError> {
        self.batch.add(key, value.as_ref().map_or(0, Bytes::len), value);
        if self.batch.is_full() { self.flush().await } else { Ok(()) }
    }

    async fn flush(&mut self) -> Result<(), CliError> {
        let mut unwritten = self.batch.take();
        for attempt in 1.. {
            let writes = unwritten.clone().into_iter();
            let writes = writes.map(|(key, value)| (key.clone(), write_if(Vec::new(), key, value)));
            let count = |key: Bytes, _| match unwritten.remove(&key).flatten() {
                Some(_) => self.written += 1,
                None => self.deleted += 1,
            };
            match batch::execute(&self.client, &mut self.map, writes.collect(), count).await {
                Ok(()) => break,
                Err(Error::OutcomeUnknown(_)) if attempt < ATTEMPTS_MAX => {}
                Err(error) => return Err(self.with_count(error.into())),
            }
        }
        self.session.show_progress(&format!("{} keys", self.written + self.deleted));
        Ok(())
    }

    fn with_count(&self, CliError { code, message }: CliError) -> CliError {
        let written = self.written;
        CliError::new(code, format!("{message}; {written} keys were written before the error"))
    }
}
