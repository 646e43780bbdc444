//! Tests that the program `kv` prints exact bytes on stdout and messages on stderr, and that its
//! exit codes are stable. `kv` talks to real nodes and to fake servers with scripted answers.
//!
//! The `kv carp` commands manage the shard map, which assigns each slot (a group of keys) to a
//! cluster. `kv-daemon/cli/src/exit.rs` defines the exit codes.

use kv_api::json::status::Health;
use serde_json::json;

use crate::support::fake_server::{
    FakeServer, Reaction, answer, closed_address, error_answer, lasting_refusal,
};
use crate::support::kv::{KvOutput, kv, kv_command, kv_ok, kv_with_stdin, new_token};
use crate::support::one_node::OneNode;

/// A single node, with a method that runs `kv` against it.
struct CliNode {
    server: OneNode,
    port: String,
}

impl CliNode {
    fn start() -> CliNode {
        let server = OneNode::start("");
        let port = server.port().to_string();
        CliNode { server, port }
    }

    fn kv(&self, args: &[&str]) -> KvOutput {
        kv(&[&["-p", &self.port], args].concat())
    }
}

#[test]
fn a_value_is_returned_unchanged() {
    let node = CliNode::start();
    let value: Vec<u8> = (0..=255).chain(*b"\n").collect();
    let put = kv_with_stdin(&["-p", &node.port, "put", "bytes", "-"], &value);
    assert_eq!((put.code, put.text()), (Some(0), ""), "{put:?}");
    assert_eq!(put.stderr, "created, revision 2\n");
    assert_eq!(node.kv(&["get", "bytes"]).stdout, value);
    assert_eq!(node.kv(&["get", "bytes", "--raw", "--format", "json"]).stdout, value);

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("value");
    std::fs::write(&file, &value).unwrap();
    let put = node.kv(&["-q", "put", "a b/ü?#%", "--file", file.to_str().unwrap()]);
    assert_eq!((put.code, put.stderr.as_str()), (Some(0), ""), "-q must print nothing");
    assert_eq!(node.kv(&["get", "a b/ü?#%"]).stdout, value);
    assert_eq!(
        node.server.get("/kv/a%20b/%C3%BC%3F%23%25").body,
        value,
        "curl must find the same key"
    );

    let empty = kv_with_stdin(&["-p", &node.port, "put", "empty", "-"], b"");
    assert_eq!(empty.code, Some(0));
    assert_eq!(node.kv(&["get", "empty"]).stdout, b"");
}

#[test]
fn json_has_stable_fields() {
    let node = CliNode::start();
    let put = node.kv(&["--format", "json", "put", "k", "v"]).json();
    assert_eq!(put, json!({"key": "k", "revision": 2, "version": 1, "created": true}));
    let got = node.kv(&["get", "k", "--format", "json"]).json();
    let expected =
        json!({"key": "k", "value": "v", "revision": 2, "create_revision": 2, "version": 1});
    assert_eq!(got, expected);
    let meta = node.kv(&["get", "k", "--meta", "--format", "json"]).json();
    let expected =
        json!({"key": "k", "revision": 2, "create_revision": 2, "version": 1, "bytes": 1});
    assert_eq!(meta, expected);
    assert_eq!(node.kv(&["get", "k", "--rev"]).text(), "2\n");
    kv_with_stdin(&["-p", &node.port, "put", "raw", "-"], b"\xff");
    assert_eq!(node.kv(&["get", "raw", "--format", "json"]).json()["value_b64"], "/w==");
    let list = node.kv(&["list", "--format", "json"]).json();
    assert_eq!((&list["count"], &list["more"]), (&json!(2), &json!(false)));
    assert_eq!(list["items"][0], got);
    let deleted = node.kv(&["delete", "k", "--format", "json"]).json();
    assert_eq!(deleted, json!({"deleted": 1, "revision": 4}));
    let empty = node.kv(&["list", "none/", "--format", "json"]).json();
    assert_eq!(empty, json!({"items": [], "count": 0, "more": false}));
}

