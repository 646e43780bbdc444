//! Finishes an import with `--replace` that a quota has stopped, in an order in which it fits. The file is read
//! again, so that only its keys are in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;

use super::input::{self, Item};
use super::present::{Changes, Put};
use super::remarks::Remarks;
use super::source::Source;
use super::writer::{Writer, append};
use crate::args::ImportArgs;
use crate::exit::CliError;
use crate::user_keys::is_user_key;

/// What is left of an import.
pub struct Rest<'a> {
    pub source: &'a Source,
    pub args: &'a ImportArgs,
    pub prefix: &'a [u8],
    pub refused: Changes,
    /// How many keys of the file come before the rest, including those that were refused.
    pub taken_count: usize,
    pub to_delete: BTreeSet<Bytes>,
}

type Puts<'a> = Box<dyn Iterator<Item = Result<(Bytes, Put), String>> + 'a>;

impl Rest<'_> {
    pub async fn write(&self, writer: &mut Writer<'_>) -> Result<(), CliError> {
        let file_error = |why| CliError::file(Path::new(&self.args.file), why);
        let remarks = Remarks::new(self.args.from);
        // The last line of a key counts.
        let mut last_lines = BTreeMap::new();
        for (position, put) in self.puts(&remarks).enumerate() {
            let (key, put) = put.map_err(|why| writer.with_count(file_error(why)))?;
            last_lines.insert(key, (position, (put.value.len(), put.expiry)));
        }
        let mut puts = Vec::from_iter(last_lines);
        puts.sort_by_key(|(_, (position, _))| *position);
        let changes = puts.iter().map(|(key, (_, new))| (key.clone(), Some(*new)));
        let changes = changes.chain(self.to_delete.iter().map(|key| (key.clone(), None)));
        let changes = Vec::from_iter(changes);
        let batches = writer.order(&changes).await;
        let batches = batches.map_err(|it| writer.with_count(append(it, "nothing was deleted")))?;

        // Each pass has remarks of its own, since one may end within an export.
        let mut indexes = batches.iter().flat_map(|batch| {
            batch.iter().enumerate().map(|(at, index)| (*index, at + 1 == batch.len()))
        });
        let (mut next, mut batch) = (indexes.next(), Changes::new());
        while next.is_some() {
            let remarks = Remarks::new(self.args.from);
            let (mut lines, mut read_count) = (self.puts(&remarks), 0);
            while let Some((index, ends_batch)) = next {
                let (key, mut value) = (&changes[index].0, None);
                if let Some(&(_, (position, _))) = puts.get(index) {
                    let Some(skipped) = position.checked_sub(read_count) else { break };
                    let line = lines.nth(skipped).and_then(Result::ok).filter(|it| it.0 == key);
                    let changed = || file_error("it has changed during the import".to_owned());
                    value = Some(line.ok_or_else(|| writer.with_count(changed()))?.1);
                    read_count = position + 1;
                }
                batch.insert(key.clone(), value);
                if ends_batch {
                    writer.write_batch(std::mem::take(&mut batch)).await?;
                }
                next = indexes.next();
            }
        }
        Ok(())
    }

    fn puts<'a>(&'a self, remarks: &'a Remarks) -> Puts<'a> {
        let refused = self.refused.iter().filter_map(|it| Some(Ok((it.0.clone(), it.1.clone()?))));
        let items = match input::items(self.source, self.args, self.prefix, remarks) {
            Ok(items) => items,
            Err(why) => return Box::new(std::iter::once(Err(why))),
        };
        let items = items.filter(|it| {
            !it.as_ref().is_ok_and(|it| it.lacks_ttl() || !is_user_key(&it.key, &it.record))
        });
        let rest = items.skip(self.taken_count).map(|it| it.map(Item::into_put));
        Box::new(refused.chain(rest))
    }
}
