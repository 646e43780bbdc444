//! Answers that are kept for retries. A client can give a write a retry key. If the write comes
//! again with the same key, it is not carried out again, and gets the same answer. So a client can
//! repeat a write whose outcome is unknown.
//!
//! The answers are part of the replicated state, and are looked up before anything else is checked.
//! The leader proposes to forget them after [`ANSWERS_KEPT_FOR`](crate::upkeep::ANSWERS_KEPT_FOR).
//! The store never forgets an answer early to make room: when full, it refuses new writes that have
//! a retry key.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use raft_core::state_machine::Malformed;
use raft_core::types::Index;
use serde::{Deserialize, Serialize, Serializer};
use twox_hash::XxHash64;

use super::ordered_map::OrderedMap;
use crate::reader::{Reader, put_varint};
use crate::request::{OperationResult, RETRY_KEY_BYTES_MAX, TransactionResult};
use crate::store::command::Reply;

/// The first byte of a command with a retry key.
///
/// | bytes | field |
/// |---|---|
/// | 1 | 6; or 9 if the kept answer omits the values that the command reads |
/// | int, n | length of the retry key (1 to 128), key |
/// | n | the command |
pub(crate) const ONCE: u8 = 6;
pub(crate) const ONCE_WITHOUT_VALUES: u8 = 9;

/// The first byte of the command that forgets answers.
///
/// | bytes | field |
/// |---|---|
/// | 1 | 7 |
/// | int | forget all answers to entries below this index |
pub(crate) const FORGET: u8 = 7;

/// How much memory the answers may take: enough for about 200,000 typical answers.
const BYTES_MAX: u64 = 64 << 20;

/// The memory overhead of an answer, in addition to its retry key and its results.
const ANSWER_BYTES: u64 = 200;

/// The kept answers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Answers {
    by_key: OrderedMap<RetryKey, Answered>,
    /// The same keys in the order in which they were answered.
    by_index: OrderedMap<(u64, RetryKey), ()>,
    bytes: u64,
}

/// Up to 128 bytes that a client has chosen.
type RetryKey = super::record::Key;

/// A write that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Answered {
    /// The index of the write's log entry.
    index: u64,
    /// The XXH64 of the command, to detect a different command with the same retry key.
    command: u64,
    /// Shared, so that copying a part of the map, or taking a snapshot, copies no results.
    reply: Arc<StoredReply>,
}

/// The replies that are kept: those to commands that were carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum StoredReply {
    Transaction(TransactionResult),
    Granted { id: u64, ttl_ms: u64 },
    LeasesEnded { deleted: u64, revision: u64 },
}

/// The answers as they are stored in a snapshot.
pub(crate) type StoredAnswers = Vec<(Bytes, Answered)>;

/// A retry key that is encoded as one string of bytes. serde would encode a slice byte by byte.
pub(crate) struct KeyBytes<'a>(&'a [u8]);

impl Serialize for KeyBytes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

/// Whether the kept answer includes the values that the write has read. For a put or delete the
/// values are omitted: if the condition fails, the client only gets the revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeepValues {
    Yes,
    No,
}

/// Adds a retry key to a command.
pub(crate) fn encode_with_retry_key(
    retry_key: &Bytes,
    command: &Bytes,
    values: KeepValues,
) -> Bytes {
    let mut out = Vec::with_capacity(3 + retry_key.len() + command.len());
    out.put_u8(if values == KeepValues::Yes { ONCE } else { ONCE_WITHOUT_VALUES });
    put_varint(&mut out, retry_key.len() as u64);
    out.put_slice(retry_key);
    out.put_slice(command);
    raft_core::buffer::from_vec(out)
}

/// Returns the retry key and the command.
pub(crate) fn decode_with_retry_key(bytes: &Bytes) -> Result<(Bytes, Bytes), Malformed> {
    let mut reader = Reader::new("command with a retry key", bytes);
    reader.u8("kind")?;
    let length = reader.varint("length of the retry key")?;
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    if !(1..=RETRY_KEY_BYTES_MAX).contains(&length) {
        return Err(reader.malformed(format_args!("a retry key of {length} bytes")));
    }
    let retry_key = reader.bytes(length, "retry key")?;
    Ok((retry_key, reader.rest()))
}

/// Encodes the command that forgets the answers to entries below an index.
pub(crate) fn encode_forget(index: Index) -> Bytes {
    let mut out = vec![FORGET];
    put_varint(&mut out, index.0);
    out.into()
}

pub(crate) fn decode_forget(bytes: &Bytes) -> Result<Index, Malformed> {
    let mut reader = Reader::new("command to forget answers", bytes);
    reader.u8("kind")?;
    let index = reader.varint("index")?;
    reader.finish()?;
    Ok(Index(index))
}

/// Identifies a command.
pub(crate) fn fingerprint(command: &[u8]) -> u64 {
    XxHash64::oneshot(0, command)
}

