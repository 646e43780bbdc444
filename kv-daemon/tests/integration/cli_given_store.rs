//! `kv` acts only on the store that it was given, and so do the commands that it suggests.

use std::process::Command;

use serde_json::{Value, json};

use crate::support::budget;
use crate::support::fake_server::{FakeServer, answer, closed_address, error_answer};
use crate::support::kv::{kv, kv_at, kv_command, kv_ok, kv_output};
use crate::support::one_node::OneNode;
use crate::support::paths::kv_program;

#[test]
fn a_pasted_undo_goes_to_the_store_of_the_delete() {
    let (staging, production) = (OneNode::start(""), FakeServer::start(|_, _| answer(400, "")));
    let dir = tempfile::tempdir().unwrap();
    let certs = dir.path().join("Ada's $certs").display().to_string();
    assert_eq!(kv(&["dev", "certs", &certs]).code, Some(0));
    let (port, ca) = (staging.port().to_string(), format!("{certs}/ca.pem"));
    let url = format!("http://127.0.0.1:{port}");
    staging.put("/kv/t/a", b"1");
    for (variable, flags) in [
        (production.url(), &["-p", &port, "--token", "secret"][..]),
        (production.url(), &["-s", &format!("{url},{url}")]),
        (url.clone(), &[]),
    ] {
        let mut delete = kv_command(&[flags, &["delete", "t/", "--prefix"]].concat());
        let note = kv_output(delete.env("KV_SERVER", variable).output().unwrap()).stderr;
        assert!(!note.contains("secret"), "{note}");
        let line = note.split_once("takes it back: kv").expect(&note).1;
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("\"$0\" --timeout 100s{line}")]).arg(kv_program());
        let undo = kv_output(shell.env("KV_SERVER", production.url()).output().unwrap());
        assert_eq!((undo.code, staging.get("/kv/t/a").status), (Some(0), 200), "{note}: {undo:?}");
    }
    assert!(production.requests().is_empty());

    let hint = kv(&["rollback", "--server=[::1]:1", "--ca", &ca, "--token", "secret"]).stderr;
    let echo = format!("printf '%s|' {}", hint.split_once("use ").unwrap().1);
    let words = kv_output(Command::new("sh").args(["-c", &echo]).output().unwrap());
    assert_eq!(words.text(), format!("kv|-s|[::1]:1|--ca|{ca}|undo|REV|"));
}

#[test]
fn advice_of_a_server_gets_the_servers_that_it_is_meant_for() {
    // The flags belong in the place of `@`, and a placeholder in that of `?`.
    for advice in [
        "Delete keys (kv@ du shows them), or raise --quota on all nodes",
        "run kv@ carp pause and kv@ carp resume",
        "run kv? auth enable there, or kv? auth disable on b",
        "the key `my kv list` is not a kv backup; see kv recover",
        "run `kv? upgrade finish` on the lower one",
        "add it with `kv member add n a:1 -s http://b:1`",
        "the key `a`b` is gone; see kv@ history",
    ] {
        let problem = json!({ "type": "urn:kv:invalid", "title": "no", "detail": advice.replace(['@', '?'], "") });
        let server = FakeServer::start(move |_, _| answer(400, problem.to_string()));
        let port = server.address.port();
        let expected = advice.replace('@', &format!(" -p {port}")).replace('?', " -s URL");
        let output = kv_at(port, "put a 1");
        assert!(output.stderr.contains(&expected), "{expected}: {output:?}");
    }
}

#[test]
fn suggestions_name_the_directory_and_the_file_that_were_given() {
    let dir = tempfile::tempdir().unwrap();
    let run =
        |args: &[&str]| kv_output(kv_command(args).current_dir(&dir).output().unwrap()).stderr;
    assert!(run(&["dev", "status", "--dir", "a b"]).contains("kv dev up --dir 'a b'"));
    let new_token = || run(&["token", "new", "ada", "--role", "admin", "--file", "staging"]);
    new_token();
    assert!(new_token().contains("--keep-newest --file staging"));
}

