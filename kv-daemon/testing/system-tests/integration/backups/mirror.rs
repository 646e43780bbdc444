//! `kv mirror` between real servers. The interleavings of a pair are tested in `kv-cli`.

use std::fs;
use std::net::{TcpListener, TcpStream};

use carp::Change;
use kv_client::MapChange;
use rustix::process::Signal;
use serde_json::json;

use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::http::{Request, send_once};
use crate::support::kv::{kv, kv_with_stdin, spawn_kv};
use crate::support::one_node::OneNode;
use crate::support::process::{Exit, Process};
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::{poll, wait_for, wait_until};

/// A running `kv mirror`, which is killed on drop.
pub struct Mirror(Process);

impl Mirror {
    pub fn start(source: u16, target: u16, flags: &[&str]) -> Mirror {
        let (source, target) = (source.to_string(), format!("127.0.0.1:{target}"));
        Mirror(spawn_kv(&[&["-p", &source, "mirror", &target], flags].concat()))
    }

    fn pair([a, b]: [u16; 2], flags: &[&str]) -> [Mirror; 2] {
        let mut mirrors = [Mirror::start(a, b, flags), Mirror::start(b, a, flags)];
        mirrors.iter_mut().for_each(|mirror| mirror.wait_for_text("wins conflicts"));
        mirrors
    }

    pub fn log(&self) -> String {
        self.0.log()
    }

    pub fn wait_for_text(&mut self, text: &str) {
        wait_until(text, || self.log().contains(text) || self.exit_code().is_some());
        assert!(self.log().contains(text));
    }

    fn exit_code(&mut self) -> Option<i32> {
        let Exit::Code(code) = self.0.exit_status()? else { return None };
        Some(code)
    }
}

/// Applies changes such as `a=1 b`, which puts `a` and deletes `b`.
fn change(port: u16, changes: &str) {
    for change in changes.split(' ') {
        let (method, key, value) =
            change.split_once('=').map_or(("DELETE", change, ""), |(key, it)| ("PUT", key, it));
        let (target, body) = (&format!("/kv/{key}?timeout=100s"), value.as_bytes());
        let response = send_once(port, &Request { method, target, headers: &[], body }).unwrap();
        assert!(response.status < 300, "{}", response.text());
    }
}

/// Waits until each cluster exports exactly these keys, written as for [`change`].
fn expect(ports: &[u16], expected: &str) {
    for port in ports {
        let mut actual = String::new();
        poll(|| {
            let export = kv(&["-p", &port.to_string(), "export"]);
            let items = export.text().lines().map(|line| {
                let (key, value) = kv_api::json::parse_item(line).unwrap();
                format!("{}={}", key.escape_ascii(), value.escape_ascii())
            });
            actual = items.collect::<Vec<_>>().join(" ");
            (actual == expected).then_some(())
        });
        assert_eq!(actual, expected);
    }
}

/// Discards all changes so far.
fn compact(port: u16) {
    change(port, "filler=1 filler");
    let revision = send_once(port, &Request::get("/kv?count")).unwrap().json()["revision"].clone();
    let body = json!({ "revision": revision }).to_string();
    let response = send_once(port, &Request::post("/v3/kv/compaction", body.as_bytes())).unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
}

/// Starts another cluster at the same address.
fn replace(cluster: &mut Cluster) {
    cluster.kill_all();
    fs::remove_dir_all(&cluster.node_setup_mut(0).data_dir).unwrap();
    cluster.start_node(0);
}

fn numbered_keys(count: usize, value: usize) -> String {
    (0..count).map(|key| format!("k{key:04}={value}")).collect::<Vec<_>>().join(" ")
}

/// Regression: the echo of an old change overwrote newer ones, and brought deleted keys back.
#[test]
fn the_last_write_stays_in_a_pair_and_reaches_a_third_cluster() {
    budget::reserve(3);
    let nodes = [(); 3].map(|()| OneNode::start(""));
    let [a, b, c] = nodes.each_ref().map(OneNode::port);
    let _mirrors = (Mirror::pair([a, b], &[]), Mirror::start(b, c, &[]));
    for (port, last) in [(a, 5), (b, 10)] {
        for key in 0..30 {
            (last - 4..=last).for_each(|value| change(port, &format!("k{key:04}={value}")));
            change(port, &format!("gone{last}=1 gone{last}"));
        }
        expect(&[a, b, c], &numbered_keys(30, last));
    }
    let counts = nodes.each_ref().map(|node| node.get("/kv?count").json()["count"].clone());
    assert_eq!(counts, [31, 31, 31]);
}

