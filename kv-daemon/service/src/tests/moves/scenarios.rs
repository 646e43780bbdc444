//! Short scenarios that each test one rule for moving slots (groups of keys). In every scenario,
//! all slots move from cluster `a` (the source) to cluster `b` (the destination), two slots per
//! move. The importer of `b` drives the moves. Near the end of a move, the source *freezes* the
//! slots (it refuses writes to them). Once the destination is *ready* (it has all data), the source
//! *releases* the slots (it gives them away), and later *drops* (deletes) their keys.

use std::collections::BTreeMap;

use carp::Pace;
use carp::moves::CancelReason;
use kv_api::failure::{Outcome, Reason};
use kv_api::transaction::KeyOrRange;

use super::*;
use crate::call::{self, LEADER_WAIT_MAX};
use crate::store::Compacted;
use crate::store::answers::{ValuesInAnswer, encode_with_idempotency_key, retry_after_move};
use crate::store::command::CommandEncoding;
use crate::store::command::CommandRules;
use crate::store::level::encode_raise;
use crate::store::moves::ImportError;
use crate::store::moves::leases::slots_held_back;
use crate::store::ownership::WrongCluster;
use crate::store::record::COUNTER_MAX;
use crate::store::snapshot::SnapshotEncoder;
use crate::tests::call::{ms, proposal_applied};
use crate::tests::ownership::{failure_step, get, leader_view, new_call};

const FROZEN_REPLY: Reply = Reply::WrongCluster(WrongCluster::Frozen);
const SECOND: Duration = Duration::from_secs(1);

/// Returns clusters whose first move has just begun, and a key in one of the moving slots. The key
/// has the value "1".
fn start_move() -> (Clusters, String) {
    let mut clusters = Clusters::new();
    clusters.plan_move_from_a_to_b();
    clusters.run_importer_step(B);
    let key = tag_in_state(&clusters, SlotState::Importing);
    clusters.put(A, &key, "1");
    (clusters, key)
}

/// A hash tag, such as `{7}`, whose slot is in `state` in cluster `b`. All keys that contain the
/// tag are in that slot. The tests also use the tag itself as a key.
fn tag_in_state(clusters: &Clusters, state: SlotState) -> String {
    (0..).map(|n| format!("{{{n}}}")).find(|tag| clusters.slot_state(B, tag) == state).unwrap()
}

impl Clusters {
    fn put(&mut self, cluster_index: usize, key: &str, value: &str) -> Reply {
        self.apply(cluster_index, &encode_as_command(&put(key, value)))
    }

    /// Runs the importer of `b` until a move has failed, and returns why.
    fn import_until_failure(&mut self) -> ImportError {
        let failure = (0..100).find_map(|_| {
            self.run_importer_step(B);
            self.store_view(B).import_totals().last_failure.clone()
        });
        failure.expect("no move failed within 100 steps").1
    }

    /// Runs the importer of `b` until it wants to propose a piece (a batch of copied keys), and
    /// returns that command.
    fn run_until_piece_command(&mut self) -> Bytes {
        while !matches!(self.all[B].last_step_result, Input::Answered(ShardAnswer::Piece(_))) {
            self.run_importer_step(B);
        }
        let Step::Propose(command) = self.next_step(B) else { panic!("no piece is proposed") };
        command
    }

    /// Replaces a cluster by one that is restored from a backup.
    fn restore_from_backup(&mut self, cluster_index: usize, backup: &Store) {
        let encoder = SnapshotEncoder::new(backup.with_revisions_raised(1 << 32));
        let cluster = &mut self.all[cluster_index];
        restore(&mut cluster.store, &collect_pieces(Box::new(encoder))).unwrap();
        (cluster.importer, cluster.last_step_result) =
            (Importer::new(TINY_BATCH_SIZES), Input::Done);
    }
}

fn encode_puts(keys: impl IntoIterator<Item = String>) -> Bytes {
    let put = |key: String| Operation::Put { key: key.into(), value: Bytes::new() };
    Command { then: keys.into_iter().map(put).collect(), ..Command::default() }.encode()
}

fn read_event_values(watch: &mut Watch, store: &Store) -> Result<Vec<Bytes>, Interruption> {
    Ok(watch.read_view(store)?.into_iter().map(|event| event.record.unwrap().value).collect())
}

