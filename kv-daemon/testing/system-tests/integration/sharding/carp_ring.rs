//! Stores whose map comes from `kv carp new --ring`.

use std::fs;

use carp::slots::member_hash;

use crate::support::kv::{kv, kv_ok};
use crate::support::sharded_clusters::{NAMES, ShardedClusters, ShardingLayout};
use crate::support::{wait_for, wait_until};

/// For each slot, the cluster whose address is the shortest way ahead of it.
fn successors(ports: &[u16]) -> Vec<usize> {
    let points = Vec::from_iter(ports.iter().map(|it| member_hash(&format!("127.0.0.1:{it}"))));
    let nearest = |slot: u64| (0..ports.len()).min_by_key(|i| points[*i].wrapping_sub(slot << 50));
    (0..1 << 14).filter_map(nearest).collect()
}

#[test]
fn three_clusters_serve_on_a_ring_and_a_fourth_is_added() {
    let layout =
        ShardingLayout { member_count: 3, spare_count: 1, nodes_per_cluster: 1, slot_bits: 1 };
    // These keep their ports, so that the next attempt gets others.
    let mut unfit = Vec::new();
    let mut store = wait_for("ports that give each cluster slots, and the fourth not many", || {
        let store = ShardedClusters::prepare(&layout);
        let owners = successors(&store.ports());
        let counts = [0, 1, 2, 3].map(|i| owners.iter().filter(|it| **it == i).count());
        if counts.iter().all(|it| 64 <= *it) && counts[3] <= 4096 {
            return Some(store);
        }
        unfit.push(store.clusters);
        None
    });
    let ports = store.ports();
    let ring_of = |count: usize| {
        let members = (0..count).map(|i| format!("--member {}=127.0.0.1:{}", NAMES[i], ports[i]));
        let line = format!("carp new --ring {}", Vec::from_iter(members).join(" "));
        kv(&Vec::from_iter(line.split(' '))).json()
    };
    fs::write(store.path("carp.json"), ring_of(3).to_string()).unwrap();
    store.start_all(3);
    store.settle();
    let keys = Vec::from_iter((0..40).map(|number| format!("key{number:03}")));
    store.write_keys(&keys, 6);
    let check = |count: usize| {
        let (map, owners) = (store.shard_map(), successors(&ports[..count]));
        let found = map.slot_bits().all_slots().map(|it| map.owner(it).unwrap().id.as_str());
        assert!(found.eq(owners.iter().map(|it| NAMES[*it])));
        let mut key_counts = vec![0; count];
        for (number, key) in keys.iter().enumerate() {
            key_counts[owners[usize::from(map.slot(key.as_bytes()).0)]] += 1;
            assert_eq!(
                store.clusters[number % count].get(0, &format!("/kv/{key}")),
                key.as_bytes()
            );
        }
        wait_until("each cluster holds the keys of its arc", || {
            let progress = store.runtime.block_on(store.client.moves());
            progress.is_ok_and(|it| Vec::from_iter(it.reports().map(|it| it.keys)) == key_counts)
        });
    };
    check(3);

    let (mut four, file) = (ring_of(4), store.path("four.json"));
    let epoch = store.shard_map().epoch().0 + 1;
    four["epoch"] = epoch.into();
    fs::write(&file, four.to_string()).unwrap();
    kv_ok(ports[0], &format!("carp apply {} --no-wait", file.display()), "");
    store.wait_for_moves(epoch);
    check(4);

    let map = store.shard_map();
    let owner = map.owner(map.slot(b"t")).unwrap().id.as_str();
    let other = NAMES.iter().find(|it| **it != owner).unwrap();
    store.move_tag("t", other);
    four["epoch"] = (epoch + 100_000).into();
    fs::write(&file, four.to_string()).unwrap();
    let preview = kv_ok(ports[0], &format!("carp apply {} --dry-run", file.display()), "");
    assert!(preview.stderr.contains("takes back the manual move of 1 slot"), "{preview:?}");
}
