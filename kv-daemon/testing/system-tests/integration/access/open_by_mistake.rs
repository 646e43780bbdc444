//! Nothing leaves a node more open than its operator meant it to be.

use std::fs;

use serde_json::json;

use crate::disks::value_files::restart;
use crate::support::certificates::peer_flags;
use crate::support::cluster::Cluster;
use crate::support::daemon::Setup;
use crate::support::etcd::base64;
use crate::support::http::Request;
use crate::support::kv::{kv, new_token};
use crate::support::one_node::OneNode;
use crate::support::rights::Caller;
use crate::support::sandbox::Sandbox;
use crate::support::{wait_for, wait_until};

/// Three nodes with tokens, a fourth without them that can join, and a token.
fn start_with_tokens() -> (Cluster, String) {
    let mut cluster = Cluster::prepare(4, &[]);
    let file = cluster.sandbox.path("tokens").display().to_string();
    let token = new_token(&file, "ada", &["--role", "admin"]);
    let flags = peer_flags(&cluster.sandbox.path("certs"));
    let addresses = Vec::from_iter((0..3).map(|i| cluster.node_setup_mut(i).address()));
    for i in 0..3 {
        let setup = cluster.node_setup_mut(i);
        (setup.peers, setup.flags) =
            (addresses.clone(), [&flags[..], &[format!("--auth-file={file}")]].concat());
        cluster.spawn_node(i);
    }
    (0..3).for_each(|i| cluster.daemon(i).wait_ready());
    let setup = cluster.node_setup_mut(3);
    (setup.peers, setup.flags) = (Vec::new(), flags);
    setup.flags.extend([format!("--join={}", addresses[0]), "--insecure".to_owned()]);
    (cluster, token)
}

#[test]
fn a_new_node_without_tokens_serves_nothing_until_it_is_allowed_to() {
    let (mut cluster, token) = start_with_tokens();
    let range = json!({ "key": base64("a") }).to_string();
    let requests = [
        Request::put("/kv/a", b"1"),
        Request::get("/kv?stale"),
        Request::get("/backup"),
        Request::post("/v3/kv/range", range.as_bytes()),
        Request::new("DELETE", "/cluster/nodes/node1"),
    ];
    for _ in ["new", "restarted"] {
        cluster.spawn_node(3);
        wait_until("the node has joined", || {
            let statuses = requests
                .iter()
                .filter_map(|it| cluster.daemon(3).call(it).ok())
                .map(|it| it.status);
            assert_eq!(Vec::from_iter(statuses.filter(|it| *it != 503)), [0; 0]);
            cluster.health(3).is_some_and(|it| it.leader.is_some())
        });
        cluster.daemon(3).wait_problem("no-tokens", "neither --auth-file");
        assert_eq!(cluster.call(3, &requests[0]).problem_kind(), "no-tokens");
        assert_eq!(cluster.call(3, &Request::get("/readyz")).status, 503);
        cluster.kill(3);
    }
    cluster.node_setup_mut(3).flags.push("--allow-no-tokens".to_owned());
    restart(&mut cluster, 3);
    cluster.put(3, "/kv/a", b"1");
    let admin = Caller::nobody(cluster.ports()[0]).with_token(&token);
    let problem = wait_for("the others report it", || admin.problems("settings-differ").pop());
    assert!(
        problem.contains("node4 differs from this node in --auth-file (only here)"),
        "{problem}"
    );

    let wait_claim = |is_made: bool| {
        wait_until(&format!("the claim that the node is open is {is_made}"), || {
            let problem = admin.problems("settings-differ").pop();
            problem.is_some_and(|it| it.contains("serves all keys without a token") == is_made)
        });
    };
    wait_claim(true);
    admin.enable();
    wait_until("the node asks for a token", || cluster.call(3, &requests[0]).status == 401);
    wait_claim(false);
}

