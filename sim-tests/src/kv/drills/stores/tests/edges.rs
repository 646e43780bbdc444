//! A store of one cluster meets its limits, and rare requests about members and rights.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use kv_api::failure::Reason;
use kv_api::json::history::UndoScope;
use kv_api::key_range::KeyRange;
use kv_api::transaction::{Operation, Query, SortBy};
use kv_service::admin::roster::Roster;
use kv_service::call::rights::{probe_to_forward, with_user};
use kv_service::call::view::Viewer;
use kv_service::call::{Call, Limits};
use kv_service::request::{Answer, LeaseAction};
use kv_service::retention::Retention;
use kv_service::rights::{Change, Principal, ROOT, Rights, RightsCommand, Token};
use kv_service::store::control::Control;
use kv_service::store::files::{FileCommand, Layout};
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::rights::{import_rights, with_rights};
use kv_service::watch::registry::{WatchRegistration, Watches};
use kv_service::watch::subscription::WatchSource;
use raft_core::proposals::Outcome;
use raft_core::state_machine::{SpacePriority, StateMachine};
use raft_core::types::{Index, NodeId};

use super::client::{get, key, on_lease, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::lone::membership;
use super::{expect_failure, in_world, text, transaction};
use crate::kv::drills::rights::life_of_user;

#[test]
fn beyond_64_mib_of_saved_answers_only_retries_are_answered() -> Checked {
    in_world(async |world| {
        let cluster = Cluster::alone(world, LEVEL_MAX);
        cluster.must(put(key(0), vec![0; 1 << 20].into())).await?;
        let write = |number| {
            transaction([
                Operation::Get(key(0)),
                Operation::Put { key: key(1), value: key(number) },
            ])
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
    })
}

#[test]
fn a_query_is_quick_up_to_1000_keys_and_changes() -> Checked {
    in_world(async |world| {
        let cluster = Cluster::alone(world, LEVEL_MAX);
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
                ensure!(
                    view.is_quick(&query) == is_quick,
                    "{query:?} of {count} keys is misjudged"
                );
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
    })
}

#[test]
fn an_address_is_reserved_only_once() -> Checked {
    in_world(async |world| {
        let cluster = Cluster::alone(world, LEVEL_MAX);
        let roster = || Roster::new(cluster.store.reservations(), membership());
        let reserve = roster().reserve(7, "new:1".into(), false).map_err(text)?.encode();
        let apply = || {
            let (at, reply) = cluster.apply(&reserve);
            Roster::explain(&Outcome::Applied { at, reply })
        };
        apply().map_err(text)?;
        expect_failure(apply(), "NotAdmitted")?;
        expect_failure(Roster::explain(&Outcome::NotApplied), "LeaderLost(NotApplied)")?;
        for address in ["new:1", "lone:1"] {
            expect_failure(roster().reserve(8, address.into(), false), "InUse")?;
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
    })
}

#[test]
fn no_watch_outlasts_the_stop_of_its_node() -> Checked {
    let watches = Arc::new(Watches::default());
    let open =
        || WatchRegistration::new(Arc::clone(&watches), KeyRange::default(), Waker::noop().clone());
    let earlier = open();
    watches.close();
    ensure!(earlier.has_ended() && open().has_ended(), "a watch outlasts the stop of its node");
    Ok(())
}

#[test]
fn rights_refuse_too_many_names_a_token_twice_and_a_false_root() -> Checked {
    let most =
        |add: fn(String) -> Change| Vec::from_iter((0..10_000).map(|it| add(it.to_string())));
    let token = Token { user: "0".into(), digest: [0; 32], ends_at: None };
    let add_token = Change::AddToken { token, unix_time: 0 };
    for (allowed, refused, why) in [
        (most(Change::AddUser), Change::AddUser("more".into()), "at most 10000 users"),
        (most(Change::AddRole), Change::AddRole("more".into()), "at most 10000 roles"),
        (vec![Change::AddUser("0".into()), add_token.clone()], add_token, "this token is taken"),
        (vec![Change::AddUser(ROOT.into())], Change::EnsureRoot, "NoRoot { has_root_user: true }"),
    ] {
        expect_failure(Rights::default().after(allowed).map_err(text)?.after([refused]), why)?;
    }
    Ok(())
}

#[test]
fn imported_rights_bind_clients_but_not_the_leader() -> Checked {
    in_world(async |world| {
        let cluster = Cluster::alone(world, LEVEL_MAX);
        let (store, own_keys) = (&cluster.store, KeyRange::with_prefix(b"key-"));
        let (grant, team, _) = life_of_user(0, own_keys.clone());
        let (wide_grant, auditor, _) = life_of_user(1, KeyRange::default());
        let changes =
            [grant, wide_grant, vec![Change::EnsureRoot, Change::Enable([1; 32])]].concat();
        import_rights(&mut store.clone(), Rights::default().after(changes).map_err(text)?);
        ensure_matches!("an import of rights", with_rights(store, |it| it.version()), 1);

        let query = |range| transaction([Operation::Query(Query::of(range).into())]);
        let leases = on_lease(LeaseAction::List { after: 0 });
        for (user, request) in [(&team, query(own_keys)), (&auditor, leases.clone())] {
            cluster.serve_as(user.clone(), request, 0).await.map_err(text)?;
        }
        for request in [query(KeyRange::default()), leases.clone()] {
            expect_failure(cluster.serve_as(team.clone(), request, 0).await, "Forbidden")?;
        }
        // A relay probes in its own name, unless its client has no token.
        let probe = |user| {
            let call = with_user(Call::new(get(key(0)), world.now(), 0, Limits::default()), user);
            cluster.serve(probe_to_forward(&call, &get("other".into()), store), 1)
        };
        probe(team.clone()).await.map_err(text)?;
        expect_failure(probe(Principal::Anonymous).await, "NoToken")?;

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
    })
}
