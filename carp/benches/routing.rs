//! Benchmarks of routing and planning: `cargo bench -p carp`.

use std::hint::black_box;

use carp::draft::ProxyArray;
use carp::{Change, ClusterName, Member, Router, ShardMap, SlotBits};
use divan::Bencher;

fn main() {
    divan::main();
}

fn new_members(member_count: usize) -> Vec<Member> {
    let member_id = |n| ClusterName::new(format!("cluster-{n}")).expect("the name is valid");
    (1..=member_count).map(|n| Member::new(member_id(n), Vec::new())).collect()
}

fn new_map(member_count: usize) -> ShardMap {
    ShardMap::with_members("kv", SlotBits::DEFAULT, 0, new_members(member_count))
        .expect("a valid map")
}

/// Lookups cycle through this many keys, so that they do not always hit the same cache lines. The
/// number is a power of two, so choosing the next key costs almost nothing.
const KEY_COUNT: usize = 1024;

fn keys() -> [[u8; 12]; KEY_COUNT] {
    let key = |n| format!("user:{n:07}").into_bytes().try_into().expect("a key has 12 bytes");
    std::array::from_fn(key)
}

#[divan::bench(args = [3, 16, 64, 1000])]
fn lookup(bencher: Bencher<'_, '_>, member_count: usize) {
    let (map, keys, mut key_index) = (new_map(member_count), keys(), 0);
    bencher.bench_local(|| {
        key_index = (key_index + 1) % KEY_COUNT;
        map.route(black_box(&keys[key_index])).slot_epoch
    });
}

#[divan::bench(args = [3, 16, 64, 1000])]
fn lookup_by_router(bencher: Bencher<'_, '_>, member_count: usize) {
    let (router, keys, mut key_index) = (Router::new(new_map(member_count)), keys(), 0);
    bencher.bench_local(|| {
        key_index = (key_index + 1) % KEY_COUNT;
        router.route(black_box(&keys[key_index])).slot_epoch
    });
}

/// For comparison: the original algorithm of the CARP Internet-Draft, which uses no slots.
#[divan::bench(args = [3, 16, 64, 1000])]
fn lookup_by_proxy_array(bencher: Bencher<'_, '_>, member_count: usize) {
    let names: Vec<String> = (1..=member_count).map(|n| format!("cluster-{n}")).collect();
    let members: Vec<(&str, u32)> = names.iter().map(|name| (name.as_str(), 1)).collect();
    let (proxy_array, keys, mut key_index) =
        (ProxyArray::new(&members).expect("valid members"), keys(), 0);
    bencher.bench_local(|| {
        key_index = (key_index + 1) % KEY_COUNT;
        proxy_array.owner(black_box(&keys[key_index])).hash
    });
}

#[divan::bench(args = [16, 64], sample_count = 10, sample_size = 1)]
fn plan_new_map(bencher: Bencher<'_, '_>, member_count: usize) {
    let members = new_members(member_count);
    bencher
        .with_inputs(|| members.clone())
        .bench_values(|members| ShardMap::with_members("kv", SlotBits::DEFAULT, 0, members));
}

#[divan::bench(args = [16, 64], sample_count = 10, sample_size = 1)]
fn plan_add(bencher: Bencher<'_, '_>, member_count: usize) {
    let (map, newcomer) =
        (new_map(member_count), new_members(member_count + 1).remove(member_count));
    bencher.bench_local(|| map.plan(Change::Add(newcomer.clone())));
}

#[divan::bench(sample_count = 10)]
fn write_and_read_json(bencher: Bencher<'_, '_>) {
    let map = new_map(64);
    bencher.bench_local(|| ShardMap::from_json(map.to_json().as_bytes()));
}
