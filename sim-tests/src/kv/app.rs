//! The key-value service as an application of the simulation. It uses the store and the request
//! handling of the daemon.

use std::array;
use std::io::Write;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::key_range::KeyRange;
use kv_api::keys::{
    Expiry, ListQuery, ListResult, ListShape, OperationResult, ReadLevel, Record, TransactionResult,
};
use kv_api::transaction::{
    Command, Compare, KeyOrRange, Operation, Predicate, RecordField, Relation,
};
use kv_service::codec;
use kv_service::reference::Reference;
use kv_service::request::{Answer, Condition, LeaseAction, Request, RevisionMatch};
use kv_service::rights::Envelope;
use kv_service::store::command::{CommandRules, Reply};
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::ownership::WrongCluster;
use kv_service::store::shared::SharedStore;
use kv_service::upkeep::Upkeep;
use raft_core::types::{Index, Term, Time};
use raft_core::values::ValueId;
use twox_hash::XxHash64;

use super::call::KvCall;
use super::comparison::KvComparer;
use super::floor::KvFloor;
use super::history::revision_of;
use super::limits::KvLimiter;
use super::sharding::{self, initial_shard_map, to_cluster_name};
use super::uploads::KvUploader;
use super::{random_transactions, tasks};
use crate::app::comparison::Comparer;
use crate::app::floor::Floor;
use crate::app::limits::Limiter;
use crate::app::task::Task;
use crate::app::uploads::Uploader;
use crate::app::{AnswerKind, App, OpId};
use crate::plan::{ClientOp, Cluster, MapChange, MoveRole, MoveStep, OpKind, Plan, ValueSettings};

/// The key-value service. This type has no values; it only implements [`App`].
#[derive(Clone, Copy, Debug)]
pub enum Kv {}

/// An answer to a client.
pub type KvResult = Result<Answer, Failure>;

/// A delete of the key with this number deletes all ordinary keys.
pub(super) const ALL_KEYS: u16 = u16::MAX;

impl App for Kv {
    type State = SharedStore;
    type Request = Envelope;
    type Answer = KvResult;
    type Call = KvCall;

    const LEVEL_MAX: u32 = LEVEL_MAX;

    fn empty_state() -> SharedStore {
        SharedStore::new()
    }

