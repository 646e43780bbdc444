//! Tests of `kv auth`, `kv role` and `kv user`, and of `kv list` and `kv lock` with limited rights.

use serde_json::json;
use tempfile::TempDir;

use crate::support::cluster::Cluster;
use crate::support::fake_server::{FakeServer, Reaction, answer, error_answer, lasting_refusal};
use crate::support::http::{Connection, Request};
use crate::support::kv::{KvOutput, kv, kv_with_stdin, new_token};
use crate::support::rights;

/// Runs `kv` against one server, with one token or none.
struct Caller {
    url: String,
    token: String,
}

impl Caller {
    fn of(cluster: &Cluster) -> Caller {
        Caller { url: format!("http://127.0.0.1:{}", cluster.ports()[0]), token: String::new() }
    }

    fn with_token(&self, token: &str) -> Caller {
        Caller { url: self.url.clone(), token: token.trim_end().to_owned() }
    }

    fn arguments<'a>(&'a self, line: &'a str) -> Vec<&'a str> {
        let token = ["--token", &self.token].into_iter().filter(|_| !self.token.is_empty());
        ["-s", &self.url].into_iter().chain(token).chain(line.split(' ')).collect()
    }

    /// Checks the exit code, and that stderr contains `message`.
    #[track_caller]
    fn expect(&self, line: &str, code: i32, message: &str) -> KvOutput {
        let output = kv(&self.arguments(line));
        assert!(output.code == Some(code) && output.stderr.contains(message), "{line}: {output:?}");
        output
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        self.expect(line, 0, "").text().to_owned()
    }
}

