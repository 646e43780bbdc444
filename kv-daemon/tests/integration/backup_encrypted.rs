//! The backup of an encrypted cluster goes to a pipe, and into files only with `--plain`.

use std::fs::{self, File};
use std::path::Path;

use kv_service::backup::verify;
use serde_json::{Value, json};

use crate::support::backups::key_count;
use crate::support::fake_server::{FakeServer, answer, lasting_refusal};
use crate::support::kv::{KvOutput, kv_at, kv_command, kv_ok, kv_output};
use crate::support::one_node::OneNode;
use crate::support::sandbox::Sandbox;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};

fn key_flag(sandbox: &Sandbox) -> String {
    fs::write(sandbox.path("key"), [7; 32]).unwrap();
    format!("--encryption-key-file={}", sandbox.path("key").display())
}

fn stored_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|it| stored_bytes(&it.unwrap().path())).sum(),
        Err(_) => path.metadata().unwrap().len(),
    }
}

#[track_caller]
fn assert_refused(output: &KvOutput, code: i32, why: &str, dir: &Sandbox) {
    assert_eq!((output.code, stored_bytes(dir.root())), (Some(code), 0), "{output:?}");
    for text in [why, "--plain", "KV_BACKUP_PLAIN=true", "backups.plain: true"] {
        assert!(output.stderr.contains(text), "{text}: {output:?}");
    }
}

#[test]
fn an_encrypted_cluster_is_saved_to_a_pipe_and_only_on_request_to_files() {
    let (sandbox, dir) = (Sandbox::new(), Sandbox::new());
    let node = OneNode::start(&key_flag(&sandbox));
    node.put("/kv/a", b"1");
    let backup = |line: &str| {
        let line = format!("-p {} backup {line}", node.port());
        let mut command = kv_command(&Vec::from_iter(line.split(' ')));
        command.current_dir(dir.root()).stdout(File::create(dir.path("stdout")).unwrap());
        command
    };
    for line in ["file", "-", "/dev/stdout", "many --keep 2", "many --every 1s"] {
        let output = kv_output(backup(line).output().unwrap());
        assert_refused(&output, 2, "the cluster encrypts its data", &dir);
    }
    for line in ["backup -", "backup /dev/stdout"] {
        assert_eq!(verify(&kv_ok(node.port(), line, "").stdout[..]).unwrap().info.keys, 1);
    }

    let keys_in = |name| key_count(&dir.path(name).display().to_string());
    assert!(backup("- --plain").status().unwrap().success());
    assert_eq!(keys_in("stdout"), 1);
    assert!(backup("file --plain").status().unwrap().success());
    assert_eq!(keys_in("file"), 1);
    assert!(backup("many --keep 2").env("KV_BACKUP_PLAIN", "true").status().unwrap().success());
    assert_eq!(fs::read_dir(dir.path("many")).unwrap().count(), 1);
}

#[test]
fn one_encrypted_cluster_keeps_a_set_and_its_own_partial_backup_out_of_files() {
    let (sandbox, dir) = (Sandbox::new(), Sandbox::new());
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let mut store = ShardedClusters::prepare(&layout);
    store.clusters[1].node_setup_mut(0).flags.push(key_flag(&sandbox));
    store.start_all(2);
    store.settle();
    let [set, many] =
        ["set", "many --keep 2"].map(|it| format!("backup {}", dir.path(it).display()));
    for line in [&set, &many] {
        assert_refused(&kv_at(store.port(0), line), 2, "cluster b encrypts its data", &dir);
    }
    // This is what a client asks that reaches only the first cluster.
    assert_eq!(store.get(0, "/config?cluster=b").json()["settings"]["encrypted"], true);
    kv_ok(store.port(0), &format!("backup --plain {}", sandbox.path("set").display()), "");

    store.clusters[0].kill(0);
    let output = kv_at(store.port(1), &format!("{many} --timeout 2s"));
    assert!(output.code != Some(0) && stored_bytes(dir.root()) == 0, "{output:?}");
}

/// A node called `name`, which names `members`. It has no shard map, and sends no backup.
fn fake_node(name: &'static str, encrypts: Option<bool>, members: Value) -> FakeServer {
    FakeServer::start(move |request, _| match (request.path(), encrypts) {
        ("/kv", _) => answer(200, "{}"),
        ("/cluster/status", _) => answer(200, json!({ "members": members }).to_string()),
        ("/config", Some(encrypts)) => {
            let settings = json!({ "encrypted": encrypts });
            let config = json!({ "address": "", "name": name, "settings": settings });
            answer(200, config.to_string())
        }
        ("/carp", _) => lasting_refusal(404, "no-shard-map"),
        _ => lasting_refusal(403, "forbidden"),
    })
}

#[test]
fn neither_a_node_that_hides_its_settings_nor_a_learner_passes_for_a_plain_cluster() {
    let dir = Sandbox::new();
    let voter = fake_node("voter", Some(true), json!([]));
    let members = json!([{ "id": "voter", "url": voter.url(), "voter": true }]);
    for (node, code, why) in [
        (fake_node("hidden", None, json!([])), 3, "cannot tell"),
        (fake_node("learner", Some(false), members), 2, "the cluster encrypts"),
    ] {
        let output = kv_at(node.address.port(), &format!("backup {}", dir.path("file").display()));
        assert_refused(&output, code, why, &dir);
        assert!(node.requests_to("/backup").is_empty());
    }
}
