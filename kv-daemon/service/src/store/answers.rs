//! Answers that are saved for retries. A client can attach an idempotency key to a
//! write. If the write comes again with the same key, it is not carried out again, and gets the
//! same answer. So a client can repeat a write whose outcome is unknown.
//!
//! The answers are part of the replicated state, and the store looks for a saved answer before it
//! checks anything else about a write. The leader proposes to forget answers that are older than
//! [`ANSWERS_KEPT_FOR`](kv_api::keys::ANSWERS_KEPT_FOR). The store never forgets an answer early
//! to make room: when full, it refuses new writes that have an idempotency key, except from users that
//! hold little. The answers of a user are deleted with it.
//!
//! When a slot (group of keys) moves to another cluster, that cluster gets a copy of the answer to
//! each write whose first key is in that slot. A repeated write is sent to the cluster that owns
//! its first key, so it finds the answer there. A write that names only ranges may have changed any
//! slot, so its answer goes with every move, as one that [is void](is_void).

use std::borrow::Cow;
use std::ops::Bound;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::keys::{IDEMPOTENCY_KEY_BYTES_MAX, OperationResult, Record, TransactionResult};
use raft_core::state_machine::Malformed;
use raft_core::types::Index;
use raft_core::values::{ValueId, ValueStore};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::ordered_map::OrderedMap;
use super::owners::{Owner, Owners};
use super::record::Key;
use super::{Store, codec};
use crate::reader::{Reader, put_varint};
use crate::reference::{Records, Reference};
use crate::shard_messages::AnswerPosition;
use crate::shared_limit::SharedLimit;
use crate::store::command::Reply;

/// The first byte of a command with an idempotency key.
///
/// | bytes | field |
/// |---|---|
/// | 1 | the kind of command: 6, or 9 if the saved answer omits the values that the command reads |
/// | varint, n | length of the idempotency key (1 to 128), the idempotency key |
/// | n | the command |
pub(crate) const WITH_IDEMPOTENCY_KEY_TAG: u8 = 6;
pub(crate) const WITH_IDEMPOTENCY_KEY_NO_VALUES_TAG: u8 = 9;

/// The first byte of the command that forgets answers.
///
/// | bytes | field |
/// |---|---|
/// | 1 | the kind of command: 7 |
/// | varint | forget the answers to all log entries below this index |
pub(crate) const FORGET_ANSWERS_TAG: u8 = 7;

/// The memory limit for the answers: enough for about 200,000 typical answers.
pub(super) const TOTAL_BYTES_MAX: u64 = 64 << 20;

/// The memory overhead of an answer, in addition to its idempotency key and its results.
const ANSWER_OVERHEAD_BYTES: u64 = 200;

/// Answers that take at most this much memory are kept in encoded form; see [`AnswerForm`].
const ENCODED_BYTES_MAX: u64 = 4 << 10;

/// All saved answers of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SavedAnswers {
    /// The answers, the oldest first.
    by_position: OrderedMap<AnswerPosition, PackedAnswer>,
    /// For each idempotency key: the log index of its answer.
    index_by_key: OrderedMap<IdempotencyKey, u64>,
    pub(super) total_bytes: u64,
    pub owners: Owners<IdempotencyKey>,
}

/// A [`SavedAnswer`] in the form in which it is held in memory, with its size.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PackedAnswer {
    /// The result of [`SavedAnswer::memory_bytes`].
    memory_bytes: u64,
    form: AnswerForm,
}

/// How an answer is kept in memory. Both forms are behind an `Arc`, so cloning a part of
/// `by_position` or taking a snapshot does not copy the answers.
#[derive(Clone, Debug, PartialEq, Eq)]
enum AnswerForm {
    /// The idempotency key and the answer, encoded as in a snapshot. Most answers are never needed
    /// for a retry, but are written to several snapshots. In this form, an answer can be copied to
    /// a snapshot as it is.
    Encoded(Arc<[u8]>),
    /// A large answer. The values in it share their memory with the store, so neither the write nor
    /// a retry copies those values.
    Decoded(Arc<SavedAnswer>),
}

/// Up to 128 bytes that a client has chosen.
pub(crate) type IdempotencyKey = Key;