#[test]
fn a_key_keeps_its_record_and_its_next_revision_is_higher() {
    let (mut clusters, key) = start_move();
    (0..5).for_each(|_| _ = clusters.put(A, &key, "2"));
    let before = clusters.get_record(A, &key).unwrap();
    clusters.finish_moves();
    assert_eq!(
        (clusters.get_record(B, &key), clusters.store_view(A).used_bytes()),
        (Some(before.clone()), 0)
    );
    clusters.put(B, &key, "3");
    assert!(before.mod_revision < clusters.get_record(B, &key).unwrap().mod_revision);
}

#[test]
fn a_repeated_transaction_gets_its_answer_from_the_owner_of_its_first_key() {
    let (mut clusters, key) = start_move();
    let put_both_keys = encode_puts([key.clone(), tag_in_state(&clusters, SlotState::Elsewhere)]);
    let retryable_command =
        encode_with_idempotency_key(&bytes("retry"), &put_both_keys, ValuesInAnswer::Keep);
    let reply = clusters.apply(A, &retryable_command);
    clusters.import_until(B, &key, SlotState::Serving);
    assert_eq!(clusters.apply(B, &retryable_command), reply);
    // The answer that was saved for retries has moved to `b`, so the third cluster (index 2) must
    // send the client there. If the third cluster replied that the keys are in several clusters,
    // the client would wrongly conclude that the transaction was never applied.
    (0..2).for_each(|_| [A, 2].into_iter().for_each(|cluster| clusters.sync_map(cluster)));
    assert_eq!(clusters.apply(2, &retryable_command), Reply::WrongCluster(WrongCluster::Elsewhere));
}

/// Regression: once the source was removed, the destination took the retry for a new delete.
#[test]
fn a_range_delete_is_not_applied_again_where_its_keys_have_moved() {
    let (mut clusters, key) = start_move();
    let delete = Operation::Delete(KeyOrRange::Range(KeyRange::default()));
    let delete = Command { then: vec![delete], ..Command::default() };
    let request = delete.clone().into_request().with_idempotency_key(Some(bytes("retry")));
    let command =
        encode_with_idempotency_key(&bytes("retry"), &delete.encode(), ValuesInAnswer::Keep);
    clusters.apply(A, &command);
    clusters.put(A, &key, "2");
    clusters.import_until(B, &key, SlotState::Serving);
    let reply = clusters.apply(B, &command);
    assert_eq!(clusters.get_record(B, &key).unwrap().value, "2");

    let store = clusters.store_view(B);
    let (mut call, view) = (new_call(&request, 0, None), leader_view(store.ownership().unwrap()));
    call.step(ms(0), &view, call::Input::Begin);
    let step = call.step(ms(1), &view, proposal_applied(reply));
    assert_eq!(step, call::Step::Answer(Err(retry_after_move())));
}

#[test]
fn a_repeated_piece_and_a_discard_of_a_ready_import_are_ignored() {
    let (mut clusters, key) = start_move();
    let piece = clusters.run_until_piece_command();
    for changed in [true, false] {
        assert_eq!(clusters.apply(B, &piece), Reply::ImportStep { changed });
    }
    clusters.import_until(A, &key, SlotState::Released);
    let id = clusters.store_view(B).ownership().unwrap().import().unwrap().id.clone();
    clusters.apply(B, &MoveCommand::DiscardImport(id, ImportError::NoRoom).encode());
    assert_eq!(clusters.slot_state(B, &key), SlotState::Ready);
}

/// Regression: an emptied cluster numbers its moves from 1 again. A source with an old map used to
/// continue the old move with that number, and then took the slots back because of a late map.
#[test]
fn a_source_with_an_old_map_does_not_continue_a_move_to_a_cluster_that_was_emptied() {
    let (mut clusters, key) = start_move();
    clusters.import_until(A, &key, SlotState::Exporting);
    // `a` misses all these changes of the map.
    let (a, b) = (to_cluster_name("a"), to_cluster_name("b"));
    let start_plan =
        |map: &mut ShardMap, change| map.start_plan(&map.plan(change).unwrap()).unwrap();
    let mut map = clusters.map(A);
    start_plan(&mut map, Change::Weight(a.clone(), 1));
    map.cancel_moves();
    start_plan(&mut map, Change::Remove(b.clone()));
    let map_without_b = map.clone();
    start_plan(&mut map, Change::Add(Member::new(b, Vec::new())));
    start_plan(&mut map, Change::Drain(a));
    let [_, empty_b, _] = Clusters::new().all;
    clusters.all[B] = empty_b;
    clusters.apply(B, &set_map_command("b", &map));

    (0..100).for_each(|_| clusters.run_importer_step(B));
    clusters.apply(A, &set_map_command("a", &map_without_b));
    clusters.apply(A, &MoveCommand::DropKeys.encode());
    assert_eq!(clusters.owner(&key), Some(A));
    clusters.finish_moves();
    assert_eq!(clusters.get_record(B, &key).unwrap().value, "1");
}

