//! Runs the programs for Python and Node in `docs/recipes/`.

use std::env;
use std::process::Command;

use carp::Change;
use kv_client::MapChange;

use crate::support::cluster::Cluster;
use crate::support::etcd::is_installed;
use crate::support::kv::kv_ok;
use crate::support::paths::workspace_root;
use crate::support::process::Process;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::wait_for;

/// The interpreter, which also names the job; the program; and arguments that load its client.
const WORKERS: [(&str, &str, [&str; 2]); 2] = [
    ("python3", "worker.py", ["-c", "import etcd3gw"]),
    ("node", "worker.cjs", ["-e", "require.resolve('etcd3')"]),
];

#[test]
fn the_workers_follow_their_configuration_and_keep_their_locks_while_nodes_die() {
    if !has_clients() {
        return;
    }
    let mut cluster = Cluster::start(3, &[]);
    let ports = cluster.ports();
    let workers = WORKERS.map(|(job, program, _)| {
        kv_ok(ports[0], &format!("put jobs/{job}/lock taken"), "");
        kv_ok(ports[0], &format!("put jobs/{job}/config first"), "");
        (job, start_worker(job, program, &ports))
    });
    for (job, worker) in &workers {
        worker.wait_for_log_text("first: waits");
        kv_ok(ports[0], &format!("delete jobs/{job}/lock"), "");
    }
    let fences = workers.each_ref().map(|(_, worker)| wait_for_fence(worker, "first"));

    // Node's client connects to a random node, so each one has to die.
    for victim in 0..3 {
        cluster.start_all();
        cluster.settle();
        cluster.kill(victim);
        let (survivor, config) = ((victim + 1) % 3, format!("without-{victim}"));
        for ((job, worker), fence) in workers.iter().zip(fences) {
            kv_ok(ports[survivor], &format!("put jobs/{job}/config {config}"), "");
            assert_eq!(wait_for_fence(worker, &config), fence, "{job} has lost its lock");
        }
    }
    for (job, _) in &workers {
        assert!(cluster.get(0, &format!("/kv/results/{job}")).starts_with(b"without-"));
    }
}

#[test]
fn the_workers_report_the_limit_of_etcds_api_when_a_cluster_is_added() {
    if !has_clients() {
        return;
    }
    let layout =
        ShardingLayout { member_count: 0, spare_count: 2, nodes_per_cluster: 1, slot_bits: 4 };
    let store = ShardedClusters::start(layout);
    let workers = WORKERS.map(|(job, program, _)| start_worker(job, program, &[store.port(0)]));
    workers.iter().for_each(|it| _ = wait_for_fence(it, ""));
    store.start_change(MapChange::Members(Change::Add(store.member(1))));
    workers.iter().for_each(|it| it.wait_for_log_text("the keys span the clusters a, b"));
}

/// `.ci/install-test-programs` puts Node's packages beside its `bin`.
fn node_path() -> String {
    let path = env::var_os("PATH").unwrap();
    let modules = env::split_paths(&path).map(|bin| bin.with_file_name("node_modules"));
    format!("NODE_PATH={}", env::join_paths(modules).unwrap().display())
}

fn has_clients() -> bool {
    WORKERS.iter().all(|(job, _, it)| is_installed("env", &[&node_path(), job, it[0], it[1]]))
}

fn start_worker(job: &str, program: &str, ports: &[u16]) -> Process {
    let mut command = Command::new("env");
    // No lease may expire because the machine stalls.
    command.args([&node_path(), "LOCK_TTL=3600", job]);
    command.arg(workspace_root().join("docs/recipes").join(program)).arg(job);
    command.args(ports.iter().map(|port| format!("127.0.0.1:{port}")));
    Process::start(program, &mut command)
}

/// Waits until the worker has worked with this configuration, and returns its fencing number.
fn wait_for_fence(worker: &Process, config: &str) -> u64 {
    let text = format!("{config}: holder ");
    wait_for(&format!("the worker prints {text:?}"), || {
        worker.log().split_once(&text)?.1.split_once('\n')?.0.parse().ok()
    })
}
