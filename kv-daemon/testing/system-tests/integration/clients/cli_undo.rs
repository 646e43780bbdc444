//! `kv undo` destroys nothing among several clusters.

use crate::support::dev::DevDir;
use crate::support::fake_server::{FakeServer, Reaction};
use crate::support::kv::{kv_at, kv_ok};
use crate::support::rights::{Caller, SecuredStore};
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::wait_until;

fn run(port: u16, line: &str) -> String {
    kv_ok(port, line, "").text().to_owned()
}

/// The revision that a write prints.
fn write(port: u16, line: &str) -> String {
    let stderr = kv_ok(port, line, "").stderr;
    stderr.split_once("revision ").unwrap().1.lines().next().unwrap().to_owned()
}

fn two_clusters() -> ShardedClusters {
    let mut store = ShardedClusters::start(ShardingLayout {
        member_count: 2,
        spare_count: 0,
        nodes_per_cluster: 1,
        slot_bits: 8,
    });
    store.settle();
    store
}

#[test]
fn a_write_names_its_cluster_and_no_hint_guesses_it() {
    let store = two_clusters();
    let (port, [of_a, of_b]) = (store.port(0), [0, 1].map(|it| store.key_of(it, "k")));
    let position = [&of_a, &of_b].map(|key| write(port, &format!("put {key} 1")));
    for line in ["put KEY 2", "cas KEY 1 2", "incr KEY", "delete KEY", "--protocol grpc delete KEY"]
    {
        let revision = write(port, &line.replace("KEY", &of_b));
        let refusal = kv_at(port, &format!("undo {}", revision.strip_prefix("b=").expect(line)));
        assert!(refusal.code == Some(1) && !refusal.stderr.contains("a="), "{refusal:?}");
        assert!(kv_ok(port, &format!("undo {revision}"), "").stderr.contains(&of_b));
        assert_eq!(run(port, &format!("get {of_b}")), "1");
    }
    assert!(!kv_ok(port, "delete missing", "").stderr.contains("revision"));
    for (key, name) in [(&of_a, "a"), (&of_b, "b")] {
        let deleted = Caller::nobody(port).expect(200, &format!("DELETE /kv/{key}"));
        assert_eq!(deleted.header("kv-written-in"), name);
    }
    Caller::nobody(port).expect(400, "POST /undo?to=2&prefix=k");
    run(port, &format!("put {of_a} 1"));
    let deleted = write(port, &format!("delete {of_a}"));
    assert_eq!(kv_at(port, &format!("undo {deleted},b=9999")).code, Some(1));
    for (partial, code) in [(position[0].clone(), 2), (format!("{},b=9999", position[0]), 1)] {
        assert_eq!(kv_at(port, &format!("undo --to {partial} --prefix k")).code, Some(code));
        assert_eq!(run(port, "list"), "");
    }
    run(port, &format!("undo --to {} --prefix k", position.join(",")));
    assert_eq!(run(port, "list").lines().count(), 2);
}

#[test]
fn what_has_happened_after_a_move_is_not_overwritten() {
    let dev = DevDir::new();
    let port = dev.up(2, 1)[0];
    kv_ok(port, "import -", "{t}/again\told\n{t}/gone\told\n{t}/quiet\told\n");
    let deleted = write(port, "delete {t}/ --prefix");
    let (home, other) = if deleted.starts_with("a=") { ("a", "b") } else { ("b", "a") };
    run(port, &format!("carp move {{t}} {other} --yes"));
    let history = kv_ok(port, "history {t}/quiet", "");
    let [again, ..] =
        ["put {t}/again new", "put {t}/gone new", "delete {t}/gone"].map(|it| write(port, it));
    let left = "changed-since\t{t}/again\nchanged-since\t{t}/gone\n";
    assert_eq!(
        run(port, &format!("undo {deleted} --dry-run")),
        format!("{left}restore\t{{t}}/quiet\n")
    );
    assert!(
        history.text().starts_with(&deleted) && history.stderr.contains("have moved"),
        "{history:?}"
    );
    for line in [format!("undo {deleted},{again}"), "undo --to 2 --prefix {t}/".to_owned()] {
        let refusal = kv_at(port, &line);
        assert!(refusal.code == Some(1) && refusal.stderr.contains("moved"), "{refusal:?}");
    }
    let undone = kv_at(port, &format!("undo {deleted}"));
    assert_eq!((undone.code, undone.text()), (Some(8), left));

    run(port, &format!("carp move {{t}} {home} --yes"));
    let undone = kv_at(port, &format!("undo {deleted} --prefix {{t}}/gone"));
    assert!(
        undone.code == Some(8) && undone.stderr.contains("moved between clusters"),
        "{undone:?}"
    );
    assert_eq!(run(port, "list"), "{t}/again\tnew\n{t}/quiet\told\n");
}