#[test]
fn dropping_restarts_at_the_first_key_when_more_slots_move_away() {
    let (mut clusters, key) = start_move();
    let unmoved_key = tag_in_state(&clusters, SlotState::Elsewhere);
    clusters.apply(
        A,
        &encode_puts((0..600).map(|n| format!("z{key}{n}")).chain([format!("a{unmoved_key}")])),
    );
    clusters.all[B].importer =
        Importer::new(BatchSizes { piece_bytes: 1 << 20, ..TINY_BATCH_SIZES });
    // `a` has 602 keys, and one round of maintenance drops at most 500 of them.
    for (tag, keys_left) in [(key, 102), (unmoved_key, 0)] {
        clusters.import_until(B, &tag, SlotState::Serving);
        clusters.sync_map(A);
        clusters.sync_map(B);
        clusters.run_upkeep(A, Duration::ZERO);
        assert_eq!(clusters.store_view(A).key_count(), keys_left);
    }
}

#[test]
fn a_watch_continues_at_the_destination_only_if_it_has_seen_everything_at_the_source() {
    let (mut clusters, key) = start_move();
    let (mut watch, mut lagging_watch) = (watch_from(&key, 1), watch_from(&key, 1));
    clusters.import_until(B, &key, SlotState::Serving);
    clusters.put(B, &key, "2");
    // The source's revision keeps rising, but the watch's position must not rise with it.
    let unmoved_key = tag_in_state(&clusters, SlotState::Elsewhere);
    (0..5).for_each(|_| _ = clusters.put(A, &unmoved_key, "x"));
    let (a, b) = (clusters.store_view(A), clusters.store_view(B));
    assert_eq!(read_event_values(&mut watch, &a), Ok(vec![bytes("1")]));
    assert_eq!(read_event_values(&mut watch, &a), Err(Interruption::Moved));
    assert_eq!(read_event_values(&mut watch, &b), Ok(vec![bytes("2")]));
    let oldest_revision = b.revision() - 1;
    assert_eq!(
        read_event_values(&mut lagging_watch, &b),
        Err(Interruption::Compacted(Compacted { oldest_revision }))
    );
}

#[test]
fn a_read_at_a_revision_before_a_move_is_refused() {
    let (mut clusters, key) = start_move();
    let unmoved_key = tag_in_state(&clusters, SlotState::Elsewhere);
    clusters.import_until(B, &key, SlotState::Serving);
    let (departure_revision, arrival_revision) =
        (clusters.store_view(A).revision(), clusters.store_view(B).revision());
    clusters.put(B, &key, "2");
    let (a, b, all_keys) = (clusters.store_view(A), clusters.store_view(B), ListQuery::default());
    assert_eq!(b.get_at(key.as_bytes(), arrival_revision).unwrap().unwrap().value, "1");
    assert_eq!(
        b.get_at(key.as_bytes(), arrival_revision - 1),
        Err(Compacted { oldest_revision: arrival_revision })
    );
    assert_eq!(
        a.list_at(&all_keys, departure_revision - 1),
        Err(Compacted { oldest_revision: departure_revision })
    );
    assert_eq!(a.get_at(unmoved_key.as_bytes(), 1), Ok(None), "this slot has not moved");
}

/// A move raises the revision without changing a key, so compacting up to that revision leaves an
/// empty history. A snapshot must preserve this unusual state. The check is in `Clusters::apply`,
/// which compares the store with its snapshot after every command.
#[test]
fn a_store_that_is_compacted_up_to_a_move_equals_its_snapshot() {
    let (mut clusters, key) = start_move();
    clusters.import_until(A, &key, SlotState::Released);
    clusters.apply(A, &encode_compact(u64::MAX));
    assert_eq!(clusters.store_view(A).history_size(), (0, 0));
}