/// The saved answer to one write that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedAnswer {
    /// The log index of the write. For an answer copied from another cluster, this is the index of
    /// the entry that imported the answer.
    index: u64,
    /// The XXH64 of the command, to detect a different command with the same idempotency key.
    command_fingerprint: u64,
    /// The part of the write's first key that decides its slot; `None` if the write has no key.
    pub routing_key: Option<Key>,
    reply: SavedReply,
}

/// The variants of [`Reply`] that can be saved: the replies to commands that were carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum SavedReply {
    Transaction(TransactionResult),
    Granted { id: u64, ttl_ms: u64 },
    LeasesEnded { deleted: u64, revision: u64 },
}

/// Saved answers as a plain list, which is written to a snapshot or sent to another cluster.
pub(crate) type AnswerList = Vec<(IdempotencyKey, SavedAnswer)>;

/// Whether the saved answer includes the values that the write has read. A conditional put or
/// delete does not need them: if its condition fails, the client gets only the key's revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValuesInAnswer {
    Keep,
    Omit,
}

/// Adds an idempotency key to a command.
pub(crate) fn encode_with_idempotency_key(
    idempotency_key: &Bytes,
    command: &Bytes,
    keep_values: ValuesInAnswer,
) -> Bytes {
    let mut out = Vec::with_capacity(3 + idempotency_key.len() + command.len());
    out.put_u8(if keep_values == ValuesInAnswer::Keep {
        WITH_IDEMPOTENCY_KEY_TAG
    } else {
        WITH_IDEMPOTENCY_KEY_NO_VALUES_TAG
    });
    put_varint(&mut out, idempotency_key.len() as u64);
    out.put_slice(idempotency_key);
    out.put_slice(command);
    raft_core::internal::buffer::from_vec(out)
}

/// Returns the idempotency key and the command.
pub(crate) fn decode_with_idempotency_key(bytes: &Bytes) -> Result<(Bytes, Bytes), Malformed> {
    let mut reader = Reader::new("command with an idempotency key", bytes);
    reader.u8("kind")?;
    let length = reader.varint("length of the idempotency key")?;
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&length) {
        return Err(reader.malformed(format_args!("an idempotency key of {length} bytes")));
    }
    let idempotency_key = reader.bytes(length, "idempotency key")?;
    Ok((idempotency_key, reader.rest()))
}