/// `kv delete --prefix` works even if there are more keys than the server deletes in one request.
#[test]
fn delete_by_prefix_works_beyond_the_limit_of_one_request() {
    let node = CliNode::start();
    node.kv(&["put", "kept", ""]);
    for batch in 0..11 {
        let put = |n: u32| json!({"put": {"key": format!("old/{batch:02}/{n:05}"), "value": ""}});
        let body = json!({"success": (0..10_000).map(put).collect::<Vec<_>>()}).to_string();
        assert_eq!(
            node.server.request("POST", "/txn?timeout=100s", &[], body.as_bytes()).status,
            200
        );
    }
    let refused = node.server.request("DELETE", "/kv?prefix=old/", &[], b"").json();
    assert_eq!(refused["type"], "urn:kv:too-many-keys");
    let deleted = node.kv(&["delete", "old/", "--prefix", "--format", "json"]).json();
    assert_eq!(deleted, json!({"deleted": 110_000, "revision": 15, "undo": "14,15"}));
    assert_eq!(node.kv(&["list", "--keys"]).text(), "kept\n");
}

#[test]
fn a_list_reports_that_it_ended_at_its_limit() {
    let node = CliNode::start();
    for key in ["app/a", "app/b", "app/c", "other"] {
        assert_eq!(node.kv(&["put", key, "x\ty\n"]).code, Some(0));
    }
    let all = node.kv(&["list", "app/"]);
    assert_eq!(all.text(), "app/a\tx\\ty\\n\napp/b\tx\\ty\\n\napp/c\tx\\ty\\n\n");
    assert_eq!(all.stderr, "");
    let limited = node.kv(&["list", "app/", "--keys", "--limit", "2"]);
    assert_eq!(limited.text(), "app/a\napp/b\n");
    assert!(limited.stderr.contains("only the first 2 keys are listed"), "{limited:?}");
    assert_eq!(node.kv(&["list", "--all", "--keys"]).text().lines().count(), 4);
    let table = node.kv(&["list", "app/b", "--format", "table"]);
    assert!(table.text().starts_with("key    value"), "{table:?}");
}

#[test]
fn each_outcome_has_its_exit_code() {
    let node = CliNode::start();
    let exit_code = |args: &[&str]| node.kv(args).code.unwrap();
    assert_eq!(exit_code(&["put", "k", "1", "--create"]), 0);
    assert_eq!(exit_code(&["put", "k", "2", "--create"]), 5);
    assert_eq!(exit_code(&["put", "k", "2", "--if-rev", "9"]), 5);
    assert_eq!(exit_code(&["put", "k", "2", "--if-rev", "2"]), 0);
    assert_eq!(exit_code(&["delete", "k", "--if-rev", "2"]), 5);
    assert_eq!(exit_code(&["delete", "k", "--if-rev", "3"]), 0);
    assert_eq!(exit_code(&["delete", "k"]), 0, "a missing key is not an error");
    assert_eq!(exit_code(&["get", "k"]), 4);
    assert_eq!(exit_code(&["get", "k", "--rev"]), 4);
    assert_eq!(exit_code(&["health"]), 0);
    assert_eq!(exit_code(&["cluster-status"]), 0);
    assert_eq!(exit_code(&["put", "k"]), 2);
    assert_eq!(exit_code(&["--timeout", "0s", "get", "k"]), 2);
    assert_eq!(exit_code(&["no-such-command"]), 2);
    assert_eq!(exit_code(&["put", "k", "v", "--file", "no/such/file"]), 2);
    assert_eq!(exit_code(&["put", "k", "--file", "no/such/file"]), 1);
    assert_eq!(exit_code(&["put", "", "v"]), 1, "an empty key");

    let dead_port = closed_address().port().to_string();
    let refused = kv(&["-p", &dead_port, "--timeout", "200ms", "get", "k"]);
    assert_eq!(refused.code, Some(3), "{refused:?}");
    // The timeout may end before the refusal is seen. `health` asks only once, and so can wait.
    let causes = ["connection refused", "in time"];
    assert!(causes.iter().any(|it| refused.stderr.contains(it)), "{refused:?}");
    assert!(refused.stderr.contains(&dead_port), "{refused:?}");
    assert!(refused.stderr.contains("choose another node with -s or -p"), "{refused:?}");
    let health = kv(&["-p", &dead_port, "health"]);
    assert!(health.code == Some(3) && health.text().contains("connection refused"), "{health:?}");
    let live_and_dead_servers = format!("127.0.0.1:{},127.0.0.1:{dead_port}", node.port);
    assert_eq!(kv(&["-s", &live_and_dead_servers, "health"]).code, Some(8));

    let fake = FakeServer::start(|request, earlier_requests| match request.path() {
        "/kv/breaks" if earlier_requests == 0 => Reaction::Close,
        "/kv/breaks" => lasting_refusal(503, "no-leader"),
        "/kv/denied" => error_answer(403, "denied", Some("not_applied")),
        "/kv/foreign" => answer(200, "<html>"),
        _ => error_answer(404, "no-route", None),
    });
    let port = fake.address.port().to_string();
    let unknown = kv(&["-p", &port, "put", "breaks", "v"]);
    assert_eq!(unknown.code, Some(6), "{unknown:?}");
    assert!(unknown.stderr.contains("may have been applied"), "{unknown:?}");
    assert!(1 < fake.requests_to("/kv/breaks").len(), "the put is retried with an Idempotency-Key");
    assert_eq!(kv(&["-p", &port, "put", "denied", "v"]).code, Some(7));
    assert_eq!(kv(&["-p", &port, "put", "foreign", "v"]).code, Some(6), "the outcome is unknown");
}

