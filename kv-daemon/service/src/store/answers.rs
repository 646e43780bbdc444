//! Answers that are kept for retries. A client can give a write a retry key (an idempotency key).
//! If the write comes again with the same key, it is not carried out again, and gets the same
//! answer. So a client can repeat a write whose outcome is unknown.
//!
//! The answers are part of the replicated state, and the store looks for a kept answer before it
//! checks anything else about a write. The leader proposes to forget the answers after
//! [`ANSWERS_KEPT_FOR`](crate::upkeep::ANSWERS_KEPT_FOR). The store never forgets an answer early
//! to make room: when full, it refuses new writes that have a retry key.
//!
//! When a slot (group of keys) moves to another cluster, that cluster gets a copy of the answer to
//! each write whose first key is in that slot. A repeated write is sent to the cluster that owns
//! its first key, so it finds the answer there.

use std::ops::Bound;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use raft_core::state_machine::Malformed;
use raft_core::types::Index;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::ordered_map::OrderedMap;
use super::record::Key;
use super::{Store, codec};
use crate::reader::{Reader, put_varint};
use crate::request::{OperationResult, RETRY_KEY_BYTES_MAX, TransactionResult};
use crate::store::command::Reply;

/// The first byte of a command with a retry key.
///
/// | bytes | field |
/// |---|---|
/// | 1 | the kind of command: 6, or 9 if the kept answer omits the values that the command reads |
/// | varint, n | length of the retry key (1 to 128), the retry key |
/// | n | the command |
pub(crate) const WITH_RETRY_KEY: u8 = 6;
pub(crate) const WITH_RETRY_KEY_NO_VALUES: u8 = 9;

/// The first byte of the command that forgets answers.
///
/// | bytes | field |
/// |---|---|
/// | 1 | the kind of command: 7 |
/// | varint | forget the answers to all log entries below this index |
pub(crate) const FORGET_ANSWERS: u8 = 7;

/// The memory limit for the answers: enough for about 200,000 typical answers.
const BYTES_MAX: u64 = 64 << 20;

/// The memory overhead of an answer, in addition to its retry key and its results.
const ANSWER_OVERHEAD_BYTES: u64 = 200;

/// Answers that take at most this much memory are kept in encoded form; see [`Form`].
const ENCODED_BYTES_MAX: u64 = 4 << 10;

/// The kept answers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Answers {
    /// The answers, the oldest first.
    by_position: OrderedMap<AnswerPosition, PackedAnswer>,
    /// For each retry key: the log index of its answer.
    index_by_key: OrderedMap<RetryKey, u64>,
    bytes: u64,
}

/// A [`KeptAnswer`] in the form in which it is held in memory, with its size.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PackedAnswer {
    /// The result of [`KeptAnswer::bytes`].
    bytes: u64,
    form: Form,
}

/// How an answer is kept in memory. Both forms are shared, so copying a part of the map, or taking
/// a snapshot, copies no results.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Form {
    /// The retry key and the answer, encoded as in a snapshot. Most answers are never used, but are
    /// written to several snapshots, which then only have to copy these bytes.
    Encoded(Arc<[u8]>),
    /// A large answer. It shares the values that it has read with the store, so neither the write
    /// nor a retry copies them.
    Decoded(Arc<KeptAnswer>),
}

/// Up to 128 bytes that a client has chosen.
pub(crate) type RetryKey = Key;

/// Sorts answers from oldest to newest: the log index, then the retry key.
pub(crate) type AnswerPosition = (u64, RetryKey);

/// The kept answer to one write that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptAnswer {
    /// The log index of the write or, for an answer copied from another cluster, of the entry that
    /// imported it.
    index: u64,
    /// The XXH64 of the command, to detect a different command with the same retry key.
    command: u64,
    /// The part of the write's first key that decides its slot; `None` if the write has no key.
    pub routing_key: Option<Key>,
    reply: StoredReply,
}

