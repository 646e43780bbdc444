//! The operator deletes only its own objects, and only the very ones that it has seen.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::mpsc::{self, Receiver};
use std::thread;

use kube::{Client, Config};
use serde_json::{Value, json};

use super::cluster;
use super::steps::healthy;
use crate::backups;
use crate::nodes::{Credentials, Nodes};
use crate::objects::{CLUSTER_LABEL, Objects};
use crate::observe::claim_of;
use crate::reconcile::carry_out;
use crate::step::{Step, next_step};
use crate::view::View;

/// Three members, and the claim of a fifth pod.
fn with_surplus_claim(labels: Value) -> View {
    let claim = json!({"metadata": {"uid": "claim-uid", "labels": labels}});
    let mut view = healthy(3);
    view.claims.insert(4, claim_of(&cluster(3), &serde_json::from_value(claim).unwrap()));
    view
}

#[test]
fn a_surplus_claim_is_deleted_only_if_it_has_the_labels_of_the_cluster() {
    for (labels, step) in [
        (json!({CLUSTER_LABEL: "kv"}), Step::DeleteClaim(4)),
        (json!({"app": "kv"}), Step::DeleteClaim(4)),
        (json!({}), Step::Done),
        (json!({"app": "postgres"}), Step::Done),
        (json!({CLUSTER_LABEL: "other", "app": "kv"}), Step::Done),
    ] {
        assert_eq!(next_step(&cluster(3), &with_surplus_claim(labels.clone())), step, "{labels}");
    }
}

#[test]
fn an_outage_starts_no_pod_on_the_surplus_claim_of_somebody_else() {
    let step = |labels| next_step(&cluster(3), &View { raft: None, ..with_surplus_claim(labels) });
    assert_eq!(step(json!({CLUSTER_LABEL: "kv"})), Step::ApplySet { replicas: 5 });
    assert!(
        matches!(step(json!({})), Step::Wait(why) if why.contains("lacks this cluster's label"))
    );
}

/// An API server that answers a number of requests with an object of the cluster, and passes on their bodies.
fn api_server(request_count: usize) -> (Client, Receiver<Value>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = Config::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap());
    let (sender, bodies) = mpsc::channel();
    let object = json!({"metadata": {"uid": "served-uid", "labels": {CLUSTER_LABEL: "kv"}}});
    thread::spawn(move || {
        for stream in listener.incoming().take(request_count) {
            let mut reader = BufReader::new(stream.unwrap());
            let head = (&mut reader).lines().map(Result::unwrap).take_while(|it| !it.is_empty());
            let lengths =
                head.filter_map(|it| it.strip_prefix("content-length: ")?.parse::<usize>().ok());
            let mut body = vec![0; lengths.sum::<usize>()];
            reader.read_exact(&mut body).unwrap();
            if !body.is_empty() {
                sender.send(serde_json::from_slice(&body).unwrap()).unwrap();
            }
            write!(reader.get_mut(), "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{object}")
                .unwrap();
        }
    });
    (config.try_into().unwrap(), bodies)
}

#[tokio::test]
async fn each_delete_names_the_uid_that_the_operator_has_seen() {
    let ((client, bodies), mut cluster) = (api_server(6), cluster(3));
    cluster.metadata.namespace = Some("default".into());
    let objects = Objects { client: &client, cluster: &cluster };
    let nodes = Nodes { cluster: &cluster, credentials: Credentials::default() };
    let mut view = with_surplus_claim(json!({CLUSTER_LABEL: "kv"}));
    view.set.as_mut().unwrap().uid = "set-uid".into();
    view.pods.get_mut(&1).unwrap().uid = "pod-uid".into();

    for step in [Step::DeleteClaim(4), Step::OrphanPods, Step::DeletePod(1), Step::EvictPod(1)] {
        carry_out(objects, &nodes, &view, &step).await.unwrap();
    }
    // The spec has no backups, so their CronJob goes.
    backups::reconcile(objects, "id", &mut None).await.unwrap();

    let uid_in = |it: Value| it.get("deleteOptions").unwrap_or(&it)["preconditions"]["uid"].clone();
    let uids = Vec::from_iter(bodies.try_iter().map(uid_in));
    assert_eq!(uids, ["claim-uid", "set-uid", "pod-uid", "pod-uid", "served-uid"]);
}
