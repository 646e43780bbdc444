//! A command that deletes or overwrites by a prefix asks if that ends in the middle of a name.

use crate::support::fake_server::{FakeServer, error_answer};
use crate::support::kv::{kv, kv_at, kv_ok, kv_with_stdin};
use crate::support::one_node::OneNode;

#[test]
fn a_prefix_that_takes_a_longer_name_needs_yes() {
    let transaction = r#"{"success":[{"delete":{"prefix":"pay"}}]}"#;
    let node = OneNode::start("");
    let port = node.port();
    let keys = || kv_ok(port, "list --keys", "").text().to_owned();
    for (line, stdin) in [
        ("delete pay --prefix", ""),
        ("-q delete pay --prefix", ""),
        ("undo --to 1 --prefix pay", ""),
        ("undo REV --prefix pay", ""),
        ("txn -", transaction),
    ] {
        let puts = r#"{"success":[{"put":{"key":"pay/a","value":"1"}},
            {"put":{"key":"payroll/a","value":"1"}}]}"#;
        let revision = kv_ok(port, "txn -", puts).json()["revision"].to_string();
        let line = line.replace("REV", &revision);
        let whole_line = format!("-p {port} {line}");
        let refused = kv_with_stdin(&Vec::from_iter(whole_line.split(' ')), stdin.as_bytes());
        assert_eq!(refused.code, Some(2), "{line}: {refused:?}");
        assert!(refused.stderr.contains("`payroll/a`") && refused.stderr.contains("--yes"));
        assert_eq!(keys(), "pay/a\npayroll/a\n", "{line}");
        kv_ok(port, &format!("{line} --yes"), stdin);
        assert_eq!(keys(), "", "{line}");
    }
}

#[test]
fn a_prefix_that_takes_only_its_own_name_needs_no_answer() {
    let node = OneNode::start("");
    for key in ["pay/a", "payroll", "payroll/a"] {
        node.put(&format!("/kv/{key}"), b"1");
    }
    for (prefix, count) in [("pay/", 1), ("payroll", 2)] {
        let deleted = kv_ok(node.port(), &format!("delete {prefix} --prefix --format json"), "");
        assert_eq!(deleted.json()["deleted"], count);
    }
}

/// Regression: only a letter or a digit counted as the end of a name.
#[test]
fn a_prefix_that_ends_in_a_sign_needs_yes_if_it_names_a_folder() {
    let node = OneNode::start("");
    for key in ["c++/a", "c++17/a", "tmp-1", "tmp-2"] {
        kv_ok(node.port(), &format!("put {key} 1"), "");
    }
    let refused = kv_at(node.port(), "delete c++ --prefix");
    assert!(refused.code == Some(2) && refused.stderr.contains("`c++17/a`"), "{refused:?}");
    kv_ok(node.port(), "delete tmp- --prefix", "");
    assert_eq!(kv_ok(node.port(), "list --keys", "").text(), "c++/a\nc++17/a\n");
}

#[test]
fn nothing_is_deleted_if_the_names_cannot_be_read() {
    let server = FakeServer::start(|request, _| match request.path() {
        "/kv" => error_answer(403, "forbidden", None),
        _ => error_answer(404, "no-map", None),
    });
    let output = kv(&["-s", &server.url(), "delete", "pay", "--prefix"]);
    assert!(output.code == Some(7) && output.stderr.contains("cannot tell"), "{output:?}");
    assert!(server.requests().iter().all(|it| it.method == "GET"), "{:?}", server.requests());
}