/// `kv lease keepalive` must keep trying until a server says that the lease is gone. Regression:
/// the command used to exit once all servers had been unavailable for the duration of `--timeout`,
/// although the lease could live much longer.
#[test]
fn a_lease_is_renewed_until_it_has_ended() {
    let fake = FakeServer::start(|request, earlier_requests| match request.path() {
        "/leases/7/keepalive" if earlier_requests < 8 => {
            error_answer(503, "no-leader", Some("not_applied"))
        }
        _ => error_answer(404, "no-lease", None),
    });
    let output = kv(&["-s", &fake.url(), "--timeout", "100ms", "lease", "keepalive", "7"]);
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(8 < fake.requests_to("/leases/7/keepalive").len(), "{output:?}");
}

#[test]
fn servers_come_from_the_environment_or_from_flags_at_any_position() {
    let node = CliNode::start();
    let server = format!("http://127.0.0.1:{}", node.port);
    let put = kv_command(&["put", "k", "v"]).env("KV_SERVER", &server).output().unwrap();
    assert_eq!(put.status.code(), Some(0));
    assert_eq!(kv(&["get", "k", "-s", &server]).text(), "v");
    assert_eq!(kv(&["get", "-p", &node.port, "k", "--consistency", "stale"]).text(), "v");
    // An empty variable counts as unset.
    let output = kv_command(&["-s", &server, "get", "k"]).env("KV_SERVER", "").output().unwrap();
    assert_eq!(output.stdout, b"v", "{output:?}");
    let default_run =
        kv_command(&["--timeout", "1ms", "health"]).env("KV_SERVER", "").output().unwrap();
    let output =
        String::from_utf8_lossy(&[default_run.stdout, default_run.stderr].concat()).into_owned();
    assert!(default_run.status.code() != Some(2) && output.contains("127.0.0.1:8001"), "{output}");
    // -p overrides the environment.
    let dead_server = format!("http://{}", closed_address());
    let got = kv_command(&["-p", &node.port, "get", "k"])
        .env("KV_SERVER", &dead_server)
        .output()
        .unwrap();
    assert_eq!(got.stdout, b"v");
}

