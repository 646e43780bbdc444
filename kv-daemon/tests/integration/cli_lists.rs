//! What `kv` lists is whole, and of one moment of each cluster.

use std::io::Read;
use std::process::Stdio;

use carp::{Member, ShardMap, SlotBits};
use serde_json::{Value, json};

use crate::support::fake_server::{FakeServer, Reaction, answer, error_answer};
use crate::support::kv::{kv, kv_command, kv_ok, kv_output};
use crate::support::one_node::OneNode;
use crate::support::sharded_clusters::to_cluster_name;

#[test]
fn a_long_list_is_whole_and_has_no_half_of_a_transaction() {
    let node = OneNode::start("");
    let (port, value) = (node.port(), "x".repeat(300));
    let lines = String::from_iter((0..2500).map(|number| format!("k{number:04}\t{value}\n")));
    kv_ok(port, "import - --from lines", &lines);
    let mut command = kv_command(&["-p", &port.to_string(), "list"]);
    let mut list = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The first page does not fit into the pipe, so the second one is read after the transaction.
    list.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let deletes = r#"{"success":[{"delete":{"key":"k0000"}},{"delete":{"key":"k2499"}}]}"#;
    kv_ok(port, "txn -", deletes);
    let output = kv_output(list.wait_with_output().unwrap());
    assert_eq!((output.code, &*output.stderr), (Some(0), ""));
    assert!(output.text() == &lines[1..], "{} lines", output.text().lines().count());
}

#[test]
fn the_history_and_the_folders_are_whole() {
    let node = OneNode::start("");
    for number in 0..60 {
        node.put(&format!("/kv/{number}/k"), b"1");
    }
    for (line, count) in [("history", 60), ("du", 60), ("history --limit 3", 3)] {
        assert_eq!(kv_ok(node.port(), line, "").text().lines().count(), count, "{line}");
    }
}

/// A store of the clusters `a` and `b`, at the revisions 5 and 6, whose list has two pages. Each value says
/// whether it was read at that position. With `is_lost`, the second page cannot be read there.
fn two_clusters(is_lost: bool, moved_at: Option<u64>) -> FakeServer {
    let members = ["a", "b"].map(|name| Member::new(to_cluster_name(name), Vec::new()));
    let map = ShardMap::with_members("kv", SlotBits::DEFAULT, 0, members.into()).unwrap().to_json();
    FakeServer::start(move |request, _| {
        let target = request.target.replace("%3D", "=").replace("%2C", ",");
        let revision = if target.contains("cluster=a") { 5 } else { 6 };
        let (is_pinned, is_second) = (target.contains("=a=5,b=6"), target.contains("cursor="));
        match request.path() {
            "/carp" => answer(200, map.clone()),
            "/leases" => answer(200, json!({ "leases": [revision] }).to_string()),
            "/history" => {
                let page = json!({ "items": [], "oldest_revision": 0, "is_limited": false,
                    "moved_at": moved_at });
                Reaction::Answer(200, vec![format!("kv-revision: {revision}")], page.to_string())
            }
            "/kv" if is_pinned && is_second && is_lost => error_answer(410, "compacted", None),
            _ => {
                let (key, next) = if is_second { ("y", None) } else { ("x", Some("eA")) };
                let item = json!({ "key": key, "value": if is_pinned { "then" } else { "now" },
                    "revision": 1, "create_revision": 1, "version": 1 });
                let page = json!({ "items": [item], "next": next, "count": 1, "revision": 5 });
                answer(200, page.to_string())
            }
        }
    })
}

#[test]
fn several_clusters_are_listed_at_one_position_unless_keys_move() {
    for (is_lost, moved_at, code, text, message) in [
        (false, None, 0, "x\tthen\ny\tthen\n", ""),
        (true, Some(7), 0, "x\tthen\ny\tnow\n", "keys are moving"),
        (true, Some(2), 1, "x\tthen\n", "the list is incomplete"),
    ] {
        let output = kv(&["-s", &two_clusters(is_lost, moved_at).url(), "-q", "list"]);
        assert_eq!((output.code, output.text()), (Some(code), text), "{output:?}");
        assert!(output.stderr.contains(message), "{output:?}");
        assert_eq!(output.stderr.is_empty(), message.is_empty(), "{output:?}");
    }
}

/// Regression: each page was read at another moment, so an export had half of a transaction.
#[test]
fn several_clusters_are_exported_at_one_position_unless_keys_move() {
    for (is_lost, moved_at, values, message) in [
        (false, None, ["then", "then"], "exported 2 keys as of a=5,b=6"),
        (true, Some(7), ["then", "now"], "keys are moving"),
    ] {
        let output = kv(&["-s", &two_clusters(is_lost, moved_at).url(), "export"]);
        let records = output.text().lines().map(|it| it.parse::<Value>().unwrap());
        assert_eq!(Vec::from_iter(records.map(|it| it["value"].clone())), values, "{output:?}");
        assert!(output.code == Some(0) && output.stderr.contains(message), "{output:?}");
    }
    let output = kv(&["-s", &two_clusters(true, Some(2)).url(), "export"]);
    assert!(output.code == Some(1) && output.stderr.contains("incomplete"), "{output:?}");
}

#[test]
fn the_leases_of_all_clusters_are_listed() {
    let output = kv(&["-s", &two_clusters(false, None).url(), "lease", "list"]);
    assert_eq!((output.code, output.text(), &*output.stderr), (Some(0), "5\n6\n", ""));
}