impl Answers {
    /// Returns the kept reply if the command was already carried out, or a refusal if another
    /// command used the retry key or there is no room. `None` means: execute the command. `command`
    /// is the command's `fingerprint`.
    pub fn find(&self, retry_key: &[u8], command: u64) -> Option<Reply> {
        match self.by_key.get(retry_key) {
            Some(answered) if answered.command == command => Some((*answered.reply).clone().into()),
            Some(_) => Some(Reply::RetryKeyReused),
            None if BYTES_MAX < self.bytes => Some(Reply::TooManyAnswers),
            None => None,
        }
    }

    /// Keeps the reply to a command that was carried out.
    pub fn keep(
        &mut self,
        retry_key: &[u8],
        command: u64,
        index: Index,
        reply: &Reply,
        keeps_values: bool,
    ) {
        let Some(mut reply) = StoredReply::of(reply) else { return };
        if let StoredReply::Transaction(result) = &mut reply
            && !keeps_values
        {
            for operation in &mut result.operations {
                if let OperationResult::Got(Some(record)) = operation {
                    record.value = Bytes::new();
                }
            }
        }
        self.insert(
            RetryKey::new(retry_key),
            Answered { index: index.0, command, reply: Arc::new(reply) },
        );
    }

    fn insert(&mut self, key: RetryKey, answered: Answered) {
        self.bytes += answered.bytes(&key);
        self.by_index.insert((answered.index, key.clone()), ());
        self.by_key.insert(key, answered);
    }

    /// Forgets the answers to entries below an index.
    pub fn forget(&mut self, below: Index) {
        while let Some(((index, key), ())) = self.by_index.iter().next()
            && *index < below.0
        {
            let (index, key) = (*index, key.clone());
            self.by_index.remove(&(index, key.clone()));
            if let Some(answered) = self.by_key.remove(&key) {
                self.bytes -= answered.bytes(&key);
            }
        }
    }

    /// Whether there is an answer for this retry key.
    pub fn contains(&self, retry_key: &[u8]) -> bool {
        self.by_key.get(retry_key).is_some()
    }

    /// The log index of the oldest answer.
    pub fn oldest(&self) -> Option<Index> {
        self.by_index.iter().next().map(|((index, _), ())| Index(*index))
    }

    /// The answers for a snapshot. They are encoded like [`StoredAnswers`], but not copied.
    pub fn to_stored(&self) -> Vec<(KeyBytes<'_>, &Answered)> {
        let mut stored = Vec::with_capacity(self.by_key.len());
        stored.extend(self.by_key.iter().map(|(key, answer)| (KeyBytes(key.as_bytes()), answer)));
        stored
    }

    /// Rebuilds the answers from a snapshot, and validates them. The error says what is wrong with
    /// them.
    pub fn restore(stored: StoredAnswers) -> Result<Answers, &'static str> {
        let mut answers = Answers::default();
        for (key, answered) in stored {
            // Refuse duplicates: `bytes` would count both answers, but `forget` would subtract only
            // one.
            if !(1..=RETRY_KEY_BYTES_MAX).contains(&key.len()) || answers.contains(&key) {
                return Err("a retry key is empty, too long or there twice");
            }
            answers.insert(RetryKey::new(&key), answered);
        }
        Ok(answers)
    }
}

impl Answered {
    fn bytes(&self, key: &RetryKey) -> u64 {
        let results = match &*self.reply {
            StoredReply::Transaction(result) => &result.operations[..],
            StoredReply::Granted { .. } | StoredReply::LeasesEnded { .. } => &[],
        };
        let bytes = |result: &OperationResult| match result {
            OperationResult::Got(Some(record)) => record.value.len() as u64,
            OperationResult::Listed(listed) => {
                listed.items.iter().map(|(key, it)| (key.len() + it.value.len()) as u64 + 100).sum()
            }
            _ => 0,
        };
        let results: u64 = results.iter().map(|result| 64 + bytes(result)).sum();
        ANSWER_BYTES + 2 * key.as_bytes().len() as u64 + results
    }
}

impl StoredReply {
    fn of(reply: &Reply) -> Option<StoredReply> {
        match reply {
            Reply::Transaction(result) => Some(StoredReply::Transaction(result.clone())),
            Reply::Granted { id, ttl_ms } => {
                Some(StoredReply::Granted { id: *id, ttl_ms: *ttl_ms })
            }
            Reply::LeasesEnded { deleted, revision } => {
                Some(StoredReply::LeasesEnded { deleted: *deleted, revision: *revision })
            }
            // The command was refused, so it may be tried again.
            _ => None,
        }
    }
}

impl From<StoredReply> for Reply {
    fn from(reply: StoredReply) -> Reply {
        match reply {
            StoredReply::Transaction(result) => Reply::Transaction(result),
            StoredReply::Granted { id, ttl_ms } => Reply::Granted { id, ttl_ms },
            StoredReply::LeasesEnded { deleted, revision } => {
                Reply::LeasesEnded { deleted, revision }
            }
        }
    }
}
