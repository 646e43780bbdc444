//! `kv history`, `undo`, `du`, `--at` and `delete --dry-run`.

use std::time::UNIX_EPOCH;

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::kv::{kv_at, kv_ok, kv_with_stdin};
use crate::support::one_node::OneNode;
use crate::support::rights::Caller;
use crate::support::wait_until;

fn run(port: u16, line: &str) -> String {
    kv_ok(port, line, "").text().to_owned()
}

/// Deletes a prefix, and returns the command that it has printed to take that back.
fn delete(port: u16, prefix: &str) -> String {
    let output = kv_ok(port, &format!("delete {prefix} --prefix"), "");
    output
        .stderr
        .split_once(&format!("back: kv -p {port} "))
        .expect("it says how")
        .1
        .trim()
        .to_owned()
}

#[test]
fn a_deleted_prefix_is_found_read_and_brought_back_without_what_has_changed_since() {
    let node = OneNode::start("");
    let port = node.port();
    let [live, ended] = [(); 2].map(|()| run(port, "lease grant 1h").trim().to_owned());
    kv_ok(port, "import -", "app/a\t1\napp/b\t2\napp/c\t3\napp2/x\t4\n");
    run(port, &format!("put app/live 5 --lease {live}"));
    run(port, &format!("put app/ended 6 --lease {ended}"));

    let preview = kv_ok(port, "delete app --prefix --dry-run", "");
    assert_eq!(preview.text(), "app/a\napp/b\napp/c\napp/ended\napp/live\napp2/x\n");
    assert!(
        preview.stderr.contains("also takes `app2/x`") && preview.stderr.contains("would delete 6")
    );
    assert_eq!(delete(port, "app/"), "undo 5");
    for line in ["put app/b new", "put app/c new", "delete app/c", &format!("lease revoke {ended}")]
    {
        run(port, line);
    }

    assert_eq!(
        run(port, "history app/c"),
        "8\tdeleted\tapp/c\t\n7\tcreated\tapp/c\tnew\n5\tdeleted\tapp/c\t\n2\tcreated\tapp/c\t3\n"
    );
    assert_eq!(
        run(port, "history app/ --prefix --before 6 --limit 1"),
        "5\tdeleted 5 keys\tapp/...\t\n"
    );
    assert_eq!(run(port, "get app/b --at 4"), "2");
    assert_eq!(kv_at(port, "get app/b --at 5").code, Some(4));
    assert_eq!(run(port, "list app/ --at 2"), "app/a\t1\napp/b\t2\napp/c\t3\n");
    assert_eq!(run(port, "export app/ --at 4").lines().count(), 4);

    let left = "changed-since\tapp/b\nchanged-since\tapp/c\nlease-ended\tapp/ended\n";
    assert_eq!(run(port, "undo 5 --dry-run"), format!("{left}restore\tapp/a\nrestore\tapp/live\n"));
    assert_eq!(run(port, "list app/"), "app/b\tnew\n");
    for _ in 0..2 {
        let undone = kv_at(port, "-q undo 5");
        assert_eq!((undone.code, undone.text()), (Some(8), left));
        assert_eq!(run(port, "list app/"), "app/a\t1\napp/b\tnew\napp/live\t5\n");
    }
    assert_eq!(run(port, &format!("lease show {live}")).matches("app/live").count(), 1);

    // A put is taken back too.
    run(port, "undo 6");
    assert_eq!(kv_at(port, "get app/b").code, Some(4));
    for (line, why) in
        [("undo 99", "not reached"), ("undo 1", "no key"), ("undo a=5", "one cluster")]
    {
        let refused = kv_at(port, line);
        assert!(refused.code == Some(1) && refused.stderr.contains(why), "{refused:?}");
    }
}

