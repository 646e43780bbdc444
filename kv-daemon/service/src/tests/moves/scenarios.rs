//! Short scenarios that each test one rule of slot moves. In all of them, all slots move from
//! cluster `a` to cluster `b`.

use carp::Pace;
use carp::moves::CancelReason;

use super::*;
use crate::call::{self, LEADER_WAIT_MAX};
use crate::request::{Outcome, Reason};
use crate::store::Compacted;
use crate::store::answers::{KeepValues, encode_with_retry_key};
use crate::store::command::Keys;
use crate::store::moves::ImportProblem;
use crate::store::ownership::WrongCluster;
use crate::store::record::COUNTER_MAX;
use crate::store::snapshot::SnapshotEncoder;
use crate::tests::call::{applied, ms};
use crate::tests::ownership::{call, failed, get, view};

const FROZEN: Reply = Reply::WrongCluster(WrongCluster::Frozen);
const SECOND: Duration = Duration::from_secs(1);

/// Returns clusters whose first move has just begun, and a key in one of the moving slots. The key
/// has the value "1".
fn start_move() -> (Clusters, String) {
    let mut clusters = Clusters::new();
    clusters.drain_a();
    clusters.step(B);
    let key = tag_in(&clusters, SlotState::Importing);
    clusters.put(A, &key, "1");
    (clusters, key)
}

/// A hash tag, such as `{7}`, whose slot is in `state` in cluster `b`.
fn tag_in(clusters: &Clusters, state: SlotState) -> String {
    (0..).map(|n| format!("{{{n}}}")).find(|tag| clusters.state(B, tag) == state).unwrap()
}

impl Clusters {
    fn put(&mut self, who: usize, key: &str, value: &str) -> Reply {
        self.apply(who, &encoded(&put(key, value)))
    }

    /// Runs the importer of `b` until a move has failed, and returns why.
    fn import_until_failure(&mut self) -> ImportProblem {
        let problem = (0..100).find_map(|_| {
            self.step(B);
            self.view(B).import_totals().problem.clone()
        });
        problem.expect("no move failed within 100 steps").1
    }

    /// Runs the importer of `b` until it wants to propose a piece (a batch of copied keys), and
    /// returns that command.
    fn next_piece(&mut self) -> Bytes {
        while !matches!(self.all[B].input, Input::Answered(ShardAnswer::Piece(_))) {
            self.step(B);
        }
        let Step::Propose(command) = self.decide(B) else { panic!("no piece is proposed") };
        command
    }

    /// Replaces a cluster by one that is restored from a backup.
    fn restore(&mut self, who: usize, backup: &Store) {
        let raised = SnapshotEncoder::new(backup.with_revisions_raised(1 << 32));
        let cluster = &mut self.all[who];
        restore(&mut cluster.store, &pieces(Box::new(raised))).unwrap();
        (cluster.importer, cluster.input) = (Importer::new(SIZES), Input::Done);
    }
}

fn put_all(keys: impl IntoIterator<Item = String>) -> Bytes {
    let put = |key: String| Operation::Put { key: key.into(), value: Bytes::new() };
    Command { then: keys.into_iter().map(put).collect(), ..Command::default() }.encode()
}

fn values(watch: &mut Watch, store: &Store) -> Result<Vec<Bytes>, Interruption> {
    Ok(watch.read_view(store)?.into_iter().map(|event| event.record.unwrap().value).collect())
}

#[test]
fn a_key_keeps_its_record_and_its_next_revision_is_higher() {
    let (mut clusters, key) = start_move();
    (0..5).for_each(|_| _ = clusters.put(A, &key, "2"));
    let before = clusters.record(A, &key).unwrap();
    clusters.finish();
    assert_eq!(
        (clusters.record(B, &key), clusters.view(A).used_bytes()),
        (Some(before.clone()), 0)
    );
    clusters.put(B, &key, "3");
    assert!(before.mod_revision < clusters.record(B, &key).unwrap().mod_revision);
}

#[test]
fn a_repeated_transaction_gets_its_answer_from_the_owner_of_its_first_key() {
    let (mut clusters, key) = start_move();
    let both = put_all([key.clone(), tag_in(&clusters, SlotState::Elsewhere)]);
    let keyed_command = encode_with_retry_key(&bytes("retry"), &both, KeepValues::Yes);
    let reply = clusters.apply(A, &keyed_command);
    clusters.import_until(B, &key, SlotState::Serving);
    assert_eq!(clusters.apply(B, &keyed_command), reply);
    // A cluster that does not have the saved answer must not reply that the keys are in several
    // clusters: the client would conclude that the transaction was not applied.
    (0..2).for_each(|_| [A, 2].into_iter().for_each(|who| clusters.sync_map(who)));
    assert_eq!(clusters.apply(2, &keyed_command), Reply::WrongCluster(WrongCluster::Elsewhere));
}