/// Encodes the command that forgets the answers to entries below an index.
pub(crate) fn encode_forget_answers(index: Index) -> Bytes {
    let mut out = vec![FORGET_ANSWERS_TAG];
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

/// A hash of the encoded command, to detect that an idempotency key is reused for another command.
pub(crate) fn fingerprint(command: &[u8]) -> u64 {
    XxHash64::oneshot(0, command)
}

impl SavedAnswers {
    /// At least the size of the answers in a snapshot, where their overhead is less than in memory.
    pub fn snapshot_bytes(&self) -> u64 {
        self.total_bytes - (ANSWER_OVERHEAD_BYTES - 40) * self.by_position.len() as u64
            + self.owners.snapshot_bytes(8)
    }

    /// Decides whether a command with an idempotency key has to be executed. Returns:
    ///
    /// - the saved reply, if the command was already carried out;
    /// - a refusal, if a different command used the key;
    /// - `None`, if the caller should execute the command.
    pub fn reply_or_refusal(
        &self,
        idempotency_key: &[u8],
        command_fingerprint: u64,
    ) -> Option<Reply> {
        let position = self
            .index_by_key
            .get(idempotency_key)
            .map(|index| (*index, IdempotencyKey::new(idempotency_key)));
        match position.and_then(|it| self.by_position.get(&it)).map(PackedAnswer::to_answer) {
            Some(answer) if answer.command_fingerprint == command_fingerprint => {
                Some(answer.reply.into())
            }
            Some(_) => Some(Reply::IdempotencyKeyReused),
            None => None,
        }
    }

    /// Whether one more answer may be saved, if `common` bytes are for everybody.
    pub fn have_room_for(&self, owner: Option<&Owner<'_>>, common: u64) -> bool {
        let limit = SharedLimit { common, reserve: common / 4 };
        // The size of an answer is not known ahead, so the last one of a user may be larger than the whole
        // reserve. It counts only as one share, up to a bound that leaves room for imports.
        let has_reserve = |owner: &Owner<'_>| {
            let shares = self.owners.holdings().map(|it| it.bytes.min(limit.little()));
            let drawn_bytes = shares.sum::<u64>().clamp(1, limit.reserve + 1);
            let used_bytes = self.total_bytes.min(common + drawn_bytes);
            self.total_bytes < 3 * TOTAL_BYTES_MAX
                && limit.admits(used_bytes, self.owners.held_by(&owner.name).1, owner.is_admin())
        };
        self.total_bytes <= common || owner.is_some_and(has_reserve)
    }

    /// Saves the reply to a command that was carried out. The values that the command's `Get`
    /// operations have read are kept only if `keeps_values` is set.
    pub fn save(
        &mut self,
        idempotency_key: &[u8],
        command_fingerprint: u64,
        routing_key: Option<Key>,
        index: Index,
        reply: &Reply,
        keeps_values: bool,
    ) {
        let Some(mut reply) = SavedReply::of(reply) else { return };
        if let SavedReply::Transaction(result) = &mut reply
            && !keeps_values
        {
            for operation in &mut result.operations {
                if let OperationResult::Got(Some(record)) = operation {
                    record.take_reference();
                    record.value = Bytes::new();
                }
            }
        }
        let answer = SavedAnswer { index: index.0, command_fingerprint, routing_key, reply };
        self.insert(IdempotencyKey::new(idempotency_key), answer);
    }

    /// Saves an answer that the log entry at `index` has copied from another cluster.
    ///
    /// If this cluster already has an answer for the idempotency key, the existing answer wins.
    /// That is safe: a retry gets the existing answer if it is the same command, and a refusal
    /// otherwise. So the write is never carried out twice.
    pub fn save_imported(
        &mut self,
        key: IdempotencyKey,
        imported_answer: SavedAnswer,
        index: Index,
    ) {
        let position = self.index_by_key.get(&key).map(|index| (*index, key.clone()));
        let answer = match position.and_then(|it| self.by_position.remove(&it)) {
            Some(own_answer) => {
                self.total_bytes -= own_answer.memory_bytes;
                own_answer.to_answer()
            }
            None => imported_answer,
        };
        self.insert(key, SavedAnswer { index: index.0, ..answer });
    }

    /// Whether there is room for answers copied from other clusters. The memory limit is higher for
    /// such answers than for new writes, so that clients cannot block a move by using up the room.
    pub fn has_room_for_imports(&self) -> bool {
        self.total_bytes < 4 * TOTAL_BYTES_MAX
    }

    /// The answers after `position` (all answers if it is `None`), the oldest first.
    pub fn after(
        &self,
        position: Option<&AnswerPosition>,
    ) -> impl Iterator<Item = (&AnswerPosition, SavedAnswer)> {
        let packed_answers =
            self.by_position.range(position.map_or(Bound::Unbounded, Bound::Excluded));
        packed_answers.map(|(position, packed)| (position, packed.to_answer()))
    }

    fn insert(&mut self, key: IdempotencyKey, answer: SavedAnswer) {
        let (index, packed) = (answer.index, PackedAnswer::new(&key, answer));
        self.total_bytes += packed.memory_bytes;
        self.by_position.append((index, key.clone()), packed);
        self.index_by_key.insert(key, index);
    }

    /// Forgets the answers to entries below an index.
    pub fn forget_below(&mut self, below: Index) {
        self.by_position.remove_first_while(|(index, key), packed| {
            if *index < below.0 {
                self.index_by_key.remove(key);
                self.owners.remove(key);
                self.total_bytes -= packed.memory_bytes;
            }
            *index < below.0
        });
    }

    /// Forgets the answers of those who can repeat no request any more.
    pub fn forget_owners<'a>(&mut self, owners: impl Iterator<Item = Cow<'a, str>>) {
        for key in self.owners.items_of(owners) {
            let index = self.index_by_key.remove(&key);
            self.owners.remove(&key);
            let packed = index.and_then(|it| self.by_position.remove(&(it, key)));
            self.total_bytes -= packed.map_or(0, |it| it.memory_bytes);
        }
    }

    /// Whether there is an answer for this idempotency key.
    pub fn contains(&self, idempotency_key: &[u8]) -> bool {
        self.index_by_key.get(idempotency_key).is_some()
    }

    /// The log index of the oldest answer.
    pub fn oldest_index(&self) -> Option<Index> {
        self.by_position.first().map(|((index, _), _)| Index(*index))
    }

    /// The chunks that the answers name.
    pub fn value_ids(&self) -> Vec<ValueId> {
        let mut ids = Vec::new();
        for (_, mut answer) in self.decoded() {
            answer.for_each_record(&mut |record| {
                ids.extend(ValueId::list(&record.take_reference().unwrap_or_default()));
            });
        }
        ids
    }

    /// The same answers with values instead of references. May wait for the disk.
    pub fn loaded(&self, values: &ValueStore) -> SavedAnswers {
        let mut loaded = self.clone();
        for (position, mut answer) in self.decoded() {
            answer.load_or_void(values);
            loaded.by_position.insert(position.clone(), PackedAnswer::new(&position.1, answer));
        }
        loaded
    }

    /// The answers that may have references.
    fn decoded(&self) -> impl Iterator<Item = (&AnswerPosition, SavedAnswer)> {
        let answers = self.by_position.iter();
        let decoded = answers.filter(|(_, it)| matches!(it.form, AnswerForm::Decoded(_)));
        decoded.map(|(position, packed)| (position, packed.to_answer()))
    }

    /// Appends the answers for a snapshot, encoded like [`AnswerList`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        // bincode encodes a list as its length, followed by its items.
        codec::encode(&(self.by_position.len() as u64), out);
        for ((_, key), packed) in &self.by_position {
            match &packed.form {
                AnswerForm::Encoded(bytes) => out.extend_from_slice(bytes),
                AnswerForm::Decoded(answer) => codec::encode(&(key, answer), out),
            }
        }
    }

    /// Rebuilds the answers from a snapshot, and validates them. The error says what is wrong with
    /// them.
    pub fn restore(answer_list: AnswerList) -> Result<SavedAnswers, &'static str> {
        let mut answers = SavedAnswers::default();
        for (key, answer) in answer_list {
            // Refuse duplicates: the total size would count both answers, but forgetting them might
            // subtract only one.
            if !is_valid_idempotency_key(&key) || answers.contains(key.as_bytes()) {
                return Err("an idempotency key is empty, too long or duplicated");
            }
            answers.insert(key, answer);
        }
        Ok(answers)
    }
}