/// A key is hidden while a cluster holds it but does not serve its slot.
#[test]
fn hidden_keys_are_not_listed_counted_or_deleted() {
    let (mut clusters, key) = start_move();
    let then = vec![Operation::Delete(KeyOrRange::Range(KeyRange::default()))];
    let delete_all = Command { then, ..Command::default() }.encode();
    clusters.import_until(A, &key, SlotState::Frozen);
    assert_eq!(clusters.apply(A, &delete_all), FROZEN_REPLY);
    clusters.import_until(A, &key, SlotState::Released);
    for cluster in [A, B] {
        clusters.apply(cluster, &delete_all);
        let store = clusters.store_view(cluster);
        for (shape, reverse) in [(ListShape::Count, false), (ListShape::Items, true)] {
            assert_eq!(store.list(&ListQuery { shape, reverse, ..ListQuery::default() }).count, 0);
        }
        assert_eq!(store.list_folder(&ListQuery::default(), b'/').items, []);
        assert_eq!(
            (store.get(key.as_bytes()), store.key_count()),
            (Err(WrongCluster::Elsewhere), 1)
        );
    }
}

#[test]
fn a_lease_restarts_its_ttl_at_the_destination() {
    let (mut clusters, key) = start_move();
    clusters.apply(A, &grant_command(7, &key));
    clusters.apply(A, &put_with_expiry(&key, "2", Expiry::WithLease { id: 7 }));
    clusters.import_until(B, &key, SlotState::Ready);
    let revoke = LeaseCommand::Revoke { id: 7, key: Bytes::new() }.encode();
    assert_eq!(clusters.apply(A, &revoke), FROZEN_REPLY);
    clusters.apply(A, &LeaseCommand::End { term: Term(1), lease_numbers: vec![1] }.encode());
    assert!(clusters.get_record(A, &key).is_some(), "a lease does not end while it is frozen");
    let unmoved_key = tag_in_state(&clusters, SlotState::Elsewhere);
    assert_eq!(
        clusters.apply(A, &put_with_expiry(&unmoved_key, "x", Expiry::WithLease { id: 7 })),
        FROZEN_REPLY
    );
    clusters.run_upkeep(B, Duration::ZERO);
    clusters.run_upkeep(B, 60 * SECOND);
    clusters.import_until(B, &key, SlotState::Serving);
    for (elapsed_s, exists) in [(0, true), (9, true), (1, false)] {
        clusters.run_upkeep(B, elapsed_s * SECOND);
        assert_eq!(clusters.get_record(B, &key).is_some(), exists);
    }
}

#[test]
fn a_key_that_expires_while_it_is_hidden_is_deleted_after_the_move() {
    let (mut clusters, key) = start_move();
    clusters.apply(A, &put_with_expiry(&key, "2", Expiry::After { ttl_ms: 1000 }));
    clusters.import_until(B, &key, SlotState::Ready);
    (0..2).for_each(|_| clusters.run_upkeep(B, SECOND));
    clusters.import_until(B, &key, SlotState::Serving);
    assert!(clusters.get_record(B, &key).is_some());
    clusters.run_upkeep(B, 5 * SECOND);
    assert_eq!(clusters.get_record(B, &key), None);
}

#[test]
fn a_lease_that_spans_slots_blocks_their_move_until_it_ends() {
    for (state, is_granted_for_key) in [(SlotState::Serving, false), (SlotState::Exporting, true)] {
        let (mut clusters, key) = start_move();
        let unmoved_key = tag_in_state(&clusters, SlotState::Elsewhere);
        clusters.import_until(A, &key, state);
        clusters.apply(A, &grant_command(7, if is_granted_for_key { &key } else { "" }));
        for key in [&key, &unmoved_key] {
            clusters.apply(A, &put_with_expiry(key, "2", Expiry::WithLease { id: 7 }));
        }
        assert_eq!(clusters.import_until_failure(), ImportError::Cancelled(CancelReason::Lease(7)));
        (0..60).for_each(|_| clusters.run_importer_step(B));
        assert_eq!([&key, &unmoved_key].map(|key| clusters.owner(key)), [Some(A); 2]);
        clusters.apply(A, &LeaseCommand::Revoke { id: 7, key: Bytes::new() }.encode());
        clusters.finish_moves();
    }
}