#[test]
fn an_old_leader_neither_adds_a_piece_again_nor_discards_an_import_that_is_ready() {
    let (mut clusters, key) = start_move();
    let piece = clusters.next_piece();
    for changed in [true, false] {
        assert_eq!(clusters.apply(B, &piece), Reply::Import { changed });
    }
    clusters.import_until(A, &key, SlotState::Released);
    let id = clusters.view(B).ownership().unwrap().import().unwrap().id.clone();
    clusters.apply(B, &MoveCommand::Discard(id, ImportProblem::NoRoom).encode());
    assert_eq!(clusters.state(B, &key), SlotState::Ready);
}

#[test]
fn dropping_restarts_at_the_first_key_when_more_slots_move_away() {
    let (mut clusters, key) = start_move();
    let other = tag_in(&clusters, SlotState::Elsewhere);
    clusters
        .apply(A, &put_all((0..600).map(|n| format!("z{key}{n}")).chain([format!("a{other}")])));
    clusters.all[B].importer = Importer::new(Sizes { piece_bytes: 1 << 20, ..SIZES });
    for (tag, keys_left) in [(key, 102), (other, 0)] {
        clusters.import_until(B, &tag, SlotState::Serving);
        clusters.sync_map(A);
        clusters.upkeep(A, Duration::ZERO);
        assert_eq!(clusters.view(A).key_count(), keys_left);
    }
}

#[test]
fn a_watch_continues_at_the_destination_only_if_it_has_seen_everything_at_the_source() {
    let (mut clusters, key) = start_move();
    let (mut watch, mut behind) = (watch_from(&key, 1), watch_from(&key, 1));
    clusters.import_until(B, &key, SlotState::Serving);
    clusters.put(B, &key, "2");
    // The source's revision keeps rising, but the watch's position must not rise with it.
    let other = tag_in(&clusters, SlotState::Elsewhere);
    (0..5).for_each(|_| _ = clusters.put(A, &other, "x"));
    let (a, b) = (clusters.view(A), clusters.view(B));
    assert_eq!(values(&mut watch, &a), Ok(vec![bytes("1")]));
    assert_eq!(values(&mut watch, &a), Err(Interruption::Moved));
    assert_eq!(values(&mut watch, &b), Ok(vec![bytes("2")]));
    let oldest = b.revision() - 1;
    assert_eq!(values(&mut behind, &b), Err(Interruption::Compacted(Compacted { oldest })));
}

#[test]
fn a_read_at_a_revision_before_a_move_is_refused() {
    let (mut clusters, key) = start_move();
    let other = tag_in(&clusters, SlotState::Elsewhere);
    clusters.import_until(B, &key, SlotState::Serving);
    let (left_at, arrived_at) = (clusters.view(A).revision(), clusters.view(B).revision());
    clusters.put(B, &key, "2");
    let (a, b, all) = (clusters.view(A), clusters.view(B), ListQuery::default());
    assert_eq!(b.get_at(key.as_bytes(), arrived_at).unwrap().unwrap().value, "1");
    assert_eq!(b.get_at(key.as_bytes(), arrived_at - 1), Err(Compacted { oldest: arrived_at }));
    assert_eq!(a.list_at(&all, left_at - 1), Err(Compacted { oldest: left_at }));
    assert_eq!(a.get_at(other.as_bytes(), 1), Ok(None), "this slot has not moved");
}

/// A move raises the revision without changing a key, so compacting up to that revision leaves an
/// empty history. `apply` compares the store with its snapshot.
#[test]
fn a_store_that_is_compacted_up_to_a_move_equals_its_snapshot() {
    let (mut clusters, key) = start_move();
    clusters.import_until(A, &key, SlotState::Released);
    clusters.apply(A, &encode_compact(u64::MAX));
    assert_eq!(clusters.view(A).history_size(), (0, 0));
}

