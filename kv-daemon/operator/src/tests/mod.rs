//! Tests without Kubernetes. `scenarios/` has those with the real API server and real nodes.

mod causes;
mod deletes;
mod model;
mod platforms;
mod steps;

use std::fs;

use k8s_openapi::jiff::Timestamp;
use kube::CustomResourceExt;
use serde_json::json;

use crate::backups::{Backup, next_slot};
use crate::manifests::stateful_set;
use crate::observe::pod_of;
use crate::resource::{KvCluster, Spec, Storage};
use crate::view::{Start, is_smaller};

fn cluster(replicas: u32) -> KvCluster {
    let storage = Storage { size: "1Gi".into(), class_name: None };
    KvCluster::new("kv", Spec { replicas, image: "good".into(), storage, ..Spec::default() })
}

#[test]
fn the_chart_has_the_generated_definition() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/chart/crds/kvclusters.yaml");
    let header = "# Generated from src/resource.rs by `REWRITE=1 cargo test`.\n";
    let generated = format!("{header}{}", serde_saphyr::to_string(&KvCluster::crd()).unwrap());
    if std::env::var_os("REWRITE").is_some() {
        fs::write(path, &generated).unwrap();
    }
    assert!(fs::read_to_string(path).unwrap() == generated, "run `REWRITE=1 cargo test`");
}

#[test]
fn sizes_are_compared_across_units_and_unknown_ones_are_left_alone() {
    for (small, large) in [("1023Mi", "1Gi"), ("1G", "1Gi"), ("999", "1k"), ("1Ti", "1025Gi")] {
        assert!(is_smaller(small, large) && !is_smaller(large, small), "{small} {large}");
    }
    for other in ["1024Mi", "", "Gi", "1.5Gi", "1e3", "1i", "-1", "99999999999Pi", "1é"] {
        assert!(!is_smaller(other, "1Gi") && !is_smaller("1Gi", other), "{other}");
    }
}

#[test]
fn each_backup_replaces_the_oldest() {
    let after = |file: &str| next_slot(Some(&Backup { time: String::new(), file: file.into() }), 3);
    assert_eq!(next_slot(None, 3), 0);
    assert_eq!(["kv-a1-0.backup", "kv-a1-1.backup", "kv-a1-2.backup"].map(after), [1, 2, 0]);
    assert_eq!(["kv-a1-7.backup", "kv-4294967295.backup", "other"].map(after), [0, 0, 0]);
}

#[test]
fn a_pod_is_given_up_only_if_its_own_kubelet_has_long_reported_it_unready() {
    let pod = |name: &str, status: &str, since: Timestamp| {
        let condition = json!({"type": name, "status": status, "lastTransitionTime": since});
        let pod = json!({"metadata": {}, "status": {"conditions": [condition]}});
        pod_of(&serde_json::from_value(pod).unwrap(), None)
    };
    let (past, future) = (Timestamp::UNIX_EPOCH, "3000-01-01T00:00:00Z".parse().unwrap());
    assert!(pod("ContainersReady", "False", past).is_long_unready);
    assert!(!pod("ContainersReady", "False", future).is_long_unready);
    assert!(!pod("ContainersReady", "True", past).is_long_unready);
    // The control plane writes this when it loses sight of the machine.
    assert!(!pod("Ready", "False", past).is_long_unready);
    assert!(pod("Ready", "True", future).is_new && !pod("Ready", "True", past).is_new);
}

/// The values that a node's pod has for this variable, apart from the ConfigMap.
fn values_of(name: &str, cluster: &KvCluster, start: &Start) -> Vec<String> {
    let set = stateful_set(cluster, Some(start), 1, "1Gi");
    let env = set["spec"]["template"]["spec"]["containers"][0]["env"].as_array().unwrap();
    let values = env.iter().filter(|it| it["name"] == name);
    values.map(|it| it["value"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_later_pod_joins_even_if_its_kubelet_has_the_config_map_of_the_founder() {
    assert!(values_of("KV_JOIN", &cluster(3), &Start::Found { backup: None }).is_empty());
    let addresses = &values_of("KV_JOIN", &cluster(3), &Start::Join)[0];
    assert!(addresses.starts_with("kv-0.kv-nodes.") && addresses.contains(",kv-8.kv-nodes."));
}

#[test]
fn the_spec_can_make_the_nodes_listen_on_ipv6() {
    let mut cluster = cluster(3);
    assert_eq!(values_of("KV_HOST", &cluster, &Start::Join), ["0.0.0.0"]);
    cluster.spec.env = Some([("KV_HOST".into(), "::".into())].into());
    assert_eq!(values_of("KV_HOST", &cluster, &Start::Join), ["::"]);
}
