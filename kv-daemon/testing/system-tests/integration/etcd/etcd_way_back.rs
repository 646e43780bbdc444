//! `kv to-etcd`, with a real etcd that `etcdutl` has prepared.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::thread;

use kv_proto::{RangeRequest, RangeResponse};
use serde_json::json;

use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::dev::DevDir;
use crate::support::etcd::{Etcd, GrpcClient, etcdctl, is_installed, message_from_json, post_json};
use crate::support::kv::{kv, kv_at, kv_ok};
use crate::support::rights::Caller;
use crate::support::sandbox::Sandbox;

/// An empty etcd, and its directory.
fn etcd_at(revision: u64, flags: &[&str]) -> Option<(Etcd, Sandbox)> {
    let empty = Etcd::start().filter(|_| is_installed("etcdutl", &["version"]))?;
    let dir = Sandbox::new();
    etcdctl(empty.port, &format!("snapshot save {}", dir.path("empty.db").display()));
    drop(empty);
    let line = format!(
        "snapshot restore empty.db --data-dir d --mark-compacted --bump-revision {revision}"
    );
    let output = Command::new("etcdutl").args(line.split(' ')).current_dir(dir.root()).output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    let data_dir = format!("--data-dir={}", dir.path("d").display());
    Some((Etcd::start_with(&[&[&*data_dir], flags].concat())?, dir))
}

fn advised_revision(port: u16, flags: &str) -> u64 {
    kv_ok(port, &format!("to-etcd --check{flags}"), "").text().trim().parse().unwrap()
}

fn all_keys(port: u16) -> RangeResponse {
    let all: RangeRequest = message_from_json(json!({ "key": "AA==", "range_end": "AA==" }));
    GrpcClient::connect(port).call("KV/Range", &all).unwrap()
}

#[track_caller]
fn assert_fails(port: u16, etcd_port: u16, why: &str) {
    let output = kv_at(port, &format!("to-etcd 127.0.0.1:{etcd_port}"));
    assert!(output.code == Some(1) && output.stderr.contains(why), "{output:?}");
}

#[test]
fn exactly_the_permanent_keys_arrive() {
    budget::reserve(2);
    let cluster = Cluster::start(1, &[]);
    let port = cluster.ports()[0];
    kv_ok(port, "import -", &String::from_iter((0..1100).map(|it| format!("k{it}\t{it}\n"))));
    kv_ok(port, r"--escaped put \x00\xff \xfe\n", "");
    cluster.put(0, "/kv/empty", b"");
    let pairs =
        |all: RangeResponse| Vec::from_iter(all.kvs.into_iter().map(|it| (it.key, it.value)));
    let permanent = pairs(all_keys(port));
    let lease = kv_ok(port, "lease grant 1h", "");
    kv_ok(port, &format!("put k5-leased x --lease {}", lease.text().trim()), "");
    cluster.put(0, "/kv/k99-too-large?ttl=1h", &vec![7; 2 << 20]);
    let Some((etcd, _dir)) = etcd_at(advised_revision(port, ""), &[]) else { return };
    let report = kv_ok(port, &format!("to-etcd 127.0.0.1:{}", etcd.port), "").stderr;
    assert!(report.contains("1102 keys") && report.contains("without 2 keys"), "{report}");
    assert_eq!(pairs(all_keys(etcd.port)), permanent);
    assert_fails(port, etcd.port, "has 1102 keys, and must be empty");
}

