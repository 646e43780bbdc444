//! The arguments of two commands that measure: `kv bench` (throughput and latency) and
//! `kv carp distribution` (how evenly CARP, the hashing scheme, spreads keys over clusters).

use std::path::PathBuf;

use clap::{Parser, ValueEnum};

/// `kv bench`.
#[derive(Debug, Parser)]
pub struct BenchArgs {
    /// Number of clients; each has its own connections and one request in progress
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=16384))]
    pub clients: u32,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 256, value_parser = parse_value_size)]
    pub size: u32,
    /// Number of different keys; the first is bench/0000000000
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..10_000_000_000))]
    pub keys: u64,
    /// The keys begin with this. They stay in the store after the run
    #[arg(long, default_value = "bench/", value_parser = parse_prefix)]
    pub prefix: String,
    /// Do not check whether the keys have values that `kv bench` has not written
    #[arg(long)]
    pub overwrite: bool,
    /// Share of requests that are reads, from 0 to 1; the others are writes
    #[arg(long, default_value_t = 0.0, value_parser = parse_ratio)]
    pub read_ratio: f64,
    /// Duration in seconds
    #[arg(long, default_value_t = 5.0, value_parser = parse_positive)]
    pub seconds: f64,
    /// Start this many requests per second, whether or not earlier ones are answered (open loop);
    /// latency counts from the planned start. Without --rate, each client sends its next request
    /// when the previous one is answered (closed loop)
    #[arg(long, value_parser = parse_positive)]
    pub rate: Option<f64>,
    /// With --read-ratio: do not write all keys once before the measurement begins
    #[arg(long)]
    pub no_fill: bool,
    /// The same as --format json
    #[arg(long)]
    pub json: bool,
}

/// `kv carp distribution`.
#[derive(Debug, Parser)]
pub struct DistributionArgs {
    /// Number of keys
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    pub keys: u32,
    /// Number of clusters, all with the same weight
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub members: u32,
    /// The weights of the clusters, one for each
    #[arg(long, value_delimiter = ',', value_name = "W,...", conflicts_with = "members")]
    pub weights: Vec<u32>,
    /// Use the clusters and slot owners of this shard map; - reads it from standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["members", "weights"])]
    pub map: Option<PathBuf>,
    /// Use only this kind of key [default: all kinds; only `counter` in the `bars` and `bits`
    /// charts]
    #[arg(long, value_enum)]
    pub family: Option<KeyFamilyArg>,
    /// Write a chart to this SVG file
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
    /// The chart to draw
    #[arg(long, value_enum, default_value_t = Chart::Bars, requires = "svg")]
    pub chart: Chart,
}

/// A typical way to name keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum KeyFamilyArg {
    /// user:0000001
    Counter,
    /// `http://www.example.com/shop/17/item-523.html`
    Url,
    /// 32 random hexadecimal digits, like a digest
    Random,
    /// 6e789e6a-a1b9-4656-88f3-8f21a2b2d9a0
    Uuid,
    /// grace.hopper17@example.org
    Email,
    /// sensor/042/2026-03-17T08:15
    Dated,
    /// 8-byte numbers, counting up
    Binary,
}

/// The charts that `kv carp distribution --svg` can draw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Chart {
    /// Keys of each cluster, compared with its share
    Bars,
    /// Which cluster owns the keys, by the last ten bits of their hash
    Bits,
    /// Load of the busiest cluster, for shard maps of 3 to 64 clusters
    Sizes,
}

fn parse_prefix(text: &str) -> Result<String, String> {
    let is_plain = text.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.:/".contains(&it));
    is_plain.then(|| text.to_owned()).ok_or_else(|| "use letters, digits and -_.:/".to_owned())
}

fn parse_ratio(text: &str) -> Result<f64, String> {
    let number: Option<f64> = text.parse().ok();
    number
        .filter(|ratio| (0.0..=1.0).contains(ratio))
        .ok_or_else(|| "use a number from 0 to 1".to_owned())
}

fn parse_positive(text: &str) -> Result<f64, String> {
    let number: Option<f64> = text.parse().ok();
    number
        .filter(|number| 0.0 < *number && *number <= 1e7)
        .ok_or_else(|| "use a number above 0, at most 10000000".to_owned())
}

fn parse_value_size(text: &str) -> Result<u32, String> {
    let bytes = Some(kv_api::units::parse_size(text)?).filter(|bytes| *bytes <= 64 << 20);
    bytes.map(|bytes| bytes as u32).ok_or_else(|| "a value has at most 64MiB".to_owned())
}
