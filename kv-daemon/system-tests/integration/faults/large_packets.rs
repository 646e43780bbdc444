//! Links drop large packets, as with a wrong MTU. Heartbeats arrive, and entries do not.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::support::etcd::is_installed;
use crate::support::host_cluster::{HostCluster, PORT};
use crate::support::http::Request;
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