#[test]
fn verbose_prints_commands_that_repeat_each_request() {
    let node = CliNode::start();
    let put = node.kv(&["--verbose", "put", "k", "it's", "--if-rev", "0"]);
    let line = put.stderr.lines().find(|line| line.contains("/kv/k")).unwrap();
    assert!(
        line.starts_with("curl -X PUT -H 'if-none-match: *' --data-binary 'it'\\''s' 'http://")
    );
    let (curl, result) = line.split_once("  # ").unwrap();
    assert!(result.starts_with("201, "), "{line}");
    // The printed command sends the same request. Now the request's condition fails, because the
    // key exists.
    let status_command = format!("{curl} -s -o /dev/null -w '%{{http_code}}'");
    let output = std::process::Command::new("sh").args(["-c", &status_command]).output().unwrap();
    assert_eq!(output.stdout, b"412");

    // The printed command must contain `--path-as-is`, or curl would shorten `a/../b` to `b`.
    node.kv(&["put", "a/../b", "dots"]);
    let get = node.kv(&["--verbose", "get", "a/../b"]);
    let line = get.stderr.lines().find(|line| line.contains("/kv/a")).unwrap();
    let output = std::process::Command::new("sh").args(["-c", line]).output().unwrap();
    assert_eq!(output.stdout, b"dots", "{line}");
}

/// Regression: the commands lacked the token, and so were refused.
#[test]
fn verbose_names_the_token_without_printing_it() {
    let dir = tempfile::TempDir::new().unwrap();
    let file = dir.path().join("tokens").display().to_string();
    let token = new_token(&file, "ada", &["--role", "write"]);
    let node = OneNode::start(&format!("--auth-file {file}"));
    let run = |line| kv_ok(node.port(), &format!("--token {token} {line}"), "");
    run("put k v");
    let log = run("--verbose get k").stderr;
    assert!(!log.contains(&token), "{log}");
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", log.lines().find(|line| line.contains("/kv/k")).unwrap()]);
    assert_eq!(shell.env("KV_TOKEN", &token).output().unwrap().stdout, b"v", "{log}");
}

/// Runs `kv` with its stdout connected to a pipe whose reading end is closed.
fn exit_code_with_closed_stdout(args: &[&str]) -> Option<i32> {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    kv_command(args).stdout(writer).output().unwrap().status.code()
}

#[test]
fn a_closed_pipe_changes_neither_what_is_done_nor_the_exit_code() {
    let node = OneNode::start("--cluster-name a");
    let server = format!("127.0.0.1:{}", node.port());
    let folder = tempfile::tempdir().unwrap();
    let [map_path, next_map_path] = ["map.json", "next.json"].map(|name| folder.path().join(name));
    let [map_file, next_map_file] = [&map_path, &next_map_path].map(|path| path.to_str().unwrap());
    std::fs::write(map_file, kv(&["carp", "new", "--member", &format!("a={server}")]).stdout)
        .unwrap();
    assert_eq!(exit_code_with_closed_stdout(&["-s", &server, "carp", "apply", map_file]), Some(0));
    assert_eq!(node.get("/carp").status, 200, "the map must be installed");
    let epoch = node.wait_for_member_ids() + 1;

    let dead_server = closed_address().to_string();
    let plan =
        ["-s", &server, "carp", "plan", "add", "b", "--url", &dead_server, "--out", next_map_file];
    assert_eq!(exit_code_with_closed_stdout(&plan), Some(0));
    assert_eq!(
        exit_code_with_closed_stdout(&["-s", &server, "carp", "apply", next_map_file]),
        Some(1)
    );
    let urls = [&server, &dead_server].map(|address| format!("http://{address}"));
    let members = json!([{ "id": "a", "urls": urls }]);
    let map_with_dead_node = json!({ "carp": 2, "name": "kv", "epoch": epoch, "members": members });
    std::fs::write(map_file, map_with_dead_node.to_string()).unwrap();
    assert_eq!(exit_code_with_closed_stdout(&["-s", &server, "carp", "apply", map_file]), Some(0));
    assert_eq!(exit_code_with_closed_stdout(&["-s", &server, "carp", "check"]), Some(8));
    assert_eq!(exit_code_with_closed_stdout(&["-s", &server, "health"]), Some(8));
}

