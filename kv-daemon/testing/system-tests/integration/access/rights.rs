//! The rules of users, roles and tokens in one cluster.

use std::cell::OnceCell;
use std::fs::{self, File};
use std::time::{SystemTime, UNIX_EPOCH};

use kv_proto::encoding::Encoding;
use kv_proto::status::Status;
use kv_proto::{
    DeleteRangeRequest, DeleteRangeResponse, LockRequest, LockResponse, RangeRequest,
    RangeResponse, WatchResponse,
};
use kv_service::store::rights::with_rights;
use serde_json::json;

use super::secure::{create_certificates, with_paths};
use crate::support::certificates::peer_flags;
use crate::support::cluster::Cluster;
use crate::support::daemon::Setup;
use crate::support::etcd::{base64, message_from_json};
use crate::support::http::{Connection, Request};
use crate::support::kv::{kv, new_token};
use crate::support::rights::Caller;
use crate::support::sandbox::Sandbox;
use crate::support::{wait_for, wait_until};

/// Three nodes with certificates, and a fourth that can join them.
fn start_cluster() -> Cluster {
    let mut cluster = Cluster::prepare(4, &[]);
    let flags = peer_flags(&cluster.sandbox.path("certs"));
    let joiner = cluster.node_setup_mut(3).address();
    cluster.join_through(3, 0);
    for i in 0..4 {
        cluster.node_setup_mut(i).flags.extend(flags.clone());
        cluster.node_setup_mut(i).peers.retain(|it| *it != joiner);
    }
    cluster.start_nodes(0..3);
    cluster
}

#[test]
fn a_change_holds_at_once_on_every_node() {
    let mut cluster = start_cluster();
    let ports = cluster.ports();
    let leader = cluster.settle();
    let [lagging, other] = [1, 2].map(|it| (leader + it) % 3);
    // The request waits in the socket of a paused follower, and the change behind a large value.
    let mut ask_after_pause = |root: &Caller, line: &str, change: &dyn Fn() -> Caller| {
        cluster.pause(lagging);
        let put = format!("PUT /kv/large {}", "x".repeat(2 << 20));
        wait_until("the large value is written", || root.send(&put, &[]).status < 300);
        let caller = change().at(ports[lagging]);
        let mut connection = caller.begin(line, &["Content-Length: 0"]);
        cluster.resume(lagging);
        (connection.receive("GET").unwrap().status, caller)
    };
    let mut expect_after_pause =
        |root: &Caller, status, line: &str, change: &dyn Fn() -> Caller| {
            let (first_status, caller) = ask_after_pause(root, line, change);
            assert!([status, 503, 504].contains(&first_status), "{line}: {first_status}");
            ports[..3].iter().for_each(|port| _ = caller.at(*port).expect(status, line));
        };
    let (nobody, root) = (Caller::nobody(ports[other]), OnceCell::new());
    nobody.expect(201, "PUT /kv/pay/a 1");
    expect_after_pause(&nobody, 401, "GET /kv/pay/a", &|| {
        root.get_or_init(|| nobody.enable());
        nobody.clone()
    });
    let root = root.get().unwrap();
    let pay = root.add_team("pay");
    for line in ["GET /kv/pay/a", "PUT /kv/pay/a", "GET /kv?prefix=pay/"] {
        expect_after_pause(root, 200, line, &|| root.new_token("pay").0);
        let (revoked, revocation) = root.new_token("pay");
        revoked.at(ports[lagging]).expect(200, line);
        expect_after_pause(root, 401, line, &|| {
            root.expect(200, &revocation);
            revoked.clone()
        });
        for (verb, status) in [("revoke", 403), ("grant", 200)] {
            expect_after_pause(root, status, line, &|| {
                root.change_role("pay", verb, "pay/", "read write");
                pay.clone()
            });
        }
    }
    check_that_waits_end(root, &pay.at(ports[lagging]));
}

