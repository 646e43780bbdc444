//! One team uses up a limit of a node. The others still work, and the operator finds and ends the cause.

use std::process::Command;

use kv_proto::WatchRequest;
use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::etcd::{base64, message_from_json};
use crate::support::http::Connection;
use crate::support::kv::{KvOutput, kv_at};
use crate::support::rights::Caller;
use crate::support::{wait_for, wait_until};

struct Teams {
    root: Caller,
    greedy: Caller,
    shop: Caller,
    metrics: Caller,
    _cluster: Cluster,
}

impl Teams {
    /// The node has room for 60 connections, 32 MiB of responses and 16 MiB of calls.
    fn start() -> Teams {
        let mut cluster = Cluster::prepare(1, &["--quota=64MiB"]);
        let metrics = Caller::nobody(cluster.sandbox.reserve_port());
        cluster.node_setup_mut(0).flags.push(format!("--metrics-port={}", metrics.port));
        let mut shell = Command::new("sh");
        shell.args(["-c", "ulimit -n 730 && exec \"$0\" \"$@\""]);
        cluster.spawn_node_with_wrapper(0, shell);
        wait_until("the node is ready", || {
            cluster.daemon(0).get("/readyz").is_ok_and(|it| it.status == 200)
        });
        let root = Caller::nobody(cluster.ports()[0]).enable();
        let [greedy, shop] = ["greedy", "shop"].map(|name| root.add_team(name));
        Teams { root, greedy, shop, metrics, _cluster: cluster }
    }

    fn shop_works(&self) {
        let shop = &self.shop;
        let mut watch = open(shop, "GET /watch?prefix=shop/").expect("a watch");
        let grpc = shop.grpc();
        let mut grpc_watch = grpc.watch(json!({ "key": base64("shop/a") }));
        shop.expect(201, "PUT /kv/shop/a?timeout=1m 1");
        assert_eq!(shop.expect(200, "GET /kv/shop/a").text(), "1");
        while !String::from_utf8_lossy(&watch.read_chunk().unwrap()).contains("shop/a") {}
        assert_eq!(grpc.next_response(&mut grpc_watch).events.len(), 1);
        assert_eq!(kv(&self.root, "role grant shop write shop/").code, Some(0));
        let lock = kv(shop, "lock shop/job -- true");
        assert_eq!(lock.code, Some(0), "{lock:?}");
    }

    fn operator_ends(&self, limit: &str) {
        let problem = format!("has reached its limit on {limit}");
        for caller in [&self.shop, &self.metrics] {
            let health = caller.expect(200, "GET /health");
            let text = health.text();
            assert!(text.contains(&problem) && !text.contains("greedy"), "{text}");
        }
        let doctor = kv(&self.root, "doctor");
        assert!(doctor.text().contains(" user delete greedy"), "{}", doctor.text());
        assert_eq!(kv(&self.root, "user delete greedy").code, Some(0));
        wait_until("the problem has ended", || self.metrics.problems("limit").is_empty());
    }
}

fn kv(caller: &Caller, line: &str) -> KvOutput {
    kv_at(caller.port, &format!("--token {} {line}", caller.token))
}

/// Leaves the response unread. `None` if the request is refused.
fn open(caller: &Caller, line: &str) -> Option<Connection> {
    let mut connection = caller.begin(line, &[]);
    connection.read_head().unwrap().0.contains("200").then_some(connection)
}

/// Opens `count` responses, after which the next one is refused.
fn leak(caller: &Caller, count: usize, line: &str) -> Vec<Connection> {
    let leaked = (0..count).map(|_| wait_for(line, || open(caller, line))).collect();
    assert!(open(caller, line).is_none());
    leaked
}

#[test]
fn leaked_watches_leave_connections_for_others() {
    let teams = Teams::start();
    teams.root.set_password("shop", "secret");
    let _watches = leak(&teams.greedy, 60, "GET /watch?prefix=greedy/");
    teams.shop_works();
    Caller::nobody(teams.shop.port).log_in("shop", "secret").expect(200, "GET /kv/shop/a");
    assert!(open(&teams.greedy, "GET /watch?prefix=greedy/").is_none());
    let top = teams.root.expect(200, "GET /top").json();
    let row = top["clients"].as_array().unwrap().iter().find(|it| it["name"] == "greedy");
    assert_ne!(row.unwrap()["load"]["refusals"], 0, "{top}");
    teams.operator_ends("connections");
}

#[test]
fn each_request_on_a_connection_of_http2_counts_for_its_own_user() {
    let teams = Teams::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let sender = runtime.block_on(async {
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", teams.shop.port)).await.unwrap();
        // The responses stay unread. With a full window, the server would close the connection in time.
        let mut settings = h2::client::Builder::new();
        settings.initial_connection_window_size(16 << 20);
        let (sender, connection) = settings.handshake::<_, bytes::Bytes>(stream).await.unwrap();
        tokio::spawn(connection);
        sender
    });
    let get = |caller: &Caller, target: &str| {
        let request = hyper::Request::get(format!("http://localhost{target}"));
        let request = request.header("authorization", &caller.token).body(()).unwrap();
        runtime.block_on(async {
            let mut sender = sender.clone().ready().await.unwrap();
            sender.send_request(request, true).unwrap().0.await.unwrap()
        })
    };
    let _watches = Vec::from_iter((0..200).map(|round| {
        assert_eq!(get(&teams.shop, "/kv/shop/a?stale").status(), 404, "round {round}");
        get(&teams.greedy, "/watch?prefix=greedy/")
    }));
    teams.operator_ends("connections");
}

#[test]
fn leaked_watches_of_grpc_leave_memory_for_others() {
    let teams = Teams::start();
    let [greedy, shop] =
        [("greedy", &teams.greedy, 1900), ("shop", &teams.shop, 20)].map(|(name, team, wanted)| {
            // A proxy has used the connection for the other team before.
            let (other, other_key) =
                if name == "shop" { (&teams.greedy, "greedy/a") } else { (&teams.shop, "shop/a") };
            let (mut grpc, key) = (other.grpc(), base64(format!("{name}/{}", "k".repeat(4000))));
            drop(grpc.watch(json!({ "key": base64(other_key) })));
            grpc.channel.metadata.insert("token", team.token.parse().unwrap());
            let request: WatchRequest = message_from_json(
                json!({ "create_request": { "key": key, "start_revision": 1000 } }),
            );
            let mut stream = grpc.open_stream("Watch/Watch");
            (0..wanted).for_each(|_| stream.send(&request));
            let granted = (0..wanted).filter(|_| !grpc.next_response(&mut stream).canceled);
            (granted.count(), stream, grpc)
        });
    assert!(greedy.0 < 1900);
    assert_eq!(shop.0, 20);
    teams.shop_works();
    teams.operator_ends("the memory for calls");
}
