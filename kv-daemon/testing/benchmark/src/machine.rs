//! What the machine is, and what a process uses of it. Most of this comes from `/proc`, and is
//! `None` or "unknown" on systems without it.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Instant;

use rustix::process::{Resource, getrlimit};

use crate::Result;
use crate::report::Series;

pub fn describe(data_dir: &Path) -> String {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let model = field("/proc/cpuinfo", "model name").unwrap_or(std::env::consts::ARCH.to_owned());
    let is_virtual = field("/proc/cpuinfo", "flags").is_some_and(|it| it.contains("hypervisor"));
    let memory = bytes_field("/proc/meminfo", "MemTotal");
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").ok();
    let kernel = kernel.and_then(|it| Some(format!("Linux {}", it.trim().split('-').next()?)));
    format!(
        "{cores} {}cores ({model}), {} of memory, {}, data on {}",
        if is_virtual { "virtual " } else { "" },
        memory.map_or("an unknown amount".to_owned(), |it| format!("{:.0} GB", it / 1e9)),
        kernel.as_deref().unwrap_or(std::env::consts::OS),
        file_system(data_dir).as_deref().unwrap_or("an unknown file system"),
    )
}

/// The milliseconds that it takes to overwrite 4 KiB of a file in `dir` and to sync them.
pub fn sync_times_ms(dir: &Path) -> Result<Series> {
    const BLOCK_COUNT: u64 = 51;
    let file: File = tempfile::tempfile_in(dir)?;
    file.write_all_at(&vec![0; 4096 * BLOCK_COUNT as usize], 0)?;
    file.sync_all()?;
    let sync_block = |block: u64| {
        let started_at = Instant::now();
        file.write_all_at(&[1; 4096], 4096 * block)?;
        file.sync_data()?;
        Ok(1e3 * started_at.elapsed().as_secs_f64())
    };
    (0..BLOCK_COUNT).map(sync_block).collect()
}

/// The bytes per second at which a new file of about this size is written in `dir`, with a sync after
/// each 8 MiB.
pub fn write_speed(dir: &Path, bytes: usize) -> Result<f64> {
    let (file, block, started_at) = (tempfile::tempfile_in(dir)?, vec![1; 8 << 20], Instant::now());
    for offset in (0..bytes as u64).step_by(block.len()) {
        file.write_all_at(&block, offset)?;
        file.sync_data()?;
    }
    Ok(file.metadata()?.len() as f64 / started_at.elapsed().as_secs_f64())
}

pub fn resident_bytes(pid: u32) -> Option<f64> {
    bytes_field(&format!("/proc/{pid}/status"), "VmRSS")
}

/// The highest resident memory since the last call, or since the start of the process.
pub fn take_peak_bytes(pid: u32) -> Option<f64> {
    let peak = bytes_field(&format!("/proc/{pid}/status"), "VmHWM");
    let _ = fs::write(format!("/proc/{pid}/clear_refs"), "5");
    peak
}

/// What the process has read from files, also from the page cache.
pub fn read_bytes(pid: u32) -> Option<f64> {
    field(&format!("/proc/{pid}/io"), "rchar")?.parse().ok()
}

/// What the process has sent to the disk.
pub fn written_bytes(pid: u32) -> Option<f64> {
    field(&format!("/proc/{pid}/io"), "write_bytes")?.parse().ok()
}

/// The size of all files below `dir`, which must have all their names.
pub fn dir_bytes(dir: &Path) -> u64 {
    let bytes_of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => dir_bytes(&entry.path()),
        metadata => metadata.map_or(0, |it| it.len() / it.nlink().max(1)),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(bytes_of).sum()
}

/// The processor time of all threads, in user and kernel mode.
pub fn cpu_seconds(pid: u32) -> Option<f64> {
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let times = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2);
    times.map(|ticks| Some(ticks.parse::<f64>().ok()? / TICKS_PER_SECOND)).sum()
}

/// What has passed the loopback interface in the network namespace of this thread, with the packets' headers.
pub fn loopback_bytes() -> Option<f64> {
    field("/proc/thread-self/net/dev", "lo")?.split(' ').next()?.parse().ok()
}

pub fn open_file_limit() -> usize {
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |it| it as usize)
}

fn file_system(dir: &Path) -> Option<String> {
    let mounts = fs::read_to_string("/proc/mounts").ok()?;
    let mounts = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ').skip(1);
        Some((words.next()?, words.next()?))
    });
    let mounts_above = mounts.filter(|(path, _)| dir.starts_with(path));
    Some(mounts_above.max_by_key(|(path, _)| path.len())?.1.to_owned())
}

/// The value in the first line `name: value` of a file.
fn field(path: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    fields.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim().to_owned())
}

fn bytes_field(path: &str, name: &str) -> Option<f64> {
    Some(1024.0 * field(path, name)?.strip_suffix(" kB")?.parse::<f64>().ok()?)
}
