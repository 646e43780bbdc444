//! Who gets in: with a token, a login or a certificate, and at a new node without the tokens of its cluster.

use std::rc::Rc;

use kv_service::internal::TokenGate;
use kv_service::internal::rights::{
    Change, Modes, Principal, Proof, RIGHTS_LEVEL, RightsCommand, Token, TokenId, with_rights,
};
use kv_service::key_range::KeyRange;
use kv_service::request::{Answer, Expiry, LeaseAction};
use kv_service::store::command::{Command, Operation};
use kv_service::store::level::LEVEL_MAX;
use raft_core::state_machine::{SpacePriority, StateMachine};

use super::World;
use super::client::{key, on_lease, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::restore::copy_of;

const USER: &str = "team";
const DAY_SECONDS: u64 = 24 * 3600;

pub(super) async fn run(world: &Rc<World>) -> Checked {
    let cluster = Cluster::alone(world, if world.below(2) == 0 { RIGHTS_LEVEL } else { LEVEL_MAX });
    let (user, enable) = (|| USER.to_owned(), Change::Enable([1; 32]));
    ensure!(
        change(&cluster, vec![enable.clone()]).await.is_err(),
        "rights are on without an administrator"
    );
    ensure!(
        RightsCommand::request_for(vec![enable.clone()], true).is_err(),
        "rights are on among unverified peers"
    );
    let (digest, ends_at) = ([7; 32], world.below(2 * DAY_SECONDS) + 1);
    let range = KeyRange { start: "key-".into(), ..KeyRange::default() };
    let password =
        |hash: Option<&str>| Change::SetPassword { user: user(), hash: hash.map(str::to_owned) };
    let setup = vec![
        Change::EnsureRoot,
        enable,
        Change::AddRole(user()),
        Change::Grant { role: user(), range, modes: Modes::BOTH, replaces: false },
        Change::AddUser(user()),
        Change::GrantRole { user: user(), role: user() },
        password(Some("first")),
        Change::AddToken {
            token: Token { user: user(), digest, ends_at: Some(ends_at) },
            unix_time: 0,
        },
    ];
    change(&cluster, setup).await?;

    let rights = || with_rights(&cluster.store, Clone::clone);
    let login = rights().sign_login(USER, 0).ok_or("a user with a password cannot log in")?;
    let identify = |digest, login: &str, time| {
        let rights = rights();
        [
            rights.find_token(&digest, time),
            rights.find_login(login, time),
            Some((USER, Proof::Certificate)),
        ]
        .map(|it| {
            it.map_or(Principal::Anonymous, |(name, proof)| Principal::user(name, proof, true))
        })
    };
    for time in [0, ends_at - 1, ends_at, DAY_SECONDS - 1, DAY_SECONDS] {
        expect(
            &cluster,
            &identify(digest, &login, time),
            [time < ends_at, time < DAY_SECONDS, true],
        )
        .await?;
    }
    let (mut guessed, extended) = (digest, login.replacen(&DAY_SECONDS.to_string(), "99999", 1));
    guessed[world.below(32) as usize] ^= 1;
    expect(&cluster, &identify(guessed, &extended, 0), [false, false, true]).await?;
    let known_before = identify(digest, &login, 0);
    share_lease(&cluster, &known_before[0]).await?;

    let (revocation, left) = match world.below(4) {
        0 => (Change::RevokeToken(TokenId::of(&digest)), [false, true, true]),
        1 => (password(Some("second")), [true, false, true]),
        2 => (password(None), [true, false, true]),
        _ => (Change::DeleteUser(user()), [false; 3]),
    };
    let command =
        Principal::Trusted.guard(&[&RightsCommand::Change(vec![revocation.clone()]).encode()]);
    ensure!(
        cluster.store.space_priority(&command) != SpacePriority::Ordinary,
        "a full disk refuses to {revocation}"
    );
    change(&cluster, vec![revocation]).await?;
    expect(&cluster, &known_before, left).await?;
    expect(&cluster, &identify(digest, &login, 0), left).await?;
    ask_voters(world)
}

async fn change(cluster: &Cluster, changes: Vec<Change>) -> Checked {
    cluster
        .serve_for(&Principal::Trusted, RightsCommand::Change(changes).into_request())
        .await
        .map(drop)
}

async fn expect(cluster: &Cluster, clients: &[Principal; 3], may_write: [bool; 3]) -> Checked {
    for (who, may_write) in clients.iter().zip(may_write) {
        let result = cluster.serve_for(who, put(key(0), key(0))).await;
        ensure!(result.is_ok() == may_write, "of {clients:?}, {who:?} gets {result:?}");
    }
    Ok(())
}

/// Somebody else attaches a key to the team's lease. The team keeps the lease, and neither sees nor deletes that key.
async fn share_lease(cluster: &Cluster, team: &Principal) -> Checked {
    let attach = |key: &'static str, id| {
        let put = Operation::Put { key: key.into(), value: key.into() };
        let then =
            vec![put, Operation::Expire { key: key.into(), expiry: Expiry::WithLease { id } }];
        Command { then, ..Command::default() }.into_request()
    };
    for (id, key) in [(1, "shared"), (2, "own")] {
        cluster.serve_for(team, on_lease(LeaseAction::Grant { id, ttl_ms: 3_600_000 })).await?;
        cluster.serve_for(team, attach(key, id)).await?;
    }
    cluster.serve_for(&Principal::Trusted, attach("foreign", 1)).await?;
    ensure!(
        copy_of(&cluster.store).view() == cluster.store.view(),
        "a snapshot lacks some of the rights or leases"
    );
    for id in [1, 2] {
        let shown = cluster.serve_for(team, on_lease(LeaseAction::Show { id })).await?;
        ensure!(matches!(&shown, Answer::Lease(it) if it.key_count == 1), "a team sees {shown:?}");
        cluster.serve_for(team, on_lease(LeaseAction::Renew { id })).await?;
        let revoked = cluster.serve_for(team, on_lease(LeaseAction::Revoke { id })).await;
        ensure!(revoked.is_ok() == (id == 2), "revoking the lease {id} gets {revoked:?}");
    }
    let attached = cluster.serve_for(team, attach("later", 1)).await;
    ensure!(
        attached.is_ok() == (RIGHTS_LEVEL < cluster.store.cluster_level()),
        "attaching gets {attached:?}"
    );
    Ok(())
}

/// New voters without tokens hear only some of the others in each round. They open if nobody has tokens, and never if a majority has.
fn ask_voters(world: &World) -> Checked {
    let new_count = if world.below(2) == 0 { 2 } else { 5 };
    let mut voters = [(true, TokenGate::Open); 5];
    voters[..new_count].fill((false, TokenGate::Asking));
    for round in (0..5).rev() {
        for me in 0..new_count {
            let hears = |it| it == me || round == 0 || world.below(4) == 0;
            let answers = Vec::from_iter((0..5).map(|it| hears(it).then_some(voters[it])));
            voters[me].1 = voters[me].1.after(&answers);
        }
    }
    let due = if new_count == 5 { TokenGate::Open } else { TokenGate::Closed };
    ensure!(
        voters[..new_count].iter().all(|it| it.1 == due),
        "the gates of the voters are {voters:?}"
    );
    Ok(())
}
