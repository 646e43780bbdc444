//! Requests in the shapes that programs for etcd send, with one gRPC client for both systems.

mod requests;
mod rights;

use self::requests::{FilledStore, Shape};
use crate::cluster::System;
use crate::report::{Failures, Series, count, table};
use crate::threads::{self, Shares};
use crate::{Result, Run};

const GROWTH_ROWS: [(&str, Shape); 8] = [
    ("count a prefix", Shape::Count),
    ("its first key", Shape::FirstKey),
    ("its last key", Shape::LastKey),
    ("one key at an old revision", Shape::OldGet),
    ("a watch of one key from an old revision", Shape::OldWatch),
    ("a page of 500 keys over HTTP, for eight clients", Shape::HttpPage),
    ("the prefix in pages of 500, at one revision", Shape::Pages { puts_per_page: 0 }),
    ("the same, with 100 puts before each page", Shape::Pages { puts_per_page: 100 }),
];

const OBJECT_ROWS: [(&str, Shape); 7] = [
    ("a range of 50 keys", Shape::Range),
    ("a page of 500 keys, for eight clients", Shape::Page),
    ("a serializable get", Shape::StaleGet),
    ("read, then write if unchanged, with a watcher", Shape::Update),
    ("a put among many watches", Shape::WatchedPut),
    ("one lock that 64 clients want", Shape::Lock),
    ("renewing a lease", Shape::Renew),
];

const SMALL_VALUE_BYTES: usize = 256;
const OBJECT_BYTES: usize = 2048;

/// One shape on one cluster. A value that is unknown is NaN.
struct Cost {
    per_second: f64,
    cpu_us: f64,
    shares: Shares,
}

/// For each round, the cost of each row. It is empty for a system that is not installed.
struct Rounds(Vec<Vec<Cost>>);

pub async fn measure(run: &Run) -> Result<String> {
    let (many, mut failures) = ((run.sizes.keys / 5).max(1000), Failures::default());
    let (few, objects) = (many / 10, many / 2);
    let growth_stores = [(System::RaftKv, few), (System::RaftKv, many), (System::Etcd, many)];
    let [small, large, etcd] =
        measure_in_turn(run, growth_stores, SMALL_VALUE_BYTES, &GROWTH_ROWS, &mut failures).await?;
    let growth = GROWTH_ROWS.iter().enumerate().map(|(row, (name, _))| {
        let growth = large.ratio_to(&small, row, |it| it.cpu_us);
        let times_etcd = large.ratio_to(&etcd, row, |it| it.per_second);
        let shares = large.shares(row);
        let [small, large] = [&small, &large].map(|it| it.median(row, |it| it.cpu_us));
        vec![(*name).to_owned(), small, large, growth, times_etcd, shares]
    });
    let growth = Vec::from_iter(growth);

    let object_stores = [(System::RaftKv, objects), (System::Etcd, objects)];
    let [ours, etcd] =
        measure_in_turn(run, object_stores, OBJECT_BYTES, &OBJECT_ROWS, &mut failures).await?;
    let speeds = OBJECT_ROWS.iter().enumerate().map(|(row, (name, _))| {
        let times_etcd = ours.ratio_to(&etcd, row, |it| it.per_second);
        let [our_cpu, etcd_cpu] = [&ours, &etcd].map(|it| it.median(row, |it| it.cpu_us));
        vec![
            (*name).to_owned(),
            ours.median(row, |it| it.per_second),
            times_etcd,
            our_cpu,
            etcd_cpu,
            ours.shares(row),
        ]
    });

    let rights = rights::measure(run).await?;

    let [few, many] = [few, many].map(|keys| format!("CPU at {}, µs", count(keys, "key")));
    let small_values = format!("values of {SMALL_VALUE_BYTES} bytes");
    let objects = format!("{} of {OBJECT_BYTES} bytes", count(objects, "value"));
    Ok(format!(
        "{}\n\n{}\n\n{rights}\n\n{} of {:?} for each row of the first two tables; the puts are among {}. {failures}",
        table(
            &[&small_values, &few, &many, "growth", "times etcd there", threads::COLUMN],
            &growth
        ),
        table(
            &[&objects, "per second", "times etcd", "CPU, µs", "etcd's CPU, µs", threads::COLUMN],
            &Vec::from_iter(speeds)
        ),
        count(run.sizes.long_rounds, "round"),
        run.sizes.span,
        count(requests::watched_key_count(run), "watched key"),
    ))
}

async fn measure_in_turn<const N: usize>(
    run: &Run,
    stores: [(System, u64); N],
    value_bytes: usize,
    rows: &[(&str, Shape)],
    failures: &mut Failures,
) -> Result<[Rounds; N]> {
    let mut results = stores.map(|_| Rounds(Vec::new()));
    for _ in 0..run.sizes.long_rounds {
        for ((system, key_count), Rounds(rounds)) in stores.into_iter().zip(&mut results) {
            if run.installed(&[system]).is_empty() {
                continue;
            }
            let store = FilledStore::new(run, system, key_count, value_bytes, failures).await?;
            let mut costs = Vec::new();
            for (name, shape) in rows {
                let (answers, cpu_seconds, shares) = store.measure(run, *shape).await?;
                let speed = answers.counted(&format!("{}, {name}", system.name()), failures);
                let cpu_us = 1e6 * cpu_seconds / speed.requests;
                costs.push(Cost { per_second: speed.per_second, cpu_us, shares });
            }
            rounds.push(costs);
        }
    }
    Ok(results)
}

impl Rounds {
    fn median(&self, row: usize, of: fn(&Cost) -> f64) -> String {
        Series::from_iter(self.0.iter().map(|round| of(&round[row]))).quantile_cell(0.5)
    }

    fn shares(&self, row: usize) -> String {
        threads::cell(self.0.iter().map(|round| &round[row].shares))
    }

    fn ratio_to(&self, other: &Rounds, row: usize, of: fn(&Cost) -> f64) -> String {
        let ratios = self.0.iter().zip(&other.0).map(|(a, b)| of(&a[row]) / of(&b[row]));
        Series::from_iter(ratios).to_string()
    }
}
