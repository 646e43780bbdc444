//! Tests the checks that run before a node starts: that its flags are valid, and that other nodes
//! can reach its address.

use std::net::IpAddr;

use kv_daemon::config::preflight::{check_reachability, own_address};
use raft_core::internal::bootstrap::PeerSpec;

use crate::support::daemon::{Exit, Setup};
use crate::support::sandbox::Sandbox;

fn parse_peers(list: &str) -> Vec<PeerSpec> {
    list.split(',').filter(|one| !one.is_empty()).map(|one| one.parse().expect(one)).collect()
}

#[test]
fn a_node_must_advertise_an_address_that_others_can_reach() {
    for (host, advertise, expected) in [
        ("127.0.0.1", None, "127.0.0.1:8001"),
        ("::1", None, "[::1]:8001"),
        ("0.0.0.0", Some("db1.example:9"), "db1.example:9"),
    ] {
        assert_eq!(own_address(host, 8001, advertise).as_deref(), Ok(expected));
    }
    for (host, advertise, expected_text) in [
        ("0.0.0.0", None, "--advertise db1.example:8001"),
        ("::", None, "--advertise"),
        ("127.0.0.1", Some("db1.example"), "--advertise"),
        ("127.0.0.1", Some("0.0.0.0:8001"), "--advertise"),
        ("127.0.0.1", Some("db1.example:0"), "--advertise"),
    ] {
        let error = own_address(host, 8001, advertise).expect_err(host);
        assert!(error.contains(expected_text), "{error}");
    }
}

#[test]
fn a_loopback_host_is_refused_if_peers_are_on_other_machines() {
    let resolve = |host: &str| -> Vec<IpAddr> {
        match host {
            "self.example" => vec!["127.0.1.1".parse().expect("an address")],
            "db2.example" => vec!["10.0.0.2".parse().expect("an address")],
            _ => Vec::new(),
        }
    };
    for (host, peer_list) in [
        ("127.0.0.1", "localhost:8002,127.0.0.1:8003,[::1]:8004,self.example:8005"),
        ("127.0.0.1", ""),
        ("0.0.0.0", "db2.example:8002"),
        ("10.0.0.1", "db2.example:8002"),
    ] {
        assert_eq!(
            check_reachability(host, &parse_peers(peer_list), resolve),
            Ok(()),
            "{host} {peer_list}"
        );
    }
    for (host, peer_list) in [
        ("127.0.0.1", "localhost:8002,db2.example:8003"),
        ("localhost", "10.0.0.2:8002"),
        ("::1", "unknown.example:8002"),
    ] {
        let error =
            check_reachability(host, &parse_peers(peer_list), resolve).expect_err(peer_list);
        assert!(error.contains("--host 0.0.0.0") && error.contains("--advertise"), "{error}");
    }
}

/// Invalid flags are reported before the node creates any file.
#[test]
fn invalid_flags_are_explained_and_nothing_is_created() {
    let sandbox = Sandbox::new();
    let cases = [
        (&["--host", "0.0.0.0"][..], "--advertise"),
        (&["--host", "0.0.0.0", "--advertise", "a:1"], "--tls-cert"),
        (&["--tls-cert", "no-such-file", "--tls-key", "no-such-file"], "no-such-file"),
        (&["--peers", "192.0.2.1:8001"], "--host"),
        (&["--peers", "localhost"], "localhost:8002"),
        (&["--heartbeat", "60s"], "--election-timeout"),
        (&["--segment-bytes", "lots"], "64MiB"),
        (&["--no-such-flag"], "--no-such-flag"),
    ];
    for (i, (flags, expected_text)) in cases.into_iter().enumerate() {
        let mut setup = Setup::new(sandbox.root(), &format!("node{i}"), sandbox.reserve_port());
        setup.flags = flags.iter().map(|flag| flag.to_string()).collect();
        let (exit, daemon) = setup.run_until_exit();
        let log = daemon.stderr();
        assert_eq!(exit, Exit::Code(2), "{flags:?}: {log}");
        assert!(log.contains(expected_text), "{flags:?}: {expected_text:?} is not in: {log}");
        assert!(!setup.data_dir.exists(), "{flags:?}: the directory was created");
    }
}

#[test]
fn settings_can_be_checked_without_starting() {
    let sandbox = Sandbox::new();
    let mut setup = Setup::new(sandbox.root(), "n7", sandbox.reserve_port());
    setup.peers = vec!["localhost:8002".to_owned()];
    setup.flags = vec!["--check".to_owned()];
    let (exit, daemon) = setup.run_until_exit();
    let text = daemon.stdout() + &daemon.stderr();
    assert_eq!(exit, Exit::Code(0), "{text}");
    assert!(text.contains("n7") && text.contains("localhost:8002"), "{text}");
    assert!(!setup.data_dir.exists(), "a check must not create the directory");

    setup.flags.extend(["--encryption-key-file", "no-such-file"].map(str::to_owned));
    let (exit, daemon) = setup.run_until_exit();
    assert_eq!(exit, Exit::Code(2), "{}", daemon.stderr());
    assert!(daemon.stderr().contains("no-such-file"), "{}", daemon.stderr());

    setup.flags = vec!["--help".to_owned()];
    let (exit, daemon) = setup.run_until_exit();
    assert_eq!(exit, Exit::Code(0));
    assert!(daemon.stdout().starts_with("One durable node"), "{}", daemon.stdout());
}
