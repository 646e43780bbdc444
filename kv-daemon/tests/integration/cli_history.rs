//! `kv history`, `undo`, `du`, `--at` and `delete --dry-run`.

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::dev::DevDir;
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
    output.stderr.split_once("back: kv ").expect("it says how").1.trim().to_owned()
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
    assert_eq!(run(port, "export app/ --at 4").lines().count(), 5);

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
    run(port, "put app/a 1 --ttl 1h");
    run(port, "undo 12");
    assert!(!run(port, "get app/a --meta").contains("ttl_ms"));
    for (line, why) in
        [("undo 99", "not reached"), ("undo 1", "no key"), ("undo a=5", "one cluster")]
    {
        let refused = kv_at(port, line);
        assert!(refused.code == Some(1) && refused.stderr.contains(why), "{refused:?}");
    }
}

#[test]
fn many_keys_and_large_values_come_back_through_a_follower_until_the_history_is_gone() {
    let mut cluster = Cluster::start(2, &["--history-bytes=8MiB"]);
    let follower = 1 - cluster.wait_leader();
    let port = cluster.ports()[follower];
    let lines = String::from_iter((0..3000).map(|number| format!("app/{number:04}\t{number}\n")));
    kv_ok(port, "import -", &lines);
    let large = Vec::from_iter((0..5_000_000_u32).map(|it| (it % 251) as u8));
    cluster.put(follower, "/kv/app/large", &large);
    cluster.put(follower, "/kv/app/medium", &large[..900_000]);
    let before = run(port, "du");
    let undo = delete(port, "app/");
    let earlier = undo[5..].parse::<u64>().unwrap() - 1;
    assert!(kv_ok(port, &format!("get app/large --at {earlier}"), "").stdout == large);

    assert!(kv_ok(port, &undo, "").stderr.starts_with("restored 3002 keys (`app/0000`, "));
    assert_eq!((run(port, "du"), run(port, "list app/ --end app/a --all")), (before, lines));
    assert!(cluster.get(follower, "/kv/app/large") == large);
    assert!(cluster.get(follower, "/kv/app/medium") == large[..900_000]);

    cluster.put(follower, "/kv/app/large", b"");
    wait_until("the delete has left the history", || {
        kv_at(port, &format!("{undo} --dry-run")).stderr.contains("has left the history")
    });
    assert!(kv_ok(port, "history", "").stderr.contains("the history begins at"));
}

#[test]
fn with_several_clusters_a_position_names_the_moment() {
    let dev = DevDir::new();
    let port = dev.up(2, 1)[0];
    let lines = String::from_iter((0..40).map(|number| format!("app/{number:02}\tvalue\n")));
    kv_ok(port, "import -", &format!("{lines}{{t}}/k\t1\n"));
    assert_eq!(run(port, "du"), "440\t40\tapp/\n6\t1\t{t}/\n");
    let sized = kv_ok(port, "list app/ --keys --format json", "").json();
    assert!(sized["items"].as_array().unwrap().iter().all(|it| it["bytes"] == 5));

    let undo = delete(port, "app/");
    let steps = Vec::from_iter(undo[5..].split(',').map(|it| it.split_once('=').unwrap()));
    assert_eq!(steps.len(), 2, "{undo}");
    let history = run(port, "history app/ --prefix --limit 1");
    assert!(
        steps.iter().all(|(name, it)| history.contains(&format!("{name}={it}\tdeleted"))),
        "{history}"
    );
    let earlier =
        steps.iter().map(|(name, it)| format!("{name}={}", it.parse::<u64>().unwrap() - 1));
    let earlier = Vec::from_iter(earlier);
    assert_eq!(run(port, &format!("list app/ --at {}", earlier.join(","))), lines);
    assert_eq!(run(port, &format!("get app/07 --at {}", earlier.join(","))), "value");
    let part = kv_ok(port, &format!("-q export app/ --at {}", earlier[0]), "");
    assert!(part.stderr.contains("as they are now") && part.text().lines().count() < 40);
    for line in ["undo 3", "list --at 3"] {
        assert!(kv_at(port, line).stderr.contains("each cluster has its own revisions"));
    }

    // Keys come back in the cluster that owns them now.
    let undo_of_tag = delete(port, "{t}/");
    let other = if undo_of_tag.contains("a=") { "b" } else { "a" };
    run(port, &format!("carp move {{t}} {other} --yes"));
    run(port, &undo_of_tag);
    run(port, &undo);
    assert_eq!(run(port, "list"), format!("{lines}{{t}}/k\t1\n"));

    assert!(kv_ok(port, "-q history --before a=3", "").stderr.contains("does not name b"));
    dev.kill_process("b1");
    let part = kv_at(port, "history --timeout 3s");
    assert!(part.code == Some(8) && part.stderr.contains("b is missing"), "{part:?}");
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
    for line in ["du", "delete shared/ --prefix --dry-run"] {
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
