//! Some clients of etcd's JSON API round long numbers, and so need short revisions.

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::etcd::{base64, post_json};
use crate::support::kv::kv;

#[test]
fn a_restore_or_a_recovery_can_keep_revisions_short() {
    let mut cluster = Cluster::start(1, &[]);
    let (port, backup) = (cluster.ports()[0], cluster.sandbox.path("backup").display().to_string());
    cluster.put(0, "/kv/a", b"1");
    assert_eq!(kv(&["-p", &port.to_string(), "backup", &backup]).code, Some(0));
    let revision_after = |cluster: &mut Cluster, dir: &str| {
        cluster.node_setup_mut(0).data_dir = cluster.sandbox.path(dir);
        cluster.start_node(0);
        let range = post_json(port, "kv/range", json!({ "key": base64("a") }));
        cluster.kill_all();
        range["kvs"][0]["mod_revision"].as_str().unwrap().parse::<u64>().unwrap()
    };
    cluster.kill_all();
    for (bump, expected) in [(5, 1 << 32), (5_000_000_000_u64, 5_000_000_000)] {
        cluster.node_setup_mut(0).flags =
            vec![format!("--restore={backup}"), format!("--restore-revision-bump={bump}")];
        assert_eq!(revision_after(&mut cluster, &bump.to_string()), 2 + expected);
    }
    let [old, new] = ["5000000000", "new"].map(|it| cluster.sandbox.path(it).display().to_string());
    let recovered =
        kv(&["recover", &old, "--to", &new, "--yes", "--restore-revision-bump", "7000000000"]);
    assert_eq!(recovered.code, Some(0), "{}", recovered.stderr);
    assert_eq!(revision_after(&mut cluster, "new"), 12_000_000_002);
}