/// The replies that are kept: those to commands that were carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum StoredReply {
    Transaction(TransactionResult),
    Granted { id: u64, ttl_ms: u64 },
    LeasesEnded { deleted: u64, revision: u64 },
}

/// Answers as they are stored in a snapshot, or sent to another cluster.
pub(crate) type StoredAnswers = Vec<(RetryKey, KeptAnswer)>;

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
    out.put_u8(if values == KeepValues::Yes { WITH_RETRY_KEY } else { WITH_RETRY_KEY_NO_VALUES });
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
pub(crate) fn encode_forget_answers(index: Index) -> Bytes {
    let mut out = vec![FORGET_ANSWERS];
    put_varint(&mut out, index.0);
    out.into()
}

pub(crate) fn decode_forget_answers(bytes: &Bytes) -> Result<Index, Malformed> {
    let mut reader = Reader::new("command to forget answers", bytes);
    reader.u8("kind")?;
    let index = reader.varint("index")?;
    reader.finish()?;
    Ok(Index(index))
}

/// A hash of the encoded command, to detect that a retry key is reused for another command.
pub(crate) fn fingerprint(command: &[u8]) -> u64 {
    XxHash64::oneshot(0, command)
}

impl Answers {
    /// Returns the kept reply if the command was already carried out, or a refusal if another
    /// command used the retry key or there is no room. `None` means: execute the command. `command`
    /// is the command's `fingerprint`.
    pub fn find(&self, retry_key: &[u8], command: u64) -> Option<Reply> {
        let position =
            self.index_by_key.get(retry_key).map(|index| (*index, RetryKey::new(retry_key)));
        match position.and_then(|it| self.by_position.get(&it)).map(PackedAnswer::to_answer) {
            Some(answered) if answered.command == command => Some(answered.reply.into()),
            Some(_) => Some(Reply::RetryKeyReused),
            None if BYTES_MAX < self.bytes => Some(Reply::TooManyRetryKeys),
            None => None,
        }
    }

    /// Keeps the reply to a command that was carried out. Unless `keeps_values` is set, the values
    /// that its `Get` operations have read are left out.
    pub fn keep(
        &mut self,
        retry_key: &[u8],
        command: u64,
        routing_key: Option<Key>,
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
        let answered = KeptAnswer { index: index.0, command, routing_key, reply };
        self.insert(RetryKey::new(retry_key), answered);
    }

    /// Keeps an answer that was copied from another cluster by the log entry at `index`. If this
    /// cluster already has an answer for the retry key, it keeps its own answer. A retry then gets
    /// that answer, or is refused as a different write. In both cases the write is not carried out
    /// twice.
    pub fn keep_imported(&mut self, key: RetryKey, answered: KeptAnswer, index: Index) {
        let position = self.index_by_key.get(&key).map(|index| (*index, key.clone()));
        let answered = match position.and_then(|it| self.by_position.remove(&it)) {
            Some(own) => {
                self.bytes -= own.bytes;
                own.to_answer()
            }
            None => answered,
        };
        self.insert(key, KeptAnswer { index: index.0, ..answered });
    }

    /// Whether there is room for answers copied from other clusters. Such answers have a higher
    /// limit than new ones, so that clients cannot block a move by using up the room.
    pub fn has_room_for_imports(&self) -> bool {
        self.bytes < 4 * BYTES_MAX
    }

    /// The answers after `position` (all answers if it is `None`), the oldest first.
    pub fn after(
        &self,
        position: Option<&AnswerPosition>,
    ) -> impl Iterator<Item = (&AnswerPosition, KeptAnswer)> {
        let kept = self.by_position.range(position.map_or(Bound::Unbounded, Bound::Excluded));
        kept.map(|(position, kept)| (position, kept.to_answer()))
    }

