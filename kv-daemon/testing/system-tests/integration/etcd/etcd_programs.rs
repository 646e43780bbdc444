//! Runs programs that were written for etcd against this server: `etcdctl`, the tests of the Python
//! library etcd3gw, and Patroni (a failover manager for PostgreSQL). A test is skipped if its
//! program is not installed.

use std::process::Command;

use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::etcd::{Etcd, is_installed};
use crate::support::kv::kv;
use crate::support::paths::daemon_program;
use crate::support::sandbox::Sandbox;

fn script(name: &str) -> Command {
    Command::new(format!("{}/../../tests/etcd/{name}", env!("CARGO_MANIFEST_DIR")))
}

fn output_of(command: &mut Command) -> String {
    let output = command.output().expect("the program starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}:\n{text}");
    text
}

#[test]
fn etcdctl_prints_the_same_for_kv_and_etcd() {
    if !is_installed("etcdctl", &["version"]) {
        return;
    }
    let Some(etcd) = Etcd::start() else { return };
    let (mut cluster, sandbox) = (Cluster::start(1, &[]), Sandbox::new());
    cluster.wait_leader();
    let [etcd_output, our_output] = [etcd.port, cluster.ports()[0]].map(|port| {
        output_of(script("etcdctl.sh").arg(format!("127.0.0.1:{port}")).current_dir(sandbox.root()))
    });
    assert!(
        etcd_output == our_output && our_output.ends_with("done\n"),
        "etcd:\n{etcd_output}\nours:\n{our_output}"
    );
    let verify_output = kv(&["backup", "verify", sandbox.path("backup").to_str().unwrap()]);
    assert_eq!(verify_output.code, Some(0), "{verify_output:?}");
}

#[test]
fn the_tests_of_etcd3gw_pass_with_one_node_and_with_three() {
    if !is_installed("python3", &["-c", "import etcd3gw.tests.base, pytest"]) {
        return;
    }
    budget::reserve(3);
    for node_count in [1, 3] {
        let mut cluster = Cluster::start(node_count, &[]);
        let node_port = cluster.ports()[(cluster.wait_leader() + 1) % node_count];
        let mut pytest = Command::new("python3");
        pytest
            .args(["-m", "pytest", "-q", "-rs", "--pyargs", "etcd3gw.tests"])
            .current_dir(cluster.sandbox.root())
            .env("TOOZ_TEST_ETCD_PORT", node_port.to_string());
        let output =
            output_of(pytest.env("TOOZ_TEST_HTTP_URL", format!("http://127.0.0.1:{node_port}")));
        println!("{output}");
        assert!(!output.contains("skipped"), "{output}");
    }
}

#[test]
fn patroni_fails_over_only_when_its_primary_dies() {
    if is_installed("patroni", &["--version"]) {
        budget::reserve(7);
        let sandbox = Sandbox::new();
        let first_port = sandbox.reserve_ports(7).to_string();
        println!("{}", output_of(script("patroni.sh").args([daemon_program(), &first_port])));
    }
}
