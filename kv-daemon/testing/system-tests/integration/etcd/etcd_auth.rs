//! etcd's users and roles, compared with those of a real etcd. The random calls avoid the differences that
//! `docs/etcd.md` lists. The environment variable `SEEDS` sets the number of sequences.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::etcd::{Etcd, base64, etcdctl};
use crate::support::number_from_env;
use crate::support::one_node::OneNode;
use crate::support::random::Random;
use crate::support::rights::Caller;

const USERS: [&str; 4] = ["root", "ada", "bob", ""];
const ROLES: [&str; 4] = ["root", "r1", "r2", ""];
/// No two begin with the same key, for which etcd may keep several grants of one range.
const RANGES: [(&str, &str); 7] =
    [("a", "c"), ("b", ""), ("c", "e"), ("d", "\0"), ("\0", "\0"), ("f", "b"), ("", "")];

#[test]
fn random_calls_have_the_same_results() {
    let (mut differences, mut messages, mut denials) = (Vec::new(), BTreeSet::new(), 0);
    for seed in 0..number_from_env("SEEDS", 2) {
        let Some(etcd) = Etcd::start_with(&["--bcrypt-cost=4"]) else { return };
        let (node, mut random) = (OneNode::start(""), Random::new(seed as u64));
        // The last login of each user, at both servers. That of the empty name has no token.
        let mut logins = USERS.map(|_| [etcd.port, node.port()].map(Caller::nobody));
        // Calls that go before the random ones, the last first.
        let mut next = vec![
            (0, "auth/enable", json!({})),
            (0, "auth/user/grant", json!({ "user": "root", "role": "root" })),
        ];
        next.extend(USERS.map(|it| (0, "auth/user/add", json!({ "name": it, "password": "p" }))));
        next.extend(ROLES.map(|it| (0, "auth/role/add", json!({ "name": it }))));
        next.push((0, "auth/enable", json!({})));
        for number in 0..1000 {
            let (user, path, request) = next.pop().unwrap_or_else(|| random_call(&mut random));
            let answers = logins[user].each_ref().map(|it| it.etcd(path, request.clone()));
            if answers.iter().all(|it| it["token"].is_string()) {
                let user = USERS.iter().position(|it| request["name"] == *it).unwrap();
                for (login, answer) in logins[user].iter_mut().zip(&answers) {
                    login.token = answer["token"].as_str().unwrap().to_owned();
                }
            }
            let [theirs, ours] = answers.map(normalize);
            let message = ours["message"].as_str().unwrap_or_default().to_owned();
            // As a client does. Each check of a password takes a twentieth of a second.
            let needs_login =
                message.ends_with("invalid auth token") || message.ends_with("name is empty");
            if needs_login && user < 3 && (user == 0 || random.below(8) == 0) {
                next.push((
                    3,
                    "auth/authenticate",
                    json!({ "name": USERS[user], "password": "p" }),
                ));
            }
            if theirs != ours {
                differences.push(format!(
                    "{seed}.{number} {:?}: {path} {request} etcd: {theirs} ours: {ours}",
                    USERS[user]
                ));
            }
            if matches!(user, 1 | 2) && path.starts_with("kv/") {
                denials += usize::from(message.ends_with("permission denied"));
            }
            messages.insert(message);
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    println!("{denials} denials, {messages:#?}");
    assert!(15 <= messages.len() && 100 <= denials, "too few denials or kinds of error");
}

/// The index of the caller, a path and a request.
fn random_call(random: &mut Random) -> (usize, &'static str, Value) {
    let mut pick = |weights: &[usize]| weights[random.below(weights.len())];
    let name = USERS[pick(&[0, 0, 1, 1, 1, 2, 2, 2, 3])];
    let role = ROLES[pick(&[0, 1, 1, 1, 2, 2, 2, 3])];
    // Only the user `root` gets that role: etcd protects the name, and we the last user with the role.
    let granted =
        if name == "root" { "root" } else { Some(role).filter(|it| *it != "root").unwrap_or("r1") };
    let (admin, user, lease) =
        (pick(&[0, 0, 0, 0, 0, 0, 1, 3]), pick(&[0, 1, 1, 1, 2, 2, 2, 3]), pick(&[1, 2]));
    let (mode, flag) = (pick(&[0, 1, 2, 2]), pick(&[0, 0, 1]) == 1);
    let [(key, end), used, other] =
        [7, 5, 5].map(|it| RANGES[random.below(it)]).map(|(a, b)| (base64(a), base64(b)));
    let range = json!({ "key": used.0, "range_end": used.1 });
    let put = json!({ "key": other.0, "prev_kv": flag, "lease": if random.below(3) == 0 { lease } else { 0 } });
    let delete = json!({ "key": used.0, "range_end": used.1, "prev_kv": flag });
    match random.below(200) {
        0..4 => (0, "auth/enable", json!({})),
        4 => (admin, "auth/disable", json!({})),
        5..9 => (admin, "auth/user/add", json!({ "name": name, "password": "p" })),
        9 => (admin, "auth/user/delete", json!({ "name": name })),
        10 => (
            admin,
            "auth/user/changepw",
            json!({ "name": name, "password": if flag && name != "root" { "" } else { "p" } }),
        ),
        11..13 => (
            3,
            "auth/authenticate",
            json!({ "name": name, "password": if flag { "" } else { "p" } }),
        ),
        13..25 => (admin, "auth/user/grant", json!({ "user": name, "role": granted })),
        25..28 => (admin, "auth/user/revoke", json!({ "name": name, "role": granted })),
        28..35 => (admin, "auth/role/add", json!({ "name": role })),
        35 => (admin, "auth/role/delete", json!({ "role": role })),
        36..52 => (
            admin,
            "auth/role/grant",
            json!({ "name": role, "perm": { "permType": mode, "key": key, "range_end": end } }),
        ),
        52..62 => {
            (admin, "auth/role/revoke", json!({ "role": role, "key": key, "range_end": end }))
        }
        62..68 => (user, "auth/user/get", json!({ "name": USERS[random.below(3)] })),
        68..76 => (user, "auth/role/get", json!({ "role": role })),
        76..79 => (user, "auth/user/list", json!({})),
        79..82 => (user, "auth/role/list", json!({})),
        82..85 => (0, "auth/status", json!({})),
        85..110 => (user, "kv/range", range),
        110..140 => (user, "kv/put", put),
        140..152 => (user, "kv/deleterange", delete),
        152..162 => (
            user,
            "kv/txn",
            json!({ "compare": [range], "failure": [{ "request_put": { "key": other.0, "prev_kv": flag } }] }),
        ),
        162..172 => (
            user,
            "kv/txn",
            json!({ "success": [{ "request_txn": { "success": [{ "request_delete_range": delete }] } }] }),
        ),
        172..184 => (user, "lease/grant", json!({ "ID": lease, "TTL": 9000 })),
        184..192 => (user, "lease/revoke", json!({ "ID": lease })),
        _ => (user, "lease/timetolive", json!({ "ID": lease })),
    }
}

/// Leaves out ids, times, tokens and the count of changes.
fn normalize(mut answer: Value) -> Value {
    let fields = answer.as_object_mut().unwrap();
    fields.retain(|name, _| !["error", "TTL", "token", "authRevision"].contains(&&**name));
    fields.entry("header").and_modify(|it| *it = it["revision"].take());
    answer
}

#[test]
fn etcdctl_manages_users_and_a_snapshot_brings_them_along() {
    let Some(etcd) = Etcd::start_with(&["--bcrypt-cost=4"]) else { return };
    let run = |port: u16, lines: &[&str]| {
        Vec::from_iter(lines.iter().map(|line| {
            let mut command = Command::new("etcdctl");
            command.arg(format!("--endpoints=127.0.0.1:{port}"));
            command.args(["--command-timeout=100s", "--dial-timeout=100s"]).args(line.split(' '));
            let output = command.output().unwrap();
            let stderr = String::from_utf8(output.stderr).unwrap();
            let error = stderr.lines().find(|it| it.starts_with("Error")).unwrap_or_default();
            format!("{line}: {}{error}", String::from_utf8(output.stdout).unwrap())
        }))
    };
    let setup = [
        "put shared/a 1",
        "user add root:x",
        "user add ada:y",
        "user add cert --no-password",
        "role add pay",
        "role grant-permission pay readwrite pay/ --prefix",
        "role grant-permission pay read shared/a",
        "role grant-permission pay write x --from-key",
        "user grant-role ada pay",
        "auth enable",
    ];
    let uses = [
        "get shared/a",
        "--user=ada:x get shared/a",
        "--user=ada:y get shared/a",
        "--user=ada:y put shared/a 2",
        "--user=ada:y put pay/a 1",
        "--user=ada:y get y",
        "--user=ada:y user list",
        "--user=root:x user list",
        "--user=root:x role list",
        "--user=root:x user get ada --detail",
    ];
    let (node, expected) = (OneNode::start(""), [run(etcd.port, &setup), run(etcd.port, &uses)]);
    assert!(
        expected[1][0].ends_with("user name is empty") && expected[1][4].ends_with("OK\n"),
        "{expected:?}"
    );
    assert_eq!([run(node.port(), &setup), run(node.port(), &uses)], expected);

    let mut restored = Cluster::prepare(1, &[]);
    let file = restored.sandbox.path("etcd.db").display().to_string();
    etcdctl(etcd.port, &format!("--user=root:x snapshot save {file}"));
    restored.node_setup_mut(0).flags.push(format!("--restore={file}"));
    restored.start_node(0);
    assert_eq!(run(restored.ports()[0], &uses), expected[1]);
    let nobody = Caller::nobody(restored.ports()[0]);
    nobody.expect(401, "GET /kv/shared/a");
    nobody.expect(403, "GET /raft/hello");
    nobody.expect(400, r#"POST /v3/auth/authenticate {"name":"cert","password":""}"#);
}
