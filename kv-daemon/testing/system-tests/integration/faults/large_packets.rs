//! Links drop large packets, as with a wrong MTU. Heartbeats arrive, and entries do not.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use kv_benchmark::hosts::Hosts;
use raft_core::prelude::*;
use serde_json::json;

use crate::support::etcd::is_installed;
use crate::support::host_cluster::{HostCluster, PORT, create_hosts};
use crate::support::http::Request;
use crate::support::paths::kv_program;
use crate::support::process::{Exit, Process};
use crate::support::{TIMEOUT, wait_for, wait_until};

const LARGE: &[u8] = &[b'x'; 2000];
/// For one entry of this size, the narrowest link needs longer than a test waits. So an embedded leader
/// leaves only if its transport reports the stall. The server sends so much in several entries.
const HUGE_BYTES: usize = 2_000_000;

fn drop_large_packets(hosts: &Hosts, from: usize, to: usize) {
    let rules = format!(
        "add table ip mtu; add chain ip mtu in {{ type filter hook input priority 0; }}; \
         add rule ip mtu in ip saddr {} meta length gt 1400 drop",
        hosts.address(from)
    );
    let output = hosts.command_on(to).args(["nft", &rules]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_node_whose_large_packets_are_lost_gives_up_the_lead_and_says_that_it_is_behind() {
    if !is_installed("nft", &["--version"]) {
        return;
    }
    let Some(cluster) = HostCluster::start_with_flags(3, &["--election-timeout=1s"]) else {
        return;
    };
    let answer = |i, request: &Request<'_>, status: u16| {
        let what = format!("{} {} gets {status}", request.method, request.target);
        wait_for(&what, || cluster.ask(i, request).filter(|it| it.status / 100 == status / 100))
    };
    let ill = cluster.wait_leader();
    let healthy = cluster.others(ill);
    answer(ill, &Request::put("/kv/small", b"a"), 200);
    for other in &healthy {
        drop_large_packets(&cluster.hosts, ill, *other);
        drop_large_packets(&cluster.hosts, *other, ill);
    }

    let put = |i| json!({ "put": { "key": format!("k{i}"), "value": "x".repeat(2000) } });
    let huge = json!({ "success": Vec::from_iter((0..HUGE_BYTES / 2000).map(put)) }).to_string();
    wait_for("a healthy node leads", || {
        let health = |i| Some(cluster.ask(i, &Request::get("/health"))?.json());
        let own = health(ill)?;
        if own["role"] == "leader" && own["commit_index"] == own["last_log_index"] {
            cluster.ask(ill, &Request::post("/txn?timeout=1s", huge.as_bytes()));
        }
        healthy.iter().find(|it| health(**it).is_some_and(|it| it["role"] == "leader"))
    });
    answer(healthy[0], &Request::put("/kv/small?timeout=1s", b"b"), 200);
    let leader = cluster.wait_leader();
    assert_ne!(leader, ill);

    answer(leader, &Request::put("/kv/large", LARGE), 200);
    let stale = answer(ill, &Request::get("/kv/small?stale&max_stale=1s"), 503);
    assert_eq!(stale.problem_kind(), "too-stale");
    let range = Request::post("/v3/kv/range", br#"{"key":"YQ==","serializable":true}"#);
    let refusal = answer(ill, &range.with_headers(&["grpc-metadata-hasleader: true"]), 503);
    assert!(refusal.text().contains("no leader"), "{refusal:?}");
    let watch = cluster.hosts.run_on(ill, || {
        let (mut socket, mut text) = (TcpStream::connect(("127.0.0.1", PORT))?, String::new());
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket
            .write_all(b"GET /watch?key=large HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")?;
        // A stream that goes on fills this with its signs of life.
        socket.take(1000).read_to_string(&mut text).map(|_| text)
    });
    let watch = watch.unwrap();
    assert!(watch.contains("kv-cut-off: 1") && watch.ends_with("0\r\n\r\n"), "{watch}");

    // No election can help the last two.
    cluster.kill(3 - ill - leader);
    cluster.ask(leader, &Request::put("/kv/small?timeout=1s", b"c"));
    let own_row = wait_for("the leader says that it commits nothing", || {
        let mut command = cluster.hosts.command_on(leader);
        command.args([kv_program(), "-s", &format!("127.0.0.1:{PORT}"), "health", "--format=json"]);
        let report: serde_json::Value =
            serde_json::from_slice(&command.output().ok()?.stdout).ok()?;
        let row = report["nodes"][0].clone();
        let problems = row["health"]["problems"].as_array()?;
        problems.iter().any(|it| it["code"] == "uncommitted").then_some(row)
    });
    assert_eq!(own_row["ok"], false, "{own_row}");
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct ByteCount(usize);

impl TypedState for ByteCount {
    type Command = String;
    type Reply = ();

    fn apply(&mut self, text: String) {
        self.0 += text.len();
    }
}

#[test]
fn an_embedded_leader_whose_large_packets_are_lost_gives_up_the_lead() {
    if !is_installed("nft", &["--version"]) {
        return;
    }
    let Some(hosts) = create_hosts(3) else { return };
    let addresses = [0, 1, 2].map(|i| format!("{}:{PORT}", hosts.address(i)));
    let (open_count, ill, successor) = (AtomicUsize::new(0), OnceLock::new(), OnceLock::new());
    // A node starts threads whenever it needs them, so all its calls are made on its host.
    let run_node = |i: usize| {
        let dir = tempfile::tempdir().unwrap();
        let tcp = TcpOptions { access: AllowedPeers::TrustedNetwork, ..TcpOptions::default() };
        let transport = TcpTransport::bind_with(&addresses[i], tcp).unwrap();
        let (members, state) = (MemberOptions::form(&addresses), Typed::new(ByteCount::default()));
        let node = Node::open_member(dir.path(), members, state, transport).unwrap();
        open_count.fetch_add(1, Ordering::Relaxed);
        wait_until("all nodes are open", || open_count.load(Ordering::Relaxed) == 3);
        wait_until("a healthy node leads", || {
            let status = node.status();
            if status.is_leader() && ill.set(i).is_ok() {
                (0..3).filter(|it| *it != i).for_each(|it| drop_large_packets(&hosts, i, it));
            }
            if status.is_leader() && ill.get() != Some(&i) {
                successor.get_or_init(|| i);
            } else if status.is_leader() && status.core.committed == status.core.last_entry.index {
                drop(node.submit("x".repeat(HUGE_BYTES)).wait());
            }
            successor.get().is_some()
        });
    };
    thread::scope(|scope| {
        for i in 0..3 {
            let (hosts, run_node) = (&hosts, &run_node);
            scope.spawn(move || hosts.run_on(i, || run_node(i)));
        }
    });
    assert_ne!(ill.get(), successor.get());
}

#[test]
fn a_lock_that_waits_at_a_stalled_follower_is_granted_by_another_node() {
    if !is_installed("nft", &["--version"]) {
        return;
    }
    let Some(cluster) = HostCluster::start_with_flags(3, &["--election-timeout=3s"]) else {
        return;
    };
    wait_until("all nodes are ready", || {
        (0..3).all(|i| cluster.ask(i, &Request::get("/readyz")).is_some_and(|it| it.status == 200))
    });
    let leader = cluster.wait_leader();
    let ill = cluster.others(leader)[0];
    let lock = |nodes: &[usize], job: &str, input: Stdio| {
        let servers = nodes.iter().map(|it| format!("{}:{PORT}", cluster.hosts.address(*it)));
        let mut command = cluster.hosts.command_on(nodes[0]);
        command.args([kv_program(), "-s", &Vec::from_iter(servers).join(",")]);
        command.args(["lock", "--ttl", "100s", "job", "--", job]);
        Process::start("kv lock", command.stdin(input))
    };
    let (input, mut feed) = std::io::pipe().unwrap();
    let holder = lock(&[leader], "cat", input.into());
    feed.write_all(b"holding\n").unwrap();
    holder.wait_for_log_text("holding");
    let mut waiter = lock(&[ill, leader], "true", Stdio::null());
    let has_watchers = |i, count: u32| {
        let metrics = cluster.ask(i, &Request::get("/metrics"));
        metrics.is_some_and(|it| it.text().contains(&format!("\nkv_watchers {count}\n")))
    };
    wait_until("the waiting call watches the holder", || {
        // After one late answer, a client stays with its next server. The holder watches there too.
        if has_watchers(leader, 2) {
            waiter.terminate();
            wait_until("its watch has ended", || has_watchers(leader, 1));
            waiter = lock(&[ill, leader], "true", Stdio::null());
        }
        has_watchers(ill, 1)
    });

    drop_large_packets(&cluster.hosts, leader, ill);
    wait_for("the large put succeeds", || {
        cluster.ask(leader, &Request::put("/kv/large", LARGE)).filter(|it| it.status / 100 == 2)
    });
    drop(feed);
    assert_eq!(waiter.wait(), Exit::Code(0));
}
