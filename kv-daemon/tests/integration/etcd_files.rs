//! A node refuses a damaged snapshot of etcd, and the settings of etcd.

use std::fs;

use crate::support::backups::refusal_of;
use crate::support::cluster::Cluster;
use crate::support::daemon::Setup;
use crate::support::http::Request;
use crate::support::kv::{KvOutput, kv, kv_output};
use crate::support::sandbox::Sandbox;

const SAMPLE: &[u8] =
    include_bytes!("../../../sim-tests/fuzz/corpora/etcd-snapshot/leases-and-users");

#[test]
fn a_damaged_snapshot_is_refused_with_its_place() {
    let mut cluster = Cluster::prepare(1, &[]);
    let file = cluster.sandbox.path("etcd.db");
    cluster.node_setup_mut(0).flags.push(format!("--restore={}", file.display()));
    let flipped = |offset: usize| {
        let mut bytes = SAMPLE.to_vec();
        bytes[offset] ^= 1;
        bytes
    };
    let (end, value) =
        (SAMPLE.len() - 32, SAMPLE.windows(9).position(|it| it == b"000000000").unwrap());
    for (bytes, expected) in [
        (flipped(16), "byte 16: the checksum of the header".to_owned()),
        (flipped(value / 4096 * 4096), format!("byte {}: this page", value / 4096 * 4096)),
        (flipped(value), format!("byte {end}: the checksum does not match")),
        (SAMPLE[..end].to_vec(), format!("byte {end}: no checksum")),
        (SAMPLE[..9000].to_vec(), "beyond the end of the file".to_owned()),
    ] {
        fs::write(&file, bytes).unwrap();
        let refusal = refusal_of(cluster.node_setup_mut(0));
        assert!(refusal.contains(&expected), "{expected}: {refusal}");
    }
    fs::write(&file, "").unwrap();
    let check = cluster.node_setup_mut(0).command().arg("--check").output().unwrap();
    assert_eq!(check.status.code(), Some(2));
    fs::write(&file, SAMPLE).unwrap();
    cluster.start_node(0);
    assert_eq!(cluster.call(0, &Request::get("/kv/l")).text(), "v");
}

#[test]
fn a_new_node_refuses_the_settings_of_etcd_and_an_old_one_warns() {
    let sandbox = Sandbox::new();
    let setup = Setup::new(sandbox.root(), "a", sandbox.reserve_port());
    let file = sandbox.path("etcd.env");
    fs::write(&file, "ETCD_CLIENT_CERT_AUTH=true\n").unwrap();
    let check = |variable: &str, flags: &[&str]| {
        kv_output(
            setup.command().env(variable, "true").arg("--check").args(flags).output().unwrap(),
        )
    };
    let expect = |output: KvOutput, code, text| {
        assert!(output.code == Some(code) && output.stderr.contains(text), "{output:?}");
    };
    assert_eq!(check("ETCD_SERVICE_HOST", &[]).stderr, "");
    expect(check("ETCD_DEBUG", &[]), 0, "ETCD_DEBUG; kv from-etcd");
    expect(check("OTHER", &["--listen-client-urls=x"]), 2, "kv from-etcd");
    let with_file = ["--env-file", file.to_str().unwrap()];
    for code in [2, 0] {
        expect(check("ETCD_CLIENT_CERT_AUTH", &[]), code, "use --tls-client-ca");
        expect(check("OTHER", &with_file), code, "use --tls-client-ca");
        fs::create_dir_all(setup.data_dir.join("member/snap")).unwrap();
        expect(check("OTHER", &[]), code, "etcdctl snapshot save");
        fs::remove_dir_all(setup.data_dir.join("member")).unwrap();
        setup.start().wait_ready();
    }
    // The translation does not start without the protection either.
    fs::write(&file, kv(&["from-etcd", with_file[1]]).stdout).unwrap();
    expect(check("OTHER", &with_file), 2, "--tls-client-ca");
}
