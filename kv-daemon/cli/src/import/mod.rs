//! `kv import`: writes the keys and values of a file. `input` reads them, with one module for each
//! format.

mod detect;
mod input;
mod json;
mod lines;
mod preview;
mod properties;
mod remarks;
mod table;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;
use carp::ShardMap;
use kv_client::transaction::{Command, Operation, OperationResult, RecordField, Relation};
use kv_client::{Client, Error, Expiry, Item, Settings};

use self::preview::Preview;
use self::remarks::Remarks;
use crate::args::{ExpiryArgs, ImportArgs, ImportFormat, LIST_LIMIT};
use crate::batch::{self, Batch, compare, put_operations, write_if};
use crate::exit::CliError;
use crate::output::count_with_noun;
use crate::session::Session;
use crate::terminal;
use crate::user_keys::{KeyCounts, list_user_keys};

/// The maximum number of attempts for a write whose outcome is unknown.
const ATTEMPTS_MAX: u32 = 10;

pub async fn import(session: &Session, args: ImportArgs) -> Result<(), CliError> {
    let replaced_prefix = args.replace.as_ref().map(|prefix| session.bytes(prefix)).transpose()?;
    match replaced_prefix.as_deref() {
        Some([]) => return Err(CliError::usage("--replace needs a prefix")),
        Some(_) if args.file == "-" => {
            let why = "--replace needs a file: if piped input were cut short, the missing keys \
                would be deleted";
            return Err(CliError::usage(why));
        }
        _ => {}
    }
    let (path, prefix) =
        (Path::new(&args.file), session.bytes(args.prefix.as_deref().unwrap_or_default())?);
    // What can be read twice is checked before anything is written.
    if args.file != "-" && (path.is_file() || path.is_dir()) {
        let remarks = Remarks::new(args.from.is_some());
        let checked = input::items(&args, &prefix, &remarks)
            .and_then(|mut items| items.try_for_each(|it| it.map(drop)));
        checked.map_err(|why| CliError::file(path, format!("{why}; nothing was written")))?;
        if remarks.has_doubts() && replaced_prefix.is_some() {
            return report(session, &args, &remarks, "written or deleted");
        }
    }
    let remarks = Remarks::new(args.from.is_some());
    let items = input::items(&args, &prefix, &remarks).map_err(|why| CliError::file(path, why))?;
    // The saved answers of a large import would take all room for idempotency keys, and writing a
    // value twice is harmless.
    let client =
        Client::new(Settings { idempotent_writes: false, ..session.client.settings().clone() });
    let map = client.shard_map().await?;
    let preview = args.dry_run.then(Preview::default);
    let (expiry, batch) = (&args.expiry, Batch::default());
    let mut writer =
        Writer { session, client, map, preview, expiry, batch, written: 0, deleted: 0 };
    let mut to_delete = match &replaced_prefix {
        Some(prefix) => list_user_keys(&session.client, prefix).await?,
        None => BTreeSet::new(),
    };
    let (mut counts, mut has_key_with_prefix) = (KeyCounts::default(), false);
    let (mut last_key, mut is_sorted) = (Bytes::new(), true);
    for item in items {
        let line_error = |why| writer.with_count(CliError::file(path, why));
        let Item { key, record } = item.map_err(line_error)?;
        is_sorted &= std::mem::replace(&mut last_key, key.clone()) < key;
        if counts.admit(&key, &record) {
            to_delete.remove(&key);
            has_key_with_prefix |= replaced_prefix.as_ref().is_some_and(|it| key.starts_with(it));
            writer.add(key, Some(record.value)).await?;
        }
    }
    writer.flush().await?;
    session.show_progress("");
    if remarks.tab_lines.get() == LIST_LIMIT
        && is_sorted
        && Some(&last_key) < to_delete.last()
        && args.from != Some(ImportFormat::Lines)
    {
        remarks.doubt(0, "this looks like the first page of `kv list` without --all; --from lines takes it as whole");
    }
    let reported = report(session, &args, &remarks, "deleted");
    if !args.dry_run {
        let keys = count_with_noun(writer.written, "key");
        counts.report(session, format!("wrote {keys}"));
    }
    reported?;
    if replaced_prefix.is_some() && !has_key_with_prefix {
        let why = "nothing was deleted, because the file has no key with the --replace prefix";
        return Err(CliError::other(why));
    }
    for key in to_delete {
        writer.add(key, None).await?;
    }
    writer.flush().await?;
    session.show_progress("");
    if let Some(preview) = writer.preview {
        session.print_note(preview.summary() + &counts.remarks());
    } else if replaced_prefix.is_some() {
        session.print_note(format!("deleted {}", count_with_noun(writer.deleted, "key")));
        if writer.deleted != 0 {
            session.print_note("to take it back, see kv history and kv undo");
        }
    }
    Ok(())
}