/// A key is hidden while a cluster holds it but does not serve its slot.
#[test]
fn hidden_keys_are_not_listed_counted_or_deleted() {
    let (mut clusters, key) = start_move();
    let then = vec![Operation::Delete(Keys::Range(KeyRange::default()))];
    let delete_all = Command { then, ..Command::default() }.encode();
    clusters.import_until(A, &key, SlotState::Frozen);
    assert_eq!(clusters.apply(A, &delete_all), FROZEN);
    clusters.import_until(A, &key, SlotState::Released);
    for who in [A, B] {
        clusters.apply(who, &delete_all);
        let store = clusters.view(who);
        for (shape, reverse) in [(ListShape::Count, false), (ListShape::Items, true)] {
            assert_eq!(store.list(&ListQuery { shape, reverse, ..ListQuery::default() }).count, 0);
        }
        assert_eq!(store.folder(&ListQuery::default(), b'/').items, []);
        assert_eq!(
            (store.get(key.as_bytes()), store.key_count()),
            (Err(WrongCluster::Elsewhere), 1)
        );
    }
}

#[test]
fn a_lease_restarts_its_ttl_at_the_destination() {
    let (mut clusters, key) = start_move();
    clusters.apply(A, &grant(7, &key));
    clusters.apply(A, &put_with(&key, "2", Expiry::WithLease { id: 7 }));
    clusters.import_until(B, &key, SlotState::Ready);
    let revoke = LeaseCommand::Revoke { id: 7, key: Bytes::new() }.encode();
    assert_eq!(clusters.apply(A, &revoke), FROZEN);
    clusters.apply(A, &LeaseCommand::End { term: Term(1), numbers: vec![1] }.encode());
    assert!(clusters.record(A, &key).is_some(), "a lease does not end while it is frozen");
    let other = tag_in(&clusters, SlotState::Elsewhere);
    assert_eq!(clusters.apply(A, &put_with(&other, "x", Expiry::WithLease { id: 7 })), FROZEN);
    clusters.upkeep(B, Duration::ZERO);
    clusters.upkeep(B, 60 * SECOND);
    clusters.import_until(B, &key, SlotState::Serving);
    for (after, exists) in [(0, true), (9, true), (1, false)] {
        clusters.upkeep(B, after * SECOND);
        assert_eq!(clusters.record(B, &key).is_some(), exists);
    }
}

#[test]
fn a_key_that_expires_while_it_is_hidden_is_deleted_after_the_move() {
    let (mut clusters, key) = start_move();
    clusters.apply(A, &put_with(&key, "2", Expiry::After { ttl_ms: 1000 }));
    clusters.import_until(B, &key, SlotState::Ready);
    (0..2).for_each(|_| clusters.upkeep(B, SECOND));
    clusters.import_until(B, &key, SlotState::Serving);
    assert!(clusters.record(B, &key).is_some());
    clusters.upkeep(B, 5 * SECOND);
    assert_eq!(clusters.record(B, &key), None);
}

#[test]
fn a_lease_with_keys_in_other_slots_keeps_them_from_moving_until_it_ends() {
    for (state, is_granted_for_key) in [(SlotState::Serving, false), (SlotState::Exporting, true)] {
        let (mut clusters, key) = start_move();
        let other = tag_in(&clusters, SlotState::Elsewhere);
        clusters.import_until(A, &key, state);
        clusters.apply(A, &grant(7, if is_granted_for_key { &key } else { "" }));
        for key in [&key, &other] {
            clusters.apply(A, &put_with(key, "2", Expiry::WithLease { id: 7 }));
        }
        assert_eq!(
            clusters.import_until_failure(),
            ImportProblem::Cancelled(CancelReason::Lease(7))
        );
        (0..60).for_each(|_| clusters.step(B));
        assert_eq!([&key, &other].map(|key| clusters.owner(key)), [Some(A); 2]);
        clusters.apply(A, &LeaseCommand::Revoke { id: 7, key: Bytes::new() }.encode());
        clusters.finish();
    }
}

#[test]
fn a_moving_lease_cannot_share_its_id_with_a_lease_of_the_destination() {
    let (mut clusters, key) = start_move();
    clusters.apply(A, &grant(7, &key));
    clusters.apply(B, &grant(7, ""));
    assert_eq!(clusters.import_until_failure(), ImportProblem::LeaseExists(7));
    clusters.apply(B, &LeaseCommand::Revoke { id: 7, key: Bytes::new() }.encode());
    clusters.upkeep(B, Duration::ZERO);
    clusters.import_until(B, &key, SlotState::Ready);
    assert_eq!(clusters.apply(B, &grant(7, "")), Reply::LeaseExists { id: 7 });
}

