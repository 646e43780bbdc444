//! Tests without Kubernetes. `scenarios/` has those with the real API server and real nodes.

mod model;
mod steps;

use std::fs;

use kube::CustomResourceExt;

use crate::backups::{Backup, next_slot};
use crate::resource::{KvCluster, Spec, Storage};
use crate::view::is_smaller;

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