#[test]
fn a_watcher_at_the_last_revision_gets_compacted_even_after_keys_expire() {
    budget::reserve(2);
    let cluster = Cluster::start(1, &[]);
    let port = cluster.ports()[0];
    kv_ok(port, "put permanent 1", "");
    kv_ok(port, "put expiring 1 --ttl 1h", "");
    let after_expiry = all_keys(port).header.unwrap().revision as u64 + 1;
    for revision in [1, after_expiry + 1, after_expiry + 2] {
        let Some((etcd, _dir)) = etcd_at(revision, &[]) else { return };
        let grpc = GrpcClient::connect(etcd.port);
        if revision <= after_expiry + 1 {
            assert_fails(port, etcd.port, "watchers would miss changes");
            assert_eq!(all_keys(etcd.port).count, 0);
            continue;
        }
        kv_ok(port, &format!("to-etcd 127.0.0.1:{}", etcd.port), "");
        let mut watch = grpc.watch(json!({ "key": "AA==", "start_revision": after_expiry + 1 }));
        assert_eq!(grpc.next_response(&mut watch).compact_revision as u64, revision);
    }
}

#[test]
fn the_cluster_with_the_highest_revision_decides() {
    budget::reserve(3);
    let dir = DevDir::new();
    let ports = dir.up(2, 1);
    kv_ok(ports[0], "import -", &String::from_iter((0..40).map(|it| format!("k{it}\t1\n"))));
    let expiring = String::from_iter((0..40).map(|it| format!("t{it}\t1\n")));
    kv_ok(ports[0], "import - --ttl 1h", &expiring);
    (0..9).for_each(|_| _ = kv_ok(ports[0], "incr k0", ""));
    let status =
        |port| post_json(port, "maintenance/status", json!({}))["header"]["revision"].take();
    let [a, b] =
        [ports[0], ports[1]].map(|it| status(it).as_str().unwrap().parse::<u64>().unwrap());
    assert_ne!(a, b);
    let revision = a.max(b) + 40 + 1_000_000_000;
    assert_eq!([ports[0], ports[1]].map(|it| advised_revision(it, "")), [revision; 2]);
    let Some((etcd, _dir)) = etcd_at(revision, &[]) else { return };
    kv_ok(ports[1], &format!("to-etcd 127.0.0.1:{}", etcd.port), "");
    let copies = all_keys(etcd.port).kvs;
    assert_eq!(copies.len(), 40);
    assert!(copies.iter().all(|it| it.key[0] == b'k' && revision < it.mod_revision as u64));
}

#[test]
fn large_values_are_named_first_and_fit_into_the_advised_limit() {
    budget::reserve(2);
    let cluster = Cluster::start(1, &[]);
    let port = cluster.ports()[0];
    for (key, bytes) in [("a", 1_572_799), ("b", 1_572_800), ("c", 3_000_000), ("d", 900_000)] {
        cluster.put(0, &format!("/kv/{key}"), &vec![7; bytes]);
    }
    let names = "`b` has 1572800 bytes\n`c` has 3000000 bytes\nkv: too large for etcd: 2 values";
    let check = kv_at(port, "to-etcd --check");
    assert_eq!((check.code, check.text()), (Some(1), ""));
    assert!(
        check.stderr.starts_with(names) && check.stderr.contains("-bytes 3000065"),
        "{check:?}"
    );
    let limit = "--max-request-bytes=3000065";
    let revision = advised_revision(port, &format!(" {limit}"));
    let Some((etcd, _dir)) = etcd_at(revision, &[limit]) else { return };
    assert_fails(port, etcd.port, names);
    kv_ok(port, &format!("to-etcd 127.0.0.1:{} {limit}", etcd.port), "");
    assert_eq!(all_keys(etcd.port).count, 4);
}

