//! `kv undo` destroys nothing: with several revisions, with `--to`, and among several clusters.

use crate::support::dev::DevDir;
use crate::support::fake_server::{FakeServer, Reaction};
use crate::support::kv::{kv_at, kv_ok};
use crate::support::one_node::OneNode;
use crate::support::rights::Caller;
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
    ShardedClusters::start(ShardingLayout {
        member_count: 2,
        spare_count: 0,
        nodes_per_cluster: 1,
        slot_bits: 8,
    })
}

#[test]
fn several_revisions_make_one_plan() {
    let node = OneNode::start("");
    let (port, before) = (node.port(), "app/a\t1\napp/b\t2\napp/c\t3\n");
    kv_ok(port, "import -", before);
    run(port, "delete app/ --prefix");
    kv_ok(port, "import -", "app/a\t1\napp/b\t2\n");
    let plan = run(port, "undo 4,3 --dry-run");
    let undone = kv_ok(port, "undo 4,3", "");
    assert_eq!(run(port, "list"), before);
    assert_eq!(plan, "restore\tapp/a\nrestore\tapp/b\nrestore\tapp/c\n");
    assert_eq!(undone.stderr, "restored 3 keys (`app/a`, `app/b`, `app/c`)\n");
    let again = kv_at(port, "undo 1 3 4");
    assert!(
        again.code == Some(8) && again.stderr.contains("revision 1 has changed no key"),
        "{again:?}"
    );
}