impl Store {
    /// The number of saved answers, and about how much memory they take.
    pub fn answer_count_and_bytes(&self) -> (u64, u64) {
        (self.saved_answers.by_position.len() as u64, self.saved_answers.total_bytes)
    }
}

/// Whether a key has the length of an idempotency key.
pub(crate) fn is_valid_idempotency_key(key: &Key) -> bool {
    (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.as_bytes().len())
}

impl PackedAnswer {
    fn new(key: &IdempotencyKey, mut answer: SavedAnswer) -> PackedAnswer {
        let memory_bytes = answer.memory_bytes(key);
        // An encoded reference would not keep its value alive.
        if ENCODED_BYTES_MAX < memory_bytes || answer.has_references() {
            return PackedAnswer { memory_bytes, form: AnswerForm::Decoded(Arc::new(answer)) };
        }
        let mut encoded = Vec::with_capacity(memory_bytes as usize);
        codec::encode(&(key, answer), &mut encoded);
        PackedAnswer { memory_bytes, form: AnswerForm::Encoded(encoded.into()) }
    }

    fn to_answer(&self) -> SavedAnswer {
        match &self.form {
            AnswerForm::Encoded(bytes) => {
                let decoded = codec::decode::<(IdempotencyKey, SavedAnswer)>(bytes);
                decoded.expect("`PackedAnswer::new` has encoded these bytes").1
            }
            AnswerForm::Decoded(answer) => SavedAnswer::clone(answer),
        }
    }
}

