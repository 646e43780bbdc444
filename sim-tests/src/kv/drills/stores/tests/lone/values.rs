//! Values in files on their way to clients: damaged ones, copies from other nodes, and those that slow readers
//! keep alive.

use std::rc::Rc;

use bytes::Bytes;
use kv_api::failure::{Failure, Reason};
use kv_api::key_range::KeyRange;
use kv_api::keys::{EventId, ListQuery, ReadLevel};
use kv_api::transaction::{Command, Compare, KeyOrRange, Operation, Predicate, Query, SortBy};
use kv_service::backup::{next_backup_piece, verify};
use kv_service::call::view::Viewer;
use kv_service::reference::{Records, Reference, ResultOf};
use kv_service::request::{Answer, Request};
use kv_service::store::files::copies::replace_copies;
use kv_service::store::level::LEVEL_MAX;
use kv_service::watch::Watch;
use raft_core::node::StoppedNode;

use super::recovery::backup_of;
use super::{Checked, Directory, text, used};
use crate::kv::drills::stores::World;
use crate::kv::drills::stores::client::{key, put};
use crate::kv::drills::stores::cluster::Cluster;
use crate::kv::drills::stores::ranges::delete_range;
use crate::kv::drills::stores::tests::{in_world, transaction, with_files};

const VALUE_BYTES: usize = 2000;

/// Gives `cluster` the first three keys and `damaged`, with their values in the files of the result.
pub(in crate::kv::drills::stores) async fn load_with_damage(
    world: &Rc<World>,
    cluster: &Cluster,
    damaged: &Bytes,
) -> Checked<StoppedNode> {
    let source = with_files(world);
    for (byte, key) in (1..).zip([key(0), key(1), key(2), damaged.clone()]) {
        source.must(put(key, vec![byte; VALUE_BYTES].into())).await?;
    }
    let dir = Directory::restored(&source.store, None)?;
    dir.rot(4)?;
    let node = dir.stopped()?;
    node.restore(&mut cluster.store.clone()).map_err(text).map(|_| node)
}

#[test]
fn every_kind_of_read_of_a_damaged_value_fails_and_names_the_key() -> Checked {
    (0..3).try_for_each(|it| in_world(async move |world| read_damaged_value(world, key(it)).await))
}

async fn read_damaged_value(world: &Rc<World>, damaged: Bytes) -> Checked {
    let cluster = Cluster::alone(world, LEVEL_MAX);
    let (_files, store) = (load_with_damage(world, &cluster, &damaged).await?, &cluster.store);
    let check = |what: &str, result: &mut dyn Records| {
        let found = (result.load(store.values()), result.first_unloaded_key());
        ensure_matches!(what, found, (Err(Reason::DamagedValue { .. }), Some(key)) if *key == damaged);
        Ok(())
    };
    let query = ListQuery { limit: 9, ..ListQuery::default() };
    let list =
        Request::List { query: query.clone(), revision: None, level: ReadLevel::Linearizable };
    check("a list", &mut cluster.must(list).await?)?;
    let nested = Command {
        compares: vec![Compare { keys: KeyOrRange::One(key(9)), predicate: Predicate::EXISTS }],
        then: vec![Operation::Get(key(9))],
        otherwise: (0..3).map(key).map(Operation::Get).collect(),
    };
    for read in [Operation::Transaction(nested.into()), Operation::List(query.into())] {
        let request = transaction([Operation::Get(key(9)), read]);
        let Answer::Transaction(result) = cluster.must(request.clone()).await? else {
            return Err("a transaction gets the answer of another request".to_owned());
        };
        check("a transaction", &mut ResultOf(request, result))?;
    }
    let sorted = Query { sort_by: SortBy::Value, ..Query::of(KeyRange::default()) };
    let result = cluster.serve(transaction([Operation::Query(sorted.into())]), 0).await;
    ensure_matches!(
        "sorting a damaged value",
        result,
        Err(Failure { reason: Reason::DamagedValue { .. }, .. })
    );
    ensure_matches!("a search for damage", store.view().first_damaged_key(), Some(it) if *it == damaged);

    let mut backup = backup_of(store);
    let fault =
        std::iter::from_fn(|| next_backup_piece(&mut backup).transpose()).find_map(Result::err);
    ensure!(fault == Some(Failure::damaged(Some(damaged.clone()))), "a backup ends with {fault:?}");
    ensure_matches!("a file that is no backup", verify(&[b'x'; 600][..]), Err(it) if it.offset == 0);

    let from = EventId { revision: store.revision() + 1, number: 0 };
    cluster.must(delete_range(KeyRange::default())).await?;
    check("a watch", &mut Watch::starting_at(KeyRange::default(), from).read(store).map_err(text)?)
}