#[test]
fn a_dry_run_asks_the_new_owner_about_times_to_live_and_ignores_the_quota_of_the_old_one() {
    let store = two_clusters();
    let (port, tag) = (store.port(0), store.key_of(0, "t"));
    let (moving, staying) = (format!("q/{{{tag}}}"), store.key_of(0, "q/"));
    let lock = format!("{moving}/lock");
    run(port, &format!("put {moving} {:01000}", 1));
    let revisions = [format!("put {moving} 2"), format!("put {lock} mine --ttl 1h")];
    let revisions = revisions.map(|it| write(port, &it)).join(",");
    run(port, &format!("carp move {tag} b --yes"));
    run(port, &format!("put {staying} {:02000}", 1));
    wait_until("quotas are possible", || kv_at(port, "quota set q/ 2KiB").code == Some(0));
    let left = format!("expires\t{lock}\n");
    let plan = run(port, &format!("undo {revisions} --dry-run"));
    assert_eq!(plan, format!("{left}restore\t{moving}\n"));
    let undone = kv_at(port, &format!("undo {revisions}"));
    assert_eq!((undone.code, undone.text()), (Some(8), left.as_str()));
    assert_eq!(run(port, &format!("get {lock}")), "mine");
}

#[test]
fn a_team_leaves_a_key_alone_whose_lease_has_moved_with_the_keys_of_others() {
    let store = SecuredStore::with_nodes(1);
    let (port, tag) = (store.port(0), store.key_of(0, "t"));
    let root = Caller::nobody(port).enable();
    let [as_root, as_team] =
        [&root, &root.add_team("pay")].map(|it| format!("--token {}", it.token));
    let [leased, plain, foreign] = ["pay/a", "pay/b", "web/c"].map(|it| format!("{it}{{{tag}}}"));
    let lease = run(port, &format!("{as_root} lease grant 1h --key {foreign}"));
    for key in [&leased, &foreign] {
        run(port, &format!("{as_root} put {key} 1 --lease {}", lease.trim()));
    }
    run(port, &format!("{as_team} put {plain} 2"));
    let deleted = [&leased, &plain].map(|it| write(port, &format!("{as_team} delete {it}")));
    run(port, &format!("{as_root} carp move {tag} b --yes"));
    let (undo, left) =
        (format!("{as_team} undo {}", deleted.join(",")), format!("denied\t{leased}\n"));
    assert_eq!(run(port, &format!("{undo} --dry-run")), format!("restore\t{plain}\n{left}"));
    let undone = kv_at(port, &undo);
    assert_eq!((undone.code, undone.text()), (Some(8), left.as_str()));
    assert_eq!(run(port, &format!("{as_team} list pay/")), format!("{plain}\t2\n"));
}

#[test]
fn a_relayed_change_whose_owner_dies_has_an_unknown_outcome() {
    let mut store = two_clusters();
    store.clusters[1].kill(0);
    let outcome_of = |line| Caller::nobody(store.port(0)).send(line, &[]).json()["outcome"].clone();
    assert_eq!(outcome_of("POST /undo?rev=2&cluster=b"), "not_applied");
    let _dying = FakeServer::start_on(store.port(1), |_, _| Reaction::Close);
    assert_eq!(outcome_of("POST /undo?rev=2&cluster=b"), "unknown");
}
