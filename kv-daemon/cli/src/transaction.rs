//! The commands that change keys depending on their current values: `kv txn`, `incr` and `cas`.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;

use bytes::Bytes;
use kv_api::json::ValueEncoding;
use kv_api::json::transaction::parse;
use kv_api::json::transaction_result::TransactionResultJson;
use kv_api::keys::{OperationResult, TransactionResult};
use kv_api::text;
use kv_api::text::bounded::read_bytes;
use kv_api::transaction::{Command, Compare, KeyOrRange, Operation, Predicate, Relation};
use kv_client::{Error, KeyRange, Precondition, PutOptions};
use serde_json::json;

use crate::args::{CasArgs, Format, IncrArgs, TxnArgs};
use crate::batch::put_operations;
use crate::confirm;
use crate::exit::{CONDITION_FAILED, CliError};
use crate::output::{self, escaped};
use crate::session::Session;
use crate::transfer::Source;
use crate::value_limit::{Input, ValueLimit};

/// `kv txn`: executes a transaction and prints its result as JSON.
pub async fn txn(session: &Session, args: TxnArgs) -> Result<(), CliError> {
    let limit = ValueLimit::of_servers(&session.client, Input::Transaction);
    let bytes = match args.file.as_str() {
        "-" => read_bytes(io::stdin(), &limit),
        path => File::open(path).and_then(|file| read_bytes(file, &limit)),
    };
    let bytes = bytes.map_err(|error| CliError::file(Path::new(&args.file), error))?;
    let json = text::json::decode(&bytes);
    drop(bytes);
    let command = json
        .and_then(|json| parse(json.as_bytes()))
        .map_err(|why| CliError::usage(format!("{} is not a transaction: {why}", args.file)))?;
    for prefix in deleted_prefixes(&command) {
        confirm::require_whole_name(&session.client, prefix, args.yes).await?;
    }
    let result = session.client.transaction(&command).await?;
    output::print_json(&TransactionResultJson(&result, ValueEncoding::Text))?;
    let branch = if result.succeeded { &command.then } else { &command.otherwise };
    let written_key = branch.iter().find_map(|it| match it {
        Operation::Put { key, .. } | Operation::Delete(KeyOrRange::One(key)) => Some(key),
        _ => None,
    });
    if let Some(key) = written_key {
        note_cluster(session, key, result.revision).await;
    }
    match result.succeeded {
        true => Ok(()),
        // The error has an empty message, because the result was already printed.
        false => Err(CliError::new(CONDITION_FAILED, "")),
    }
}

/// The prefixes that either branch deletes.
fn deleted_prefixes(command: &Command) -> BTreeSet<&Bytes> {
    let mut prefixes = BTreeSet::new();
    for operation in command.then.iter().chain(&command.otherwise) {
        match operation {
            Operation::Delete(KeyOrRange::Range(range))
                if *range == KeyRange::with_prefix(&range.start) =>
            {
                prefixes.insert(&range.start);
            }
            Operation::Transaction(nested) => prefixes.extend(deleted_prefixes(nested)),
            _ => {}
        }
    }
    prefixes
}

/// `kv cas`: replaces a value if the key still has the expected one.
pub async fn cas(session: &Session, args: CasArgs) -> Result<(), CliError> {
    let key = session.bytes(&args.key)?;
    let predicate = Predicate::Value(Relation::Equal, session.bytes(&args.old)?);
    let expiry = (!args.expiry.is_kept_by_update()).then(|| args.expiry.expiry());
    let command = Command {
        compares: vec![Compare { keys: KeyOrRange::One(key.clone()), predicate }],
        then: put_operations(&key, session.bytes(&args.new)?, expiry),
        otherwise: vec![Operation::Get(key.clone())],
    };
    let TransactionResult { succeeded, revision, operations } =
        session.client.transaction(&command).await?;
    if succeeded {
        let revision = session.revision_of_write(&key, revision).await;
        session.print_note(format!("replaced, revision {revision}"));
        return Ok(());
    }
    let key = escaped(&key);
    Err(match operations.first() {
        Some(OperationResult::Got(Some(record))) => {
            let value = excerpt(&record.value);
            CliError::new(CONDITION_FAILED, format!("the value of `{key}` is now `{value}`"))
        }
        _ => CliError::new(CONDITION_FAILED, format!("the key `{key}` does not exist")),
    })
}

/// `kv incr`: adds to a number, and prints the sum. A key that does not exist counts as 0.
pub async fn incr(session: &Session, args: IncrArgs) -> Result<(), CliError> {
    let key = &session.bytes(&args.key)?[..];
    loop {
        let record = session.client.get(key, Default::default()).await?;
        let (old_number, precondition) = match &record {
            None => (0, Precondition::Absent),
            Some(record) => {
                let text = String::from_utf8_lossy(&record.value);
                let old_number = text.trim().parse::<i64>().map_err(|_| {
                    let (key, value) = (escaped(key), excerpt(&record.value));
                    CliError::other(format!("the value of `{key}` is not a whole number: {value}"))
                })?;
                (old_number, Precondition::AtRevision(record.mod_revision))
            }
        };
        let sum = old_number.checked_add(args.by).ok_or_else(|| {
            CliError::other(format!("{old_number} + {} overflows a 64-bit integer", args.by))
        })?;
        let options = PutOptions { precondition, expiry: args.expiry.expiry() };
        let value = Source::Memory(sum.to_string().into());
        match value.put(session, key, options, args.expiry.is_kept_by_update()).await {
            Ok(put_result) => {
                let json = json!({ "value": sum, "revision": put_result.revision });
                match session.format {
                    Format::Json => output::print_json(&json)?,
                    Format::Plain | Format::Table => output::print_json(&sum)?,
                }
                note_cluster(session, key, put_result.revision).await;
                return Ok(());
            }
            // Another client changed the key after we read it: try again.
            Err(Error::ConditionFailed { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Among several clusters, the number in the output does not tell which write it was.
async fn note_cluster(session: &Session, key: &[u8], number: u64) {
    let revision = session.revision_of_write(key, number).await;
    if revision.cluster.is_some() {
        session.print_note(format!("revision {revision}"));
    }
}

/// As much of a value as an error message needs.
fn excerpt(value: &[u8]) -> String {
    match value.split_at_checked(200) {
        Some((start, [_, ..])) => format!("{}... ({} bytes)", escaped(start), value.len()),
        _ => escaped(value),
    }
}
