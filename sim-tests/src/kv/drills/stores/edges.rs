//! A store of one cluster meets its limits, and rare requests about members and rights.

use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use kv_service::call::{Call, Limits};
use kv_service::internal::history::UndoScope;
use kv_service::internal::rights::{
    Change, Principal, ROOT, Refusal, Rights, RightsCommand, Token, import_rights,
    probe_to_forward, with_rights, with_user,
};
use kv_service::internal::{Roster, Viewer, WatchRegistration, WatchSource, Watches};
use kv_service::key_range::KeyRange;
use kv_service::request::{Answer, LeaseAction, Reason};
use kv_service::retention::Retention;
use kv_service::store::command::Operation;
use kv_service::store::control::Control;
use kv_service::store::files::{FileCommand, Layout};
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::query::{Query, SortBy};
use raft_core::proposals::Outcome;
use raft_core::state_machine::{SpacePriority, StateMachine};
use raft_core::types::{Index, NodeId};

use super::client::{get, key, on_lease, put, transaction};
use super::cluster::Cluster;
use super::executor::Checked;
use super::lone::membership;
use super::{World, text};
use crate::kv::drills::rights::life_of_user;

pub(super) async fn run(world: Rc<World>) -> Checked {
    let cluster = Cluster::alone(&world, LEVEL_MAX);
    reserve_member(&cluster)?;
    close_watches()?;
    match world.below(4) {
        0 => save_answers(&cluster).await,
        1 => query_many_keys(&cluster).await,
        2 => exceed_rights(&world),
        _ => use_imported_rights(&world, &cluster).await,
    }
}

/// Beyond 64 MiB of saved answers, a new idempotency key is refused, and a retry is still answered.
async fn save_answers(cluster: &Cluster) -> Checked {
    cluster.must(put(key(0), vec![0; 1 << 20].into())).await?;
    let write = |number| {
        transaction([Operation::Get(key(0)), Operation::Put { key: key(1), value: key(number) }])
            .with_idempotency_key(Some(key(number)))
    };
    for number in 0..64 {
        cluster.must(write(number)).await?;
    }
    let revision = cluster.store.revision();
    let result = cluster.serve(write(64), 0).await.map(drop).map_err(|it| it.reason);
    ensure_matches!("one answer too many", result, Err(Reason::TooManyIdempotencyKeys));
    cluster.must(write(0)).await?;
    ensure!(cluster.store.revision() == revision, "a retry or a refused write takes effect");
    Ok(())
}

/// A query is quick up to 1,000 keys and changes.
async fn query_many_keys(cluster: &Cluster) -> Checked {
    let (store, all) = (&cluster.store, || Query::of(KeyRange::default()));
    let old = Query { revision: Some(store.revision()), limit: 1, ..all() };
    for (numbers, is_small) in [(0..1000, true), (1000..1001, false)] {
        let count = numbers.end;
        let puts = numbers.map(|it| Operation::Put { key: key(it), value: Bytes::new() });
        cluster.must(transaction(Vec::from_iter(puts))).await?;
        let view = Viewer::default().view(store, KeyRange::default()).map_err(text)?;
        for (query, is_quick) in [
            (all(), is_small),
            (old.clone(), is_small),
            (Query { limit: 1000, ..all() }, true),
            (Query { sort_by: SortBy::Value, ..all() }, false),
        ] {
            ensure!(view.is_quick(&query) == is_quick, "{query:?} of {count} keys is misjudged");
        }
        let due = (count, (0..count).map(|it| key(it).len() as u64).sum());
        ensure_matches!("the size of all keys", view.size_of(&KeyRange::default()), it if *it == due);
    }
    let one_key = Query { range: KeyRange::of_key(&key(0)), ..old };
    let view = Viewer::default().view(store, KeyRange::default()).map_err(text)?;
    ensure!(!view.is_quick(&one_key), "a query that has to sort the history is quick");
    // These would visit too much if each were charged for the whole history.
    cluster.must(transaction(vec![Operation::Query(one_key.clone().into()); 101])).await?;
    ensure!(view.is_quick(&one_key), "a query of one key in a sorted history is not quick");

    let changes = Viewer::default().changes(store, KeyRange::default()).map_err(text)?;
    let plan = changes.plan_undo(&UndoScope::After(store.revision() + 1)).map(drop);
    ensure_matches!("an undo of the next revision", plan, Err(Reason::FutureRevision { .. }));
    Ok(())
}

