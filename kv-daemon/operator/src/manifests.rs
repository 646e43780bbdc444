//! The objects that make up a cluster. `deploy/kubernetes.yaml` gives the reasons for the settings
//! that both have. Secrets appear here only by their names.

use std::collections::BTreeMap;

use kube::{Resource, ResourceExt};
use serde_json::{Value, json};

use crate::objects::CLUSTER_LABEL;
use crate::resource::{KvCluster, Object, REPLICAS_MAX};
use crate::view::Start;

/// The annotation of the ConfigMap that records the id of the Raft cluster.
pub const CLUSTER_ID_ANNOTATION: &str = "raft-kv.dev/cluster-id";
pub const RESTORE_DIR: &str = "/restore/";
/// A node with a full disk stays in the Service, because it serves reads and the deletes that make room.
pub const READY_PATH: &str = "/readyz?exclude=storage";

pub fn metadata(cluster: &KvCluster, name: &str) -> Value {
    let owners = Vec::from_iter(cluster.controller_owner_ref(&()));
    json!({"name": name, "labels": labels(cluster), "ownerReferences": owners})
}

fn labels(cluster: &KvCluster) -> Value {
    json!({CLUSTER_LABEL: cluster.name_any()})
}

/// Nodes upgrade their connections from HTTP, which a service mesh allows only on a port for TCP.
fn client_port() -> Value {
    json!({"name": "client", "port": 8001, "appProtocol": "tcp"})
}

/// The second of two members is removed while it runs. With `is_first_alone`, it gets no requests then.
pub fn client_service(cluster: &KvCluster, is_first_alone: bool) -> Value {
    let mut selector = labels(cluster);
    if is_first_alone {
        selector["statefulset.kubernetes.io/pod-name"] = json!(cluster.pod_name(0));
    }
    json!({
        "metadata": metadata(cluster, &cluster.name_any()),
        "spec": {"selector": selector, "ports": [client_port()]},
    })
}

pub fn node_service(cluster: &KvCluster) -> Value {
    json!({
        "metadata": metadata(cluster, &cluster.name_with("nodes")),
        "spec": {
            "clusterIP": "None",
            "publishNotReadyAddresses": true,
            "selector": labels(cluster),
            "ports": [client_port(), {"name": "metrics", "port": 9001, "appProtocol": "http"}],
        },
    })
}

pub fn disruption_budget(cluster: &KvCluster, unavailable_max: u32) -> Value {
    json!({
        "metadata": metadata(cluster, &cluster.name_any()),
        "spec": {"maxUnavailable": unavailable_max, "selector": {"matchLabels": labels(cluster)}},
    })
}

/// After `kv recover`, any one pod may be the whole cluster.
fn join_addresses(cluster: &KvCluster) -> String {
    Vec::from_iter((0..REPLICAS_MAX).map(|it| cluster.address(&cluster.pod_name(it)))).join(",")
}

/// The labels and annotations that the spec asks for, and then these. Only nodes may have our label.
pub fn pod_metadata(cluster: &KvCluster, more: [&Option<BTreeMap<String, String>>; 2]) -> Value {
    let join = |first: &Option<BTreeMap<_, _>>, second: &Option<_>| {
        let all = BTreeMap::<String, String>::from_iter(
            first.iter().chain(second).flat_map(Clone::clone),
        );
        Some(all).filter(|it| !it.is_empty())
    };
    let mut labels = join(&cluster.spec.pod_labels, more[0]);
    labels.as_mut().map(|it| it.remove(CLUSTER_LABEL));
    let annotations = join(&cluster.spec.pod_annotations, more[1]);
    without_nulls(json!({"labels": labels, "annotations": annotations}))
}

pub fn node_resources(cluster: &KvCluster) -> Value {
    let default =
        json!({"requests": {"cpu": "500m", "memory": "2Gi"}, "limits": {"memory": "2Gi"}});
    cluster.spec.resources.clone().map_or(default, Value::Object)
}

