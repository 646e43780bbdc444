//! What needs no second cluster: `kv carp new --ring`, and what a node refuses because of a map.

use carp::{Change, Member, ShardMap};

use crate::support::kv::{KvOutput, kv};
use crate::support::one_node::OneNode;
use crate::support::sharded_clusters::to_cluster_name;

fn new_ring(flags: &str) -> KvOutput {
    kv(&Vec::from_iter(format!("carp new --ring {flags}").split(' ')))
}

/// The counts were computed in Python, with its package `xxhash`.
#[test]
fn a_ring_depends_only_on_the_addresses_and_a_later_plan_evens_it_out() {
    let map = |flags| ShardMap::from_json(&new_ring(flags).stdout).unwrap();
    let two = map("--member y=http://[::1] --member x=https://a2,a1:8001");
    assert_eq!(two.slot_counts(), [1408, 14976]);
    let mut three = map("--member a=a1:8001 --member b=b1:8001 --member c=c1:8001");
    assert_eq!((three.slot_counts(), three.slots_to_move()), (vec![5483, 4855, 6046], 0));
    let plan = three.plan(Change::Add(Member::new(to_cluster_name("d"), Vec::new()))).unwrap();
    three.apply_plan_at_once(&plan).unwrap();
    assert_eq!(three.slot_counts(), [4096; 4]);
}

#[test]
fn a_ring_refuses_weights_and_members_without_slots() {
    for (flags, why) in [
        ("--member a=h:1 --weight a=2", "--weight"),
        ("--member a=h:1 --member b=h:2,https://h:1", "two members have the address h:1"),
        ("--member a=h:21 --member b=h:76", "a would get no slot"),
    ] {
        let output = new_ring(flags);
        assert!(output.code == Some(2) && output.stderr.contains(why), "{output:?}");
        assert!(output.stdout.is_empty());
    }
}

#[test]
fn a_refused_map_has_its_status_and_the_old_one_stays() {
    let node = OneNode::start("--cluster-name a");
    let map = |name: &str, members: &str| {
        format!(r#"{{"carp":2,"name":"{name}","members":[{members}]}}"#)
    };
    let put = |map: &str| node.request("PUT", "/carp", &[], map.as_bytes());
    assert_eq!(put(&map("kv", r#"{"id":"a"}"#)).status, 200);
    node.wait_for_member_ids();
    let original = node.get("/carp").body;
    for (map, status, why) in [
        (map("other", r#"{"id":"a"}"#), 409, "cannot replace"),
        ("[".repeat(1 << 20), 400, "not a shard map in JSON"),
        (String::new(), 400, "not a shard map in JSON"),
        (" ".repeat(5 << 20), 413, "the limit is 4MiB"),
    ] {
        let response = put(&map);
        let text = response.text();
        assert_eq!(response.status, status, "{why}: {text}");
        assert!(text.to_lowercase().contains(&why.to_lowercase()) && text.len() < 1000, "{text}");
        assert_eq!(node.get("/carp").body, original, "{why}");
    }
}

/// A node of another store that was still reading its snapshot once gave a client its own, empty list.
#[test]
fn a_node_without_the_id_of_a_store_serves_no_client_that_names_one() {
    let node = OneNode::start("");
    for (method, target) in [("GET", "/kv?scatter"), ("PUT", "/kv/a")] {
        let response = node.request(method, target, &["KV-Shard-Map: kv@1398240fa66e0b35"], b"");
        assert_eq!((response.status, response.problem_kind().as_str()), (503, "not-in-map"));
    }
}