#[test]
fn a_node_is_checked_at_the_given_address_if_its_own_leads_elsewhere() {
    budget::reserve(2);
    let other = OneNode::start("");
    for port in [other.port(), closed_address().port()] {
        let node = OneNode::start(&format!("--advertise 127.0.0.1:{port}"));
        let revision = node.put("/kv/a", b"1").json()["revision"].clone();
        let report = kv_ok(node.port(), "check consistency --format json", "").json();
        assert_eq!(report["members"][0]["result"]["revision"], revision);
        let doctor = kv_at(node.port(), "doctor");
        assert!(doctor.stderr.contains("node1 uses"), "{doctor:?}");
    }
}

/// The node `id` of a cluster that `n1` leads. `n1` and `n2` advertise the URL `advertised`, or else
/// that of this node. `name` is that of the cluster in `map`.
fn node(cluster: &str, id: &str, advertised: Option<String>, name: &str, map: Value) -> FakeServer {
    let [cluster, id, name] = [cluster, id, name].map(str::to_owned);
    FakeServer::start(move |request, _| {
        let url = advertised.clone().unwrap_or(format!("http://{}", request.header("host")));
        let member = |id| json!({ "id": id, "node_id": format!("{cluster}-{id}"), "url": url, "reachable": true });
        let advice = "see kv member list, then kv carp forget b, or run kv carp attach here";
        let body = match request.path() {
            "/carp" if !map.is_null() => map.clone(),
            "/cluster/status" => json!({
                "cluster": cluster, "cluster_name": name, "carp_epoch": map["epoch"], "id": id,
                "leader": "n1", "leader_url": url, "members": (["n1", "n2"].map(member)),
            }),
            "/health" | "/version" => json!({
                "status": "ok", "cluster": cluster, "id": id, "node_id": format!("{cluster}-{id}"),
                "problems": [{ "code": "x", "message": cluster, "advice": advice }],
            }),
            "/cluster/digest" => json!({ "index": 5, "digest": cluster }),
            _ => return error_answer(404, "no-map", None),
        };
        answer(200, body.to_string())
    })
}

fn map_with(name: &str, url: &str) -> Value {
    kv(&["carp", "new", "--member", &format!("{name}={url}")]).json()
}

#[test]
fn no_command_takes_another_store_at_an_advertised_address_for_its_own() {
    for has_map in [false, true] {
        let map = |url: &str| if has_map { map_with("a", url) } else { Value::Null };
        let stranger = node("theirs", "n1", None, "a", map(&closed_address().to_string()));
        let ours = |id| node("ours", id, Some(stranger.url()), "a", map(&stranger.url())).url();
        let (follower, leader) = (ours("n2"), ours("n1"));
        let both = format!("{follower},{leader}");
        let run = |servers: &str, command: &str| {
            let line = format!("-s {servers} --format json {command}");
            let output = kv(&Vec::from_iter(line.split(' ')));
            assert!(!output.text().contains("theirs"), "{line}: {output:?}");
            output
        };
        for command in ["check consistency", "health"] {
            assert_eq!([&both, &follower].map(|it| run(it, command).code), [Some(0), Some(8)]);
        }
        assert_eq!(run(&both, "cluster-status").json()["clusters"][0]["status"]["id"], "n1");
        assert!(!run(&both, "doctor").text().contains("is not examined"));
        assert!(run(&follower, "doctor").text().contains("is not examined"));
        let bench = "bench --overwrite --read-ratio 0 --clients 1 --seconds 0.1";
        for command in ["member list", "upgrade finish", "carp check", bench] {
            assert_ne!(run(&follower, command).code, Some(2), "{command}");
        }
        for request in stranger.requests() {
            let asks_who = ["/health", "/cluster/status", "/livez", "/carp"];
            assert!(asks_who.contains(&request.path()), "{request:?}");
        }
    }
}

#[test]
fn advice_about_another_cluster_of_the_store_names_a_node_of_that_cluster() {
    let b = node("second", "n1", None, "b", map_with("b", &closed_address().to_string())).url();
    let port = node("first", "n1", None, "a", map_with("b", &b)).address.port();
    let expected = format!(
        "kv -s {b} member list, then kv -p {port} carp forget b, or run kv -s {b} carp attach here"
    );
    let doctor = kv_at(port, "doctor");
    assert!(doctor.text().contains(&expected), "{doctor:?}");
}