impl Records for SavedAnswer {
    fn for_each_record(&mut self, visit: &mut dyn FnMut(&mut Record)) {
        if let SavedReply::Transaction(result) = &mut self.reply {
            result.for_each_record(visit);
        }
    }
}

/// No store has this revision.
const VOID_REVISION: u64 = 0;

/// Whether this is the answer of another cluster to a write of ranges. It proves that the write has run there,
/// but says nothing about the keys that this cluster had then.
pub(crate) fn is_void(reply: &Reply) -> bool {
    matches!(reply, Reply::Transaction(it) if it.revision == VOID_REVISION)
}

pub(crate) fn retry_after_move() -> Failure {
    let why = "a delete with this Idempotency-Key has run before, perhaps only in some clusters, and keys may \
               have moved between clusters since: list the keys, and delete what is left with a new Idempotency-Key";
    Failure { reason: Reason::invalid(why), outcome: Some(Outcome::Unknown) }
}

impl SavedAnswer {
    /// What the destination of a move gets of this answer.
    pub fn for_move(mut self, is_moving: impl Fn(&Key) -> bool) -> Option<SavedAnswer> {
        match (&self.routing_key, &mut self.reply) {
            (Some(key), _) => is_moving(key).then_some(self),
            (None, SavedReply::Transaction(result)) => {
                (result.revision, result.operations) = (VOID_REVISION, Vec::new());
                Some(self)
            }
            (None, SavedReply::Granted { .. } | SavedReply::LeasesEnded { .. }) => None,
        }
    }

    /// Replaces references by values, for another cluster. If one is damaged, the answer no longer matches
    /// its command: a retry is refused, so the write is still not carried out twice.
    pub fn load_or_void(&mut self, values: &ValueStore) {
        if self.load(values).is_err() {
            self.command_fingerprint = !self.command_fingerprint;
            self.for_each_record(&mut |record| _ = record.take_reference());
        }
    }

    pub fn has_references(&mut self) -> bool {
        let mut has_references = false;
        self.for_each_record(&mut |record| has_references |= record.is_reference());
        has_references
    }

    /// About how much memory the answer takes.
    pub fn memory_bytes(&self, key: &IdempotencyKey) -> u64 {
        let results = match &self.reply {
            SavedReply::Transaction(result) => &result.operations[..],
            SavedReply::Granted { .. } | SavedReply::LeasesEnded { .. } => &[],
        };
        let payload_bytes = |result: &OperationResult| match result {
            OperationResult::Got(Some(record)) => record.value_length() as u64,
            OperationResult::Listed(listed) => listed
                .items
                .iter()
                .map(|(key, it)| (key.len() + it.value_length()) as u64 + 100)
                .sum(),
            _ => 0,
        };
        // 64 is the estimated overhead of a result, and 100 (above) that of a listed item.
        let results_bytes: u64 = results.iter().map(|result| 64 + payload_bytes(result)).sum();
        let routing_key_bytes = self.routing_key.as_ref().map_or(0, |key| key.as_bytes().len());
        // The idempotency key counts twice, because both maps of `SavedAnswers` hold it.
        ANSWER_OVERHEAD_BYTES
            + (2 * key.as_bytes().len() + routing_key_bytes) as u64
            + results_bytes
    }
}

impl SavedReply {
    fn of(reply: &Reply) -> Option<SavedReply> {
        match reply {
            Reply::Transaction(result) => Some(SavedReply::Transaction(result.clone())),
            Reply::Granted { id, ttl_ms } => Some(SavedReply::Granted { id: *id, ttl_ms: *ttl_ms }),
            Reply::LeasesEnded { deleted, revision } => {
                Some(SavedReply::LeasesEnded { deleted: *deleted, revision: *revision })
            }
            // The command was refused. No answer is saved, so a retry executes the command again.
            _ => None,
        }
    }
}

impl From<SavedReply> for Reply {
    fn from(reply: SavedReply) -> Reply {
        match reply {
            SavedReply::Transaction(result) => Reply::Transaction(result),
            SavedReply::Granted { id, ttl_ms } => Reply::Granted { id, ttl_ms },
            SavedReply::LeasesEnded { deleted, revision } => {
                Reply::LeasesEnded { deleted, revision }
            }
        }
    }
}