/// `kv list --all | head` must not read all keys.
#[test]
fn a_list_ends_when_nobody_reads_it() {
    let endless_server = FakeServer::start(|request, _| match request.path() {
        "/kv" => {
            let value = "x".repeat(100_000);
            let item = json!({"key": "k", "value": value, "revision": 1, "create_revision": 1,
                "version": 1});
            let page = json!({"items": [item], "next": "more", "count": 1, "revision": 1});
            answer(200, page.to_string())
        }
        _ => error_answer(404, "no-map", None),
    });
    assert_eq!(
        exit_code_with_closed_stdout(&["-s", &endless_server.url(), "list", "--all"]),
        Some(0)
    );
    assert_eq!(endless_server.requests_to("/kv").len(), 1);
}

/// Commands and flags of other systems (`set`, `--endpoints`) get a hint that names the `kv`
/// equivalent. Without the hint, clap would treat them as typos of something else.
#[test]
fn commands_and_flags_of_other_systems_get_a_hint() {
    for (args, hint) in [
        (&["set", "color", "blue"][..], "kv put KEY VALUE"),
        (&["del", "color"], "kv delete KEY"),
        (&["keys"], "kv list --keys"),
        (&["--endpoints", "localhost:8001", "get", "color"], "--server URL,URL"),
        (&["serve", "--name", "node1"], "--id NAME"),
    ] {
        let output = kv(args);
        assert!(
            output.code == Some(2) && output.stderr.contains(&format!("use {hint}")),
            "{output:?}"
        );
    }
    assert!(!kv(&["setup"]).stderr.contains("use kv put"), "only whole words count");
    let typo = kv(&["gett", "color"]);
    assert!(typo.code == Some(2) && typo.stderr.contains("similar subcommand"), "{typo:?}");
    let extra_argument = kv(&["get", "color", "watch"]);
    assert!(extra_argument.stderr.contains("unexpected argument 'watch'"), "{extra_argument:?}");
}

#[test]
fn help_starts_with_examples_and_serve_runs_the_server() {
    let help = kv(&["--help"]);
    assert!(help.text().starts_with("Write and read"), "{help:?}");
    let folder = tempfile::tempdir().unwrap();
    let data_dir = folder.path().join("not-created");
    let check = kv(&["serve", "--id", "n7", "--check", "--data-dir", data_dir.to_str().unwrap()]);
    assert_eq!((check.code, check.text().contains("n7 at 127.0.0.1:8001")), (Some(0), true));
    let help = kv(&["serve", "--help"]);
    assert!(help.text().contains("--election-timeout"), "{help:?}");
    let flag_before_serve = kv(&["-q", "serve"]);
    assert_eq!(flag_before_serve.code, Some(2), "{flag_before_serve:?}");
}

#[test]
fn a_shard_map_is_created_shown_and_planned_without_servers() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("carp.json");
    let file = file.to_str().unwrap();
    let new_output =
        kv(&["carp", "new", "--member", "a=127.0.0.1:1,127.0.0.1:2", "--member", "b=127.0.0.1:3"]);
    assert_eq!(new_output.code, Some(0), "{new_output:?}");
    std::fs::write(file, &new_output.stdout).unwrap();

    let show = kv(&["carp", "show", "--map", file]);
    let expected = "a\t1\tactive\t8192\t50.00%\t8192\thttp://127.0.0.1:1,http://127.0.0.1:2\n";
    assert!(show.text().starts_with(expected), "{show:?}");

    assert_eq!(
        kv_with_stdin(&["carp", "show", "--map", "-"], &new_output.stdout).text(),
        show.text()
    );

    let next_map_path = folder.path().join("next.json");
    let next_map_file = next_map_path.to_str().unwrap();
    let add_args = ["carp", "plan", "add", "c", "--url", "127.0.0.1:4", "--weight", "2"];
    let plan = kv(&[&add_args[..], &["--map", file, "--out", next_map_file]].concat());
    assert_eq!(
        plan.text(),
        "a\t1\tactive\t8192\t4096\t-4096\nb\t1\tactive\t8192\t4096\t-4096\n\
         c\t2\tactive\t0\t8192\t+8192\n"
    );
    assert!(plan.stderr.contains("8192 of 16384 slots move (50.00%); epoch 1 would become 2"));
    let json = kv(&[&add_args[..], &["--map", file, "--format", "json"]].concat()).json();
    assert_eq!((&json["moved"], &json["epoch_after"]), (&json!(8192), &json!(2)));
    let show_next = kv(&["carp", "show", "--map", next_map_file]);
    assert!(show_next.text().contains("c\t2\tactive\t0\t0.00%\t8192"), "{show_next:?}");

    let drain = kv(&["carp", "plan", "drain", "a", "--map", file, "--format", "table"]);
    assert!(
        drain.text().starts_with("member  weight  state     slots before  slots after"),
        "{drain:?}"
    );
    assert_eq!(kv(&["carp", "plan", "remove", "a", "--map", file]).code, Some(1));
    assert_eq!(kv(&["carp", "plan", "weight", "a", "x", "--map", file]).code, Some(2));

    let route = kv(&["carp", "route", "{t}1", "{t}2", "--map", file, "--format", "json"]).json();
    assert_eq!(
        route["routes"][0]["slot"], route["routes"][1]["slot"],
        "keys with the same tag are in the same slot"
    );
    assert_eq!(kv(&["carp", "new", "--member", "a=ftp://x"]).code, Some(2));
    assert_eq!(kv(&["carp", "show", "--map", "no/such/file"]).code, Some(1));
}

