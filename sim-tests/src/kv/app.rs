//! The key-value service as an application of the simulation. It uses the store and the request
//! handling of the daemon.

use std::array;
use std::io::Write;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use kv_service::call::{self, Forwarded, Limits, Phase, Step, View};
use kv_service::codec;
use kv_service::key_range::KeyRange;
use kv_service::request::{
    Answer, Condition, Expiry, Failure, LeaseAction, ListQuery, ListShape, Listed, OperationResult,
    Outcome, ReadLevel, Reason, Record, Request, RevisionMatch, TransactionResult,
};
use kv_service::store::command::{Command, Compare, Field, Keys, Operation, Relation, Reply, Test};
use kv_service::store::shared::SharedStore;
use kv_service::upkeep::Upkeep;
use raft_core::types::{Index, Term, Time};
use twox_hash::XxHash64;

use super::sharding::{self, member_id, shard_map};
use super::tasks;
use crate::app::task::Task;
use crate::app::{AnswerKind, App, Call, CallInput, CallStep, NodeView, OpId};
use crate::plan::{ClientOp, Cluster, MapChange, MoveRole, MoveStep, OpKind, Plan};

/// The key-value service.
#[derive(Clone, Copy, Debug)]
pub enum Kv {}

/// An answer to a client.
pub type KvResult = Result<Answer, Failure>;

impl App for Kv {
    type State = SharedStore;
    type Request = Request;
    type Answer = KvResult;
    type Call = KvCall;

    fn empty_state() -> SharedStore {
        SharedStore::new()
    }

