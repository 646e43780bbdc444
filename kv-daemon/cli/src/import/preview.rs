//! `kv import --dry-run`: compares changes with the store, and prints those that would have an effect.

use std::collections::BTreeMap;
use std::io::Write as _;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kv_client::KeyRange;
use kv_client::json::insert_bytes;
use serde_json::{Map, Value};

use crate::args::Format;
use crate::delete::require_right_to_write;
use crate::exit::CliError;
use crate::output::{self, count_with_noun, escaped};
use crate::session::Session;

const CONCURRENT_READS: usize = 8;

#[derive(Default)]
pub struct Preview {
    created: u64,
    changed: u64,
    deleted: u64,
    unchanged: u64,
}

impl Preview {
    pub async fn show(
        &mut self,
        session: &Session,
        changes: BTreeMap<Bytes, Option<Bytes>>,
    ) -> Result<(), CliError> {
        require_right_to_write(session, "write", changes.keys().map(|it| KeyRange::of_key(it)))
            .await?;
        let reads = stream::iter(changes).map(|(key, value)| async move {
            (session.client.get(&key, session.read_level).await, key, value)
        });
        let (mut reads, mut out) = (reads.buffered(CONCURRENT_READS), output::stdout());
        while let Some((record, key, value)) = reads.next().await {
            let (action, count) = match (record?.map(|it| it.value), &value) {
                (old, new) if old == *new => {
                    self.unchanged += 1;
                    continue;
                }
                (_, None) => ("delete", &mut self.deleted),
                (None, _) => ("create", &mut self.created),
                _ => ("change", &mut self.changed),
            };
            *count += 1;
            if session.format == Format::Json {
                let mut fields = Map::from_iter([("action".to_owned(), action.into())]);
                insert_bytes(&mut fields, "key", &key);
                if let Some(value) = value {
                    insert_bytes(&mut fields, "value", &value);
                }
                writeln!(out, "{}", Value::Object(fields))?;
            } else {
                writeln!(
                    out,
                    "{action}\t{}\t{}",
                    escaped(&key),
                    escaped(&value.unwrap_or_default())
                )?;
            }
        }
        Ok(out.flush()?)
    }

    pub fn summary(&self) -> String {
        let Preview { created, changed, deleted, unchanged } = self;
        let created = count_with_noun(*created, "key");
        format!(
            "would create {created}, change {changed}, delete {deleted} and leave {unchanged} unchanged"
        )
    }
}