    fn insert(&mut self, key: RetryKey, answered: KeptAnswer) {
        let (index, kept) = (answered.index, PackedAnswer::new(&key, answered));
        self.bytes += kept.bytes;
        self.by_position.append((index, key.clone()), kept);
        self.index_by_key.insert(key, index);
    }

    /// Forgets the answers to entries below an index.
    pub fn forget(&mut self, below: Index) {
        self.by_position.remove_first_while(|(index, key), kept| {
            if *index < below.0 {
                self.index_by_key.remove(key);
                self.bytes -= kept.bytes;
            }
            *index < below.0
        });
    }

    /// Whether there is an answer for this retry key.
    pub fn contains(&self, retry_key: &[u8]) -> bool {
        self.index_by_key.get(retry_key).is_some()
    }

    /// The log index of the oldest answer.
    pub fn oldest(&self) -> Option<Index> {
        self.by_position.first().map(|((index, _), _)| Index(*index))
    }

    /// Appends the answers for a snapshot, encoded like [`StoredAnswers`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        // bincode encodes a list as its length, followed by its items.
        codec::encode(&(self.by_position.len() as u64), out);
        for ((_, key), kept) in &self.by_position {
            match &kept.form {
                Form::Encoded(bytes) => out.extend_from_slice(bytes),
                Form::Decoded(answered) => codec::encode(&(key, answered), out),
            }
        }
    }

    /// Rebuilds the answers from a snapshot, and validates them. The error says what is wrong with
    /// them.
    pub fn restore(stored: StoredAnswers) -> Result<Answers, &'static str> {
        let mut answers = Answers::default();
        for (key, answered) in stored {
            // Refuse duplicates: `bytes` would count both answers, but `forget` would subtract only
            // one.
            if !is_retry_key(&key) || answers.contains(key.as_bytes()) {
                return Err("a retry key is empty, too long or duplicated");
            }
            answers.insert(key, answered);
        }
        Ok(answers)
    }
}

impl Store {
    /// The number of saved answers, and about how much memory they take.
    pub fn answers_size(&self) -> (u64, u64) {
        (self.answers.by_position.len() as u64, self.answers.bytes)
    }
}

/// Whether a key has the length of a retry key.
pub(crate) fn is_retry_key(key: &Key) -> bool {
    (1..=RETRY_KEY_BYTES_MAX).contains(&key.as_bytes().len())
}

impl PackedAnswer {
    fn new(key: &RetryKey, answered: KeptAnswer) -> PackedAnswer {
        let bytes = answered.bytes(key);
        if ENCODED_BYTES_MAX < bytes {
            return PackedAnswer { bytes, form: Form::Decoded(Arc::new(answered)) };
        }
        let mut encoded = Vec::with_capacity(bytes as usize);
        codec::encode(&(key, answered), &mut encoded);
        PackedAnswer { bytes, form: Form::Encoded(encoded.into()) }
    }

    fn to_answer(&self) -> KeptAnswer {
        match &self.form {
            Form::Encoded(bytes) => {
                let decoded = codec::decode::<(RetryKey, KeptAnswer)>(bytes);
                decoded.expect("`PackedAnswer::new` has encoded these bytes").1
            }
            Form::Decoded(answered) => KeptAnswer::clone(answered),
        }
    }
}

impl KeptAnswer {
    /// About how much memory the answer takes.
    pub fn bytes(&self, key: &RetryKey) -> u64 {
        let results = match &self.reply {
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
        // 64 is the estimated overhead of a result, and 100 (above) that of a listed item.
        let results: u64 = results.iter().map(|result| 64 + bytes(result)).sum();
        let routing_key = self.routing_key.as_ref().map_or(0, |key| key.as_bytes().len());
        // The retry key counts twice, because both maps of `Answers` hold it.
        ANSWER_OVERHEAD_BYTES + (2 * key.as_bytes().len() + routing_key) as u64 + results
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
            // The command was refused. No answer is kept, so a retry executes the command again.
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
