//! Programs that were written for etcd: `etcdctl`, the tests of a Python library, and Patroni.

use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::etcd::{Etcd, is_installed};
use crate::support::kv::kv;
use crate::support::sandbox::Sandbox;

fn script(name: &str) -> Command {
    Command::new(format!("{}/tests/etcd/{name}", env!("CARGO_MANIFEST_DIR")))
}

fn output_of(command: &mut Command) -> String {
    let output = command.output().expect("the program starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}:\n{text}");
    text
}

#[test]
fn etcdctl_prints_what_it_prints_for_etcd() {
    if !is_installed("etcdctl", &["version"]) {
        return;
    }
    let Some(etcd) = Etcd::start() else { return };
    let (mut cluster, sandbox) = (Cluster::start(1, &[]), Sandbox::new());
    cluster.wait_leader();
    let [theirs, ours] = [etcd.port, cluster.ports()[0]].map(|port| {
        output_of(script("etcdctl.sh").arg(format!("127.0.0.1:{port}")).current_dir(sandbox.root()))
    });
    assert!(theirs == ours && ours.ends_with("done\n"), "etcd:\n{theirs}\nours:\n{ours}");
    let verified = kv(&["backup", "verify", sandbox.path("backup").to_str().unwrap()]);
    assert_eq!(verified.code, Some(0), "{verified:?}");
}

#[test]
fn the_tests_of_etcd3gw_pass_with_one_node_and_with_three() {
    if !is_installed("python3", &["-c", "import etcd3gw.tests.base, pytest"]) {
        return;
    }
    for nodes in [1, 3] {
        let mut cluster = Cluster::start(nodes, &[]);
        let follower = cluster.ports()[(cluster.wait_leader() + 1) % nodes];
        let mut pytest = Command::new("python3");
        pytest
            .args(["-m", "pytest", "-q", "-rs", "--pyargs", "etcd3gw.tests"])
            .current_dir(cluster.sandbox.root())
            .env("TOOZ_TEST_ETCD_PORT", follower.to_string());
        let output =
            output_of(pytest.env("TOOZ_TEST_HTTP_URL", format!("http://127.0.0.1:{follower}")));
        println!("{output}");
        assert!(!output.contains("skipped"), "{output}");
    }
}

#[test]
fn patroni_fails_over_only_when_its_primary_dies() {
    if is_installed("patroni", &["--version"]) {
        let sandbox = Sandbox::new();
        let first_port = sandbox.ports(7).to_string();
        println!(
            "{}",
            output_of(script("patroni.sh").args([env!("CARGO_BIN_EXE_kv-daemon"), &first_port]))
        );
    }
}