#[test]
fn a_team_gets_its_keys_and_locks_and_loses_them_again() {
    let cluster = Cluster::start(1, &[]);
    let nobody = Caller::of(&cluster);
    assert_eq!(nobody.run("auth status"), "off\t0\n");
    let root = nobody.with_token(nobody.expect("auth enable", 0, "KV_TOKEN").text());
    nobody.expect("auth whoami", 7, "KV_TOKEN");
    root.expect("role grant pay write pay/", 0, "locks/{pay/");
    root.run("role grant pay read shared/");
    assert_eq!(root.expect("user add pay-api --role pay -q", 0, "").stderr, "");
    let team = root.with_token(root.expect("user token pay-api --ttl 90d", 0, "UTC").text());
    assert_eq!(
        team.run("auth whoami"),
        "name\tpay-api\nrole\tpay\nread\tthe prefix locks/pay/\nread\tthe prefix locks/{pay/\n\
         read\tthe prefix pay/\nread\tthe prefix shared/\nwrite\tthe prefix locks/pay/\n\
         write\tthe prefix locks/{pay/\nwrite\tthe prefix pay/\n"
    );
    team.expect("put shared/a 1", 7, "may not write");
    team.expect("role grant pay write --all", 7, "`root`");

    // A list has what the team may read. The range after `shared/` is empty.
    root.run("role grant pay read x --end z");
    for key in ["other", "pay/a", "pay/b", "shared/a"] {
        root.run(&format!("put {key} 1"));
    }
    let listed = team.expect("list --keys", 0, "only what you may read");
    assert_eq!(listed.text(), "pay/a\npay/b\nshared/a\n");
    assert_eq!(team.run("list --reverse --limit 2"), "shared/a\t1\npay/b\t1\n");
    assert_eq!(team.run("list --keys --protocol grpc"), listed.text());
    for (limit, has_more) in [(2, true), (3, false)] {
        let page = team.expect(&format!("list --format json --limit {limit}"), 0, "").json();
        assert_eq!((&page["count"], &page["more"]), (&json!(limit), &json!(has_more)));
    }
    team.expect("list --start a", 7, "may not read");

    team.run("lock --ttl 1h pay/job -- true");
    assert_eq!(root.run("lease list"), "", "the lock has revoked its lease");
    team.expect("lock other -- true", 7, " role grant");

    root.expect("role revoke pay read x --end z", 0, "from x to before z");
    root.expect("role revoke pay locks/pay/", 0, "read and write");
    root.expect("role revoke pay write pay/", 0, "locks whose names begin with it; it may still");
    root.expect("role revoke pay write pay/", 1, "no grant to write");
    let grants = "pay\tread\tthe prefix pay/\npay\tread\tthe prefix shared/\n";
    assert_eq!(root.run("role show pay"), grants);
    team.expect("lock pay/job -- true", 7, "");
    root.run("user revoke pay-api pay");
    team.expect("list", 7, "may not read");

    let user = root.expect("user show pay-api --format json", 0, "").json();
    let id = user["tokens"][0]["id"].as_str().unwrap();
    assert!(root.run("user show pay-api").contains(&format!("token\t{id} ends 2")));
    root.run(&format!("user revoke-token {id}"));
    team.expect("auth whoami", 7, "not known");

    // Names are text, even if a URL or an alias of `kv` gives them a meaning.
    root.run("role grant get write grün --key --write-only");
    assert_eq!(root.run("role show get"), "get\twrite\tthe key grün\n");
    let add = root.arguments("user add a/ü?%41 --password-stdin --verbose");
    let added = kv_with_stdin(&add, b"hunter2\n");
    assert!(added.code == Some(0) && !added.stderr.contains("hunter2"), "{added:?}");
    let login = json!({ "name": "a/ü?%41", "password": "hunter2" }).to_string();
    let log_in = || {
        let (target, body) = ("/v3/auth/authenticate", login.as_bytes());
        let request = Request { method: "POST", target, headers: &[], body };
        Connection::to_port(cluster.ports()[0]).call(&request).unwrap().status
    };
    assert_eq!(log_in(), 200);
    root.run("user grant a/ü?%41 get");
    assert_eq!(
        root.run("user list"),
        "a/ü?%41\tget\tyes\t0\npay-api\t-\tno\t0\nroot\troot\tno\t1\n"
    );
    root.run("user password a/ü?%41 --remove");
    assert_eq!(log_in(), 400);

    for (line, code, message) in [
        ("role grant pay write pay", 2, "write `pay/`, or add --key"),
        ("role grant pay write pay/*", 2, "write `pay/`"),
        ("role grant pay write *", 2, "--all"),
        ("role grant pay write ", 2, "--all"),
        ("role grant pay write a --end ", 2, "must come after"),
        ("role grant pay write a/ --all", 2, "cannot be used with"),
        ("role revoke pay a/ --all", 2, "`read` or `write`"),
        ("role add pay", 1, "exists already"),
        ("role show ..", 2, "A name has"),
        ("user show nobody", 1, "There is no user"),
        ("user delete root", 1, "a user must have the role `root`"),
        ("user token root --ttl 0s", 2, "at least 1s"),
        ("user password root", 2, "no password"),
        ("user password root hunter2", 2, "standard input"),
        ("user revoke-token hunter2", 2, "16 hex digits"),
    ] {
        assert!(!root.expect(line, code, message).stderr.contains("hunter2"), "{line}");
    }
    for line in ["role grant all read --all", "role revoke all read --all", "role delete get"] {
        root.run(line);
    }
    root.run("user delete pay-api");
    root.run("auth disable");
    assert_eq!(
        nobody.run("role list"),
        format!("all\t-\t-\n{grants}root\tread and write\tall keys\n")
    );
}

