//! Benchmarks of routing and planning: `cargo bench -p carp`.

use std::hint::black_box;

use carp::draft::ProxyArray;
use carp::{Change, Member, MemberId, Router, ShardMap, SlotBits};
use divan::Bencher;

fn main() {
    divan::main();
}

fn members(count: usize) -> Vec<Member> {
    let name = |n| MemberId::new(format!("cluster-{n}")).expect("the name is valid");
    (1..=count).map(|n| Member::new(name(n), Vec::new())).collect()
}

fn map(count: usize) -> ShardMap {
    ShardMap::with_members("kv", SlotBits::DEFAULT, 0, members(count)).expect("a valid map")
}

/// Lookups cycle through this many keys, so that they do not always hit the same cache lines. The
/// number is a power of two, so choosing the next key costs almost nothing.
const KEYS: usize = 1024;

fn keys() -> [[u8; 12]; KEYS] {
    let key = |n| format!("user:{n:07}").into_bytes().try_into().expect("a key has 12 bytes");
    std::array::from_fn(key)
}

#[divan::bench(args = [3, 16, 64, 1000])]
fn lookup(bencher: Bencher<'_, '_>, count: usize) {
    let (map, keys, mut next) = (map(count), keys(), 0);
    bencher.bench_local(|| {
        next = (next + 1) % KEYS;
        map.route(black_box(&keys[next])).slot_epoch
    });
}

#[divan::bench(args = [3, 16, 64, 1000])]
fn lookup_by_router(bencher: Bencher<'_, '_>, count: usize) {
    let (router, keys, mut next) = (Router::new(map(count)), keys(), 0);
    bencher.bench_local(|| {
        next = (next + 1) % KEYS;
        router.route(black_box(&keys[next])).slot_epoch
    });
}

#[divan::bench(args = [3, 16, 64, 1000])]
fn lookup_by_draft(bencher: Bencher<'_, '_>, count: usize) {
    let names: Vec<String> = (1..=count).map(|n| format!("cluster-{n}")).collect();
    let members: Vec<(&str, u32)> = names.iter().map(|name| (name.as_str(), 1)).collect();
    let (draft, keys, mut next) = (ProxyArray::new(&members).expect("valid members"), keys(), 0);
    bencher.bench_local(|| {
        next = (next + 1) % KEYS;
        draft.owner(black_box(&keys[next])).hash
    });
}

#[divan::bench(args = [16, 64], sample_count = 10, sample_size = 1)]
fn plan_new_map(bencher: Bencher<'_, '_>, count: usize) {
    let members = members(count);
    bencher
        .with_inputs(|| members.clone())
        .bench_values(|members| ShardMap::with_members("kv", SlotBits::DEFAULT, 0, members));
}

#[divan::bench(args = [16, 64], sample_count = 10, sample_size = 1)]
fn plan_add(bencher: Bencher<'_, '_>, count: usize) {
    let (map, newcomer) = (map(count), members(count + 1).remove(count));
    bencher.bench_local(|| map.plan(Change::Add(newcomer.clone())));
}

#[divan::bench(sample_count = 10)]
fn write_and_read_json(bencher: Bencher<'_, '_>) {
    let map = map(64);
    bencher.bench_local(|| ShardMap::from_json(map.to_json().as_bytes()));
}