fn reserve_member(cluster: &Cluster) -> Checked {
    let roster = || Roster::new(cluster.store.reservations(), membership());
    let reserve = roster().reserve(7, "new:1".into(), false).map_err(text)?.encode();
    for is_first in [true, false] {
        let (at, reply) = cluster.apply(&reserve);
        let result = Roster::explain(&Outcome::Applied { at, reply });
        ensure!(result.is_ok() == is_first, "one of two equal reservations gets {result:?}");
    }
    ensure_matches!("a lost reservation", Roster::explain(&Outcome::NotApplied), Err(_));
    for address in ["new:1", "lone:1"] {
        ensure_matches!("an address in use", roster().reserve(8, address.into(), false), Err(_));
    }
    ensure_matches!("the same address", roster().change_address(7, "new:1".into()), Ok(None));
    let nodes = [7, 1].map(|it| roster().node_of(it));
    ensure_matches!("a lookup of a reservation and a member", nodes, [None, Some(NodeId(1))]);

    for (command, due) in [
        (reserve, SpacePriority::FreesLittle),
        (Control::Resume(Index(1)).encode(), SpacePriority::FreesLittle),
        (FileCommand::Start(Layout::STANDARD).encode(), SpacePriority::Essential),
    ] {
        let priority = cluster.store.space_priority(&command);
        ensure!(priority == due, "a full disk takes {command:?} for {priority:?}");
    }
    Ok(())
}

fn close_watches() -> Checked {
    let watches = Arc::new(Watches::default());
    let open =
        || WatchRegistration::new(Arc::clone(&watches), KeyRange::default(), Waker::noop().clone());
    let earlier = open();
    watches.close();
    ensure!(earlier.has_ended() && open().has_ended(), "a watch outlasts the stop of its node");
    Ok(())
}

fn exceed_rights(world: &World) -> Checked {
    let add = [Change::AddUser, Change::AddRole][world.below(2) as usize];
    let token = Token { user: "0".into(), digest: [0; 32], ends_at: None };
    let add_token = Change::AddToken { token, unix_time: 0 };
    for (allowed, refused) in [
        (Vec::from_iter((0..10_000).map(|it| add(it.to_string()))), add("more".into())),
        (vec![Change::AddUser("0".into()), add_token.clone()], add_token),
        (vec![Change::AddUser(ROOT.into())], Change::EnsureRoot),
    ] {
        let result = Rights::default().after(allowed).map_err(text)?.after([refused.clone()]);
        ensure_matches!(refused, result, Err(Refusal::NotPossible(_) | Refusal::NoRoot { .. }));
    }
    Ok(())
}

async fn use_imported_rights(world: &World, cluster: &Cluster) -> Checked {
    let (store, own_keys) = (&cluster.store, KeyRange::with_prefix(b"key-"));
    let (grant, team, _) = life_of_user(0, own_keys.clone());
    let (wide_grant, auditor, _) = life_of_user(1, KeyRange::default());
    let changes = [grant, wide_grant, vec![Change::EnsureRoot, Change::Enable([1; 32])]].concat();
    import_rights(&mut store.clone(), Rights::default().after(changes).map_err(text)?);
    ensure_matches!("an import of rights", with_rights(store, |it| it.version()), 1);

    let query = |range| transaction([Operation::Query(Query::of(range).into())]);
    let leases = on_lease(LeaseAction::List { after: 0 });
    for (user, request, is_allowed) in [
        (&team, query(own_keys), true),
        (&team, query(KeyRange::default()), false),
        (&auditor, leases.clone(), true),
        (&team, leases.clone(), false),
    ] {
        let result = cluster.serve_as(user.clone(), request.clone(), 0).await;
        ensure!(result.is_ok() == is_allowed, "{request:?} of {user:?} gets {result:?}");
    }
    // A relay probes in its own name, unless its client has no token.
    for user in [team.clone(), Principal::Anonymous] {
        let call =
            with_user(Call::new(get(key(0)), world.now(), 0, Limits::default()), user.clone());
        let probe = probe_to_forward(&call, &get("other".into()), store).into_owned();
        let result = cluster.serve(probe, 1).await;
        ensure!(result.is_ok() == (user == team), "the probe for {user:?} gets {result:?}");
    }

    // The leader needs no token to free a history whose limit has fallen.
    for value in [vec![0; 20_000].into(), Bytes::new()] {
        cluster.serve_for(&team, put(key(0), value)).await?;
    }
    let mut retention = Retention::new(u64::MAX, Duration::ZERO, 0);
    ensure_matches!("a young history", retention.due_command(store, &[]), None);
    retention.set_bytes_max(1000);
    ensure_matches!("a lower limit of the history", retention.due_command(store, &[]), Some(_));
    for _ in 0..4 {
        retention.observe(store.revision(), world.now());
        retention.due_command(store, &[]).inspect(|it| drop(cluster.apply(it)));
    }
    ensure_matches!("freeing the history", store.history_size(), (_, ..1000));

    let disable = RightsCommand::Change(vec![Change::Disable]).into_request();
    cluster.serve_for(&Principal::Trusted, disable).await?;
    let result = cluster.serve_as(team, leases, 0).await;
    ensure_matches!("a token while rights are off", result, Ok(Answer::Leases(_)));
    Ok(())
}