#[test]
fn the_service_reads_every_line_that_the_check_reads() {
    let sandbox = Sandbox::new();
    let (root, port) = (sandbox.root().display().to_string(), sandbox.reserve_port());
    new_token(&format!("{root}/tokens"), "ada", &[]);
    let unit = include_str!("../../../../deploy/kv-daemon.service");
    let unit = unit.replace("/etc/kv-daemon", ".").replace("/var/lib/kv-daemon", ".");
    let values = |name| unit.lines().filter_map(move |it| it.strip_prefix(name));
    assert_eq!(values("EnvironmentFile=").count(), 0);
    let mut setup = Setup::new(sandbox.root(), "a", port);
    for (settings, dir) in [
        ("\u{feff}KV_AUTH_FILE=tokens", "node"),
        ("export KV_AUTH_FILE=tokens\nKV_DATA_DIR=own", "own"),
    ] {
        fs::write(
            sandbox.path("kv-daemon.env"),
            format!("{settings}\nKV_PORT={port}\nRUST_LOG=debug"),
        )
        .unwrap();
        let mut command = std::process::Command::new(&setup.program);
        command
            .env_clear()
            .current_dir(&root)
            .envs(values("Environment=").filter_map(|it| it.split_once('=')));
        command.args(values("ExecStart=").flat_map(|it| it.split(' ').skip(1)));
        setup.data_dir = sandbox.path(dir);
        let mut node = setup.start_with_command(command);
        node.wait_ready();
        assert_eq!(node.call(&Request::put("/kv/a", b"")).unwrap().status, 401);
        assert!(setup.data_dir.join("META").exists());
        node.wait_for_log_text("DEBUG");
    }
}

#[test]
fn older_tokens_of_a_name_are_named_replaced_and_revoked() {
    let sandbox = Sandbox::new();
    let file = sandbox.path("tokens").display().to_string();
    let token = |args: &[&str]| kv(&[&["token"], args, &["--file", &file]].concat());
    fs::write(&file, "# Who may do what.\n").unwrap();
    let (admin, other) =
        (new_token(&file, "ada", &["--role", "admin"]), new_token(&file, "bob", &[]));
    for prefix in ["pay", "pay/*"] {
        let refused = token(&["new", "pay", "--prefix", prefix]);
        assert!(refused.code == Some(2) && refused.stderr.contains("`pay/`"), "{refused:?}");
    }
    assert!(token(&["new", "ada"]).stderr.contains("already has 1 token (admin)"));
    let node = OneNode::start(&format!("--auth-file {file}"));
    let is_valid = |token: &str| {
        node.request("GET", "/kv", &[&format!("Authorization: Bearer {token}")], b"").status == 200
    };
    assert!(is_valid(&admin));

    let reader = new_token(&file, "ada", &["--replace", "--role", "read"]);
    wait_until("only the new token is valid", || is_valid(&reader) && !is_valid(&admin));
    let listed = token(&["list", "--format", "json"]).json();
    let rows = listed.as_array().unwrap().iter().map(|it| json!([it["name"], it["role"]]));
    assert_eq!(json!(Vec::from_iter(rows)), json!([["bob", "read"], ["ada", "read"]]));
    token(&["new", "bob"]);
    let newest = token(&["list", "--format", "json"]).json()[2]["sha256"].take();
    assert_eq!(token(&["revoke", "bob", "--keep-newest"]).code, Some(0));
    let revoke = |digits| token(&["revoke", &newest.as_str().unwrap()[..digits]]).code;
    assert_eq!([11, 12, 12].map(revoke), [1, 0, 1].map(Some));
    wait_until("the token is revoked", || is_valid(&reader) && !is_valid(&other));
    assert_eq!(token(&["revoke", "ada"]).code, Some(0));
    wait_until("the last token is revoked", || !is_valid(&reader));
    assert_eq!(fs::read_to_string(&file).unwrap(), "# Who may do what.\n");
}
