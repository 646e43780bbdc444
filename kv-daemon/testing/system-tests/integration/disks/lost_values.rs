//! A damaged value stops only what needs it, and is reported however it is found.

use serde_json::{Value, json};

use super::value_files::{damage, metric, pack_dir, restart, snapshot_and_kill, start, value};
use crate::support::cluster::Cluster;
use crate::support::etcd::{base64, post_json};
use crate::support::files::{FilePosition, find_in_log, read_all};
use crate::support::http::Request;
use crate::support::kv::kv;
use crate::support::wait_until;

/// Damages both copies that a stopped node has. Its next start cuts the log at the snapshot.
fn lose(cluster: &mut Cluster, i: usize, value: &[u8]) {
    damage(cluster, i, value);
    find_in_log(&cluster.node_setup_mut(i).data_dir, value).flip_bit();
}

fn health(cluster: &Cluster, i: usize) -> Value {
    cluster.call(i, &Request::get("/health")).json()
}

#[test]
fn errors_name_a_lost_key_and_deleting_it_ends_them() {
    // The larger value streams.
    [5000, 100_000].into_iter().for_each(lose_and_delete_a_value);
}

fn lose_and_delete_a_value(bad_length: usize) {
    let mut cluster = Cluster::prepare(3, &[]);
    (0..3).for_each(|i| cluster.node_setup_mut(i).peers.clear());
    restart(&mut cluster, 0);
    let (bad, good) = (value(1, bad_length), value(2, 100_000));
    cluster.put(0, "/kv/good", &good);
    cluster.put(0, "/kv/unlucky", &bad);
    snapshot_and_kill(&mut cluster, 0);
    lose(&mut cluster, 0, &bad);
    restart(&mut cluster, 0);

    let server = format!("--server=http://127.0.0.1:{}", cluster.ports()[0]);
    let file = cluster.node_setup_mut(0).data_dir.with_extension("backup").display().to_string();
    for args in [&["backup", "-"][..], &["backup", &file], &["export"]] {
        let output = kv(&[args, &[&server]].concat());
        assert!(output.code == Some(1) && output.stderr.contains("unlucky"), "{}", output.stderr);
    }
    let gets = json!({"success": [{"get": {"key": "good"}}, {"get": {"key": "unlucky"}}]});
    let refusal = cluster.call(0, &Request::post("/txn", gets.to_string().as_bytes())).json();
    assert!(refusal.to_string().contains("unlucky"), "{refusal}");
    let get = |key| json!({"request_range": {"key": base64(key)}});
    let gets = json!({"success": [{"request_txn": {"success": [get("good")]}}, get("unlucky")]});
    let refusal = post_json(cluster.ports()[0], "kv/txn", gets);
    assert!(refusal.to_string().contains("unlucky"), "{refusal}");
    wait_until("the warning names the key", || {
        health(&cluster, 0)["warning"].to_string().contains("unlucky")
    });
    cluster.daemon(0).wait_problem("damage", "unlucky");
    assert_eq!(metric(&cluster, 0, "kv_damage_unhealed"), 1);

    // The history and the saved answer keep their references.
    let replace = Request::put("/kv/unlucky?prev", b"v").with_headers(&["Idempotency-Key: a"]);
    assert_eq!(cluster.call(0, &replace).problem_kind(), "value-damaged");
    let revision = cluster.call(0, &Request::get("/kv/unlucky")).header("kv-revision").to_owned();
    post_json(cluster.ports()[0], "kv/compaction", json!({ "revision": revision }));
    assert_eq!(kv(&["backup", &file, &server]).code, Some(0));
    wait_until("the warning ends", || health(&cluster, 0)["warning"].is_null());
    assert_eq!(metric(&cluster, 0, "kv_damage_unhealed"), 0);
    cluster.join_through(1, 0);
    restart(&mut cluster, 1);
    assert!(cluster.get(1, "/kv/good") == good);

    cluster.node_setup_mut(2).flags.push(format!("--restore={file}"));
    restart(&mut cluster, 2);
    assert_eq!(cluster.call(2, &replace).status, 422, "the write is not applied twice");
}

#[test]
fn damage_is_reported_however_it_is_found() {
    let mut cluster = start(3, &[]);
    let value = value(0, 5000);
    cluster.put(0, "/kv/v", &value);
    cluster.get(0, "/kv/v");
    snapshot_and_kill(&mut cluster, 0);
    let (packs, snapshots) =
        (pack_dir(&mut cluster, 0), cluster.node_setup_mut(0).data_dir.join("snap"));
    let end_of_newest = |dir: &std::path::Path| {
        let (file, bytes) = read_all(dir).pop_last().unwrap();
        FilePosition { file: dir.join(file), offset: bytes.len() as u64 - 1 }
    };
    for report in [".pack at byte", "damaged index", "in no pack", ".snap"] {
        match report {
            ".pack at byte" => damage(&mut cluster, 0, &value),
            "damaged index" => end_of_newest(&packs).flip_bit(),
            "in no pack" => std::fs::remove_file(end_of_newest(&packs).file).unwrap(),
            _ => end_of_newest(&snapshots).flip_bit(),
        }
        let before = read_all(&packs);
        restart(&mut cluster, 0);
        if report == ".pack at byte" {
            assert!(cluster.get(0, "/kv/v") == value);
            wait_until("it is counted", || metric(&cluster, 0, "kv_values_repaired_total") == 1);
        }
        wait_until(report, || health(&cluster, 0)["damage"].to_string().contains(report));
        assert_ne!(metric(&cluster, 0, "kv_damage_found_total"), 0, "{report}");
        wait_until("one new pack has the value", || {
            let names = Vec::from_iter(
                std::fs::read_dir(&packs).unwrap().map(|it| it.unwrap().file_name()),
            );
            let is_new = |name: &std::ffi::OsStr| !before.contains_key(&packs.join(name));
            report == ".snap"
                || matches!(&names[..], [it] if is_new(it) && !it.to_string_lossy().ends_with(".tmp"))
        });
        cluster.kill(0);
    }
}