    fn floor() -> Option<&'static dyn Floor<Kv>> {
        Some(&KvFloor)
    }

    fn comparer() -> Option<Box<dyn Comparer<Kv>>> {
        Some(Box::new(KvComparer))
    }

    /// A delete with `?prev` and an idempotency key, and a compaction.
    fn requests_to_hide(state: &SharedStore, id: ValueId) -> Vec<Envelope> {
        let all =
            ListQuery { limit: 1000, range: KeyRange::with_prefix(b"k"), ..ListQuery::default() };
        let holder = state.list(&all).items.into_iter().find(|(_, record)| {
            record.is_reference() && ValueId::list(&record.value).any(|it| it == id)
        });
        let Some((key, _)) = holder else { return Vec::new() };
        let then = vec![Operation::Get(key.clone()), Operation::Delete(KeyOrRange::One(key))];
        let delete = Command { then, ..Command::default() }.into_request();
        vec![
            delete.with_idempotency_key(Some(id.to_string().into())).into(),
            Request::Compact { revision: state.revision() + 1 }.into(),
        ]
    }

    fn request_to_store(key: u64, value: Bytes) -> Option<Envelope> {
        let key = format!("stored/{key}").into();
        Some(Request::Put { key, value, condition: Condition::default() }.into())
    }

    fn empty_state_up_to_level(level_max: u32) -> SharedStore {
        // As in the server, the store is emptied before a snapshot is restored.
        let store = SharedStore::up_to_level(level_max);
        store.pins().limit(1 << 30, 0);
        store
    }

    /// Builds the request for a planned operation. `op.size` has two uses: it is the size of the
    /// value, and it is the random number that selects details such as the direction of a list.
    /// `id` cannot select them: all pages of a list need the same direction, but their ids differ.
    fn make_request(op: &ClientOp, id: OpId, last_answer: Option<&KvResult>) -> Envelope {
        let key = key_name(op.key);
        let value = || {
            // The value begins with the operation's id, so it is unique.
            let mut value = Vec::with_capacity(op.size.max(11) as usize + 1);
            write!(value, "{}.", id.0).expect("a vector takes all bytes");
            // A value of even size is padded alternately with 1 KiB of zeroes and 1 KiB of letters.
            // The zeroes test the storage code, because a sector of zeroes looks like a sector that
            // was never written.
            let has_zeroes = op.size.is_multiple_of(2);
            let len = value.len().max(op.size as usize);
            for kib in 0..len.div_ceil(1024) {
                let filler = if has_zeroes && kib.is_multiple_of(2) { 0 } else { b'x' };
                if kib % 2 == 1 {
                    // Equal chunks would be stored only once.
                    write!(value, "{}/{kib}", id.0).expect("a vector takes all bytes");
                }
                value.resize(len.min((kib + 1) * 1024), filler);
            }
            Bytes::from(value)
        };
        let level = match op.kind {
            OpKind::GetStale => ReadLevel::Stale { max_stale: None },
            _ => ReadLevel::Linearizable,
        };
        let if_absent =
            Condition { if_none_match: Some(RevisionMatch::Any), ..Condition::default() };
        let store_revision = last_answer.and_then(|it| revision_of(it.as_ref().ok()?));
        let has_rare_option = op.size % 8 == 7;
        // Most of these revisions are old, some are compacted, and a few are not reached yet.
        let revision = store_revision
            .filter(|_| has_rare_option)
            .map(|seen| (seen + 2).saturating_sub(u64::from(id.0 % 8)).max(1));
        let request = match op.kind {
            OpKind::Get | OpKind::GetStale => Request::Get { key, revision, level },
            OpKind::Put => Request::Put { key, value: value(), condition: Condition::default() },
            OpKind::PutNew => Request::Put { key, value: value(), condition: if_absent },
            OpKind::Cas => {
                let condition = match last_answer.and_then(last_mod_revision) {
                    Some(revision) => Condition {
                        if_match: Some(RevisionMatch::Revisions(vec![revision])),
                        ..Condition::default()
                    },
                    None => if_absent,
                };
                Request::Put { key, value: value(), condition }
            }
            OpKind::Delete if op.key == ALL_KEYS => {
                let then = vec![Operation::Delete(KeyOrRange::Range(KeyRange::with_prefix(b"k")))];
                Command { then, ..Command::default() }.into_request()
            }
            OpKind::Delete if has_rare_option => {
                let seen = last_answer.and_then(last_mod_revision);
                let condition = Condition {
                    if_match: Some(RevisionMatch::Any),
                    if_none_match: seen.map(|it| RevisionMatch::Revisions(vec![it])),
                    ..Condition::default()
                };
                Request::Delete { key, condition }
            }
            OpKind::Delete => Request::Delete { key, condition: Condition::default() },
            OpKind::List => {
                let shapes = [ListShape::Items, ListShape::Keys, ListShape::Count];
                let previous_page_end = match last_answer {
                    Some(Ok(Answer::Listed(page))) => page.next.clone(),
                    _ => None,
                };
                let (reverse, has_end) = (op.size.is_multiple_of(3), op.size.is_multiple_of(5));
                let all_keys = KeyRange::with_prefix(if op.size % 7 == 6 { b"" } else { b"k" });
                let query = ListQuery {
                    range: KeyRange { end: if has_end { key } else { all_keys.end }, ..all_keys },
                    after: previous_page_end,
                    limit: 3 + op.size % 20,
                    shape: shapes[usize::from(op.key) % 3],
                    reverse,
                };
                Request::List { query, revision, level }
            }
            OpKind::Transaction if 32 <= op.size => {
                let seed = mix(mix(id.0.into(), op.size.into()), op.key.into());
                // About one operation in four makes a revision.
                let revision = store_revision.unwrap_or(u64::from(id.0 / 4));
                random_transactions::draw(seed, revision).into_request()
            }
            OpKind::Transaction => {
                let seen_revision = last_answer.and_then(last_mod_revision);
                transaction(op, key, value(), format!("{}+", id.0).into(), seen_revision)
                    .into_request()
            }
            OpKind::Lease => lease_request(op, value()),
        };
        // A quarter of the requests get an idempotency key, which makes it safe to repeat them.
        // Divide by 8 first, because the lowest bits of the size already select the variant of the
        // request.
        let has_idempotency_key = (op.size / 8).is_multiple_of(4);
        request
            .with_idempotency_key(has_idempotency_key.then(|| Bytes::from(id.to_string())))
            .into()
    }

    fn is_write(Envelope { request, .. }: &Envelope) -> bool {
        request.is_write()
    }

    fn digest_reply(reply: &Reply) -> u64 {
        // Each kind of reply uses a different constant, so that the digests differ.
        match reply {
            Reply::Transaction(TransactionResult { succeeded, revision, operations }) => {
                let header_digest = mix(mix(1, u64::from(*succeeded)), *revision);
                operations.iter().map(digest_result).fold(header_digest, mix)
            }
            Reply::Rights { report, revision } => {
                Self::digest_reply(&Reply::Transaction(report.clone().into_result(*revision)))
            }
            Reply::Aborted(_) => 2,
            Reply::Compacted { oldest } => mix(8, *oldest),
            Reply::Malformed(_) | Reply::Denied(_) => 3,
            Reply::Unprepared => mix(7, 0),
            Reply::WrongCluster(WrongCluster::Frozen) => 19,
            Reply::WrongCluster(_) => 4,
            Reply::MapSet { epoch, changed } => mix(mix(5, epoch.0), u64::from(*changed)),
            Reply::MapRefused(_) => 6,
            Reply::ImportStep { changed } => mix(7, u64::from(*changed)),
            Reply::ExportStep(state) => XxHash64::oneshot(18, format!("{state:?}").as_bytes()),
            Reply::Granted { id, ttl_ms } => mix(mix(9, *id), *ttl_ms),
            Reply::LeasesEnded { deleted, revision } => mix(mix(10, *deleted), *revision),
            Reply::NoLease { id } => mix(11, *id),
            Reply::LeaseExists { id } => mix(12, *id),
            Reply::IdempotencyKeyReused => 13,
            Reply::TooManyIdempotencyKeys => 14,
            Reply::AnswersForgotten => 15,
            Reply::Checkpoint => 16,
            Reply::NoRoomForLeases => 17,
        }
    }

    /// Leaves out the two largest parts of the state: the contents of the history of changes, and
    /// the contents of the answers saved for retries.
    fn partial_digest(state: &SharedStore) -> u64 {
        state.partial_digest()
    }

    fn due_maintenance_commands(
        state: &SharedStore,
        plan: &Plan,
        now: Time,
        term: Term,
        applied: Index,
    ) -> Vec<Bytes> {
        // The store's history of recent changes may grow to `history_capacity` bytes: about 10 to
        // 600 changes. `Upkeep` trims a history to just below the limit that it is given. With so
        // small a history, each trim would often drop only one change. So once the history exceeds
        // the capacity, `Upkeep` is given half the capacity as its limit.
        let history_capacity = 2_000 << (plan.seed % 7);
        let (_, history_bytes) = state.history_size();
        let history_bytes_max =
            if history_capacity < history_bytes { history_capacity / 2 } else { history_capacity };
        // How long writes to slots (groups of keys) may be blocked while the slots move. Without
        // faults, this time is enough to finish a move even on the slowest links.
        let freeze_timeout = plan.settings.election_timeout_min * 3 + plan.disk.sync_max * 10;
        let answers_kept_for = answer_retention(plan);
        let upkeep = Upkeep { history_bytes_max, answers_kept_for, freeze_timeout, floor: 0 };
        upkeep.due_commands(state, || now, term, applied)
    }

    fn limiter(state: &SharedStore, plan: &Plan, quota_bytes: u64) -> Option<Box<dyn Limiter<Kv>>> {
        Some(Box::new(KvLimiter::new(state, plan, quota_bytes)))
    }

    fn uploader(
        state: &SharedStore,
        plan: &Plan,
        settings: ValueSettings,
    ) -> Option<Box<dyn Uploader<Kv>>> {
        Some(Box::new(KvUploader::new(state, plan, settings)))
    }

    fn classify(answer: &KvResult) -> AnswerKind {
        match answer {
            Ok(_) => AnswerKind::Answered,
            Err(Failure { outcome: Some(Outcome::Unknown), .. }) => AnswerKind::Unknown,
            Err(_) => AnswerKind::NotApplied,
        }
    }

    fn is_safe_to_retry(Envelope { request, .. }: &Envelope) -> bool {
        request.idempotency_key().is_some()
    }

    fn is_failed_condition(answer: &KvResult) -> bool {
        matches!(answer, Ok(Answer::ConditionFailed { .. }))
    }

    fn has_more_pages(answer: &KvResult) -> bool {
        matches!(answer, Ok(Answer::Listed(ListResult { next: Some(_), .. })))
    }

    fn redirect_urls(answer: &KvResult) -> &[String] {
        match answer {
            Err(Failure { reason: Reason::Moved(moved), .. }) => &moved.urls,
            _ => &[],
        }
    }

    fn first_shard_map_request(plan: &Plan, cluster: Cluster) -> Option<Envelope> {
        let map_json = Bytes::from(initial_shard_map(plan).to_json());
        Some(Request::SetMap { cluster: to_cluster_name(cluster), map_json }.into())
    }

    fn any_served_key(state: &SharedStore) -> Option<u16> {
        let ownership = state.ownership().filter(|ownership| 0 < ownership.slots_serving())?;
        (0..u16::MAX).find(|key| ownership.serves(&key_name(*key)))
    }

    fn leader_tasks(state: &SharedStore, plan: &Plan) -> Vec<Box<dyn Task<Kv>>> {
        tasks::leader_tasks(state, plan)
    }

    fn operator_task(plan: &Plan, change: MapChange) -> Option<Box<dyn Task<Kv>>> {
        Some(tasks::operator_task(plan, change))
    }

    fn operator_command(state: &SharedStore, plan: &Plan, round: u64) -> Option<Bytes> {
        super::moves::backups::due_command(state, plan, round)
    }

    fn cluster_in_move(state: &SharedStore, step: MoveStep, role: MoveRole) -> Option<Cluster> {
        sharding::cluster_in_move(&state.view(), step, role)
    }

    fn check_moves_ended(states: &[&SharedStore]) -> Result<(), String> {
        sharding::check_moves_ended(&Vec::from_iter(states.iter().map(|state| state.view())))
    }

    fn reencode_request(request: Envelope) -> Envelope {
        let bytes = codec::encode_request(request).to_bytes();
        codec::decode_request(&bytes).expect("an encoded message can be decoded")
    }

    fn reencode_answer(answer: KvResult) -> KvResult {
        let bytes = codec::encode_result(&answer).to_bytes();
        codec::decode_result(&bytes).expect("an encoded message can be decoded")
    }
}