/// The founder's pod reads the way to start from here, so that it founds no cluster a second time.
pub fn start_config(cluster: &KvCluster, start: &Start, cluster_id: Option<&str>) -> Value {
    let data = match start {
        Start::Found { backup: None } => json!({}),
        Start::Found { backup: Some(file) } => {
            json!({"KV_RESTORE": format!("{RESTORE_DIR}{file}")})
        }
        Start::Join => json!({"KV_JOIN": join_addresses(cluster)}),
    };
    let mut metadata = metadata(cluster, &cluster.name_with("start"));
    metadata["annotations"] = json!(cluster_id.map(|id| json!({CLUSTER_ID_ANNOTATION: id})));
    json!({"metadata": metadata, "data": data})
}

/// The claims get no owner, so they outlive the StatefulSet and the resource.
pub fn stateful_set(
    cluster: &KvCluster,
    start: Option<&Start>,
    replicas: u32,
    size: &str,
) -> Value {
    let mut pod_metadata = pod_metadata(cluster, [&None, &None]);
    pod_metadata["labels"][CLUSTER_LABEL] = json!(cluster.name_any());
    without_nulls(json!({
        "metadata": metadata(cluster, &cluster.name_any()),
        "spec": {
            "serviceName": cluster.name_with("nodes"),
            "replicas": replicas,
            "podManagementPolicy": "Parallel",
            "updateStrategy": {"type": "OnDelete"},
            "selector": {"matchLabels": labels(cluster)},
            "template": {"metadata": pod_metadata, "spec": node_pod(cluster, start)},
            "volumeClaimTemplates": [{
                "metadata": {"name": "data"},
                "spec": {
                    "accessModes": ["ReadWriteOnce"],
                    "storageClassName": cluster.spec.storage.class_name,
                    "resources": {"requests": {"storage": size}},
                },
            }],
        },
    }))
}

fn node_pod(cluster: &KvCluster, start: Option<&Start>) -> Value {
    let spec = &cluster.spec;
    let mut pod = PodBuilder::default();
    pod.env
        .push(json!({"name": "KV_ID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}));
    if spec.env.as_ref().is_none_or(|env| !env.contains_key("KV_HOST")) {
        pod.set("KV_HOST", "0.0.0.0");
    }
    // A kubelet may have an old copy of the ConfigMap, with which a new pod would found a cluster.
    if start == Some(&Start::Join) {
        pod.set("KV_JOIN", &join_addresses(cluster));
    }
    pod.set("KV_ADVERTISE", &cluster.address("$(KV_ID)"));
    pod.set("KV_METRICS_PORT", "9001");
    pod.set("KV_DATA_DIR", "/data/node");
    pod.set("KV_INSECURE", &spec.insecure.to_string());
    pod.mounts.push(json!({"name": "data", "mountPath": "/data"}));
    if let Some(secret) = &spec.tls_secret {
        pod.mount_secret("tls", secret, &["tls.crt", "tls.key", "ca.crt"]);
        pod.set("KV_TLS_CERT", "/tls/tls.crt");
        pod.set("KV_TLS_KEY", "/tls/tls.key");
        pod.set("KV_PEER_CERT", "/tls/tls.crt");
        pod.set("KV_PEER_KEY", "/tls/tls.key");
        pod.set("KV_PEER_CA", "/tls/ca.crt");
        // For `kubectl exec POD -- kv`.
        pod.set_client(cluster, &format!("https://{}", cluster.address("$(KV_ID)")));
    }
    if let Some(secret) = &spec.tokens_secret {
        pod.mount_secret("auth", secret, &["tokens"]);
        pod.set("KV_AUTH_FILE", "/auth/tokens");
    }
    if let Some(secret) = &spec.encryption_secret {
        pod.mount_secret("encryption", secret, &["key"]);
        pod.set("KV_ENCRYPTION_KEY_FILE", "/encryption/key");
    }
    // Only the founder mounts the backup, because most volumes cannot be on several machines.
    if let Some(restore) = spec.restore.as_ref().filter(|_| start != Some(&Start::Join)) {
        let claim = json!({"claimName": restore.claim, "readOnly": true});
        pod.mount("restore", json!({"persistentVolumeClaim": claim}));
    }
    for (name, value) in spec.env.iter().flatten() {
        pod.set(name, value);
    }

    let probe = |path| json!({"path": path, "port": "metrics"});
    let mut pod = pod.build(cluster, json!({
        "ports": [
            {"name": "client", "containerPort": 8001},
            {"name": "metrics", "containerPort": 9001},
        ],
        "envFrom": [{"configMapRef": {"name": cluster.name_with("start")}}],
        "livenessProbe": {"httpGet": probe("/livez"), "timeoutSeconds": 5, "failureThreshold": 6},
        "readinessProbe": {"httpGet": probe(READY_PATH), "timeoutSeconds": 5, "periodSeconds": 5},
        "lifecycle": {"preStop": {"sleep": {"seconds": 5}}},
        "resources": node_resources(cluster),
    }));

    let scheduling = spec.scheduling.clone().unwrap_or_default();
    let selector = json!({"matchLabels": labels(cluster)});
    let machines = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector},
    ]}});
    let zones = json!([{
        "topologyKey": "topology.kubernetes.io/zone",
        "maxSkew": 1,
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": selector,
    }]);
    pod["affinity"] = scheduling.affinity.map_or(machines, Value::Object);
    pod["topologySpreadConstraints"] =
        scheduling.topology_spread_constraints.map_or(zones, Value::from);
    pod["priorityClassName"] = json!(scheduling.priority_class_name);
    pod
}