/// `kv carp apply` installs the maps that `kv carp new` and `kv carp plan --out` write. If it
/// refuses a map, it says why.
#[test]
fn a_shard_map_is_installed_and_changed_by_files() {
    let nodes = ["a", "b"].map(|name| OneNode::start(&format!("--cluster-name {name}")));
    let [a, b] = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port()));
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (first_file, second_file) = (path("first.json"), path("second.json"));
    let kv_at_a = |args: &[&str]| kv(&[&["-s", &a], args].concat());

    let new_output = kv(&["carp", "new", "--member", &format!("a={a}")]);
    std::fs::write(&first_file, &new_output.stdout).unwrap();
    let installed = kv_at_a(&["carp", "apply", &first_file]);
    assert_eq!((installed.code, installed.text()), (Some(0), "a\t1\tactive\t0\t16384\t+16384\n"));
    assert!(installed.stderr.contains("epoch 1 is in force"), "{installed:?}");
    let epoch = nodes[0].wait_for_member_ids();
    std::fs::write(&second_file, nodes[0].get("/carp").body).unwrap();
    let again = kv_at_a(&["carp", "apply", &second_file, "--yes", "--format", "json"]).json();
    assert_eq!((&again["epoch"], &again["changed"]), (&json!(epoch), &json!(false)));

    assert_eq!(kv_at_a(&["put", "color", "blue"]).code, Some(0));
    let url = format!("http://{b}");
    let warning = kv_at_a(&["carp", "add", "b", "--url", &url, "--dry-run"]).stderr;
    assert!(warning.contains("a prefix by HTTP") && warning.contains("`position`"), "{warning}");
    kv_at_a(&["carp", "plan", "add", "b", "--url", &url, "--out", &second_file]);
    let apply_with_b = kv_at_a(&["carp", "apply", &second_file]);
    assert_eq!(apply_with_b.code, Some(0), "{apply_with_b:?}");
    assert!(apply_with_b.text().contains("b\t1\tactive\t0\t8192\t+8192"), "{apply_with_b:?}");
    assert!(apply_with_b.stderr.contains("8192 of 16384 slots move (50.00%)"), "{apply_with_b:?}");
    assert_eq!(kv_at_a(&["carp", "check"]).code, Some(0));

    // Refused maps change nothing.
    let assert_refused = |file: &str, why: &str| {
        let output = kv_at_a(&["carp", "apply", file]);
        assert_eq!(
            (output.code, output.stderr.contains(why)),
            (Some(1), true),
            "{why}: {output:?}"
        );
    };
    assert_refused(&first_file, "cannot replace");
    let other_file = path("other.json");
    std::fs::write(&other_file, r#"{"carp":2,"name":"other","members":[{"id":"a"}]}"#).unwrap();
    assert_refused(&other_file, "cannot replace");
    let empty_map = json!({ "carp": 2, "name": "kv", "epoch": epoch + 999, "members": [] });
    std::fs::write(&other_file, empty_map.to_string()).unwrap();
    assert_refused(&other_file, "no members");
    std::fs::write(&other_file, "junk").unwrap();
    assert_refused(&other_file, "not a shard map in JSON");
    assert_refused("no/such/file", "No such file");
    let epoch = || kv_at_a(&["carp", "show", "--format", "json"]).json()["epoch"].clone();
    let epoch_before = epoch();
    kv_at_a(&["carp", "plan", "add", "c", "--url", &url, "--out", &other_file]);
    assert_refused(&other_file, "c cannot be added");
    let dead_server = format!("http://{}", closed_address());
    kv_at_a(&["carp", "plan", "add", "c", "--url", &dead_server, "--out", &other_file]);
    assert_refused(&other_file, "c cannot be added");
    assert_eq!(epoch(), epoch_before);
    assert_eq!(kv_at_a(&["get", "color"]).text().trim(), "blue");
}