#[test]
fn a_change_has_a_time_until_its_node_restarts() {
    let mut node = OneNode::start("");
    let now = || UNIX_EPOCH.elapsed().unwrap().as_secs();
    let time_of = |node: &OneNode, key: &str| {
        kv_ok(node.port(), &format!("history {key} --format json"), "").json()["items"][0]["made_at"].as_u64()
    };
    let write_with_time = |node: &OneNode, key: &str| {
        wait_until("the node knows that it is up to date", || {
            run(node.port(), &format!("put {key} v"));
            time_of(node, key).is_some()
        });
    };
    let shows_time = |node: &OneNode| run(node.port(), "history old --format table").contains(':');
    let start = now();
    write_with_time(&node, "old");
    assert!((start..=now()).contains(&time_of(&node, "old").unwrap()) && shows_time(&node));
    node.restart();
    write_with_time(&node, "new");
    assert_eq!((time_of(&node, "old"), shows_time(&node)), (None, false));
}

#[test]
fn a_delete_offers_only_an_undo_that_can_work() {
    let cluster = Cluster::start(1, &["--history-bytes=64KiB"]);
    let port = cluster.ports()[0];
    for key in ["expiring/a?ttl=1h", "json/a?ttl=1h", "mixed/a?ttl=1h", "mixed/b"] {
        cluster.put(0, &format!("/kv/{key}"), b"1");
    }
    cluster.put(0, "/kv/large/a", &vec![0; 70_000]);
    for (prefix, remark, has_offer) in [
        ("mixed/", "an undo leaves out 1 key", true),
        ("expiring/", "an undo leaves out 1 key", false),
        ("large/", "is larger than the history", false),
    ] {
        let note = kv_ok(port, &format!("delete {prefix} --prefix"), "").stderr;
        assert!(note.contains(remark), "{note}");
        assert_eq!(note.contains("takes it back"), has_offer, "{note}");
    }
    let deleted = kv_ok(port, "delete json/ --prefix --format json", "").json();
    assert_eq!((&deleted["deleted"], deleted.get("undo")), (&json!(1), None));
}

#[test]
fn a_team_sees_and_takes_back_only_its_own_keys() {
    let node = OneNode::start("");
    let (port, root) = (node.port(), Caller::nobody(node.port()).enable());
    let team = root.add_team("pay");
    root.change_role("pay", "grant", "shared/", "read");
    let [as_root, as_team] = [&root, &team].map(|it| format!("--token {}", it.token));
    kv_ok(port, &format!("{as_root} import -"), "pay/a\t1\nsecret/b\t2\nshared/c\t3\n");
    let revision = root.expect(200, "DELETE /kv?all").json()["revision"].clone();

    let history = run(port, &format!("{as_team} history --limit 1"));
    assert_eq!(history, format!("{revision}\tdeleted 2 keys\t...\t\n"));
    let undone = kv_at(port, &format!("{as_team} undo {revision}"));
    assert_eq!((undone.code, undone.text()), (Some(8), "denied\tshared/c\n"));
    assert!(undone.stderr.contains("left other keys alone: not yours to read"), "{undone:?}");
    assert_eq!(run(port, &format!("{as_root} list")), "pay/a\t1\n");
    for line in ["du secret/", "delete shared/ --prefix --dry-run"] {
        assert_eq!(kv_at(port, &format!("{as_team} {line}")).code, Some(7));
    }
    let import = ["-p", &port.to_string(), "--token", &team.token, "import", "-", "--dry-run"];
    assert_eq!(kv_with_stdin(&import, b"shared/c\t4\n").code, Some(7));
    assert!(kv_ok(port, &format!("-q {as_team} history"), "").stderr.contains("that you may read"));
    assert_eq!(run(port, &format!("{as_team} du pay/")), "6\t1\tpay/a\n");
}