/// The spec of a pod with one container of the cluster's image: a node or a backup.
#[derive(Default)]
pub struct PodBuilder {
    pub env: Vec<Value>,
    mounts: Vec<Value>,
    volumes: Vec<Value>,
}

impl PodBuilder {
    pub fn set(&mut self, name: &str, value: &str) {
        self.env.push(json!({"name": name, "value": value}));
    }

    /// The settings of `kv`. The CA must be mounted.
    pub fn set_client(&mut self, cluster: &KvCluster, servers: &str) {
        self.set("KV_SERVER", servers);
        if cluster.spec.tls_secret.is_some() {
            self.set("KV_CA", "/tls/ca.crt");
        }
        if let Some(secret) = &cluster.spec.tokens_secret {
            let token = json!({"secretKeyRef": {"name": secret, "key": "operator-token"}});
            self.env.push(json!({"name": "KV_TOKEN", "valueFrom": token}));
        }
    }

    /// Mounts the volume at `/name`.
    pub fn mount(&mut self, name: &str, mut volume: Value) {
        volume["name"] = json!(name);
        self.volumes.push(volume);
        self.mounts.push(json!({"name": name, "mountPath": format!("/{name}")}));
    }

    pub fn mount_secret(&mut self, name: &str, secret: &str, keys: &[&str]) {
        let items = Vec::from_iter(keys.iter().map(|key| json!({"key": key, "path": key})));
        let source = json!({"secretName": secret, "items": items, "defaultMode": 0o440});
        self.mount(name, json!({"secret": source}));
    }

    pub fn build(self, cluster: &KvCluster, mut container: Value) -> Value {
        container["name"] = json!("kv");
        container["image"] = json!(cluster.spec.image);
        // The status of the pod then says why its program has failed.
        container["terminationMessagePolicy"] = json!("FallbackToLogsOnError");
        container["env"] = json!(self.env);
        container["volumeMounts"] = json!(self.mounts);
        let restrictions = json!({
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"]},
        });
        container["securityContext"] = with_fields(restrictions, &cluster.spec.security_context);
        let mut context = json!({
            "runAsNonRoot": true,
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        });
        if cluster.spec.pod_security_context.is_none() {
            ["runAsUser", "runAsGroup", "fsGroup"].iter().for_each(|it| context[it] = json!(65532));
        }
        let scheduling = cluster.spec.scheduling.clone().unwrap_or_default();
        let pull_secrets = cluster.spec.image_pull_secrets.iter().flatten();
        without_nulls(json!({
            "containers": [container],
            "volumes": self.volumes,
            "imagePullSecrets": Vec::from_iter(pull_secrets.map(|name| json!({"name": name}))),
            "nodeSelector": scheduling.node_selector,
            "tolerations": scheduling.tolerations,
            "enableServiceLinks": false,
            "automountServiceAccountToken": false,
            "securityContext": with_fields(context, &cluster.spec.pod_security_context),
        }))
    }
}

fn with_fields(mut object: Value, fields: &Option<Object>) -> Value {
    fields.iter().flatten().for_each(|(name, value)| object[name] = value.clone());
    object
}

/// Leaves out the fields that the spec does not set.
fn without_nulls(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(without_nulls).collect(),
        Value::Object(fields) => {
            let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
            fields.map(|(name, value)| (name, without_nulls(value))).collect()
        }
        other => other,
    }
}
