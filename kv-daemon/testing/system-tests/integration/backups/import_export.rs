//! `kv export`, `import` and `list` lose no key.

use std::io::Read;
use std::process::Stdio;

use carp::Change;
use kv_api::json::parse_item;

use super::mirror::Mirror;
use crate::support::kv::{KvOutput, kv_command, kv_ok, kv_output, kv_with_stdin};
use crate::support::one_node::OneNode;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::{budget, wait_until};

fn run(node: &OneNode, arguments: &[&str], stdin: &[u8]) -> KvOutput {
    let output = kv_with_stdin(&[&["-p", &node.port().to_string()], arguments].concat(), stdin);
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    output
}

/// Regression: batches were too large for a transaction, or their JSON for a request.
#[test]
fn many_large_values_and_control_characters_are_copied() {
    budget::run_alone();
    let [source, target] = [(); 2].map(|()| OneNode::start("--max-value-size 4MiB"));
    let mut mirror = Mirror::start(source.port(), target.port(), &[]);
    mirror.wait_for_text("following");
    let zeros = "\0".repeat(4 << 20);
    let mut lines: String = (0..1000).map(|key| format!("{key}\t{key:10000}\n")).collect();
    lines += &format!("{{tag}}/zeros\t{zeros}\n");
    run(&source, &["import", "-"], lines.as_bytes());
    // One more key records the source.
    wait_until("all is copied", || target.get("/kv?count").json()["count"] == 1002);
    drop(mirror);
    target.request("DELETE", "/kv?prefix=9", &[], b"");
    let mirror = Mirror::start(source.port(), target.port(), &[]);
    wait_until("all is copied again", || mirror.log().contains("copied 1001 keys"));
    assert!(target.get("/kv/%7Btag%7D/zeros").body == zeros.as_bytes());
    assert!(target.get("/kv/999").text() == format!("{:10000}", 999));
}

/// The pipes hold the commands up in the middle.
#[test]
fn the_first_cluster_can_be_added_during_an_export_and_a_list() {
    let layout =
        ShardingLayout { member_count: 0, spare_count: 2, nodes_per_cluster: 1, slot_bits: 8 };
    let sharded = ShardedClusters::start(layout);
    let start = |arguments: &[&str]| {
        let mut command = kv_command(&[&["-p", &sharded.port(0).to_string()], arguments].concat());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let keys = |prefix| (0..2000).map(move |number| format!("{prefix}{number:04}"));
    let lines = |prefix| keys(prefix).map(|key| format!("{key}\t{key:200}\n")).collect::<String>();
    kv_ok(sharded.port(0), "import -", &lines("a"));
    let mut readers = [start(&["export", "a"]), start(&["list", "a", "--all", "--format=ndjson"])];
    for reader in &mut readers {
        reader.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    }

    sharded.change_and_wait(Change::Add(sharded.member(1)));
    for reader in readers {
        let output = kv_output(reader.wait_with_output().unwrap());
        assert_eq!(output.code, Some(0), "{}", output.stderr);
        let text = format!("{{{}", output.text());
        assert!(text.lines().map(|line| parse_item(line).unwrap().0).eq(keys("a")));
    }
}
