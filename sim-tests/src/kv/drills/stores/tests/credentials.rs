//! Who gets in: with a token, a login or a certificate.

use kv_api::json::rights::Modes;
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_api::key_range::KeyRange;
use kv_api::keys::Expiry;
use kv_api::transaction::{Command, Operation};
use kv_service::request::{Answer, LeaseAction};
use kv_service::rights::{Change, Principal, Proof, ROOT, RightsCommand, Token, TokenId};
use kv_service::store::command::CommandRules;
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::rights::with_rights;
use raft_core::state_machine::{SpacePriority, StateMachine};

use super::client::{key, on_lease, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::restore::copy_of;
use super::{expect_failure, with_certificates};

const USER: &str = "team";
const DAY_SECONDS: u64 = 24 * 3600;
const DIGEST: [u8; 32] = [7; 32];

#[test]
fn rights_need_an_administrator_and_verified_peers() -> Checked {
    at_both_levels(async |cluster| {
        let enable = || vec![Change::Enable([1; 32])];
        expect_failure(change(cluster, enable()).await, "NoRoot")?;
        expect_failure(RightsCommand::request_for(enable(), true), "must authenticate each other")
    })
}

#[test]
fn tokens_and_logins_end_on_the_second() -> Checked {
    [1, 2 * DAY_SECONDS].into_iter().try_for_each(|ends_at| {
        at_both_levels(async move |cluster| {
            let login = add_user(cluster, ends_at).await?;
            for time in [0, ends_at - 1, ends_at, DAY_SECONDS - 1, DAY_SECONDS] {
                let may_write = [time < ends_at, time < DAY_SECONDS, true];
                expect(cluster, &identify(cluster, DIGEST, &login, time), may_write).await?;
            }
            Ok(())
        })
    })
}

#[test]
fn forged_tokens_and_logins_are_refused() -> Checked {
    at_both_levels(async |cluster| {
        let extended = add_user(cluster, 1).await?.replacen(&DAY_SECONDS.to_string(), "99999", 1);
        for byte in 0..DIGEST.len() {
            let mut guessed = DIGEST;
            guessed[byte] ^= 1;
            expect(cluster, &identify(cluster, guessed, &extended, 0), [false, false, true])
                .await?;
        }
        Ok(())
    })
}

#[test]
fn a_revoked_token_is_refused() -> Checked {
    revoke(|| Change::RevokeToken(TokenId::of(&DIGEST)), [false, true, true])
}

#[test]
fn a_login_ends_with_its_password() -> Checked {
    revoke(|| password(Some("second")), [true, false, true])?;
    revoke(|| password(None), [true, false, true])
}

#[test]
fn all_credentials_end_with_their_user() -> Checked {
    revoke(|| Change::DeleteUser(USER.into()), [false; 3])
}

#[test]
fn the_last_way_in_of_the_last_administrator_stays() -> Checked {
    at_both_levels(async |cluster| {
        let token = Token { user: ROOT.into(), digest: DIGEST, ends_at: None };
        let addition = Change::AddToken { token, unix_time: 0 };
        change(cluster, vec![Change::EnsureRoot, addition, Change::Enable([1; 32])]).await?;
        let [root, ..] = &identify(cluster, DIGEST, "", 0);
        let request = |it| RightsCommand::Change(vec![it]).into_request();
        let revoke = || cluster.serve_for(root, request(Change::RevokeToken(TokenId::of(&DIGEST))));
        expect_failure(revoke().await, "lock the administrators out")?;
        let password = Change::SetPassword { user: ROOT.into(), hash: Some("hash".into()) };
        cluster.serve_for(root, request(password)).await?;
        revoke().await.map(drop)
    })
}

#[test]
fn a_team_neither_sees_nor_deletes_a_foreign_key_on_its_lease() -> Checked {
    at_both_levels(async |cluster| {
        let [team, ..] = &identify(cluster, DIGEST, &add_user(cluster, 1).await?, 0);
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
            ensure!(
                matches!(&shown, Answer::Lease(it) if it.key_count == 1),
                "a team sees {shown:?}"
            );
            cluster.serve_for(team, on_lease(LeaseAction::Renew { id, with_keys: true })).await?;
            let revoked = cluster.serve_for(team, on_lease(LeaseAction::Revoke { id })).await;
            expect_verdict(revoked, id == 2, "Forbidden")?;
        }
        let attached = cluster.serve_for(team, attach("later", 1)).await;
        expect_verdict(attached, true, "Forbidden")
    })
}