/// Leases without a routing key: one with a key in each of the four slots, which move two at a time.
#[test]
fn from_level_6_a_lease_goes_with_its_keys_and_is_found_there() {
    for key_count in [1, 4] {
        let mut clusters = Clusters::new();
        clusters.apply(A, &encode_raise(6));
        let (map, tags) = (clusters.map(A), (0..100).map(|n| format!("{{{n}}}")));
        let keys = BTreeMap::from_iter(tags.map(|tag| (map.slot(tag.as_bytes()), tag)));
        let keys = Vec::from_iter(keys.into_values().take(key_count));
        clusters.apply(A, &grant_command(7, ""));
        for key in &keys {
            clusters.apply(A, &put_with_expiry(key, "1", Expiry::WithLease { id: 7 }));
        }
        clusters.plan_move_from_a_to_b();
        clusters.run_importer_step(B);
        if 2 < key_count {
            assert_eq!(
                clusters.import_until_failure(),
                ImportError::Cancelled(CancelReason::Lease(7))
            );
            clusters.apply(B, &MoveCommand::DropKeys.encode());
        }
        clusters.import_until(B, &keys[0], SlotState::Ready);
        let revoke = LeaseCommand::Revoke { id: 7, key: Bytes::new() }.encode();
        assert_eq!(clusters.apply(A, &revoke), FROZEN_REPLY);
        clusters.finish_moves();
        assert_eq!(clusters.store_view(B).lease_info(7).unwrap().key_count, key_count as u64);
        assert_eq!(clusters.apply(A, &revoke), Reply::WrongCluster(WrongCluster::Elsewhere));
        let key = clusters.store_view(A).key_of_departed_lease(7).unwrap();
        assert_eq!(map.slot(&key), map.slot(keys.iter().min().unwrap().as_bytes()));
        clusters.apply(A, &grant_command(7, ""));
        assert_eq!(clusters.store_view(A).key_of_departed_lease(7), None, "the id is used again");
    }
}

#[test]
fn a_slot_that_stays_holds_back_a_chain_of_leases() {
    let slots = Vec::from_iter(SlotBits::new(3).unwrap().all_slots());
    let ties = [(1, [0, 1]), (2, [1, 2]), (3, [3, 4])];
    let ties = ties.map(|(id, tied)| (id, tied.map(|it| slots[it]).into()));
    assert_eq!(slots_held_back(&ties, |it| it != slots[0]), [(slots[1], 1), (slots[2], 2)].into());
}

#[test]
fn a_moving_lease_cannot_share_its_id_with_a_lease_of_the_destination() {
    let (mut clusters, key) = start_move();
    clusters.apply(A, &grant_command(7, &key));
    clusters.apply(B, &grant_command(7, ""));
    assert_eq!(clusters.import_until_failure(), ImportError::LeaseExists(7));
    clusters.apply(B, &LeaseCommand::Revoke { id: 7, key: Bytes::new() }.encode());
    clusters.run_upkeep(B, Duration::ZERO);
    clusters.import_until(B, &key, SlotState::Ready);
    assert_eq!(clusters.apply(B, &grant_command(7, "")), Reply::LeaseExists { id: 7 });
}

#[test]
fn the_source_takes_back_slots_that_are_frozen_for_too_long() {
    let (mut clusters, key) = start_move();
    clusters.import_until(B, &key, SlotState::Ready);
    for elapsed in [Duration::ZERO, FREEZE_TIMEOUT / 2, FREEZE_TIMEOUT / 2] {
        assert_eq!(clusters.put(A, &key, "2"), FROZEN_REPLY);
        clusters.run_upkeep(A, elapsed);
    }
    clusters.put(A, &key, "2");
    let frozen_too_long = ImportError::Cancelled(CancelReason::FrozenTooLong);
    assert_eq!(clusters.import_until_failure(), frozen_too_long);
    clusters.finish_moves();
    assert_eq!(clusters.get_record(B, &key).unwrap().value, "2");
}

#[test]
fn a_source_without_a_leader_can_still_say_that_it_has_released_the_slots() {
    let (mut clusters, key) = start_move();
    clusters.import_until(A, &key, SlotState::Released);
    clusters.all[B].last_step_result = Input::Failed;
    let step = clusters.next_step(B);
    assert!(matches!(step, Step::Ask(_, ShardRequest::Outcome(_))), "{step:?}");
    clusters.all[B].last_step_result = clusters.execute_step(B, step);
    clusters.run_importer_step(B);
    assert_eq!(clusters.owner(&key), Some(B));
}