#[test]
fn the_source_takes_back_slots_that_are_frozen_for_too_long() {
    let (mut clusters, key) = start_move();
    clusters.import_until(B, &key, SlotState::Ready);
    for after in [Duration::ZERO, FREEZE_TIMEOUT / 2, FREEZE_TIMEOUT / 2] {
        assert_eq!(clusters.put(A, &key, "2"), FROZEN);
        clusters.upkeep(A, after);
    }
    clusters.put(A, &key, "2");
    let too_long = ImportProblem::Cancelled(CancelReason::FrozenTooLong);
    assert_eq!(clusters.import_until_failure(), too_long);
    clusters.finish();
    assert_eq!(clusters.record(B, &key).unwrap().value, "2");
}

#[test]
fn a_source_without_a_leader_can_still_say_that_it_has_released_the_slots() {
    let (mut clusters, key) = start_move();
    clusters.import_until(A, &key, SlotState::Released);
    clusters.all[B].input = Input::Failed;
    let step = clusters.decide(B);
    assert!(matches!(step, Step::Ask(_, ShardRequest::Outcome(_))), "{step:?}");
    clusters.all[B].input = clusters.carry_out(B, step);
    clusters.step(B);
    assert_eq!(clusters.owner(&key), Some(B));
}

#[test]
fn copying_follows_the_speed_limit_and_stops_during_a_pause() {
    let (mut clusters, key) = start_move();
    (0..40).for_each(|n| _ = clusters.put(A, &format!("{key}{n}"), &"v".repeat(200)));
    let mut bytes_after = |paused, seconds: u32| {
        clusters.change_map(|map| map.set_pace(Pace { limit_bytes_per_s: 1000, paused }));
        clusters.sync_map(B);
        let end = clusters.now + seconds * SECOND;
        while clusters.now < end {
            clusters.step(B);
        }
        clusters.view(B).import_totals().bytes
    };
    let first = bytes_after(false, 3);
    assert!((2700..3300).contains(&first), "{first}");
    assert_eq!(bytes_after(true, 10), first);
    let second = bytes_after(false, 3) - first;
    assert!((2700..3300).contains(&second), "no burst after a pause: {second}");
}

/// Each piece holds only one of the two keys, so the source always has more to send.
#[test]
fn a_move_ends_although_its_keys_change_faster_than_they_are_copied() {
    let (mut clusters, key) = start_move();
    for _ in 0..2000 {
        for name in ["x", "y"] {
            let command = encoded(&put(&format!("{key}{name}"), &"v".repeat(100)));
            clusters.all[A].store.apply(at(1), &command);
        }
        clusters.all[A].store.apply(at(1), &encode_compact(u64::MAX));
        clusters.step(B);
        if clusters.owner(&key) == Some(B) {
            return;
        }
    }
    panic!("the move did not end within 2000 steps");
}

#[test]
fn a_write_waits_for_the_last_steps_of_a_move_and_a_read_of_a_frozen_key_does_not() {
    let (mut clusters, key) = start_move();
    let write = put(&key, "2");
    let step = |clusters: &Clusters, who, call: &mut call::Call, now, input| {
        call.step(now, &view(clusters.view(who).ownership().unwrap()), input)
    };
    let begin = |clusters: &Clusters, who, request, hops| {
        let mut call = call(request, hops, None);
        (step(clusters, who, &mut call, ms(0), call::Input::Begin), call)
    };
    let wait = call::Step::WaitToRetry { until: ms(2) };
    let forward =
        |to, hops| call::Step::ForwardToCluster { cluster: id(to), urls: Vec::new(), hops };
    let (_, mut proposed) = begin(&clusters, A, &write, 0);
    assert_eq!(begin(&clusters, B, &write, 0).0, forward("a", 1));
    assert_eq!(
        begin(&clusters, B, &write, 1).0,
        wait,
        "the sender may already have released the slot"
    );

    clusters.import_until(B, &key, SlotState::Ready);
    assert_eq!(step(&clusters, A, &mut proposed, ms(0), applied(FROZEN)), wait);
    let read = get(&key);
    assert_eq!(begin(&clusters, A, &read, 0).0, call::Step::ReadBarrier);
    // If the move stalls, the destination forwards the write to the source, and the source
    // eventually fails it.
    let gives_up = (failed(Reason::Moving, Some(Outcome::NotApplied)), ms(0) + LEADER_WAIT_MAX);
    for (who, expected) in [(A, gives_up), (B, (forward("a", 1), ms(100)))] {
        let ((mut next, mut call), mut now) = (begin(&clusters, who, &write, 0), ms(0));
        while let call::Step::WaitToRetry { until } = next {
            (next, now) = (step(&clusters, who, &mut call, until, call::Input::Waited), until);
        }
        assert_eq!((next, now), expected);
    }

    let (_, mut arrived) = begin(&clusters, B, &write, 1);
    clusters.import_until(B, &key, SlotState::Serving);
    assert_eq!(step(&clusters, A, &mut proposed, ms(2), call::Input::Waited), forward("b", 1));
    let next = step(&clusters, B, &mut arrived, ms(2), call::Input::Waited);
    assert_eq!(next, call::Step::Propose(encoded(&write)));
}

