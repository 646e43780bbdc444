//! `kv import`: writes the keys and values of a file. `input` reads them, with one module for each
//! format, and `writer` sends them.

mod detect;
mod encoded;
mod env;
mod input;
mod json;
mod json_parts;
mod lines;
mod lookup;
mod marked;
pub mod present;
mod preview;
mod properties;
mod remarks;
mod replace;
mod rest;
mod source;
mod table;
#[cfg(test)]
mod tests;
mod text_lines;
mod tree;
mod writer;

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;

use self::marked::Marked;
use self::present::Spared;
use self::remarks::Remarks;
use self::replace::Replacement;
use self::rest::Rest;
use self::source::Source;
use self::writer::{Refused, Writer, append};
use crate::args::ImportArgs;
use crate::batch::Batch;
use crate::exit::CliError;
use crate::output::{count_with_names, count_with_noun, escaped};
use crate::session::Session;
use crate::user_keys::{KeyCounts, is_user_key, list_user_keys};
use crate::value_limit::ValueLimit;
use crate::{confirm, terminal};

/// What is said about a file that ends within a record.
const CUT_EXPORT: &str = "if this comes from `kv export`, the export was cut: export again";

pub async fn import(session: &Session, args: ImportArgs) -> Result<(), CliError> {
    let replaced_prefix = args.replace.as_ref().map(|prefix| session.bytes(prefix)).transpose()?;
    if replaced_prefix.as_ref().is_some_and(Bytes::is_empty) {
        return Err(CliError::usage("--replace needs a prefix"));
    }
    let (path, prefix) =
        (Path::new(&args.file), session.bytes(args.prefix.as_deref().unwrap_or_default())?);
    let source = Source::open(&args.file, |input| ValueLimit::of_servers(&session.client, input));
    let source = source.map_err(|it| CliError::file(path, it))?;
    let mut replacement = None;
    if let Some(prefix) = replaced_prefix {
        let existing = list_user_keys(&session.client, &prefix).await?;
        replacement = Some(Replacement::new(prefix, existing));
    }
    let (counts, marked) = check(session, &args, &source, &prefix, replacement.as_mut())?;
    let left_out =
        Vec::from_iter(marked.left_out.iter().map(|key| [&prefix[..], &key[..]].concat()));
    if let Some(replacement) = &mut replacement {
        left_out.iter().for_each(|key| _ = replacement.to_delete.remove(&key[..]));
        confirm_replacement(session, &args, replacement, &marked, &prefix).await?;
    }
    let mut to_delete =
        replacement.map_or(BTreeSet::new(), |it| it.to_delete.into_keys().collect());

    let spared = match (args.missing, marked.is_from_backup) {
        (true, _) => Spared::All,
        (false, true) => Spared::Expiring,
        (false, false) => Spared::None,
    };
    let mut writer = Writer::new(session, &args, spared).await?;
    writer.set_waiting_for_room(args.replace.is_none());
    let remarks = Remarks::new(args.from);
    let items = input::items(&source, &args, &prefix, &remarks);
    let (mut refused, mut taken_count, mut recount) = (None, 0, KeyCounts::default());
    for item in items.map_err(|why| CliError::file(path, why))? {
        let item = item.map_err(|why| writer.with_count(CliError::file(path, why)))?;
        if recount.admit(&item.key, &item.record, item.lacks_ttl()) && refused.is_none() {
            let (key, put) = item.into_put();
            refused = writer.add(key, put).await?;
            taken_count += 1;
        }
    }
    let refused = refused.or(writer.flush().await?);
    session.show_progress("");
    if recount.user_keys != counts.user_keys {
        return Err(writer.with_count(CliError::file(path, "it has changed during the import")));
    }
    if let Some(Refused { changes: refused, error }) = refused {
        if args.replace.is_none() {
            let advice = "make room and import again, or use --replace if the file is to take the place of keys";
            return Err(writer.with_count(append(error, advice)));
        }
        let to_delete = std::mem::take(&mut to_delete);
        let rest =
            Rest { source: &source, args: &args, prefix: &prefix, refused, taken_count, to_delete };
        rest.write(&mut writer).await?;
        session.show_progress("");
    }
    if !args.dry_run {
        let keys = count_with_noun(writer.written, "key");
        counts.report(session, format!("wrote {keys}"));
    }
    let mut batch = Batch::default();
    for key in to_delete {
        batch.add(key, 0, None);
        if batch.is_full() {
            writer.write_batch(batch.take()).await?;
        }
    }
    writer.write_batch(batch.take()).await?;
    session.show_progress("");
    writer.report_spared();
    if !left_out.is_empty() {
        let keys = count_with_names(left_out.len() as u64, left_out.iter().map(|it| escaped(it)));
        session.print_warning(format!(
            "the export lacks {keys} that had a lease or a time to live; no such key is written or deleted"
        ));
    }
    if let Some(preview) = writer.preview {
        session.print_note(preview.summary(spared == Spared::None) + &counts.remarks());
    } else if args.replace.is_some() {
        session.print_note(format!("deleted {}", count_with_noun(writer.deleted, "key")));
        if writer.deleted != 0 {
            session.print_note("to take it back, see kv history and kv undo");
        }
    }
    Ok(())
}

/// Reads all of the input, and fails for an error or a doubt. It prints doubts even with `--quiet`.
fn check(
    session: &Session,
    args: &ImportArgs,
    source: &Source,
    prefix: &[u8],
    mut replacement: Option<&mut Replacement>,
) -> Result<(KeyCounts, Marked), CliError> {
    let refuse =
        |why: String| CliError::file(Path::new(&args.file), format!("{why}; nothing was written"));
    let (remarks, mut counts, mut is_empty) = (Remarks::new(args.from), KeyCounts::default(), true);
    for item in input::items(source, args, prefix, &remarks).map_err(refuse)? {
        let item = item.map_err(refuse)?;
        is_empty = false;
        counts.admit(&item.key, &item.record, item.lacks_ttl());
        if is_user_key(&item.key, &item.record)
            && let Some(replacement) = &mut replacement
        {
            replacement.on_key(&item.key);
        }
    }
    let marked = remarks.marked.take();
    if let Some(why) = marked.gap().filter(|_| replacement.is_some()) {
        return Err(refuse(why));
    }
    if args.missing && is_empty && !marked.is_from_backup {
        return Err(refuse("the input has no keys".to_owned()));
    }
    if remarks.has_doubts() || !session.quiet {
        for message in remarks.messages() {
            terminal::print_message(&format!("{}: {message}", args.file));
        }
    }
    if remarks.has_doubts() {
        return Err(CliError::other(format!(
            "nothing was written, because the input leaves a doubt: {}",
            remarks.advice(marked.is_damaged())
        )));
    }
    Ok((counts, marked))
}

async fn confirm_replacement(
    session: &Session,
    args: &ImportArgs,
    replacement: &Replacement,
    marked: &Marked,
    added: &[u8],
) -> Result<(), CliError> {
    if args.yes {
        return Ok(());
    }
    let longer_name = confirm::longer_name(&session.client, &replacement.prefix).await?;
    let dangers = Vec::from_iter(replacement.danger(marked, added).into_iter().chain(longer_name));
    match dangers.join("; ").as_str() {
        "" => {}
        danger if args.dry_run => {
            session.print_note(format!("{danger}. The import would ask first, or need --yes"))
        }
        danger => confirm::require(args.yes, danger)?,
    }
    Ok(())
}