#[test]
fn a_token_of_the_file_lists_its_keys_and_revokes_the_lease_of_its_lock() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("tokens").display().to_string();
    let admin = new_token(&file, "ada", &["--role", "admin"]);
    let team = new_token(&file, "pay", &["--role", "write", "--prefix", "pay/"]);
    let mut cluster = Cluster::prepare(1, &["--auth-file", &file]);
    cluster.start_all();
    let [admin, team] = [admin, team].map(|it| Caller::of(&cluster).with_token(&it));
    admin.run("put other 1");
    team.run("put pay/a 1");
    assert_eq!(team.expect("list", 0, "the prefix pay/").text(), "pay/a\t1\n");
    team.expect("auth whoami", 0, "--auth-file");
    team.run("lock --ttl 1h pay/job -- true");
    assert_eq!(admin.run("lease list"), "");
}

#[test]
fn a_change_is_sent_once_and_reports_how_far_it_got() {
    let server = FakeServer::start(|request, _| match request.path() {
        "/auth/tokens" => answer(202, r#"{"version":2,"unreached":["b","c"],"token":"kvt.x"}"#),
        "/auth/enable" => Reaction::Close,
        "/auth/disable" => error_answer(503, "leader-lost", Some("unknown")),
        "/auth/users" => lasting_refusal(503, "no-rights"),
        "/kv" => error_answer(403, "forbidden", None),
        _ => error_answer(404, "no-route", None),
    });
    let caller = Caller { url: server.url(), token: String::new() };
    assert_eq!(caller.expect("user token a -q", 8, ": b, c").text(), "kvt.x\n");
    assert_eq!(caller.expect("user token a --format json", 8, "").json()["token"], "kvt.x");
    for command in ["enable", "disable"] {
        caller.expect(&format!("auth {command}"), 6, "may have been made");
        assert_eq!(server.requests_to(&format!("/auth/{command}")).len(), 1);
    }
    caller.expect("user add a", 3, "no-rights");
    caller.expect("list", 7, "forbidden");
}

#[test]
fn the_last_administrator_keeps_a_way_in() {
    let cluster = Cluster::start(1, &[]);
    let nobody = Caller::of(&cluster);
    let first = nobody.expect("auth enable --format json", 0, "").json();
    let root = nobody.with_token(first["token"].as_str().unwrap());
    let revoke = format!("user revoke-token {}", first["token_id"].as_str().unwrap());
    root.run("user token root --ttl 1h");
    root.run("user add ada --role root");
    for line in [&revoke, "user delete root", "user revoke root root"] {
        root.expect(line, 1, "lock the administrators out");
    }
    let ada = nobody.with_token(&root.run("user token ada"));
    root.run(&revoke);
    ada.run("user delete root");
}

#[test]
fn the_api_of_etcd_locks_no_administrator_out() {
    let cluster = Cluster::start(1, &[]);
    let nobody = rights::Caller::nobody(cluster.ports()[0]);
    nobody.expect(200, r#"POST /auth/users {"name":"root","roles":["root"]}"#);
    let refusal = nobody.etcd("auth/enable", json!({})).to_string();
    assert!(refusal.contains("could log in"), "{refusal}");
    nobody.set_password("root", "sesame");
    nobody.expect(200, "POST /v3/auth/enable {}");
    let removal = json!({ "name": "root", "password": "" });
    let refusal = nobody.log_in("root", "sesame").etcd("auth/user/changepw", removal).to_string();
    assert!(refusal.contains("lock the administrators out"), "{refusal}");
}

/// Regression: keys that needed a token went to an etcd without a login, and nothing said so.
#[test]
fn a_copy_to_etcd_asks_if_the_store_requires_credentials() {
    let cluster = Cluster::start(1, &[]);
    let (nobody, port) = (Caller::of(&cluster), cluster.ports()[0]);
    nobody.run("put color blue");
    // The node stands in for etcd, and is refused because it has a key.
    let line = format!("to-etcd http://127.0.0.1:{port}");
    nobody.expect(&line, 1, "must be empty");
    let root = nobody.with_token(&rights::Caller::nobody(port).enable().token);
    root.run("to-etcd --check");
    let refused = root.expect(&line, 2, "add --yes");
    assert!(refused.stderr.contains("etcd asks for no login"), "{refused:?}");
}