#[test]
fn a_node_that_may_have_missed_the_rights_serves_no_keys() {
    let mut cluster = start_cluster();
    let ports = cluster.ports();
    let nobody = Caller::nobody(ports[cluster.settle()]);
    let reads = ["GET /kv/pay/a?consistency=stale", "GET /kv?consistency=stale"];
    nobody.expect(201, "PUT /kv/pay/a 1");
    // Without a leader, a node gets no further than its snapshot, which has the key and no rights.
    for node in ports[..3].iter().map(|port| nobody.at(*port)) {
        node.expect(200, "GET /kv/pay/a");
        node.expect(200, "POST /cluster/snapshot");
    }
    let pay = nobody.enable().add_team("pay");
    let dirs = [0, 1, 3].map(|i| cluster.node_setup_mut(i).data_dir.clone());
    for dir in &dirs[..2] {
        wait_until("it is recorded", || {
            dir.join("RIGHTS-ON").exists() && !dir.join("RIGHTS-UNKNOWN").exists()
        });
    }
    cluster.kill_all();
    // A new node has this file until it has caught up.
    fs::rename(dirs[1].join("RIGHTS-ON"), dirs[1].join("RIGHTS-UNKNOWN")).unwrap();

    for i in [0, 1, 3] {
        cluster.spawn_node(i);
        cluster.daemon(i).wait_alive();
        if i != 3 {
            cluster.daemon(i).wait_for_log_text("restored the snapshot");
        }
        assert_eq!(dirs[i.min(2)].join("RIGHTS-UNKNOWN").exists(), i != 0);
        let range = r#"POST /v3/kv/range {"key":"cGF5L2E=","serializable":true}"#;
        for line in reads.into_iter().chain([range]) {
            let response = nobody.at(ports[i]).send(line, &[]);
            let is_refused =
                [401, 503].contains(&response.status) || response.text().contains("name is empty");
            assert!(is_refused, "{line} at {i}: {}", response.text());
        }
        cluster.kill(i);
    }
    cluster.spawn_all();
    for i in [3, 1, 0] {
        cluster.daemon(i).wait_alive();
        reads.iter().for_each(|line| _ = nobody.at(ports[i]).expect(401, line));
        pay.at(ports[i]).expect(200, "GET /kv/pay/a");
    }
}