fn at_both_levels(test: impl AsyncFn(&Cluster) -> Checked + 'static) -> Checked {
    with_certificates(async move |world| {
        test(&Cluster::alone(world, LEVEL_FLOOR)).await?;
        test(&Cluster::alone(world, LEVEL_MAX)).await
    })
}

fn revoke(revocation: fn() -> Change, left: [bool; 3]) -> Checked {
    at_both_levels(async move |cluster| {
        let login = add_user(cluster, 1).await?;
        let known_before = identify(cluster, DIGEST, &login, 0);
        expect(cluster, &known_before, [true; 3]).await?;
        let command = RightsCommand::Change(vec![revocation()]).encode();
        let priority = cluster.store.space_priority(&Principal::Trusted.guard(&[&command]));
        ensure!(priority != SpacePriority::Ordinary, "a full disk refuses to {}", revocation());
        change(cluster, vec![revocation()]).await?;
        expect(cluster, &known_before, left).await?;
        expect(cluster, &identify(cluster, DIGEST, &login, 0), left).await
    })
}

/// Turns rights on, and adds a user whose token ends at this time. Returns a login of that user.
async fn add_user(cluster: &Cluster, ends_at: u64) -> Checked<String> {
    let range = KeyRange { start: "key-".into(), ..KeyRange::default() };
    let token = Token { user: USER.into(), digest: DIGEST, ends_at: Some(ends_at) };
    let setup = vec![
        Change::EnsureRoot,
        Change::Enable([1; 32]),
        Change::AddRole(USER.into()),
        Change::Grant { role: USER.into(), range, modes: Modes::BOTH, replaces: false },
        Change::AddUser(USER.into()),
        Change::GrantRole { user: USER.into(), role: USER.into() },
        password(Some("first")),
        Change::AddToken { token, unix_time: 0 },
    ];
    change(cluster, setup).await?;
    let login = with_rights(&cluster.store, |it| it.sign_login(USER, 0));
    Ok(login.ok_or("a user with a password cannot log in")?)
}

fn password(hash: Option<&str>) -> Change {
    Change::SetPassword { user: USER.into(), hash: hash.map(str::to_owned) }
}

/// The clients with the token, with the login, and with a certificate.
fn identify(cluster: &Cluster, digest: [u8; 32], login: &str, time: u64) -> [Principal; 3] {
    let rights = with_rights(&cluster.store, Clone::clone);
    [
        rights.find_token(&digest, time),
        rights.find_login(login, time),
        Some((USER, Proof::Certificate)),
    ]
    .map(|it| it.map_or(Principal::Anonymous, |(name, proof)| Principal::user(name, proof, true)))
}

async fn change(cluster: &Cluster, changes: Vec<Change>) -> Checked {
    cluster
        .serve_for(&Principal::Trusted, RightsCommand::Change(changes).into_request())
        .await
        .map(drop)
}

async fn expect(cluster: &Cluster, clients: &[Principal; 3], may_write: [bool; 3]) -> Checked {
    let reasons = ["UnknownToken", "UnknownToken", "there is no such user"];
    for ((who, may_write), why) in clients.iter().zip(may_write).zip(reasons) {
        let result = cluster.serve_for(who, put(key(0), key(0))).await;
        let why = if *who == Principal::Anonymous { "NoToken" } else { why };
        expect_verdict(result, may_write, why).map_err(|it| format!("{who:?}: {it}"))?;
    }
    Ok(())
}

fn expect_verdict(result: Checked<Answer>, is_allowed: bool, why: &str) -> Checked {
    if is_allowed { result.map(drop) } else { expect_failure(result, why) }
}