/// Regression: a mirror ended if the new cluster appeared between two requests of one reconnect.
#[test]
fn a_cluster_can_be_replaced_while_a_mirror_reconnects() {
    budget::reserve(2);
    let (node, mut cluster) = (OneNode::start(""), Cluster::start(1, &[]));
    let ports = [node.port(), cluster.ports()[0]];
    let [mut mirror, partner] = Mirror::pair(ports, &["--timeout", "5s"]);
    drop(partner);
    cluster.kill(0);
    change(ports[0], "a=1");
    wait_until("the mirror reconnects", || 3 <= mirror.log().matches("trying again").count());

    let address = ("127.0.0.1", ports[1]);
    let listener = TcpListener::bind(address).unwrap();
    listener.set_nonblocking(true).unwrap();
    let first_request = wait_for("the next attempt begins", || listener.accept().ok());
    drop(listener);
    wait_until("the port is free", || TcpStream::connect(address).is_err());
    replace(&mut cluster);
    drop(first_request);
    mirror.wait_for_text("the destination is another cluster now");
}

/// After a gap in the history, the mirror deletes its copies of the keys that are gone.
#[test]
fn a_mirror_deletes_keys_of_others_only_with_the_delete_flag() {
    budget::reserve(2);
    for (flags, own) in [(&[][..], " own=1"), (&["--delete"], "")] {
        let (mut source, target) = (Cluster::start(1, &[]), OneNode::start(""));
        let port = source.ports()[0];
        change(port, "kept=1 old=1");
        change(target.port(), "own=1");
        let lock = "/kv/locks/%7Ba%7D/0000000000000007";
        target.request("POST", "/leases", &[], br#"{"ttl":"1h","id":7}"#);
        target.put(&format!("{lock}?lease=7"), b"process 1");
        let mut mirror = Mirror::start(port, target.port(), flags);
        mirror.wait_for_text("following");
        mirror.0.pause();
        source.kill(0);
        source.start_node(0);
        source.settle();
        change(port, "old kept=2");
        compact(port);
        mirror.0.signal(Signal::CONT);
        expect(&[target.port()], &format!("kept=2{own}"));
        assert_eq!(target.get(lock).status, 200);
    }
}

#[test]
fn an_empty_target_is_filled_again_but_an_empty_source_deletes_nothing() {
    budget::reserve(2);
    let [mut source, mut target] = [(); 2].map(|()| Cluster::start(1, &[]));
    change(source.ports()[0], "a=1");
    let mut mirror = Mirror::start(source.ports()[0], target.ports()[0], &[]);
    expect(&target.ports(), "a=1");
    replace(&mut target);
    expect(&target.ports(), "a=1");
    replace(&mut source);
    assert_eq!(wait_for("the mirror ends", || mirror.exit_code()), 1);
    expect(&target.ports(), "a=1");
}

/// Regression: the mirror asked only at its start whether the target had several clusters.
#[test]
fn a_target_can_get_more_clusters_but_a_source_cannot() {
    budget::reserve(4);
    let layout =
        ShardingLayout { member_count: 0, spare_count: 2, nodes_per_cluster: 1, slot_bits: 8 };
    let (first, middle, last) =
        (OneNode::start(""), ShardedClusters::start(layout), OneNode::start(""));
    let import = |value| {
        let lines = numbered_keys(300, value).replace('=', "\t").replace(' ', "\n");
        let arguments = ["-p", &first.port().to_string(), "import", "-"];
        assert_eq!(kv_with_stdin(&arguments, lines.as_bytes()).code, Some(0));
    };
    let _into = Mirror::start(first.port(), middle.port(0), &[]);
    let mut out_of = Mirror::start(middle.port(0), last.port(), &[]);
    import(0);
    expect(&[last.port()], &numbered_keys(300, 0));
    let epoch = middle.start_change(MapChange::Members(Change::Add(middle.member(1))));
    (1..10).for_each(import);
    middle.wait_for_moves(epoch);
    import(10);
    change(first.port(), "k0298 k0299");
    expect(&[middle.port(0)], &numbered_keys(298, 10));
    assert_eq!(wait_for("the mirror ends", || out_of.exit_code()), 2);
}