/// Requests that wait outlast a new right, and end with the right that they use.
fn check_that_waits_end(root: &Caller, pay: &Caller) {
    let grpc = pay.grpc();
    let mut grpc_watch = grpc.watch(json!({ "key": base64("pay/w") }));
    let mut watch = pay.begin("GET /watch?key=pay/w", &[]);
    assert!(watch.read_head().unwrap().0.contains("200"));
    let revision = &root.expect(201, "PUT /kv/pay/w").json()["revision"];
    assert_eq!(grpc.next_response(&mut grpc_watch).events.len(), 1);
    let mut polls = ["w", "never"]
        .map(|key| pay.begin(&format!("GET /kv/pay/{key}?wait=10m&index={revision}"), &[]));
    wait_until("the long polls wait", || {
        pay.expect(200, "GET /metrics").metric("kv_watchers") == 4
    });
    let mut uploads = ["done", "cut"].map(|key| {
        let mut upload =
            pay.begin(&format!("PUT /kv/pay/{key}?timeout=100s"), &["Transfer-Encoding: chunked"]);
        upload.send_chunk(&vec![7; 3 << 20]).unwrap();
        upload
    });
    let lock = LockRequest { name: "pay/lock".into(), lease: 0 };
    let held = grpc.call::<LockResponse>("v3lockpb.Lock/Lock", &lock).unwrap().key;
    let mut lock_waits = [2, 3].map(|queue_length| {
        let mut call = grpc.open_stream("v3lockpb.Lock/Lock");
        call.send_bytes(Encoding::Grpc.encode(&lock).into(), true);
        let queue = json!({ "key": base64("pay/lock/"), "range_end": base64("pay/lock0") });
        let queue: RangeRequest = message_from_json(queue);
        wait_until("the call is queued", || {
            grpc.call::<RangeResponse>("KV/Range", &queue).is_ok_and(|it| it.count == queue_length)
        });
        call
    });

    root.change_role("pay", "grant", "shared/", "read");
    root.expect(200, "PUT /kv/pay/w first");
    assert_eq!(grpc.next_response(&mut grpc_watch).events.len(), 1);
    wait_until("the event arrives", || text_of_chunk(&mut watch).contains("first"));
    assert_eq!(polls[0].receive("GET").unwrap().text(), "first");
    uploads[0].send_chunk(b"").unwrap();
    assert_eq!(uploads[0].receive("PUT").unwrap().status, 201);
    pay.etcd("lock/unlock", json!({ "key": base64(held) }));
    grpc.block_on(lock_waits[0].receive::<LockResponse>()).unwrap();

    root.change_role("pay", "revoke", "pay/", "read write");
    root.expect(200, "PUT /kv/pay/w second");
    wait_until("the watch ends", || {
        let text = text_of_chunk(&mut watch);
        assert!(!text.contains("second"), "{text}");
        text.is_empty()
    });
    let reason = wait_for("the watch of etcd ends", || {
        let WatchResponse { events, canceled, cancel_reason, .. } =
            grpc.next_response(&mut grpc_watch);
        assert_eq!(events, []);
        canceled.then_some(cancel_reason)
    });
    assert!(reason.contains("permission denied"), "{reason}");
    assert_eq!(polls[1].receive("GET").unwrap().status, 403);
    assert_eq!(uploads[1].receive("PUT").unwrap().status, 403);
    assert_eq!(
        grpc.block_on(lock_waits[1].receive::<LockResponse>()),
        Err(Status::PERMISSION_DENIED)
    );
    root.expect(404, "GET /kv/pay/cut");
    root.change_role("pay", "grant", "pay/", "read write");
}

fn text_of_chunk(connection: &mut Connection) -> String {
    String::from_utf8(connection.read_chunk().unwrap()).unwrap()
}

#[test]
fn a_cluster_without_certificates_says_what_rights_need() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.settle();
    for nobody in cluster.ports().into_iter().map(Caller::nobody) {
        assert!(nobody.expect(409, "POST /auth/enable").text().contains("--peer-cert"));
        assert!(nobody.etcd("auth/enable", json!({})).to_string().contains("--peer-cert"));
        nobody.expect(404, "GET /kv/a");
    }
    // The deletes of ranges are audited also while rights are off.
    let nobody = Caller::nobody(cluster.ports()[0]);
    nobody.expect(200, "DELETE /kv?prefix=a");
    nobody.expect(200, r#"POST /txn {"success":[{"delete":{"prefix":"b"}}]}"#);
    let delete = DeleteRangeRequest { key: "c".into(), range_end: "d".into(), prev_kv: false };
    nobody.grpc().call::<DeleteRangeResponse>("KV/DeleteRange", &delete).unwrap();
    for prefix in ["a", "b", "c"] {
        let line = format!("somebody at 127.0.0.1: delete the prefix {prefix:?}: 0 keys deleted");
        cluster.daemon(0).wait_for_log_text(&line);
    }
}

