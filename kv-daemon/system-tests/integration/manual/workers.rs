//! Runs the programs for Python and Node in `docs/recipes/`.

use std::env;
use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::etcd::is_installed;
use crate::support::kv::kv_ok;
use crate::support::paths::workspace_root;
use crate::support::process::Process;
use crate::support::wait_for;

/// The interpreter, which also names the job; the program; and arguments that load its client.
const WORKERS: [(&str, &str, [&str; 2]); 2] = [
    ("python3", "worker.py", ["-c", "import etcd3gw"]),
    ("node", "worker.cjs", ["-e", "require.resolve('etcd3')"]),
];

#[test]
fn the_workers_follow_their_configuration_and_keep_their_locks_while_nodes_die() {
    // `.ci/install-test-programs` puts Node's packages beside its `bin`.
    let path = env::var_os("PATH").unwrap();
    let modules = env::split_paths(&path).map(|bin| bin.with_file_name("node_modules"));
    let node_path = format!("NODE_PATH={}", env::join_paths(modules).unwrap().display());
    if !WORKERS.iter().all(|(job, _, it)| is_installed("env", &[&node_path, job, it[0], it[1]])) {
        return;
    }
    let mut cluster = Cluster::start(3, &[]);
    let ports = cluster.ports();
    let workers = WORKERS.map(|(job, program, _)| {
        kv_ok(ports[0], &format!("put jobs/{job}/lock taken"), "");
        kv_ok(ports[0], &format!("put jobs/{job}/config first"), "");
        let mut command = Command::new("env");
        // No lease may expire because the machine stalls.
        command.args([node_path.as_str(), "LOCK_TTL=3600", job]);
        command.arg(workspace_root().join("docs/recipes").join(program)).arg(job);
        command.args(ports.iter().map(|port| format!("127.0.0.1:{port}")));
        (job, Process::start(program, &mut command))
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

/// Waits until the worker has worked with this configuration, and returns its fencing number.
fn wait_for_fence(worker: &Process, config: &str) -> u64 {
    let text = format!("{config}: holder ");
    wait_for(&format!("the worker prints {text:?}"), || {
        worker.log().split_once(&text)?.1.split_once('\n')?.0.parse().ok()
    })
}
