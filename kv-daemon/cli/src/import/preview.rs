//! `kv import --dry-run`: prints the changes that would have an effect.

use std::io::Write as _;
use std::time::Duration;

use bytes::Bytes;
use kv_api::json::insert_bytes;
use kv_client::Expiry;
use serde_json::{Map, Value};

use super::present::{Present, Put};
use crate::args::{ExpiryArgs, Format};
use crate::exit::CliError;
use crate::output::{self, count_with_noun, escaped};
use crate::session::Session;

/// A key, its new value, and what it has now.
pub type Change = (Bytes, Option<Put>, Option<Present>);

#[derive(Default)]
pub struct Preview {
    created: u64,
    changed: u64,
    deleted: u64,
    unchanged: u64,
}

impl Preview {
    pub fn show(
        &mut self,
        session: &Session,
        args: &ExpiryArgs,
        changes: Vec<Change>,
    ) -> Result<(), CliError> {
        let mut out = output::stdout();
        for (key, put, present) in changes {
            let expiry = put.as_ref().and_then(|it| new_expiry(it.expiry, args, present.as_ref()));
            let value = put.map(|it| it.value);
            let (action, count) = match (&present, &value) {
                (Some(_), None) => ("delete", &mut self.deleted),
                (None, Some(_)) => ("create", &mut self.created),
                (Some(it), _) if !it.has_new_value || expiry.is_some() => {
                    ("change", &mut self.changed)
                }
                _ => {
                    self.unchanged += 1;
                    continue;
                }
            };
            *count += 1;
            if session.format == Format::Json {
                let mut fields = Map::from_iter([("action".to_owned(), action.into())]);
                insert_bytes(&mut fields, "key", &key);
                if let Some(value) = value {
                    insert_bytes(&mut fields, "value", &value);
                }
                fields.extend(expiry.map(|it| ("expiry".to_owned(), Value::from(it))));
                writeln!(out, "{}", Value::Object(fields))?;
            } else {
                let (key, value) = (escaped(&key), escaped(&value.unwrap_or_default()));
                let expiry = expiry.map_or(String::new(), |it| format!("\t{it}"));
                writeln!(out, "{action}\t{key}\t{value}{expiry}")?;
            }
        }
        Ok(out.flush()?)
    }

    pub fn summary(&self, rewrites_unchanged: bool) -> String {
        let Preview { created, changed, deleted, unchanged } = self;
        let created = count_with_noun(*created, "key");
        let remark = match rewrites_unchanged && *unchanged != 0 {
            true => "; unchanged keys are written again with the same value",
            false => "",
        };
        format!(
            "would create {created}, change {changed}, delete {deleted} and leave {unchanged} unchanged{remark}"
        )
    }
}

/// How a write changes the life of a key. A time to live begins anew, even if it is the same.
fn new_expiry(expiry: Expiry, args: &ExpiryArgs, present: Option<&Present>) -> Option<String> {
    match (expiry, present) {
        (_, Some(it)) if it.keeps_expiry(args) => None,
        (Expiry::Never, _) => present?.expires().then(|| "becomes permanent".to_owned()),
        (Expiry::After { ttl_ms }, _) => {
            Some(format!("expires in {:?}", Duration::from_millis(ttl_ms)))
        }
        (Expiry::WithLease { id }, Some(it)) if it.lease == id => None,
        (Expiry::WithLease { id }, _) => Some(format!("expires with lease {id}")),
    }
}