#[test]
fn a_single_node_has_no_peers_however_its_rights_have_arrived() {
    let mut cluster = Cluster::start(1, &[]);
    let (nobody, backup) = (Caller::nobody(cluster.ports()[0]), cluster.sandbox.path("backup"));
    let mut connection = Connection::to_port(nobody.port);
    assert_eq!(connection.call(&Request::get("/raft/hello")).unwrap().status, 200);
    let upgrade = ["kv-from: 2", "kv-max-level: 10", "connection: upgrade", "upgrade: kv-raft"];
    let mut stream = nobody.begin("GET /raft/log", &upgrade);
    assert_eq!(stream.receive("GET").unwrap().status, 101);
    let root = nobody.enable();
    assert_eq!(connection.call(&Request::get("/raft/hello")).unwrap().status, 403);
    assert!(stream.wait_closed());

    let pay = root.add_team("pay");
    pay.expect(201, "PUT /kv/pay/a 1");
    root.expect(200, r#"PATCH /auth/users/pay {"password":"sesame"}"#);
    let first_login = nobody.log_in("pay", "sesame");
    fs::write(&backup, root.expect(200, "GET /backup").body).unwrap();
    let (_, saved) = kv_service::backup::restore(File::open(&backup).unwrap()).unwrap();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let knows_login = with_rights(&saved, |it| it.find_login(&first_login.token, now).is_some());
    assert!(!knows_login, "the backup has the secret that signs logins");

    let elsewhere = format!("http://127.0.0.1:{}", cluster.sandbox.reserve_port());
    let mut login = first_login;
    for way in ["enable", "restart", "restore", "recover"] {
        if way != "enable" {
            cluster.stop(0);
            let setup = cluster.node_setup_mut(0);
            let (old_dir, new_dir) = (setup.data_dir.clone(), setup.data_dir.with_file_name(way));
            if way == "restore" {
                (setup.data_dir, setup.flags) =
                    (new_dir, vec![format!("--restore={}", backup.display())]);
            } else if way == "recover" {
                let output = kv(&[
                    "recover",
                    old_dir.to_str().unwrap(),
                    "--yes",
                    "--to",
                    new_dir.to_str().unwrap(),
                ]);
                assert_eq!(output.code, Some(0), "{output:?}");
                (setup.data_dir, setup.flags) = (new_dir, Vec::new());
            }
            cluster.spawn_node(0);
            cluster.daemon(0).wait_alive();
        }
        // Until it has read its backup, a node is a new one without data.
        if way == "restore" {
            cluster.daemon(0).wait_ready();
        }
        println!("after {way}");
        for line in ["GET /raft/hello", "POST /raft/propose", "POST /carp/ask"] {
            assert_eq!(root.send(line, &[]).status, 403, "{line}");
        }
        assert_eq!(nobody.begin("GET /raft/log", &upgrade).receive("GET").unwrap().status, 403);
        nobody.expect(401, "GET /kv/pay/a?consistency=stale");
        pay.expect(200, "GET /kv/pay/a");
        for line in [
            format!("POST /cluster/nodes {}", json!({ "address": elsewhere })),
            format!("POST /v3/cluster/member/add {}", json!({ "peerURLs": [elsewhere] })),
            format!("POST /carp/members {}", json!({ "id": "b", "urls": [elsewhere] })),
        ] {
            let response = root.send(&line, &[]);
            assert!(response.text().contains("--peer-cert"), "{line}: {}", response.text());
        }
        login.expect(if ["enable", "restart"].contains(&way) { 200 } else { 401 }, "GET /kv/pay/a");
        login = nobody.log_in("pay", "sesame");
        let has_warned = cluster.daemon(0).stderr().contains("revoked since is valid again");
        assert_eq!(has_warned, way == "restore");
    }

    for line in ["DELETE /auth/users/root", r#"PATCH /auth/users/root {"revoke":["root"]}"#] {
        assert!(root.expect(409, line).text().contains("a user must have the role `root`"));
    }
    root.expect(200, r#"PATCH /auth/users/pay {"grant":["root"]}"#);
    pay.expect(200, "DELETE /auth/users/root");
    pay.expect(409, "DELETE /auth/users/pay");
    pay.expect(200, "POST /auth/disable");
    nobody.expect(200, "GET /raft/hello");
    nobody.expect(200, "DELETE /auth/users/pay");
    assert_eq!(
        nobody.etcd("auth/enable", json!({}))["message"],
        "etcdserver: root user does not exist"
    );
}

#[test]
fn a_certificate_names_a_user_and_a_token_goes_first() {
    let ((_dir, path_of), sandbox) = (create_certificates(), Sandbox::new());
    let mut setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    let mut node = setup.start();
    node.wait_ready();
    let root = Caller::nobody(setup.port).enable();
    root.add_team("client").expect(201, "PUT /kv/client/a 1");
    node.terminate();
    let flags =
        ["--tls-cert", "node.pem", "--tls-key", "node-key.pem", "--tls-client-ca", "client-ca.pem"];
    setup.flags = with_paths(&flags, &path_of);
    let _node = setup.start();
    let flags = with_paths(
        &["--ca", "ca.pem", "--cert", "client.pem", "--cert-key", "client-key.pem"],
        &path_of,
    );
    let port = setup.port.to_string();
    let run = |line: &str| {
        let flags = flags.iter().map(String::as_str);
        kv(&Vec::from_iter(["-p", &port].into_iter().chain(flags).chain(line.split(' '))))
    };
    for protocol in ["http", "grpc"] {
        let as_root = format!("--token {} put other 2", root.token);
        for (line, is_allowed) in [
            ("get client/a", true),
            ("put other 2", false),
            (&as_root, true),
            ("--token wrong get client/a", false),
        ] {
            let output = run(&format!("--protocol {protocol} {line}"));
            assert_eq!(output.code, Some(if is_allowed { 0 } else { 7 }), "{line}: {output:?}");
        }
    }
}

#[test]
fn users_and_tokens_of_the_file_stay_within_their_keys_and_are_audited() {
    let sandbox = Sandbox::new();
    let mut setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    let (nobody, file) = (Caller::nobody(setup.port), sandbox.path("tokens").display().to_string());
    let admin = nobody.with_token(&new_token(&file, "admin", &["--role", "admin"]));
    let declared =
        nobody.with_token(&new_token(&file, "pay", &["--role", "write", "--prefix", "pay/"]));
    (setup.flags, setup.log_filter) =
        (vec![format!("--auth-file={file}")], Some("debug".to_owned()));
    let mut node = setup.start();
    node.wait_ready();
    let mut events = admin.begin("GET /events", &[]);
    events.read_head().unwrap();
    let root = admin.enable();
    let (pay, drop_box) = (root.add_team("pay"), root.add_team("box"));

    // Whoever may write all keys of a lease may revoke it. To attach a key, a user needs one of them.
    for (id, caller) in [(1, &pay), (2, &declared)] {
        let (grant, revoke) =
            (format!(r#"POST /leases {{"ttl":"1h","id":{id}}}"#), format!("DELETE /leases/{id}"));
        caller.expect(201, &grant);
        caller.expect(201, &format!("PUT /kv/pay/mine?lease={id}"));
        root.expect(201, &format!("PUT /kv/theirs?lease={id}"));
        caller.expect(200, &format!("PUT /kv/pay/mine?lease={id}"));
        drop_box.expect(403, &format!("PUT /kv/box/a?lease={id}"));
        assert!(!caller.expect(403, &revoke).text().contains("theirs"));
        assert_eq!(
            caller.expect(200, &format!("GET /leases/{id}")).json()["keys"],
            json!([{ "key": "pay/mine" }])
        );
        root.expect(200, "DELETE /kv/theirs");
        caller.expect(200, &revoke);
    }

    root.change_role("box", "revoke", "box/", "read");
    drop_box.expect(201, "PUT /kv/box/a 1");
    let compare = r#"POST /txn {"compare":[{"key":"box/a","value":"1"}]}"#;
    let with_previous = json!({ "key": base64("box/a"), "prev_kv": true });
    let [put, delete] =
        ["put", "deleterange"].map(|it| format!("POST /v3/kv/{it} {with_previous}"));
    for line in
        ["GET /kv/box/a", "PUT /kv/box/a?prev", "DELETE /kv/box/a?prev", compare, &put, &delete]
    {
        drop_box.expect(403, line);
    }
    for condition in ["If-Match: \"1\"", "If-None-Match: *"] {
        assert_eq!(drop_box.send("PUT /kv/box/a 2", &[condition]).status, 403, "{condition}");
    }

    let put_once =
        |caller: &Caller| caller.send("PUT /kv/pay/once", &["Idempotency-Key: same"]).json();
    let revisions =
        [&pay, &declared, &root.new_token("pay").0].map(|it| put_once(it)["revision"].clone());
    assert!(revisions[0] != revisions[1] && revisions[0] == revisions[2], "{revisions:?}");

    let range = json!({ "key": base64("pay/r"), "range_end": base64("pay/s") });
    for line in [
        "DELETE /kv?prefix=pay/r".to_owned(),
        r#"POST /txn {"success":[{"delete":{"prefix":"pay/r"}}]}"#.to_owned(),
        format!("POST /v3/kv/deleterange {range}"),
        format!("POST /v3/kv/txn {}", json!({ "success": [{ "request_delete_range": range }] })),
    ] {
        pay.expect(201, "PUT /kv/pay/r1");
        let revision = pay.expect(201, "PUT /kv/pay/r2").json()["revision"].as_u64().unwrap() + 1;
        pay.expect(200, &line);
        node.wait_for_log_text(&format!(
            "user pay at 127.0.0.1: delete the prefix \"pay/r\": 2 keys deleted, revision {revision}"
        ));
    }
    root.etcd("auth/user/add", json!({ "name": "ada", "password": "sesame-1" }));
    root.expect(200, r#"PATCH /auth/users/ada {"password":"sesame-2"}"#);
    let login = nobody.log_in("ada", "sesame-2");
    login.expect(403, "DELETE /auth/users/pay");
    for text in [
        "] admin at 127.0.0.1: add the user \"root\" if it is missing",
        "user root at 127.0.0.1: add the user \"ada\", set the password of \"ada\": done, revision ",
        "user root at 127.0.0.1: no longer let the role \"box\" read the prefix \"box/\": done, revision ",
        "user ada at 127.0.0.1: DELETE /auth/users/pay: 403",
    ] {
        node.wait_for_log_text(text);
    }
    assert!(!node.stderr().contains("put the key"));

    let mut shown = String::new();
    for line in [
        r#"POST /auth/users {"name":"x","password":["sesame-3"]}"#,
        r#"POST /auth/users {"name":"ada","password":"sesame-4"}"#,
        r#"POST /v3/auth/authenticate {"name":"ada","password":"sesame-5"}"#,
        r#"POST /v3/auth/user/add {"name":"ada","options":"sesame-6"}"#,
        &format!("DELETE /auth/tokens/{}", pay.token),
        "GET /auth/users",
        "GET /config",
    ] {
        shown += root.send(line, &[]).text();
    }
    root.expect(201, "PUT /kv/the-end");
    wait_until("the events have arrived", || {
        shown += &text_of_chunk(&mut events);
        shown.contains("the-end")
    });

    root.expect(200, "POST /auth/disable");
    for caller in [&nobody, &root, &pay] {
        caller.expect(401, "GET /kv/pay/once");
    }
    declared.expect(200, "GET /kv/pay/once");
    node.terminate();
    let entries = kv(&["debug", "log", setup.data_dir.to_str().unwrap()]);
    assert!(entries.text().contains("set the password of"), "{entries:?}");
    shown += &(node.stderr() + entries.text());
    for secret in ["sesame", "$2b$", &admin.token, &root.token, &pay.token, &login.token] {
        assert_eq!(shown.lines().find(|it| it.contains(secret)), None);
    }

    setup.flags.push("--audit-writes".to_owned());
    let mut node = setup.start();
    node.wait_ready();
    let revision = &declared.expect(201, "PUT /kv/pay/b hidden").json()["revision"];
    node.wait_for_log_text(&format!(
        "] pay at 127.0.0.1: put the key \"pay/b\": done, revision {revision}"
    ));
    declared.grpc().put("pay/c", b"hidden");
    node.wait_for_log_text("] pay at 127.0.0.1: put the key \"pay/c\"");
    assert!(!node.stderr().contains("hidden"));
}