#[test]
fn a_write_during_the_copy_fails_it_and_an_expiry_does_not() {
    budget::reserve(2);
    let cluster = Cluster::start(1, &[]);
    let port = cluster.ports()[0];
    kv_ok(port, "import -", "a\tin transit\nb\t1\nc\t1\n");
    let lease = kv_ok(port, "lease grant 1h", "").text().trim().to_owned();
    kv_ok(port, &format!("put leased 1 --lease {lease}"), "");
    let Some((etcd, _dir)) = etcd_at(advised_revision(port, ""), &[]) else { return };
    let copy_during = |action: &(dyn Fn() + Sync)| {
        post_json(etcd.port, "kv/deleterange", json!({ "key": "AA==", "range_end": "AA==" }));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let line = format!("to-etcd {}", listener.local_addr().unwrap());
        thread::scope(|scope| {
            scope.spawn(|| relay(&listener, etcd.port, action));
            let output = kv_at(port, &line);
            // Ends the relay if `kv` has never connected.
            drop(TcpStream::connect(listener.local_addr().unwrap()));
            output
        })
    };
    for line in ["put b 2", "put new 1", "delete c"] {
        let output = copy_during(&|| _ = kv_ok(port, line, ""));
        assert!(output.code == Some(1) && output.stderr.contains("have changed"), "{output:?}");
    }
    let output = copy_during(&|| _ = etcdctl(etcd.port, "put foreign 1"));
    assert!(output.code == Some(1) && output.stderr.contains("another client"), "{output:?}");
    let output = copy_during(&|| _ = kv_ok(port, &format!("lease revoke {lease}"), ""));
    assert_eq!(output.code, Some(0), "{output:?}");
}

/// Passes one connection on, and runs `action` before the value "in transit".
fn relay(listener: &TcpListener, target: u16, action: &dyn Fn()) {
    let (mut caller, _) = listener.accept().unwrap();
    let mut server = TcpStream::connect(("127.0.0.1", target)).unwrap();
    let (mut from, mut to) = (server.try_clone().unwrap(), caller.try_clone().unwrap());
    thread::spawn(move || io::copy(&mut from, &mut to));
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = caller.read(&mut buffer) {
        if String::from_utf8_lossy(&buffer[..length]).contains("in transit") {
            action();
        }
        server.write_all(&buffer[..length]).unwrap();
    }
    server.shutdown(Shutdown::Both).unwrap();
}

#[test]
fn etcd_may_require_certificates() {
    budget::reserve(2);
    let cluster = Cluster::start(1, &[]);
    let (port, tls_port) = (cluster.ports()[0], cluster.sandbox.reserve_port());
    kv_ok(port, "put color blue", "");
    let dir = cluster.sandbox.path("certs").display().to_string();
    assert_eq!(kv(&["dev", "certs", &dir]).code, Some(0));
    let url = format!("https://127.0.0.1:{tls_port}");
    let flags = format!(
        "--client-cert-auth --trusted-ca-file={dir}/client-ca.pem --cert-file={dir}/node.pem \
         --key-file={dir}/node-key.pem --listen-client-urls={url},http://127.0.0.1:{{port}}"
    );
    let flags = Vec::from_iter(flags.split(' '));
    let Some((etcd, _dir)) = etcd_at(advised_revision(port, ""), &flags) else { return };
    let line = format!("to-etcd {url} --dest-ca {dir}/ca.pem");
    let refused = kv_at(port, &line);
    assert!(refused.code == Some(3) && refused.stderr.contains("--dest-cert"), "{refused:?}");
    kv_ok(
        port,
        &format!("{line} --dest-cert {dir}/client.pem --dest-cert-key {dir}/client-key.pem"),
        "",
    );
    assert_eq!(all_keys(etcd.port).count, 1);
}

#[test]
fn the_copy_of_a_store_with_rights_ends_with_the_step_for_logins() {
    budget::reserve(2);
    let cluster = Cluster::start(1, &[]);
    let port = cluster.ports()[0];
    kv_ok(port, "put color blue", "");
    let Some((etcd, _dir)) = etcd_at(advised_revision(port, ""), &[]) else { return };
    let token = Caller::nobody(port).enable().token;
    let line = format!("-q --token {token} to-etcd 127.0.0.1:{}", etcd.port);
    assert_eq!((kv_at(port, &line).code, all_keys(etcd.port).count), (Some(2), 0));
    let report = kv_ok(port, &format!("{line} --yes"), "").stderr;
    assert!(report.contains(&format!(":{} auth enable`", etcd.port)), "{report}");
    assert_eq!(all_keys(etcd.port).count, 1);
}