/// `kv carp draft` implements the Internet-Draft of CARP (Cache Array Routing Protocol). This test
/// checks the example in the book "Web Caching" by Wessels, appendix C.
#[test]
fn carp_draft_matches_the_published_example() {
    let key = "http://www.example.com/";
    let members = [
        "test1.ircache.net",
        "test2.web-cache.com",
        "test3.squid-cache.org=2",
        "test4.packet-pushers.com=3",
    ];
    let mut args = vec!["carp", "draft", "route", key];
    members.iter().for_each(|member| args.extend(["--member", member]));
    let route = kv(&args);
    let routes: Vec<(&str, &str)> = route
        .text()
        .lines()
        .map(|line| line.split('\t').collect::<Vec<_>>())
        .map(|fields| (fields[2], fields[4]))
        .collect();
    assert_eq!(
        routes,
        [
            ("test1.ircache.net", "2269770900"),
            ("test3.squid-cache.org", "2108602609"),
            ("test4.packet-pushers.com", "1990492503"),
            ("test2.web-cache.com", "1221930866"),
        ]
    );
    let hash = kv(&["carp", "draft", "hash", key, "--member", "test1.ircache.net"]);
    assert!(hash.text().ends_with("96010320\t9b9ab47b\n"), "{hash:?}");
    let table = kv(&["carp", "draft", "table", "--member", "127.0.0.1:8001=2"]);
    let text = table.text();
    assert!(text.starts_with("Proxy Array Information/1.0\r\n"), "{table:?}");
    assert!(carp::draft::MembershipTable::parse(text.as_bytes()).is_ok());
}

/// Regression: the hint of a node that was cut off was shown beside a majority that served.
#[test]
fn a_recovery_is_advised_only_if_no_node_knows_a_leader() {
    let node = |health: Health| {
        let problem =
            serde_json::json!({ "code": "no-leader", "message": health.status, "advice": "" });
        let mut body = serde_json::json!(health);
        body["problems"] = (health.status != "ok").then_some(problem).into_iter().collect();
        let body = body.to_string();
        FakeServer::start(move |request, _| match request.path() {
            "/health" => answer(if health.is_ok() { 200 } else { 503 }, &body),
            _ => answer(404, ""),
        })
    };
    let status = format!("no leader{}", kv_client::internal::RECOVERY_HINT);
    let cut_off = node(Health { status, ..Health::default() });
    let leader = Some("b".to_owned());
    let serving = node(Health { status: "ok".to_owned(), leader, ..Health::default() });
    for command in ["health", "doctor"] {
        let alone = kv(&["-s", &cut_off.url(), command]);
        assert!(alone.text().contains("kv recover"), "{alone:?}");
        let both = kv(&["-s", &format!("{},{}", cut_off.url(), serving.url()), command]);
        assert!(both.text().contains("no leader; the others have a leader"), "{both:?}");
    }
}
