//! `kv join-cluster` for nodes that already run.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::fake_server::closed_address;
use crate::support::http::Request;
use crate::support::kv::{KvOutput, kv};
use crate::support::{wait_for, wait_until};

fn start_each_alone(node_count: usize) -> Cluster {
    let mut cluster = Cluster::prepare(node_count, &[]);
    (0..node_count).for_each(|i| cluster.node_setup_mut(i).peers.clear());
    cluster.start_all();
    cluster
}

fn join(cluster: &Cluster, node: usize, member: &str) -> KvOutput {
    kv(&["join-cluster", "-p", &cluster.ports()[node].to_string(), "--known-cluster-node", member])
}

#[test]
fn only_a_node_with_nothing_to_lose_joins() {
    let mut cluster = start_each_alone(3);
    let [first, second] = [0, 1].map(|i| cluster.node_setup_mut(i).address());
    let check_refusal = |node, member: &str, reason| {
        let output = join(&cluster, node, member);
        assert!(output.code == Some(1) && output.stderr.contains(reason), "{output:?}");
    };
    cluster.put(0, "/kv/color", b"blue");
    check_refusal(0, &second, "keys (1)");
    check_refusal(2, &format!("{first},{second}"), "different clusters");
    check_refusal(1, &second, "this node itself");
    check_refusal(1, &closed_address().to_string(), "No node answers");
    let lease = cluster.call(1, &Request::post("/leases", br#"{"ttl":"1h"}"#)).json();
    check_refusal(1, &first, "leases (1)");
    let lease_id = lease["id"].to_string().replace('"', "");
    kv(&["-p", &cluster.ports()[1].to_string(), "lease", "revoke", &lease_id]);

    let node_id = |i| cluster.call(i, &Request::get("/health")).json()["node_id"].clone();
    for i in [1, 2] {
        let (old_id, output) = (node_id(i), join(&cluster, i, &first));
        assert_eq!(output.code, Some(0), "{output:?}");
        assert_ne!(node_id(i), old_id);
        assert_eq!(cluster.get(i, "/kv/color"), b"blue");
    }
    check_refusal(1, &first, "other members");
    let dirs = fs::read_dir(cluster.node_setup_mut(1).data_dir.parent().unwrap()).unwrap();
    assert!(dirs.flatten().any(|it| it.file_name().to_string_lossy().contains(".alone-")));
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_voters(&[0, 1, 2]);
    let mark = cluster.node_setup_mut(0).data_dir.join("ALONE");
    wait_until("the first node can no longer be fenced", || !mark.exists());
}

/// The node waits only two seconds for the write, so the test runs alone.
#[test]
fn a_write_that_ends_after_the_first_check_is_not_lost() {
    budget::run_alone();
    let mut cluster = start_each_alone(2);
    let mut put = TcpStream::connect(cluster.node_setup_mut(1).address()).unwrap();
    let head = "PUT /kv/late?timeout=1m HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1\r\nexpect: 100-continue\r\n\r\n";
    put.write_all(head.as_bytes()).unwrap();
    put.read_exact(&mut [0; "HTTP/1.1 100 Continue\r\n\r\n".len()]).unwrap();
    let body = format!(r#"{{"addresses":["{}"]}}"#, cluster.node_setup_mut(0).address());
    assert_eq!(cluster.call(1, &Request::post("/cluster/join", body.as_bytes())).status, 202);
    let mut answer = String::new();
    let _ = put.write_all(b"x").and_then(|()| put.read_to_string(&mut answer));
    assert!(answer.starts_with("HTTP/1.1 201"), "{answer}");
    cluster.daemon(1).wait_for_log_text("not joining");
    wait_for("the node serves again", || cluster.health(1).filter(|it| it.status == "ok"));
    assert_eq!(cluster.get(1, "/kv/late"), b"x");
    assert_eq!(cluster.members(1).len(), 1);
}

#[test]
fn nobody_reads_through_a_fenced_node() {
    let mut cluster = Cluster::start_only_first(4);
    cluster.start_nodes(1..3);
    cluster.wait_voters(&[0, 1, 2]);
    // This write also commits the end of the change, before which the first node is needed.
    cluster.put(0, "/kv/color", b"blue");
    cluster.kill_all();
    fs::remove_dir_all(&cluster.node_setup_mut(0).data_dir).unwrap();
    for i in [0, 3] {
        cluster.start_node(i);
    }
    cluster.spawn_all();
    cluster.wait_health(0, "is fenced", |it| it.status.contains("expects a member"));
    let servers = [0, 1, 2].map(|i| format!("http://127.0.0.1:{}", cluster.ports()[i])).join(",");
    wait_until("clients pass it by", || kv(&["-s", &servers, "put", "a", "1"]).code == Some(0));
    wait_until("its learner refuses reads", || {
        cluster.call(3, &Request::get("/kv/a")).status == 503
    });
}