/// Prints the remarks; doubts even with `--quiet`. Fails if they forbid `--replace`.
fn report(
    session: &Session,
    args: &ImportArgs,
    remarks: &Remarks,
    not_done: &str,
) -> Result<(), CliError> {
    if remarks.has_doubts() || !session.quiet {
        for message in remarks.messages() {
            terminal::print_message(&format!("{}: {message}", args.file));
        }
    }
    if remarks.has_doubts() && args.replace.is_some() {
        return Err(CliError::other(format!(
            "nothing was {not_done}, because --replace needs a file that leaves no doubt: correct \
             it, or follow the advice above"
        )));
    }
    Ok(())
}

/// Writes and deletes keys in batches, and counts them.
struct Writer<'a> {
    session: &'a Session,
    client: Client,
    map: Option<ShardMap>,
    /// In a dry run, this gets the batches.
    preview: Option<Preview>,
    expiry: &'a ExpiryArgs,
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
        if let Some(preview) = &mut self.preview {
            if let (Expiry::WithLease { id }, Some((key, Some(_)))) =
                (self.expiry.expiry(), unwritten.first_key_value())
            {
                self.client.lease(key, id).await?;
            }
            return preview.show(self.session, unwritten).await;
        }
        let (mut new_keys, mut attempt) = (BTreeSet::new(), 1);
        while !unwritten.is_empty() {
            let writes = Vec::from_iter(unwritten.clone().into_iter().map(|(key, value)| {
                (key.clone(), self.operation(&key, value, new_keys.contains(&key)))
            }));
            let count = |key: Bytes, result| match result {
                OperationResult::Transaction { succeeded: false, .. } => {
                    if !new_keys.remove(&key) {
                        new_keys.insert(key);
                    }
                }
                _ if unwritten.remove(&key).flatten().is_some() => self.written += 1,
                _ => self.deleted += 1,
            };
            match batch::execute(&self.client, &mut self.map, writes, count).await {
                Ok(()) => {}
                Err(Error::OutcomeUnknown(_)) if attempt < ATTEMPTS_MAX => attempt += 1,
                Err(error) => return Err(self.with_count(error.into())),
            }
        }
        self.session.show_progress(&format!("{} keys", self.written + self.deleted));
        Ok(())
    }

    /// With `--keep-ttl`, a new key needs another write than an existing one. This guesses which it is, and
    /// fails if the guess is wrong.
    fn operation(&self, key: &Bytes, value: Option<Bytes>, is_new: bool) -> Operation {
        let (expiry, keeps) = (self.expiry.expiry(), self.expiry.keep_ttl);
        match value {
            Some(value) if keeps || expiry != Expiry::Never => {
                let relation = if is_new { Relation::Equal } else { Relation::Greater };
                let compares = keeps.then(|| compare(key, RecordField::Version, relation, 0));
                let then = put_operations(key, value, (is_new || !keeps).then_some(expiry));
                let command =
                    Command { compares: Vec::from_iter(compares), then, otherwise: Vec::new() };
                Operation::Transaction(Box::new(command))
            }
            value => write_if(Vec::new(), key.clone(), value),
        }
    }

    fn with_count(&self, CliError { code, message }: CliError) -> CliError {
        let written = self.written;
        CliError::new(code, format!("{message}; {written} keys were written before the error"))
    }
}