#[test]
fn copying_follows_the_speed_limit_and_stops_during_a_pause() {
    let (mut clusters, key) = start_move();
    (0..40).for_each(|n| _ = clusters.put(A, &format!("{key}{n}"), &"v".repeat(200)));
    let mut total_bytes_after = |paused, seconds: u32| {
        clusters.change_map(|map| map.set_pace(Pace { limit_bytes_per_s: 1000, paused }));
        clusters.sync_map(B);
        let end = clusters.now + seconds * SECOND;
        while clusters.now < end {
            clusters.run_importer_step(B);
        }
        clusters.store_view(B).import_totals().bytes
    };
    let bytes_before_pause = total_bytes_after(false, 3);
    assert!((2700..3300).contains(&bytes_before_pause), "{bytes_before_pause}");
    assert_eq!(total_bytes_after(true, 10), bytes_before_pause);
    let bytes_after_pause = total_bytes_after(false, 3) - bytes_before_pause;
    assert!(
        (2700..3300).contains(&bytes_after_pause),
        "no burst after a pause: {bytes_after_pause}"
    );
}

/// Both keys change before every step of the importer, but a piece (a batch of copied keys) holds
/// only one of them. So the source always has more to send.
#[test]
fn a_move_ends_although_its_keys_change_faster_than_they_are_copied() {
    let (mut clusters, key) = start_move();
    for _ in 0..2000 {
        for name in ["x", "y"] {
            let command = encode_as_command(&put(&format!("{key}{name}"), &"v".repeat(100)));
            clusters.all[A].store.apply(position_at(1), &command);
        }
        clusters.all[A].store.apply(position_at(1), &encode_compact(u64::MAX));
        clusters.run_importer_step(B);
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
    let step_call = |clusters: &Clusters, cluster, call: &mut call::Call, now, input| {
        call.step(now, &leader_view(clusters.store_view(cluster).ownership().unwrap()), input)
    };
    let begin_call = |clusters: &Clusters, cluster, request, hops| {
        let mut call = new_call(request, hops, None);
        (step_call(clusters, cluster, &mut call, ms(0), call::Input::Begin), call)
    };
    let wait = call::Step::WaitToRetry { until: ms(2) };
    let forward = |to, hops| call::Step::ForwardToCluster {
        cluster: to_cluster_name(to),
        urls: Vec::new(),
        hops,
    };
    let (_, mut source_call) = begin_call(&clusters, A, &write, 0);
    assert_eq!(begin_call(&clusters, B, &write, 0).0, forward("a", 1));
    assert_eq!(
        begin_call(&clusters, B, &write, 1).0,
        wait,
        "the sender may already have released the slot"
    );

    clusters.import_until(B, &key, SlotState::Ready);
    assert_eq!(
        step_call(&clusters, A, &mut source_call, ms(0), proposal_applied(FROZEN_REPLY)),
        wait
    );
    let read = get(&key);
    assert_eq!(begin_call(&clusters, A, &read, 0).0, call::Step::ReadBarrier);
    // If the move stalls, the destination forwards the write to the source, and the source
    // eventually answers the write with an error.
    let source_timeout =
        (failure_step(Reason::Moving, Some(Outcome::NotApplied)), ms(0) + LEADER_WAIT_MAX);
    for (cluster, expected) in [(A, source_timeout), (B, (forward("a", 1), ms(100)))] {
        let ((mut next_step, mut call), mut now) =
            (begin_call(&clusters, cluster, &write, 0), ms(0));
        while let call::Step::WaitToRetry { until } = next_step {
            (next_step, now) =
                (step_call(&clusters, cluster, &mut call, until, call::Input::Waited), until);
        }
        assert_eq!((next_step, now), expected);
    }

    let (_, mut destination_call) = begin_call(&clusters, B, &write, 1);
    clusters.import_until(B, &key, SlotState::Serving);
    assert_eq!(
        step_call(&clusters, A, &mut source_call, ms(2), call::Input::Waited),
        forward("b", 1)
    );
    let next_step = step_call(&clusters, B, &mut destination_call, ms(2), call::Input::Waited);
    assert_eq!(next_step, call::Step::Propose(encode_as_command(&write)));
}

#[test]
fn a_damaged_piece_never_changes_the_data() {
    let setup = || {
        let (mut clusters, key) = start_move();
        clusters.apply(A, &put_with_expiry(&key, "value", Expiry::After { ttl_ms: 5000 }));
        (clusters.run_until_piece_command(), clusters, key)
    };
    let Ok(MoveCommand::ImportPiece(id, piece)) = MoveCommand::decode(&setup().0) else { panic!() };
    let mut failures = 0;
    for (offset, xor_mask) in (0..piece.len()).flat_map(|at| [(at, 1), (at, 0xfc)]) {
        let ((_, mut clusters, key), mut damaged_piece) = (setup(), piece.to_vec());
        let expected = clusters.get_record(A, &key);
        damaged_piece[offset] ^= xor_mask;
        clusters.apply(B, &MoveCommand::ImportPiece(id.clone(), damaged_piece.into()).encode());
        clusters.finish_moves();
        let b = clusters.store_view(B);
        assert_eq!((clusters.get_record(B, &key), b.key_count()), (expected, 1), "byte {offset}");
        assert_eq!(b.lease_of(key.as_bytes()), Some((0, 5000)));
        failures += b.import_totals().failed;
    }
    assert!(0 < failures);
}

/// The decoder refuses a snapshot whose revision is above `COUNTER_MAX`. So if a move raised the
/// revision that high, the nodes could not restart.
#[test]
fn a_move_never_raises_the_revision_beyond_what_a_snapshot_can_hold() {
    let (mut clusters, key) = start_move();
    clusters.import_until(B, &key, SlotState::Ready);
    let id = clusters.store_view(B).ownership().unwrap().import().unwrap().id.clone();
    clusters.apply(B, &MoveCommand::ActivateImport(id, u64::MAX).encode());
    clusters.put(B, &key, "2");

    let (mut clusters, _) = start_move();
    clusters.all[A].store.raise_revisions(COUNTER_MAX - 4);
    assert_eq!(clusters.import_until_failure(), ImportError::Corrupt);
}

#[test]
fn a_move_ends_after_either_cluster_is_restored_from_a_backup_of_any_step() {
    for (cluster, steps) in (0..14).flat_map(|steps| [(A, steps), (B, steps)]) {
        let (mut clusters, key) = start_move();
        (0..9).for_each(|n| _ = clusters.put(A, &key, &n.to_string()));
        (0..steps).for_each(|_| clusters.run_importer_step(B));
        clusters.restore_from_backup(cluster, &clusters.store_view(cluster));
        for _ in 0..100 {
            if clusters.owner(&key) != Some(B) {
                clusters.run_upkeep(B, Duration::ZERO);
                clusters.run_importer_step(B);
            }
        }
        let record = clusters.get_record(B, &key).unwrap();
        assert_eq!(record.value, "8");
        assert!(
            record.mod_revision <= clusters.store_view(B).revision(),
            "{cluster} after {steps} steps"
        );
    }
}

#[test]
fn a_source_that_is_restored_from_before_a_move_drops_the_slots_when_it_gets_the_map() {
    let (mut clusters, key) = start_move();
    let backup = clusters.store_view(A);
    clusters.finish_moves();
    clusters.sync_map(B);
    clusters.restore_from_backup(A, &backup);
    clusters.sync_map(A);
    assert_eq!(
        (clusters.owner(&key), clusters.slot_state(A, &key)),
        (Some(B), SlotState::Dropping)
    );
}

/// To *forget* a cluster is to remove it from the shard map without copying its data. Here `b` is
/// forgotten, so its slots return to `a` without their keys.
#[test]
fn a_slot_of_a_forgotten_cluster_begins_empty_and_interrupts_old_watches() {
    let (mut clusters, key) = start_move();
    clusters.import_until(B, &key, SlotState::Serving);
    let mut watch = watch_from(&key, clusters.store_view(B).revision() + 1);
    clusters.start_plan(Change::Weight(to_cluster_name("a"), 1));
    clusters.change_map(|map| map.forget_member(&to_cluster_name("b")).unwrap());
    clusters.run_upkeep(A, Duration::ZERO);
    assert_eq!(clusters.get_record(A, &key), None);
    assert!(matches!(watch.read_view(&clusters.store_view(A)), Err(Interruption::Compacted(_))));
}