    /// `op.size` is the size of the value, and also selects the variant of a request. `id` is not
    /// used for that, because all pages of a list need the same variant but have different ids.
    fn request(op: &ClientOp, id: OpId, last: Option<&KvResult>) -> Request {
        let key = key_name(op.key);
        let value = || {
            // The value begins with the operation's id, so it is unique.
            let mut value = Vec::with_capacity(op.size.max(11) as usize + 1);
            write!(value, "{}.", id.0).expect("a vector takes all bytes");
            // Large values of even size alternate between zeroes and letters, to test the storage
            // code: on a disk, a sector of zeroes looks as if it was never written.
            let has_zeroes = op.size.is_multiple_of(2);
            let len = value.len().max(op.size as usize);
            for kib in 0..len.div_ceil(1024) {
                let filler = if has_zeroes && kib.is_multiple_of(2) { 0 } else { b'x' };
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
        let request = match op.kind {
            OpKind::Get | OpKind::GetStale => Request::Get { key, revision: None, level },
            OpKind::Put => Request::Put { key, value: value(), condition: Condition::default() },
            OpKind::PutNew => Request::Put { key, value: value(), condition: if_absent },
            OpKind::Cas => {
                let condition = match last.and_then(last_revision) {
                    Some(revision) => Condition {
                        if_match: Some(RevisionMatch::Revisions(vec![revision])),
                        ..Condition::default()
                    },
                    None => if_absent,
                };
                Request::Put { key, value: value(), condition }
            }
            OpKind::Delete => Request::Delete { key, condition: Condition::default() },
            OpKind::List => {
                let shape = [ListShape::Items, ListShape::Keys, ListShape::Count];
                let previous_page = match last {
                    Some(Ok(Answer::Listed(page))) => page.next.clone(),
                    _ => None,
                };
                let (reverse, has_end) = (op.size.is_multiple_of(3), op.size.is_multiple_of(5));
                let all = KeyRange::with_prefix(b"k");
                let query = ListQuery {
                    range: KeyRange { end: if has_end { key } else { all.end }, ..all },
                    after: previous_page,
                    limit: 3 + op.size % 20,
                    shape: shape[usize::from(op.key) % 3],
                    reverse,
                };
                Request::List { query, revision: None, level }
            }
            OpKind::Transaction => {
                let seen_revision = last.and_then(last_revision);
                transaction(op, key, value(), format!("{}+", id.0).into(), seen_revision)
                    .into_request()
            }
            OpKind::Lease => lease_request(op, value()),
        };
        // A quarter of the requests get a retry key, which makes it safe to repeat them. Divide by
        // 8 first, because the lowest bits of the size already select the variant of the request.
        let is_repeatable = (op.size / 8).is_multiple_of(4);
        request.with_retry_key(is_repeatable.then(|| Bytes::from(id.to_string())))
    }

    fn is_write(request: &Request) -> bool {
        request.is_write()
    }

    fn digest_reply(reply: &Reply) -> u64 {
        // Each kind of reply uses a different constant, so that the digests differ.
        match reply {
            Reply::Transaction(TransactionResult { succeeded, revision, operations }) => {
                let head = mix(mix(1, u64::from(*succeeded)), *revision);
                operations.iter().map(digest_result).fold(head, mix)
            }
            Reply::Refused(_) => 2,
            Reply::Compacted { oldest } => mix(8, *oldest),
            Reply::Malformed(_) => 3,
            Reply::WrongCluster(_) => 4,
            Reply::MapSet { epoch, changed } => mix(mix(5, epoch.0), u64::from(*changed)),
            Reply::MapRefused(_) => 6,
            Reply::Import { changed } => mix(7, u64::from(*changed)),
            Reply::Export(state) => XxHash64::oneshot(18, format!("{state:?}").as_bytes()),
            Reply::Granted { id, ttl_ms } => mix(mix(9, *id), *ttl_ms),
            Reply::LeasesEnded { deleted, revision } => mix(mix(10, *deleted), *revision),
            Reply::NoLease { id } => mix(11, *id),
            Reply::LeaseExists { id } => mix(12, *id),
            Reply::RetryKeyReused => 13,
            Reply::TooManyRetryKeys => 14,
            Reply::AnswersForgotten => 15,
            Reply::Checkpoint => 16,
            Reply::NoRoomForLeases => 17,
        }
    }

    /// Leaves out the contents of the store's history of changes and of the answers saved for
    /// retries. They make up most of the state.
    fn partial_digest(state: &SharedStore) -> u64 {
        state.partial_digest()
    }

    fn due_commands(
        state: &SharedStore,
        plan: &Plan,
        now: Time,
        term: Term,
        applied: Index,
    ) -> Vec<Bytes> {
        // The store's history has room for about 10 to 600 changes. When it exceeds that, `Upkeep`
        // gets half the capacity as its limit. With the full capacity as its limit, `Upkeep` would
        // free only a sixteenth, often a single change.
        let history_capacity = 2_000 << (plan.seed % 7);
        let (_, history_bytes) = state.history_size();
        let history_bytes_max =
            if history_capacity < history_bytes { history_capacity / 2 } else { history_capacity };
        // How long slots (groups of keys) are allowed to refuse writes while they move. Once no
        // more faults are injected, this is enough to finish a move even on the slowest links.
        let freeze_timeout = plan.settings.election_timeout_min * 3 + plan.disk.sync_max * 10;
        let answers_kept_for = answers_kept_for(plan);
        let upkeep = Upkeep { history_bytes_max, answers_kept_for, freeze_timeout };
        upkeep.due(state, || now, term, applied)
    }

    fn classify(answer: &KvResult) -> AnswerKind {
        match answer {
            Ok(_) => AnswerKind::Answered,
            Err(Failure { outcome: Some(Outcome::Unknown), .. }) => AnswerKind::Unknown,
            Err(_) => AnswerKind::NotApplied,
        }
    }

    fn is_repeatable(request: &Request) -> bool {
        request.retry_key().is_some()
    }

    fn is_failed_condition(answer: &KvResult) -> bool {
        matches!(answer, Ok(Answer::ConditionFailed { .. }))
    }

    fn has_more(answer: &KvResult) -> bool {
        matches!(answer, Ok(Answer::Listed(Listed { next: Some(_), .. })))
    }

    fn redirect(answer: &KvResult) -> &[String] {
        match answer {
            Err(Failure { reason: Reason::Moved(moved), .. }) => &moved.urls,
            _ => &[],
        }
    }

    fn assign_keys(plan: &Plan, cluster: Cluster) -> Option<Request> {
        let text = Bytes::from(shard_map(plan).to_json());
        Some(Request::SetMap { cluster: member_id(cluster), text })
    }

    fn served_key(state: &SharedStore) -> Option<u16> {
        let ownership = state.ownership().filter(|ownership| 0 < ownership.slots_serving())?;
        (0..u16::MAX).find(|key| ownership.serves(&key_name(*key)))
    }

    fn leader_tasks(state: &SharedStore, plan: &Plan) -> Vec<Box<dyn Task<Kv>>> {
        tasks::of_leader(state, plan)
    }

    fn operator_task(plan: &Plan, change: MapChange) -> Option<Box<dyn Task<Kv>>> {
        Some(tasks::of_operator(plan, change))
    }

    fn cluster_in_move(state: &SharedStore, step: MoveStep, role: MoveRole) -> Option<Cluster> {
        sharding::cluster_in_move(&state.view(), step, role)
    }

    fn check_moves_ended(states: &[&SharedStore]) -> Result<(), String> {
        sharding::check_moves_ended(&Vec::from_iter(states.iter().map(|state| state.view())))
    }

    fn reencode_request(request: Request) -> Request {
        let bytes = codec::encode_request(&request).to_bytes();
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
    let of_bytes = |bytes: &Bytes| XxHash64::oneshot(0, bytes);
    let of_record = |Record { value, create_revision, mod_revision, version, lease }: &Record| {
        [*create_revision, *mod_revision, *version, *lease].into_iter().fold(of_bytes(value), mix)
    };
    match result {
        OperationResult::Put { created, version } => mix(mix(1, u64::from(*created)), *version),
        OperationResult::Deleted { deleted } => mix(2, *deleted),
        OperationResult::Got(record) => mix(3, record.as_ref().map_or(0, of_record)),
        OperationResult::Listed(listed) => {
            let Listed { shape, items, count, next, revision, slots_digest } = &**listed;
            let next = next.as_ref().map_or(0, of_bytes);
            let items = items.iter().map(|(key, record)| mix(of_bytes(key), of_record(record)));
            let head = [*shape as u64, *count, next, *revision, *slots_digest];
            head.into_iter().chain(items).fold(4, mix)
        }
        OperationResult::ExpirySet { found } => mix(5, u64::from(*found)),
        OperationResult::Transaction { succeeded, result_count } => {
            mix(mix(6, u64::from(*succeeded)), u64::from(*result_count))
        }
    }
}

/// How long answers are kept for retries: longer than any client repeats a request.
///
/// A client makes four attempts. Each takes up to 8.5 s, plus the time of six syncs on a slow disk.
/// The last attempt may arrive while a process is paused for 30 s, and the leader's clock may run
/// 10 % too fast.
pub(super) fn answers_kept_for(plan: &Plan) -> Duration {
    Duration::from_secs(75) + plan.disk.sync_max * 30
}

/// A transaction over `key` and its neighbour (k0 and k1 are neighbours, k2 and k3, and so on).
/// `seen_revision` is the last revision of the key that the client has seen.
fn transaction(
    op: &ClientOp,
    key: Bytes,
    value: Bytes,
    other_value: Bytes,
    seen_revision: Option<u64>,
) -> Command {
    let other = key_name(op.key ^ 1);
    let read_both = vec![Operation::Get(key.clone()), Operation::Get(other.clone())];
    match op.size % 6 {
        0 => Command { then: read_both, ..Command::default() },
        1 => {
            let query = ListQuery { limit: 5, ..ListQuery::default() };
            let list = Operation::List(Box::new(query));
            let then = [read_both, vec![list]].concat();
            Command { then, ..Command::default() }
        }
        // Writes the key and deletes its neighbour, if the key is as the client has last seen it.
        2 | 3 => {
            let test = match seen_revision {
                Some(revision) => Test::Number(Field::ModRevision, Relation::Equal, revision),
                None => Test::ABSENT,
            };
            let put = Operation::Put { key: key.clone(), value };
            Command {
                compares: vec![Compare { keys: Keys::One(key), test }],
                then: vec![put, Operation::Delete(Keys::One(other))],
                otherwise: read_both,
            }
        }
        4 => {
            let puts = [(key, value), (other.clone(), other_value)];
            let puts = puts.map(|(key, value)| Operation::Put { key, value });
            Command {
                compares: vec![Compare { keys: Keys::One(other), test: Test::EXISTS }],
                then: puts.to_vec(),
                otherwise: read_both,
            }
        }
        // Deletes all keys with `key` as prefix (for k1 also k10 to k19), and writes `key` again.
        _ => {
            let all = KeyRange::with_prefix(&key);
            let put = Operation::Put { key: key.clone(), value };
            let then = vec![Operation::Get(key), Operation::Delete(Keys::Range(all)), put];
            Command { then, ..Command::default() }
        }
    }
}

/// A request for one of a few leases, or a write of a key that expires. No other requests use these
/// keys, because the checker in `black_box.rs` does not know that keys can expire. The keys have
/// the hash tag `{t}`, which puts them in the same slot. If `op.key` is 64 or more, the tag is
/// `{u}` instead.
fn lease_request(op: &ClientOp, value: Bytes) -> Request {
    let tag = if op.key < 64 { "{t}" } else { "{u}" };
    let key = Bytes::from(format!("{tag}{}", op.key % 8));
    let id = u64::from(op.key % 4) + 1;
    let ttl_ms = 1000 + u64::from(op.size % 64) * 50;
    let action = match op.size % 8 {
        0 => LeaseAction::Grant { id: 0, ttl_ms },
        1 => LeaseAction::Grant { id, ttl_ms },
        2 | 3 => LeaseAction::Renew { id },
        4 if op.size.is_multiple_of(3) => LeaseAction::List { after: 0 },
        4 => LeaseAction::Revoke { id },
        5 if op.size.is_multiple_of(3) => LeaseAction::Show { id },
        kind => {
            let expiry = match kind {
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
    Request::Lease { action, key: Some(key), retry_key: None }
}

fn key_name(number: u16) -> Bytes {
    // Clones of static bytes need no reference count.
    static COMMON: LazyLock<[String; 128]> =
        LazyLock::new(|| array::from_fn(|it| format!("k{it}")));
    match COMMON.get(usize::from(number)) {
        Some(name) => Bytes::from_static(name.as_bytes()),
        None => Bytes::from(format!("k{number}")),
    }
}

/// The revision at which the key was last modified; `None` if this answer does not tell.
fn last_revision(last: &KvResult) -> Option<u64> {
    match last.as_ref().ok()? {
        Answer::Got { record, .. } => record.as_ref().map(|record| record.mod_revision),
        Answer::Put { revision, .. } => Some(*revision),
        Answer::ConditionFailed { current, .. } => *current,
        // In this workload, a transaction either writes its key, or is read-only and reads its key
        // first.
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

/// Adapts the daemon's request handling (`kv_service::call::Call`) to the simulation.
pub struct KvCall(call::Call);

impl Call<Kv> for KvCall {
    fn new(request: Request, deadline: Time, hops: u8, follows_redirects: bool) -> KvCall {
        // The client knows only the first shard map (epoch 1), so a node with a newer map can
        // redirect it.
        let client_epoch = follows_redirects.then_some(1);
        let call = call::Call::new(request, deadline, hops, Limits::default());
        KvCall(call.with_client_epoch(client_epoch))
    }

    fn request(&self) -> &Request {
        self.0.request()
    }

    fn step(
        &mut self,
        now: Time,
        view: &NodeView,
        state: &SharedStore,
        input: CallInput<Kv>,
    ) -> CallStep<Kv> {
        let input = match input {
            CallInput::Begin => call::Input::Begin,
            CallInput::Proposed(outcome) => call::Input::Proposed(outcome),
            CallInput::ReadBarrier(result) => call::Input::ReadBarrier(result),
            CallInput::WrongCluster => call::Input::WrongCluster,
            CallInput::Forwarded(answer) => call::Input::Forwarded(Forwarded::Answered(answer)),
            CallInput::NothingSent => call::Input::Forwarded(Forwarded::NothingSent),
            CallInput::ConnectionBroken => call::Input::Forwarded(Forwarded::Broken),
            CallInput::Waited => call::Input::Waited,
            CallInput::DeadlinePassed => call::Input::DeadlinePassed,
        };
        let NodeView { me, leader, leader_term, contact, restoring } = *view;
        let phase = if restoring { Phase::Restoring } else { Phase::Serving };
        let ownership = state.ownership();
        let view = View {
            me,
            leader,
            leader_term,
            last_leader_contact: contact,
            phase,
            ownership: ownership.as_deref(),
        };
        match self.0.step(now, &view, input) {
            Step::Propose(command) => CallStep::Propose(command),
            Step::ReadBarrier => CallStep::ReadBarrier,
            Step::Read => CallStep::Read,
            Step::Forward { to, hops } => CallStep::Forward { to, hops },
            Step::ForwardToCluster { urls, hops, .. } => CallStep::ForwardToCluster { urls, hops },
            Step::WaitToRetry { until } => CallStep::WaitForLeader { until },
            Step::Answer(answer) => CallStep::End(answer),
        }
    }

    fn has_waited_for_move(&self) -> bool {
        self.0.has_waited_for_move()
    }

    fn read(&self, now: Time, state: &SharedStore) -> Option<KvResult> {
        self.0.read(now, state)
    }
}

#[cfg(test)]
mod tests {
    use raft_core::state_machine::StateMachine;
    use raft_core::types::{LogPosition, NodeId};

    use super::*;
    use crate::app::whole_digest;
    use crate::plan::generate;

    /// Stored answers outlive a client's last retry. Otherwise a late retry of a write would be
    /// applied twice.
    #[test]
    fn answers_are_kept_for_longer_than_a_request_is_repeated() {
        for plan in (0..300).map(generate) {
            let timeout = plan.ops.iter().map(|op| op.what.timeout).max().unwrap_or_default();
            let repeated_for = 4 * (timeout + Duration::from_millis(500));
            assert!(repeated_for < answers_kept_for(&plan), "seed {}", plan.seed);
        }
    }

    /// If a transaction reads its key, deletes it and writes it again, `last_revision` returns the
    /// revision of the write, not the revision that was read.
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
        assert_eq!(last_revision(&Ok(Answer::Transaction(result))), Some(9));
    }

    #[test]
    fn the_partial_digest_covers_keys_and_the_number_of_answers() {
        let store = |value: &'static str, retry_key: Option<&'static str>| {
            let (key, condition) = (key_name(1), Condition::default());
            let put = Request::Put { key, value: value.into(), condition };
            let request = put.with_retry_key(retry_key.map(Bytes::from));
            let (mut store, me) = (SharedStore::new(), NodeId(1));
            let (leader, leader_term) = (Some(me), Some(Term(1)));
            let view = NodeView { me, leader, leader_term, contact: None, restoring: false };
            let mut call = KvCall::new(request, Time::NEVER, 0, false);
            let CallStep::Propose(command) = call.step(Time(0), &view, &store, CallInput::Begin)
            else {
                panic!("a leader proposes a put");
            };
            store.apply(LogPosition::new(Index(1), Term(1)), &command);
            (Kv::partial_digest(&store), whole_digest(&store))
        };
        let (partial, whole) = store("a", Some("x"));
        assert_ne!(store("b", Some("x")).0, partial, "another value");
        assert_ne!(store("a", None).0, partial, "no saved answer");
        let (other_partial, other_whole) = store("a", Some("y"));
        assert_eq!(other_partial, partial);
        assert_ne!(other_whole, whole, "only the whole digest covers the content of an answer");
    }

    #[test]
    fn a_shard_map_fits_into_the_smallest_entry() {
        let plan = Plan { clusters: 4, ..Plan::default() };
        assert!(shard_map(&plan).to_json().len() < 7 << 10);
    }
}