#[test]
fn a_full_store_names_the_command_that_shows_what_fills_it() {
    let node = OneNode::start("--quota 1MiB");
    for (key, size) in [("a/1", 10), ("logs/1/x", 600_000), ("logs/2/x", 300_000), ("note", 100)] {
        node.put(&format!("/kv/{key}"), &vec![0; size]);
    }
    assert!(
        node.put("/kv/more", &[0; 300_000]).json()["detail"].as_str().unwrap().contains("kv du")
    );
    let shown = kv_ok(node.port(), "du", "");
    assert_eq!(shown.text(), "900016\t2\tlogs/\n104\t1\tnote\n13\t1\ta/\n");
    assert!(shown.stderr.contains("of --quota 1.0 MiB (85 %); its history takes"), "{shown:?}");
    let largest = kv_ok(node.port(), "du logs/ --limit 1 --format json", "").json();
    assert_eq!(largest["items"], json!([{ "key": "logs/1/", "keys": 1, "bytes": 600_008 }]));
    assert_eq!((&largest["more"], &largest["bytes"]), (&json!(true), &json!(900_016)));
}

/// The revision that a write prints.
fn write(port: u16, line: &str) -> String {
    let stderr = kv_ok(port, line, "").stderr;
    stderr.split_once("revision ").unwrap().1.lines().next().unwrap().to_owned()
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
fn an_undo_leaves_a_held_lock_alone_and_names_it() {
    let node = Cluster::one_at_level(11);
    let port = node.ports()[0];
    let (good, lease) = (write(port, "put app/a 1"), run(port, "lease grant 1h"));
    let locked = write(port, &format!("put app/lock mine --lease {}", lease.trim()));
    for line in ["put app/a 2", "put app/session s --ttl 1h"] {
        run(port, line);
    }
    let (undo, left) = (format!("undo --to {good}"), "expires\tapp/lock\nexpires\tapp/session\n");
    assert_eq!(
        run(port, &format!("{undo} app/ --prefix --dry-run")),
        format!("{left}restore\tapp/a\n")
    );
    let undone = kv_at(port, &format!("{undo} app/ --prefix"));
    assert_eq!((undone.code, undone.text()), (Some(8), left));
    assert_eq!(kv_at(port, &format!("{undo} app/lock")).text(), "expires\tapp/lock\n");
    assert_eq!(
        Caller::nobody(port).expect(200, &format!("POST /undo?rev={locked}")).json()["items"],
        json!([{ "key": "app/lock", "action": "changed-since", "expires": true }])
    );
    assert_eq!(run(port, "list"), "app/a\t1\napp/lock\tmine\napp/session\ts\n");
}

#[test]
fn below_level_11_an_undo_takes_a_time_to_live_away_and_says_so() {
    let node = Cluster::one_at_level(10);
    let port = node.ports()[0];
    let permanent = write(port, "put a 1");
    for goes_back in [false, true] {
        let expiring = write(port, "put a 1 --ttl 1h");
        let scope = if goes_back { format!("--to {permanent} a") } else { expiring };
        assert!(
            kv_ok(port, &format!("undo {scope}"), "").stderr.contains("loses its time to live")
        );
        assert!(!run(port, "get a --meta").contains("ttl_ms"));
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
    let own_lease = run(port, &format!("{as_team} lease grant 1h"));
    run(port, &format!("{as_team} put pay/b 2 --lease {}", own_lease.trim()));
    run(port, &format!("{as_team} put pay/c 3"));
    let deleted = write(port, &format!("{as_team} delete pay/ --prefix"));
    let undo = format!("{as_team} undo {deleted}");
    let plan = run(port, &format!("{undo} --dry-run"));
    assert_eq!(plan, "denied\tpay/a\nrestore\tpay/c\nrestore\tpay/b\n");
    let undone = kv_at(port, &undo);
    assert_eq!((undone.code, undone.text()), (Some(8), "denied\tpay/a\n"));
    assert!(undone.stderr.contains("only keys of others"), "{undone:?}");
    assert_eq!(run(port, &format!("{as_team} list pay/")), "pay/b\t2\npay/c\t3\n");
    let map = run(port, &format!("carp new --member a=http://127.0.0.1:{port}"));
    for (who, is_refused) in [(as_root, false), (as_team, true)] {
        let plan = kv_ok(port, &format!("{who} carp apply - --dry-run"), &map);
        assert_eq!(plan.stderr.contains("would be refused"), is_refused, "{plan:?}");
    }
}
