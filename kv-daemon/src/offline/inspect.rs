//! `kv debug`: shows what the data directory of a stopped node contains.

use std::io::{self, Write};
use std::path::Path;

use bytes::Bytes;
use kv_api::json::{ItemJson, ValueEncoding};
use kv_api::keys::ListQuery;
use kv_api::text::tokens::mask_tokens;
use kv_service::reference::Records;
use kv_service::store::entry::Entry;
use kv_service::store::files::FileCommand;
use kv_service::store::shared::SharedStore;
use kv_service::store::{LogCommand, legacy};
use raft_core::node::{RecoverError, StoppedNode};
use raft_core::types::Payload;

use crate::config::data_dir_opener::DataDirOpener;

/// The description of a command in the Raft log is truncated to this many characters.
const DESCRIPTION_CHARS_MAX: usize = 200;

/// How many keys are read at a time.
const KEYS_PER_PAGE: u32 = 1000;

/// A key as `kv export` writes it. Without its time to live, an import would make it permanent.
#[derive(serde::Serialize)]
struct KeyLine<'a> {
    #[serde(flatten)]
    item: ItemJson<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
}

/// Writes a line for the snapshot and one for each entry of the log. The error is a message for the
/// user.
pub fn show_log(
    dir: &Path,
    encryption_key_file: Option<&Path>,
    out: &mut dyn Write,
) -> Result<(), String> {
    let with_path = |why: String| format!("{}: {why}", dir.display());
    let node = open_stopped_node(dir, encryption_key_file)?;
    let recovered_log = node.read_log().map_err(|error| with_path(error.to_string()))?;
    let mut show = || -> io::Result<()> {
        let (name, id, hard_state) =
            (&node.meta().name, node.meta().node_id, &recovered_log.hard_state);
        writeln!(
            out,
            "node {name} ({id}) of cluster {}, term {}",
            node.cluster(),
            hard_state.term
        )?;
        if let Some(snapshot) = &recovered_log.snapshot {
            let (bytes, membership) = (snapshot.body_bytes, &snapshot.membership);
            writeln!(out, "{}\tsnapshot of {bytes} bytes, {membership}", snapshot.position)?;
        }
        for entry in &recovered_log.entries {
            let payload = match &entry.payload {
                Payload::Noop => "no-op of a new leader".to_owned(),
                Payload::Membership(membership) => format!("{membership}"),
                Payload::Command(command) => describe_command(command),
            };
            writeln!(out, "{}\t{}", entry.position, mask_tokens(&payload))?;
        }
        Ok(())
    };
    show().map_err(|error| error.to_string())
}

/// Writes a line of JSON for each key, after applying all log entries, committed or not. The error
/// is a message for the user.
pub fn show_keys(
    dir: &Path,
    encryption_key_file: Option<&Path>,
    out: &mut dyn Write,
) -> Result<(), String> {
    let with_path = |why: String| format!("{}: {why}", dir.display());
    let node = open_stopped_node(dir, encryption_key_file)?;
    let mut store = SharedStore::new();
    node.restore(&mut store).map_err(|error| with_path(error.to_string()))?;
    let (values, store) = (store.values(), store.view());
    let mut damaged_keys = Vec::new();
    let mut query = ListQuery { limit: KEYS_PER_PAGE, ..ListQuery::default() };
    loop {
        let page = store.list(&query);
        for (key, mut record) in page.items {
            if record.load(values).is_err() {
                damaged_keys.push(key.escape_ascii().to_string());
                continue;
            }
            let encoding = ValueEncoding::Text;
            let item = ItemJson { key: Some(&key), record: &record, with_value: true, encoding };
            let ttl_ms = store.lease_of(&key).map(|(_, ttl_ms)| ttl_ms);
            let line = serde_json::to_string(&KeyLine { item, ttl_ms })
                .expect("an item can always be serialized");
            writeln!(out, "{line}").map_err(|error| error.to_string())?;
        }
        query.after = page.next;
        if query.after.is_none() {
            break;
        }
    }
    match damaged_keys.is_empty() {
        true => Ok(()),
        false => {
            Err(with_path(format!("these keys have damaged values: {}", damaged_keys.join(", "))))
        }
    }
}

fn open_stopped_node(
    dir: &Path,
    encryption_key_file: Option<&Path>,
) -> Result<StoppedNode, String> {
    let disk = DataDirOpener::new(encryption_key_file, &[dir])?.open_read_only(dir);
    let node = disk.map_err(RecoverError::Storage).and_then(StoppedNode::open);
    node.map_err(|error| format!("{}: {error}", dir.display()))
}

fn describe_command(command: &Bytes) -> String {
    let text = match Entry::decode(command) {
        Ok(Entry::Legacy) => legacy::describe(command).unwrap_or_default(),
        Ok(Entry::Command(LogCommand::Transaction(command, _))) => format!("{command:?}"),
        Ok(Entry::Command(command)) => format!("{command:?}"),
        Ok(Entry::Raise { level, .. }) => format!("raise the level to {level}"),
        Ok(Entry::Control(control)) => format!("{control:?}"),
        Ok(Entry::File(FileCommand::Stage { upload, first, chunks })) => {
            format!("upload {upload}: {} chunks from number {first} on", chunks.len())
        }
        Ok(Entry::File(FileCommand::Finish(it))) => {
            return format!("upload {}: {}", it.upload, describe_command(&it.command));
        }
        Ok(Entry::File(other)) => format!("values in files: {other:?}"),
        Ok(Entry::Reservation(command)) => return format!("a place for a member: {command:?}"),
        Ok(Entry::Compare(_)) => "compare the replicas".to_owned(),
        Ok(Entry::Rights(command)) => format!("{command:?}"),
        Ok(Entry::Guarded(who, command)) => {
            return format!(
                "for {:?}: {}",
                who.name().unwrap_or("a token or a node"),
                describe_command(&command)
            );
        }
        Err(why) => format!("not a valid command: {why}"),
    };
    // Half a token would no longer be recognized.
    let text = mask_tokens(&text).into_owned();
    match text.char_indices().nth(DESCRIPTION_CHARS_MAX) {
        Some((cut_offset, _)) => format!("{}... ({} bytes)", &text[..cut_offset], command.len()),
        None => text,
    }
}
