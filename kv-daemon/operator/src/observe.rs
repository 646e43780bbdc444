//! Builds the view of a cluster. It changes nothing, and reads from no cache.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use k8s_openapi::api::apps::v1 as apps;
use k8s_openapi::api::core::v1::{self as core, ConfigMap, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::ListParams;

use crate::Result;
use crate::manifests::{self, CLUSTER_ID_ANNOTATION, RESTORE_DIR};
use crate::nodes::Nodes;
use crate::objects::{CLUSTER_LABEL, Object, Objects};
use crate::resource::{KvCluster, REPLICAS_MAX};
use crate::view::{Claim, Pod, Start, StatefulSet, View};

/// How long a pod may be unready, or outlive its grace period, before it is given up.
const OVERDUE_SECONDS: i64 = 60;
/// For how long the status tells of a process that has failed.
const EXIT_SECONDS: i64 = 3600;
/// For how long the DNS of Kubernetes caches an address by default.
const DNS_CACHE_SECONDS: i64 = 30;

pub async fn observe(objects: Objects<'_>, nodes: &Nodes<'_>) -> Result<View> {
    let cluster = objects.cluster;
    let config = objects.get_own::<ConfigMap>(&cluster.name_with("start")).await?;
    let set = objects.get_own::<apps::StatefulSet>(&cluster.name_any()).await?;

    // The id is recorded twice, so that losing either the ConfigMap or the status does no harm.
    let id = config.as_ref().and_then(|it| it.annotations().get(CLUSTER_ID_ANNOTATION).cloned());
    let mut view = View {
        cluster_id: id.or_else(|| cluster.status.as_ref()?.cluster_id.clone()),
        start_version: config.as_ref().and_then(ResourceExt::resource_version),
        set_version: set.as_ref().and_then(ResourceExt::resource_version),
        start: config.map(start_of),
        ..View::default()
    };
    if let Some(set) = &set {
        view.set = Some(observe_set(objects, view.start.as_ref(), set).await);
    }
    let revision = set.and_then(|set| set.status?.update_revision);
    view.pods = observe_pods(objects, nodes, revision.as_ref()).await?;
    if let Some(ordinal) = serving_ordinal(&view) {
        view.raft = Some(nodes.raft(ordinal).await?);
    }
    // Claims are found by their names, as the StatefulSet does it, whatever their labels are.
    let claims = list(objects, ListParams::default(), |it| cluster.claim_name(it)).await?;
    view.claims = claims.iter().map(|(ordinal, it)| (*ordinal, claim_of(cluster, it))).collect();
    Ok(view)
}

/// A pod whose node serves; if possible, one of the recorded cluster.
pub fn serving_ordinal(view: &View) -> Option<u32> {
    let nodes =
        view.pods.iter().filter_map(|(ordinal, pod)| Some((*ordinal, pod, pod.node.as_ref()?)));
    let serving = nodes.filter(|(_, _, node)| node.serves);
    let best = serving
        .min_by_key(|(_, pod, node)| (node.cluster_id != view.cluster_id, pod.is_terminating));
    best.map(|(ordinal, _, _)| ordinal)
}

fn start_of(config: ConfigMap) -> Start {
    let data = config.data.unwrap_or_default();
    let backup = data.get("KV_RESTORE").and_then(|path| path.strip_prefix(RESTORE_DIR));
    match data.contains_key("KV_JOIN") {
        true => Start::Join,
        false => Start::Found { backup: backup.map(str::to_owned) },
    }
}

async fn observe_set(
    objects: Objects<'_>,
    start: Option<&Start>,
    set: &apps::StatefulSet,
) -> StatefulSet {
    let spec = set.spec.clone().unwrap_or_default();
    let replicas = spec.replicas.and_then(|count| count.try_into().ok()).unwrap_or(0);
    let volume_size = spec.volume_claim_templates.iter().flatten().find_map(size_of_claim);
    let volume_size = volume_size.unwrap_or_default();
    // Only the API server knows its defaults. If it refuses the manifest, the step will say why.
    let manifest = manifests::stateful_set(objects.cluster, start, replicas, &volume_size);
    let wanted = objects.preview::<apps::StatefulSet>(manifest).await;
    let observed_generation = set.status.as_ref().and_then(|status| status.observed_generation);
    StatefulSet {
        uid: set.uid().unwrap_or_default(),
        replicas: replicas.min(REPLICAS_MAX),
        volume_size,
        is_current: wanted.is_ok_and(|wanted| {
            wanted.spec == set.spec && wanted.owner_references() == set.owner_references()
        }) && replicas <= REPLICAS_MAX,
        is_pending: observed_generation != set.metadata.generation
            || set.metadata.deletion_timestamp.is_some(),
    }
}

/// A node may take seconds to answer. So the pods are listed again after that, and an answer counts
/// only for the pod that had the name all the time.
async fn observe_pods(
    objects: Objects<'_>,
    nodes: &Nodes<'_>,
    revision: Option<&String>,
) -> Result<BTreeMap<u32, Pod>> {
    let cluster = objects.cluster;
    let params = ListParams::default().labels(&format!("{CLUSTER_LABEL}={}", cluster.name_any()));
    let list_pods = || list::<core::Pod>(objects, params.clone(), |it| cluster.pod_name(it));
    let before = list_pods().await?;
    let probes = before.iter().map(async |(ordinal, pod)| (pod.uid(), nodes.probe(*ordinal).await));
    let mut answers = BTreeMap::from_iter(join_all(Vec::from_iter(probes)).await);

    let mut pods = BTreeMap::new();
    for (ordinal, object) in list_pods().await? {
        let mut pod = pod_of(&object, revision);
        match answers.remove(&object.uid()) {
            Some(Ok((node, problem))) => (pod.node, pod.problem) = (Some(node), problem),
            Some(Err(error)) if pod.is_running => {
                let earlier = pod.last_exit.as_ref().map(|it| format!("{it}, and now: "));
                pod.problem = earlier.unwrap_or_default() + &error.to_string();
            }
            _ => {}
        }
        pods.insert(ordinal, pod);
    }
    Ok(pods)
}

pub fn pod_of(pod: &core::Pod, revision: Option<&String>) -> Pod {
    let status = pod.status.clone().unwrap_or_default();
    let condition = |name| status.conditions.iter().flatten().find(|it| it.type_ == name);
    let container = status.container_statuses.iter().flatten().find(|it| it.name == "kv");
    let container = container.cloned().unwrap_or_default();
    let state = container.state.unwrap_or_default();
    let age = |time: &Time| Timestamp::now().as_second() - time.0.as_second();
    let exit = state.terminated.or(container.last_state.and_then(|it| it.terminated));
    let last_exit = exit
        .filter(|it| it.exit_code != 0 && it.finished_at.as_ref().map(age) < Some(EXIT_SECONDS))
        .map(describe_exit);
    let problems = [
        status.message.clone(),
        condition("PodScheduled").and_then(|it| it.message.clone()),
        state.waiting.and_then(|it| match (it.reason?, it.message) {
            (reason, Some(why)) if reason != "CrashLoopBackOff" => Some(format!("{reason}: {why}")),
            (reason, _) => Some(reason),
        }),
        last_exit.clone(),
    ];
    let ready = condition("Ready").filter(|it| it.status == "True");
    // `Ready` also turns false when the control plane loses sight of a machine whose pods serve on.
    let unready = condition("ContainersReady").filter(|it| it.status != "True");
    let deadline = pod.metadata.deletion_timestamp.as_ref();
    let age_of = |it: Option<&core::PodCondition>| it?.last_transition_time.as_ref().map(age);
    Pod {
        uid: pod.uid().unwrap_or_default(),
        is_outdated: pod.labels().get("controller-revision-hash") != revision,
        is_running: state.running.is_some(),
        is_ready: ready.is_some(),
        is_new: age_of(ready).is_some_and(|age| age < DNS_CACHE_SECONDS),
        is_terminating: deadline.is_some(),
        is_long_unready: Some(OVERDUE_SECONDS) < age_of(unready),
        is_stuck: Some(OVERDUE_SECONDS) < deadline.map(age),
        node: None,
        problem: Vec::from_iter(problems.into_iter().flatten()).join(", "),
        last_exit,
    }
}

/// The message is the end of the log, whose last error says why the program has exited.
fn describe_exit(exit: core::ContainerStateTerminated) -> String {
    if exit.reason.as_deref() == Some("OOMKilled") {
        return "OOMKilled: it needs a higher limit for memory".to_owned();
    }
    let (code, log) = (exit.exit_code, exit.message.unwrap_or_default());
    let is_error =
        |line: &&str| ["ERROR", "error: ", "panicked"].iter().any(|it| line.contains(it));
    // After a signal, the log only shows what the program was doing.
    match log.lines().rfind(is_error).or(log.lines().next_back()).filter(|_| code <= 128) {
        Some(line) => {
            let text = line.strip_prefix('[').and_then(|it| it.split_once("] "));
            format!("exit code {code}: {}", text.map_or(line, |(_, text)| text))
        }
        None => format!("exit code {code}"),
    }
}

/// A claim gets the labels that its StatefulSet selects by. That of the plain manifest, whose claims the operator
/// takes over, has `app`.
pub fn claim_of(cluster: &KvCluster, claim: &PersistentVolumeClaim) -> Claim {
    let label = claim.labels().get(CLUSTER_LABEL).or(claim.labels().get("app"));
    let capacity = claim.status.as_ref().and_then(|it| it.capacity.as_ref()?.get("storage"));
    Claim {
        uid: claim.uid().unwrap_or_default(),
        is_own: label == Some(&cluster.name_any()),
        size: size_of_claim(claim).unwrap_or_default(),
        capacity: capacity.map(|it| it.0.clone()).unwrap_or_default(),
        is_bound: claim.status.as_ref().and_then(|it| it.phase.as_deref()) == Some("Bound"),
        is_terminating: claim.metadata.deletion_timestamp.is_some(),
    }
}

fn size_of_claim(claim: &PersistentVolumeClaim) -> Option<String> {
    let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
    Some(requests.get("storage")?.0.clone())
}

/// The objects that have the name of an ordinal.
async fn list<K: Object>(
    objects: Objects<'_>,
    params: ListParams,
    name_of: impl Fn(u32) -> String,
) -> Result<BTreeMap<u32, K>> {
    let ordinal_of = |object: &K| (0..REPLICAS_MAX).find(|it| name_of(*it) == object.name_any());
    let items = objects.api::<K>().list(&params).await?.items;
    Ok(items.into_iter().filter_map(|object| Some((ordinal_of(&object)?, object))).collect())
}