/// A node replaces the long values in the leader's answer by its own, and its client gets the same.
#[test]
fn an_answer_stays_the_same_when_its_copies_are_replaced() -> Checked {
    in_world(async |world| {
        let cluster = with_files(world);
        for (number, length) in (0..).zip([VALUE_BYTES, VALUE_BYTES + 1, VALUE_BYTES + 1]) {
            cluster.must(put(key(number), vec![number as u8; length].into())).await?;
        }
        let reads = (0..3).map(key).map(Operation::Get);
        let request =
            transaction(Vec::from_iter(reads.chain([Operation::Delete(KeyOrRange::One(key(2)))])));
        let mut sent = cluster.must(request.clone()).await?;
        sent.load(cluster.store.values()).map_err(text)?;
        let (mut kept, mut are_replaced) = (sent.clone(), Vec::new());
        replace_copies(&cluster.store.view(), &request, &mut kept, VALUE_BYTES);
        kept.for_each_record(&mut |it| are_replaced.push(it.is_reference()));
        ensure_matches!("replacing copies", are_replaced[..], [false, true, true]);
        kept.load(cluster.store.values()).map_err(text)?;
        ensure!(kept == sent, "an answer changes when its copies are replaced");
        Ok(())
    })
}

#[test]
fn readers_pin_memory_or_files_up_to_the_limit() -> Checked {
    [false, true].into_iter().try_for_each(|has_files| {
        in_world(async move |world| pin_values(world, has_files, 0).await)
    })
}

#[test]
fn one_pinned_byte_too_many_cancels_the_largest_reader() -> Checked {
    [false, true].into_iter().try_for_each(|has_files| {
        in_world(async move |world| pin_values(world, has_files, 1).await)
    })
}

/// Two readers pin `excess` bytes more than they may.
async fn pin_values(world: &Rc<World>, has_files: bool, excess: u64) -> Checked {
    let (dir, _) = used(None)?;
    dir.disk.resize(1 << 20);
    let usage = dir.start()?.log.space_gauge().usage().ok_or("a disk is not measured")?;
    let cluster = if has_files { with_files(world) } else { Cluster::alone(world, LEVEL_MAX) };
    let (store, small) = (&cluster.store, VALUE_BYTES as u64);
    let limit = usage.capacity_bytes() - usage.needed_bytes();
    match has_files {
        true => store.pins().limit(1 << 40, 0),
        false => store.pins().limit(0, limit),
    }
    // A value in memory counts with the head of its record.
    let head = if has_files { 0 } else { 48 };
    let mut readers = Vec::new();
    for length in [small - head, limit - small + excess - head, 0, 0] {
        let write = put(key(0), vec![1; length as usize].into());
        cluster.must(write.with_idempotency_key(Some(key(store.revision())))).await?;
        store.limit_pinned_files(&usage);
        let view = Viewer::default().view(store, KeyRange::default()).map_err(text)?;
        readers.push(view.without_history().pin(store.pins(), |it| it));
    }
    cluster.must(Request::Compact { revision: store.revision() }).await?;
    let go_on = Vec::from_iter(readers.iter().map(|it| it.with(|_| ()).is_some()));
    ensure!(go_on == [true, excess == 0, true, true], "{excess} bytes too many leave {go_on:?}");
    // No snapshot has packed the values, so they take memory too.
    let due = if excess == 0 { limit } else { small };
    let pinned = (store.pins().bytes(), store.pins().file_bytes());
    ensure!(pinned == (due, due * u64::from(has_files)), "{due} bytes count as {pinned:?}");
    Ok(())
}