/// Combines two numbers of a digest.
fn mix(a: u64, b: u64) -> u64 {
    (a.rotate_left(23) ^ b).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// The digest of one result of a transaction.
fn digest_result(result: &OperationResult) -> u64 {
    let digest_bytes = |bytes: &Bytes| XxHash64::oneshot(0, bytes);
    let digest_record =
        |Record { value, create_revision, mod_revision, version, lease }: &Record| {
            [*create_revision, *mod_revision, *version, *lease]
                .into_iter()
                .fold(digest_bytes(value), mix)
        };
    match result {
        OperationResult::Put { created, version } => mix(mix(1, u64::from(*created)), *version),
        OperationResult::Deleted { deleted } => mix(2, *deleted),
        OperationResult::Got(record) => mix(3, record.as_ref().map_or(0, digest_record)),
        OperationResult::Listed(listed) => {
            let ListResult { shape, items, count, next, revision, slots_digest } = &**listed;
            let next = next.as_ref().map_or(0, digest_bytes);
            let items =
                items.iter().map(|(key, record)| mix(digest_bytes(key), digest_record(record)));
            let header_fields = [*shape as u64, *count, next, *revision, *slots_digest];
            header_fields.into_iter().chain(items).fold(4, mix)
        }
        OperationResult::ExpirySet { found } => mix(5, u64::from(*found)),
        OperationResult::Transaction { succeeded, result_count } => {
            mix(mix(6, u64::from(*succeeded)), u64::from(*result_count))
        }
    }
}

/// How long answers are kept for retries: longer than any client repeats a request.
///
/// The time is an upper bound for the worst case. A client makes four attempts. Each takes up to
/// 8.5 s, plus the time of six syncs on a slow disk. A paused process may delay the last attempt by
/// 30 s, and the leader's clock may run 10 % too fast.
pub(super) fn answer_retention(plan: &Plan) -> Duration {
    Duration::from_secs(75) + plan.disk.sync_max * 30
}

/// A transaction over `key` and its neighbour (k0 and k1 are neighbours, k2 and k3, and so on).
/// `seen_revision` is the last revision of the key that the client has seen.
fn transaction(
    op: &ClientOp,
    key: Bytes,
    value: Bytes,
    neighbour_value: Bytes,
    seen_revision: Option<u64>,
) -> Command {
    let neighbour = key_name(op.key ^ 1);
    let read_both = vec![Operation::Get(key.clone()), Operation::Get(neighbour.clone())];
    match op.size % 6 {
        0 => Command { then: read_both, ..Command::default() },
        1 => {
            let query = ListQuery { limit: 5, ..ListQuery::default() };
            let list = Operation::List(Box::new(query));
            let then = [read_both, vec![list]].concat();
            Command { then, ..Command::default() }
        }
        // Writes the key and deletes its neighbour, if the key has not changed since the client
        // last saw it.
        2 | 3 => {
            let predicate = match seen_revision {
                Some(revision) => {
                    Predicate::Number(RecordField::ModRevision, Relation::Equal, revision)
                }
                None => Predicate::ABSENT,
            };
            let put = Operation::Put { key: key.clone(), value };
            Command {
                compares: vec![Compare { keys: KeyOrRange::One(key), predicate }],
                then: vec![put, Operation::Delete(KeyOrRange::One(neighbour))],
                otherwise: read_both,
            }
        }
        4 => {
            let puts = [(key, value), (neighbour.clone(), neighbour_value)];
            let puts = puts.map(|(key, value)| Operation::Put { key, value });
            Command {
                compares: vec![Compare {
                    keys: KeyOrRange::One(neighbour),
                    predicate: Predicate::EXISTS,
                }],
                then: puts.to_vec(),
                otherwise: read_both,
            }
        }
        // Deletes all keys with `key` as prefix (for k1 also k10 to k19), and writes `key` again.
        _ => {
            let prefix_range = KeyRange::with_prefix(&key);
            let put = Operation::Put { key: key.clone(), value };
            let then =
                vec![Operation::Get(key), Operation::Delete(KeyOrRange::Range(prefix_range)), put];
            Command { then, ..Command::default() }
        }
    }
}

/// A request about one of a few leases, or a write of a key that expires.
///
/// These requests have keys of their own, such as `{t}3` and `{u}3`. The ordinary keys (`k3`) must
/// never expire, because their checker (`black_box.rs`) knows nothing of expiry. The part in braces
/// is a hash tag: keys with the same tag are in the same slot, and so in the same cluster.
fn lease_request(op: &ClientOp, value: Bytes) -> Request {
    let tag = if op.key < 64 { "{t}" } else { "{u}" };
    let key = Bytes::from(format!("{tag}{}", op.key % 8));
    let id = u64::from(op.key % 4) + 1;
    let ttl_ms = 1000 + u64::from(op.size % 64) * 50;
    let action = match op.size % 8 {
        0 => LeaseAction::Grant { id: 0, ttl_ms },
        1 => LeaseAction::Grant { id, ttl_ms },
        2 | 3 => LeaseAction::Renew { id, with_keys: true },
        4 if op.size.is_multiple_of(3) => LeaseAction::List { after: 0 },
        4 => LeaseAction::Revoke { id },
        5 if op.size.is_multiple_of(3) => LeaseAction::Show { id },
        variant => {
            let expiry = match variant {
                6 => Expiry::After { ttl_ms },
                _ => Expiry::WithLease { id },
            };
            let range = KeyRange::with_prefix(tag.as_bytes());
            let list = ListQuery { range, limit: 10, ..ListQuery::default() };
            let mut then = vec![Operation::Put { key: key.clone(), value }];
            // A put without `Expire` detaches the key from its lease.
            if !op.size.is_multiple_of(5) {
                then.push(Operation::Expire { key, expiry });
            }
            then.push(Operation::List(Box::new(list)));
            return Command { then, ..Command::default() }.into_request();
        }
    };
    // Such a lease moves with the keys that it gets. The request gets no idempotency key, since its
    // retry could reach another cluster.
    let has_no_key = matches!(action, LeaseAction::Grant { .. }) && op.size / 8 % 4 == 1;
    Request::Lease { action, key: (!has_no_key).then_some(key), idempotency_key: None }
}

fn key_name(number: u16) -> Bytes {
    // The first names are static, for speed: cloning static `Bytes` updates no reference count.
    static CACHED_NAMES: LazyLock<[String; 128]> =
        LazyLock::new(|| array::from_fn(|it| format!("k{it}")));
    match CACHED_NAMES.get(usize::from(number)) {
        Some(name) => Bytes::from_static(name.as_bytes()),
        None => Bytes::from(format!("k{number}")),
    }
}

/// The revision at which the key was last modified; `None` if this answer does not tell.
fn last_mod_revision(answer: &KvResult) -> Option<u64> {
    match answer.as_ref().ok()? {
        Answer::Got { record, .. } => record.as_ref().map(|record| record.mod_revision),
        Answer::Put { revision, .. } => Some(*revision),
        Answer::ConditionFailed { current, .. } => *current,
        // A transaction over ordinary keys either writes its key, or reads it first. After a random
        // transaction the result is wrong, which only makes the client's next condition fail.
        Answer::Transaction(result) => {
            let is_put = |it: &OperationResult| matches!(it, OperationResult::Put { .. });
            match result.operations.first()? {
                _ if result.operations.iter().any(is_put) => Some(result.revision),
                OperationResult::Got(record) => record.as_ref().map(|record| record.mod_revision),
                _ => None,
            }
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use raft_core::state_machine::StateMachine;
    use raft_core::types::{LogPosition, NodeId};

    use super::*;
    use crate::app::{Call, CallInput, CallStep, NodeView, whole_state_digest};
    use crate::plan::generate;

    /// Saved answers outlive a client's last retry. Otherwise a late retry of a write would be
    /// applied twice.
    #[test]
    fn answers_are_kept_for_longer_than_a_request_is_repeated() {
        for plan in (0..300).map(generate) {
            let timeout = plan.ops.iter().map(|op| op.what.timeout).max().unwrap_or_default();
            let repeated_for = 4 * (timeout + Duration::from_millis(500));
            assert!(repeated_for < answer_retention(&plan), "seed {}", plan.seed);
        }
    }

    /// If a transaction reads its key, deletes it and writes it again, `last_mod_revision` returns
    /// the revision of the write, not the revision that was read.
    #[test]
    fn the_last_revision_after_a_transaction_is_that_of_its_write() {
        let record = Record {
            value: Bytes::new(),
            create_revision: 3,
            mod_revision: 3,
            version: 1,
            lease: 0,
        };
        let operations = vec![
            OperationResult::Got(Some(record)),
            OperationResult::Deleted { deleted: 1 },
            OperationResult::Put { created: true, version: 1 },
        ];
        let result = TransactionResult { succeeded: true, revision: 9, operations };
        assert_eq!(last_mod_revision(&Ok(Answer::Transaction(result))), Some(9));
    }

    #[test]
    fn the_partial_digest_covers_keys_and_the_number_of_answers() {
        let digests_after_put = |value: &'static str, idempotency_key: Option<&'static str>| {
            let (key, condition) = (key_name(1), Condition::default());
            let put = Request::Put { key, value: value.into(), condition };
            let request = put.with_idempotency_key(idempotency_key.map(Bytes::from));
            let (mut store, me) = (SharedStore::new(), NodeId(1));
            let (leader, leader_term) = (Some(me), Some(Term(1)));
            let view =
                NodeView { me, leader, leader_term, last_contact: None, is_restoring: false };
            let mut call = KvCall::new(request.into(), Time::NEVER, 0, false);
            let CallStep::Propose(command) = call.step(Time(0), &view, &store, CallInput::Begin)
            else {
                panic!("a leader proposes a put");
            };
            store.apply(LogPosition::new(Index(1), Term(1)), &command);
            (Kv::partial_digest(&store), whole_state_digest(&store))
        };
        let (partial, whole) = digests_after_put("a", Some("x"));
        assert_ne!(digests_after_put("b", Some("x")).0, partial, "another value");
        assert_ne!(digests_after_put("a", None).0, partial, "no saved answer");
        let (other_partial, other_whole) = digests_after_put("a", Some("y"));
        assert_eq!(other_partial, partial);
        assert_ne!(other_whole, whole, "only the whole digest covers the content of an answer");
    }

    /// A plan with several clusters may limit log entries to as little as 8 KiB.
    #[test]
    fn a_shard_map_fits_into_the_smallest_entry() {
        let plan = Plan { clusters: 4, ..Plan::default() };
        assert!(initial_shard_map(&plan).to_json().len() < 7 << 10);
    }
}
