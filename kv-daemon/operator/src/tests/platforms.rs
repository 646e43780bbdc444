//! What the objects need on platforms with rules of their own.

use serde_json::{Value, json};

use super::{cluster, values_of};
use crate::backups::cron_job;
use crate::domain;
use crate::manifests::{client_service, node_service, start_config, stateful_set};
use crate::resource::KvCluster;
use crate::view::Start;

/// The templates for the pods of nodes and of backups.
fn templates(fields: Value) -> [Value; 2] {
    let (mut cluster, mut spec) = (cluster(3), json!(cluster(3).spec));
    spec["backups"] = json!({"schedule": "* * * * *", "claim": "backups", "keep": 1});
    fields.as_object().unwrap().iter().for_each(|(name, value)| spec[name] = value.clone());
    cluster.spec = serde_json::from_value(spec).unwrap();
    let job = cron_job(&cluster, cluster.spec.backups.as_ref().unwrap(), "file");
    [&stateful_set(&cluster, Some(&Start::Join), 3, "1Gi"), &job["spec"]["jobTemplate"]]
        .map(|it| it["spec"]["template"].clone())
}

#[test]
fn only_the_field_plain_allows_readable_backups() {
    for plain in [false, true] {
        let backups = json!({"schedule": "* * * * *", "claim": "b", "keep": 1, "plain": plain});
        let [_, job] = templates(json!({"encryptionSecret": "disk", "backups": backups}));
        let variables = job["spec"]["containers"][0]["env"].as_array().unwrap();
        assert_eq!(variables.contains(&json!({"name": "KV_BACKUP_PLAIN", "value": "true"})), plain);
    }
}

#[test]
fn the_platform_can_choose_the_user_and_the_restrictions_stay() {
    for template in templates(json!({})) {
        assert_eq!(template["spec"]["securityContext"]["fsGroup"], 65532);
    }
    let fields = json!({"podSecurityContext": {}, "securityContext": {"runAsUser": 1000}});
    for template in templates(fields) {
        let (pod, container) = (&template["spec"], &template["spec"]["containers"][0]);
        assert!(
            !pod.to_string().contains("65532") && pod["securityContext"]["runAsNonRoot"] == true
        );
        assert_eq!(container["securityContext"]["runAsUser"], 1000);
        assert_eq!(container["securityContext"]["readOnlyRootFilesystem"], true);
    }
}

#[test]
fn pods_get_labels_and_annotations_but_only_nodes_the_label_of_the_cluster() {
    let [node, backup] = templates(json!({
        "podLabels": {"team": "a", "mesh": "on", "raft-kv.dev/cluster": "other"},
        "podAnnotations": {"note": "b"},
        "backups": {"schedule": "", "claim": "", "keep": 1, "podLabels": {"mesh": "off"}},
    }));
    let labels = json!({"team": "a", "mesh": "on", "raft-kv.dev/cluster": "kv"});
    assert_eq!(node["metadata"], json!({"labels": labels, "annotations": {"note": "b"}}));
    let labels = json!({"team": "a", "mesh": "off"});
    assert_eq!(backup["metadata"], json!({"labels": labels, "annotations": {"note": "b"}}));
}

#[test]
fn a_backup_asks_for_little_memory() {
    let resources = templates(json!({})).map(|it| it["spec"]["containers"][0]["resources"].clone());
    assert_eq!(resources.each_ref().map(|it| &it["requests"]["memory"]), ["2Gi", "64Mi"]);
    assert_eq!(resources[0]["limits"], resources[1]["limits"]);
}

#[test]
fn a_mesh_is_told_that_the_port_is_tcp_and_a_single_member_gets_all_clients() {
    for service in [client_service(&cluster(3), false), node_service(&cluster(3))] {
        assert_eq!(service["spec"]["ports"][0]["appProtocol"], "tcp");
    }
    let selector = &client_service(&cluster(1), true)["spec"]["selector"];
    assert_eq!(selector["statefulset.kubernetes.io/pod-name"], "kv-0");
}

#[test]
fn nodes_get_full_names_unless_their_certificate_lacks_them() {
    let list =
        "nameserver 10.0.0.10\nsearch svc.svc.corp.test svc.corp.test corp.test\noptions ndots:2\n";
    assert_eq!(domain::from_search_list(list).unwrap(), "corp.test");
    assert_eq!(domain::from_search_list("search example.com\n"), None);

    // It is for `*.kv-nodes.default.svc` and `*.kv-nodes.default.svc.cluster.local`.
    let certificate = Some(&include_bytes!("node.pem")[..]);
    let address = |given: Option<&str>, default, certificate| {
        let mut cluster: KvCluster = cluster(3);
        cluster.metadata.namespace = Some("default".into());
        cluster.spec.cluster_domain = given.map(str::to_owned);
        domain::choose(&mut cluster, default, certificate)?;
        let address = values_of("KV_ADVERTISE", &cluster, &Start::Join).remove(0);
        Ok::<_, String>(address.replace("$(KV_ID).kv-nodes.default.", ""))
    };
    for (given, default, certificate, expected) in [
        (None, Some("corp.test"), None, "svc.corp.test:8001"),
        (Some("own.test"), Some("corp.test"), None, "svc.own.test:8001"),
        (None, Some("cluster.local"), certificate, "svc.cluster.local:8001"),
        (None, Some("corp.test"), certificate, "svc:8001"),
        (None, None, None, "svc:8001"),
    ] {
        assert_eq!(address(given, default, certificate).unwrap(), expected);
    }
    let refusal = address(Some("corp.test"), None, certificate).unwrap_err();
    assert!(refusal.contains("kv-0.kv-nodes.default.svc.corp.test"), "{refusal}");

    let mut elsewhere: KvCluster = cluster(3);
    elsewhere.metadata.namespace = Some("other".into());
    let refusal = domain::choose(&mut elsewhere, Some("cluster.local"), certificate).unwrap_err();
    assert!(refusal.ends_with("kv-0.kv-nodes.other.svc.cluster.local"), "{refusal}");
}

#[test]
fn kv_in_the_pod_of_a_node_has_the_address_the_ca_and_a_token() {
    let [node, _] = templates(json!({"tlsSecret": "tls", "tokensSecret": "tokens"}));
    let env = node["spec"]["containers"][0]["env"].to_string();
    for text in ["https://$(KV_ID).kv-nodes.", "KV_CA", "operator-token"] {
        assert!(env.contains(text), "{env}");
    }
}

#[test]
fn a_pod_stays_in_the_service_when_it_is_full_and_can_join_through_any_other() {
    let [template, _] = templates(json!({}));
    let probe = &template["spec"]["containers"][0]["readinessProbe"];
    assert_eq!(probe["httpGet"]["path"], "/readyz?exclude=storage");
    assert!(start_config(&cluster(3), &Start::Join, None).to_string().contains("kv-4.kv-nodes"));
}
