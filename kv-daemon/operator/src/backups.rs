//! Keeps a CronJob that runs `kv backup`, and finds out how its jobs have ended.
//!
//! The files form a ring: after each good backup, the CronJob gets the next of `keep` names.
//! `kv backup` replaces a file only by a complete and verified one. The names contain the id of the
//! Raft cluster, so a new cluster never overwrites the backups of an earlier one.

use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Result;
use crate::manifests::{PodBuilder, metadata, node_resources, pod_metadata};
use crate::objects::{CLUSTER_LABEL, Objects};
use crate::observe::pod_of;
use crate::resource::{Backups, KvCluster};

const FILE_ANNOTATION: &str = "raft-kv.dev/file";
/// A job that cannot run, for example without its claim, fails after this time.
const JOB_SECONDS_MAX: u32 = 3600;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Backup {
    /// When it was complete.
    pub time: String,
    /// Its name in the claim for backups.
    pub file: String,
}

/// Updates `last`, the newest good backup. Fails if the newest job cannot run, or the last one has failed.
pub async fn reconcile(
    objects: Objects<'_>,
    cluster_id: &str,
    last: &mut Option<Backup>,
) -> Result<()> {
    let (cluster, name) = (objects.cluster, objects.cluster.name_with("backup"));
    let Some(backups) = &cluster.spec.backups else {
        if !cluster.spec.paused
            && let Some(it) = objects.get_own::<CronJob>(&name).await?
        {
            let uid = it.uid().unwrap_or_default();
            objects.delete::<CronJob>(&name, &uid, DeleteParams::background()).await?;
        }
        return Ok(());
    };
    let params = ListParams::default().labels(&format!("{CLUSTER_LABEL}={}", cluster.name_any()));
    let jobs = objects.api::<Job>().list(&params).await?.items;
    *last = jobs.iter().filter_map(backup_of).chain(last.take()).max();

    if !cluster.spec.paused {
        let slot = next_slot(last.as_ref(), backups.keep);
        let file = cluster.name_with(&format!("{cluster_id}-{slot}.backup"));
        objects.apply::<CronJob>(cron_job(cluster, backups, &file)).await?;
    }
    let Some(job) = newest_without_backup(&jobs) else { return Ok(()) };
    let params = ListParams::default().labels(&format!("job-name={}", job.name_any()));
    let pods = objects.api::<Pod>().list(&params).await?.items;
    let cause = pods.iter().max_by_key(|pod| pod.creation_timestamp()).and_then(obstacle);
    let older = jobs.iter().filter(|it| it.uid() != job.uid());
    let failed = [job]
        .into_iter()
        .chain(older.max_by_key(|it| it.creation_timestamp()))
        .find(|it| has_failed(it));
    let cause = cause.map(|why| format!("the job {}: {why}", job.name_any()));
    let space = cluster.namespace().unwrap_or_default();
    match (cause, failed.map(ResourceExt::name_any)) {
        (Some(cause), None) => Err(cause.into()),
        (cause, Some(name)) => Err(format!(
            "{}: see kubectl logs job/{name} -n {space}, and kubectl describe job/{name} -n {space}",
            cause.as_deref().unwrap_or("a job has failed")
        )
        .into()),
        (None, None) => Ok(()),
    }
}

fn newest_without_backup(jobs: &[Job]) -> Option<&Job> {
    jobs.iter().max_by_key(|job| job.creation_timestamp()).filter(|job| backup_of(job).is_none())
}

/// Why the pod finds no machine, does not start, or has failed.
pub fn obstacle(pod: &Pod) -> Option<String> {
    let problem = pod_of(pod, None).problem;
    (!["", "ContainerCreating", "PodInitializing"].contains(&problem.as_str())).then_some(problem)
}

pub fn next_slot(last: Option<&Backup>, keep: u32) -> u32 {
    let digits = last.and_then(|it| it.file.strip_suffix(".backup")?.rsplit('-').next());
    let slot = digits.and_then(|digits| digits.parse::<u32>().ok()?.checked_add(1));
    slot.filter(|slot| *slot < keep).unwrap_or(0)
}

fn backup_of(job: &Job) -> Option<Backup> {
    // Only a job that has succeeded has this time.
    let time = job.status.as_ref()?.completion_time.as_ref()?.0.to_string();
    Some(Backup { time, file: job.annotations().get(FILE_ANNOTATION)?.clone() })
}

fn has_failed(job: &Job) -> bool {
    let mut conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|it| it.type_ == "Failed" && it.status == "True")
}

pub fn cron_job(cluster: &KvCluster, backups: &Backups, file: &str) -> Value {
    let mut pod = PodBuilder::default();
    let urls = (0..cluster.spec.replicas).map(|ordinal| cluster.url(ordinal));
    pod.set_client(cluster, &Vec::from_iter(urls).join(","));
    pod.mount("backups", json!({"persistentVolumeClaim": {"claimName": backups.claim}}));
    if let Some(secret) = &cluster.spec.tls_secret {
        pod.mount_secret("tls", secret, &["ca.crt"]);
    }
    // Not the flag, which the kv of 0.7.0 would refuse.
    if backups.plain {
        pod.set("KV_BACKUP_PLAIN", "true");
    }
    // A backup is streamed to its file, so it needs little memory.
    let limits = &node_resources(cluster)["limits"];
    let default = json!({"requests": {"cpu": "50m", "memory": "64Mi"}, "limits": limits});
    let mut pod = pod.build(
        cluster,
        json!({
            "command": ["kv", "backup", format!("/backups/{file}")],
            "resources": backups.resources.clone().map_or(default, Value::Object),
        }),
    );
    let pod_metadata = pod_metadata(cluster, [&backups.pod_labels, &backups.pod_annotations]);
    pod["restartPolicy"] = json!("Never");
    json!({
        "metadata": metadata(cluster, &cluster.name_with("backup")),
        "spec": {
            "schedule": backups.schedule,
            "concurrencyPolicy": "Forbid",
            "jobTemplate": {
                "metadata": {
                    "labels": {CLUSTER_LABEL: cluster.name_any()},
                    "annotations": {FILE_ANNOTATION: file},
                },
                "spec": {
                    "backoffLimit": 2,
                    "activeDeadlineSeconds": JOB_SECONDS_MAX,
                    "template": {"metadata": pod_metadata, "spec": pod},
                },
            },
        },
    })
}