#[test]
fn a_damaged_piece_never_changes_the_data() {
    let setup = || {
        let (mut clusters, key) = start_move();
        clusters.apply(A, &put_with(&key, "value", Expiry::After { ttl_ms: 5000 }));
        (clusters.next_piece(), clusters, key)
    };
    let Ok(MoveCommand::Stage(id, piece)) = MoveCommand::decode(&setup().0) else { panic!() };
    let mut failures = 0;
    for (at, flip) in (0..piece.len()).flat_map(|at| [(at, 1), (at, 0xfc)]) {
        let ((_, mut clusters, key), mut damaged) = (setup(), piece.to_vec());
        let expected = clusters.record(A, &key);
        damaged[at] ^= flip;
        clusters.apply(B, &MoveCommand::Stage(id.clone(), damaged.into()).encode());
        clusters.finish();
        let b = clusters.view(B);
        assert_eq!((clusters.record(B, &key), b.key_count()), (expected, 1), "byte {at}");
        assert_eq!(b.lease_of(key.as_bytes()), Some((0, 5000)));
        failures += b.import_totals().failed;
    }
    assert!(0 < failures);
}

/// A snapshot with a revision above `COUNTER_MAX` is refused, so nodes with such a revision could
/// not restart.
#[test]
fn a_move_never_raises_the_revision_beyond_what_a_snapshot_can_hold() {
    let (mut clusters, key) = start_move();
    clusters.import_until(B, &key, SlotState::Ready);
    let id = clusters.view(B).ownership().unwrap().import().unwrap().id.clone();
    clusters.apply(B, &MoveCommand::Activate(id, u64::MAX).encode());
    clusters.put(B, &key, "2");

    let (mut clusters, _) = start_move();
    clusters.all[A].store.raise_revisions(COUNTER_MAX - 4);
    assert_eq!(clusters.import_until_failure(), ImportProblem::Corrupt);
}

#[test]
fn a_move_ends_after_either_cluster_is_restored_from_a_backup_of_any_step() {
    for (who, steps) in (0..14).flat_map(|steps| [(A, steps), (B, steps)]) {
        let (mut clusters, key) = start_move();
        (0..9).for_each(|n| _ = clusters.put(A, &key, &n.to_string()));
        (0..steps).for_each(|_| clusters.step(B));
        clusters.restore(who, &clusters.view(who));
        for _ in 0..100 {
            if clusters.owner(&key) != Some(B) {
                clusters.upkeep(B, Duration::ZERO);
                clusters.step(B);
            }
        }
        let record = clusters.record(B, &key).unwrap();
        assert_eq!(record.value, "8");
        assert!(record.mod_revision <= clusters.view(B).revision(), "{who} after {steps} steps");
    }
}

#[test]
fn a_source_that_is_restored_from_before_a_move_drops_the_slots_when_it_gets_the_map() {
    let (mut clusters, key) = start_move();
    let backup = clusters.view(A);
    clusters.finish();
    clusters.sync_map(B);
    clusters.restore(A, &backup);
    clusters.sync_map(A);
    assert_eq!((clusters.owner(&key), clusters.state(A, &key)), (Some(B), SlotState::Dropping));
}

#[test]
fn a_slot_of_a_forgotten_cluster_begins_empty_and_interrupts_old_watches() {
    let (mut clusters, key) = start_move();
    clusters.import_until(B, &key, SlotState::Serving);
    let mut watch = watch_from(&key, clusters.view(B).revision() + 1);
    clusters.plan(Change::Weight(id("a"), 1));
    clusters.change_map(|map| map.forget(&id("b")).unwrap());
    clusters.upkeep(A, Duration::ZERO);
    assert_eq!(clusters.record(A, &key), None);
    assert!(matches!(watch.read_view(&clusters.view(A)), Err(Interruption::Compacted(_))));
}
