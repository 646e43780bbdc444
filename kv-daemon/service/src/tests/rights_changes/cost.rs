//! The cost of a change is the number of nodes that it visits in the store's trees. Each change once copied and
//! encoded all rights, so a node with 5,000 users needed a minute to start.

use super::*;
use crate::store::ordered_map::VISITS;

/// Each user is root, and has a role, a token, a quota and a lease. Half of them have a saved answer. Another cluster waits for the rights.
fn store_with_users(count: u64) -> SharedStore {
    let names = || (0..count).map(|it| (it, format!("user{it:04}")));
    let mut changes = first_changes();
    for (number, name) in names() {
        changes.extend(team(&name));
        changes.extend([give(&name, ROOT), token(&name, number, Some(100 + number), 0)]);
        changes.push(Change::SetQuota { prefix: format!("{name}/").into(), limit: 1 << 20 });
    }
    let mut store = store_after(changes);
    let reply = apply(&mut store, &Principal::Trusted, &set_map_command("a", &map_of(&["a", "b"])));
    assert!(matches!(reply, Reply::MapSet { .. }), "{reply:?}");
    names().for_each(|(_, name)| work(&mut store, &as_user(&name), &format!("{name}/key")));
    assert_eq!(store.view().leases.holders.len() as u64, count);
    store
}

fn costs_with_users(count: u64) -> Vec<(String, u64)> {
    let (mut store, name, admin) = (store_with_users(count), "user0007", "user0009");
    let asker = Principal::user(admin, Proof::Token { id: TokenId(9), ends_at: None }, false);
    let range = KeyRange::with_prefix(b"more/");
    let changes = [
        Change::AddUser("new".into()),
        Change::AddRole("new".into()),
        grant(name, "more/"),
        Change::Revoke { role: name.into(), range, modes: Modes::WRITE },
        give("new", name),
        give("new", ROOT),
        Change::RevokeRole { user: name.into(), role: ROOT.into() },
        Change::SetPassword { user: name.into(), hash: Some("hash".into()) },
        token(name, 1 << 20, Some(200), 101),
        Change::RevokeToken(TokenId(8)),
        Change::SetQuota { prefix: "new/".into(), limit: 1 },
        Change::SetQuota { prefix: "user0007/".into(), limit: 1 },
        Change::RemoveQuota("user0008/".into()),
        Change::DeleteRole(name.into()),
        give("new", "user0008"),
        token("new", 1 << 21, Some(150), 0),
        // This one has no saved answer. The search for those passes the answers of others.
        Change::DeleteUser("new".into()),
        Change::Disable,
        Change::Enable([2; 32]),
    ];
    let cost_of = |change: Change| {
        let (what, before) = (change.to_string(), VISITS.get());
        let reply = apply(&mut store, &asker, &RightsCommand::Change(vec![change]).encode());
        assert!(matches!(reply, Reply::Rights { .. }), "{what}: {reply:?}");
        (what, VISITS.get() - before)
    };
    changes.map(cost_of).into()
}

#[test]
fn no_change_costs_more_with_more_users_than_deeper_trees_do() {
    // One pass over the users, the roles, the tokens or the quotas would visit 140 more nodes.
    for ((what, few), (_, many)) in costs_with_users(70).into_iter().zip(costs_with_users(1100)) {
        assert!(many < few + 100, "{what}: {few} visits with few users, and {many} with many");
    }
}
