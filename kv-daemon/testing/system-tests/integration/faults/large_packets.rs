//! Links drop large packets, as with a wrong MTU. Heartbeats arrive, and entries do not.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use crate::support::etcd::is_installed;
use crate::support::host_cluster::{HostCluster, PORT};
use crate::support::http::Request;
use crate::support::paths::kv_program;
use crate::support::process::{Exit, Process};
use crate::support::{TIMEOUT, wait_for, wait_until};

const LARGE: &[u8] = &[b'x'; 2000];

fn drop_large_packets(cluster: &HostCluster, from: usize, to: usize) {
    let rules = format!(
        "add table ip mtu; add chain ip mtu in {{ type filter hook input priority 0; }}; \
         add rule ip mtu in ip saddr {} meta length gt 1400 drop",
        cluster.hosts.address(from)
    );
    let output = cluster.hosts.command_on(to).args(["nft", &rules]).output().unwrap();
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
        drop_large_packets(&cluster, ill, *other);
        drop_large_packets(&cluster, *other, ill);
    }

    answer(ill, &Request::put("/kv/large?timeout=1s", LARGE), 504);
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
    wait_until("the leader says that it commits nothing", || {
        let health = cluster.ask(leader, &Request::get("/health"));
        health.is_some_and(|it| it.text().contains(r#""code":"uncommitted""#))
    });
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

    drop_large_packets(&cluster, leader, ill);
    wait_for("the large put succeeds", || {
        cluster.ask(leader, &Request::put("/kv/large", LARGE)).filter(|it| it.status / 100 == 2)
    });
    drop(feed);
    assert_eq!(waiter.wait(), Exit::Code(0));
}