#[test]
fn a_key_or_a_prefix_goes_back_to_a_revision() {
    let node = OneNode::start("");
    let port = node.port();
    kv_ok(port, "import -", "app/a\t1\napp/b\t2\n");
    for line in ["put app/a 2", "put app/a 3", "delete app/b", "put app/c 4", "put other 5"] {
        run(port, line);
    }
    run(port, "undo --to 3 app/a");
    for (line, code) in [("undo --to 99 app/a", 1), ("undo --to 2", 2), ("undo app/a", 2)] {
        assert_eq!(kv_at(port, line).code, Some(code), "{line}");
    }
    Caller::nobody(port).expect(400, "POST /undo?to=2");
    Caller::nobody(port).expect(400, r#"POST /undo?to=2&key=other {"dry_run":true}"#);
    for (keys, note) in [("app/", "use --prefix"), ("--prefix ap", "middle of a name")] {
        assert!(kv_ok(port, &format!("undo --to 2 {keys} --dry-run"), "").stderr.contains(note));
    }
    let permanent = write(port, "put other 5");
    run(port, "put other 5 --ttl 1h");
    assert!(
        kv_ok(port, &format!("undo --to {permanent} other"), "").stderr.contains("restored 1 key")
    );
    assert_eq!(
        run(port, "undo --to 2 --prefix app/ --dry-run"),
        "restore\tapp/a\nrestore\tapp/b\nremove\tapp/c\n"
    );
    assert_eq!(run(port, "list"), "app/a\t2\napp/c\t4\nother\t5\n");
    for _ in 0..2 {
        run(port, "undo --to 2 --prefix app/");
        assert_eq!(run(port, "list"), "app/a\t1\napp/b\t2\nother\t5\n");
    }
}

#[test]
fn the_prefix_may_come_before_its_option() {
    let node = OneNode::start("");
    let port = node.port();
    kv_ok(port, "import -", "app/a\t1\nother\t2\n");
    for line in
        ["--to 1 app/ --prefix", "--prefix --to 1 app/", "2 app/ --prefix", "--prefix app/ 2"]
    {
        assert_eq!(run(port, &format!("undo {line} --dry-run")), "remove\tapp/a\n", "{line}");
    }
    for line in ["2", "2 3", "app/", "--to 1", "--to 1 app/ other"] {
        assert_eq!(kv_at(port, &format!("undo {line} --prefix")).code, Some(2), "{line}");
    }
}

#[test]
fn an_expired_lock_stays_free() {
    let node = OneNode::start("");
    let port = node.port();
    wait_until("the level has risen", || 9 <= node.get("/metrics").metric("kv_cluster_level"));
    run(port, "put app/a 1");
    node.put("/kv/app/lock?cas=0&ttl=1s", b"me");
    run(port, "put app/a 1 --ttl 1h");
    wait_until("the lock has expired", || node.get("/kv/app/lock").status == 404);
    let plan = kv_ok(port, "undo --to 3 --prefix app/ --dry-run", "");
    assert_eq!(plan.text(), "had-ttl\tapp/lock\nrestore\tapp/a\n");
    assert!(plan.stderr.contains("`app/a` would lose its time to live"), "{plan:?}");
    let undone = kv_at(port, "undo --to 3 --prefix app/");
    assert_eq!((undone.code, undone.text()), (Some(8), "had-ttl\tapp/lock\n"));
    assert!(undone.stderr.contains("had a time to live") && !undone.stderr.contains("permanent"));
    for text in ["`app/a` loses its time to live", "get KEY --at REV"] {
        assert!(undone.stderr.contains(text), "{undone:?}");
    }
    run(port, &format!("put new/l 1 --lease {}", run(port, "lease grant 1h").trim()));
    run(port, "put new/p 1");
    run(port, "put new/t 1 --ttl 1h");
    for flag in [" --dry-run", ""] {
        let warnings = kv_ok(port, &format!("-q undo --to 3 --prefix new/{flag}"), "").stderr;
        let named = ["`new/l` has a lease", "new/p", "`new/t` has a lease or a time"]
            .map(|it| warnings.contains(it));
        assert_eq!(named, [true, false, true], "{warnings}");
    }
    assert_eq!(run(port, "list"), "app/a\t1\n");
}

#[test]
fn a_dry_run_promises_no_key_beyond_a_quota() {
    let node = OneNode::start("");
    let port = node.port();
    wait_until("the level has risen", || 9 <= node.get("/metrics").metric("kv_cluster_level"));
    for key in ["a", "b"] {
        node.put(&format!("/kv/app/{key}"), &vec![0; 600_000]);
    }
    let revision = write(port, "delete app/ --prefix");
    let undo = format!("POST /undo?rev={revision}");
    run(port, "quota set app/ 100KiB");
    for line in [&format!("{undo}&dry_run"), &undo] {
        Caller::nobody(port).expect(507, line);
    }
    run(port, "quota set app/ 1MiB");
    let plan = kv_at(port, &format!("undo {revision} --dry-run"));
    assert_eq!((plan.code, plan.text()), (Some(1), "restore\tapp/a\n"));
    assert!(plan.stderr.contains("of its quota"), "{plan:?}");
    Caller::nobody(port).expect(507, &undo);
    assert_eq!(run(port, "list --keys"), "app/a\n");

    // A value gets the room of the one that it replaces.
    let replaced = node.put("/kv/app/a", &vec![1; 600_000]).json();
    assert_eq!(run(port, &format!("undo {} --dry-run", replaced["revision"])), "restore\tapp/a\n");
}

#[test]
fn a_dry_run_promises_nothing_that_needs_the_rights_of_another() {
    let node = OneNode::start("");
    let (port, root) = (node.port(), Caller::nobody(node.port()).enable());
    let [as_root, as_team] =
        [&root, &root.add_team("pay")].map(|it| format!("--token {}", it.token));
    let lease = run(port, &format!("{as_root} lease grant 1h"));
    for key in ["pay/a", "secret/b"] {
        run(port, &format!("{as_root} put {key} 1 --lease {}", lease.trim()));
    }
    let undo = format!("{as_team} undo {}", write(port, &format!("{as_team} delete pay/a")));
    for line in [format!("{undo} --dry-run"), undo] {
        assert_eq!(kv_at(port, &line).code, Some(7), "{line}");
    }
    let map = run(port, &format!("carp new --member a=http://127.0.0.1:{port}"));
    for (who, is_refused) in [(as_root, false), (as_team, true)] {
        let plan = kv_ok(port, &format!("{who} carp apply - --dry-run"), &map);
        assert_eq!(plan.stderr.contains("would be refused"), is_refused, "{plan:?}");
    }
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
    run(port, &format!("put {moving} {:01000}", 1));
    let revision = write(port, &format!("put {moving} 2 --ttl 1h"));
    run(port, &format!("carp move {tag} b --yes"));
    run(port, &format!("put {staying} {:02000}", 1));
    wait_until("quotas are possible", || kv_at(port, "quota set q/ 2KiB").code == Some(0));
    for (flag, verb) in [(" --dry-run", "would lose"), ("", "loses")] {
        let stderr = kv_ok(port, &format!("undo {revision}{flag}"), "").stderr;
        assert!(stderr.contains(&format!("`{moving}` {verb} its time to live")), "{stderr}");
    }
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
