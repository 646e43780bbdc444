//! The memory of this process: how much it may use (the machine's memory, or a lower container
//! limit), and how much it does use.

mod shares;

use std::fs;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub use self::shares::Shares;
use super::cgroup;

/// Used if the memory of the machine is unknown.
const FALLBACK_MACHINE_BYTES: u64 = 4 << 30;

/// The smallest block that the allocator returns. With its default of 2 MiB, one buffer keeps all
/// of a block resident.
const PURGE_KIB_MIN: std::ffi::c_long = 64;

/// Below this size, huge pages would add half to the memory of a node, and save little time.
const SMALL_PROCESS_BYTES: u64 = 32 << 20;

/// The last result of [`usable_bytes`].
static USABLE_BYTES: AtomicU64 = AtomicU64::new(0);
static IS_TIGHT: AtomicBool = AtomicBool::new(false);

/// The memory that is available to this process, in bytes.
pub fn usable_bytes() -> u64 {
    let machine = machine_bytes().unwrap_or(FALLBACK_MACHINE_BYTES);
    // Above `memory.high`, the kernel slows a process down until it is of no use.
    let limits = cgroup::limits("memory", &["max", "high"], "limit_in_bytes");
    let bytes = limits.into_iter().map(|(_, bytes)| bytes).fold(machine, u64::min);
    USABLE_BYTES.store(bytes, Ordering::Relaxed);
    bytes
}

/// Shares that were made earlier, with what the process may use by now.
fn updated(shares: &Shares) -> Shares {
    let usable =
        Some(USABLE_BYTES.load(Ordering::Relaxed)).filter(|it| *it != 0).unwrap_or(shares.usable);
    Shares { usable, limit: shares.limit.min(usable), ..*shares }
}

/// The resident memory of this process. `None` on systems without `/proc`.
pub fn resident_bytes() -> Option<u64> {
    // Asked many times a second, so the file stays open. It needs no free descriptor then, either.
    static STATM: LazyLock<Option<fs::File>> =
        LazyLock::new(|| fs::File::open("/proc/self/statm").ok());
    let mut line = [0; 160];
    let length = STATM.as_ref()?.read_at(&mut line, 0).ok()?;
    let pages: u64 = str::from_utf8(&line[..length]).ok()?.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

/// Whether the process can take `bytes` more right now. Asked for what is too large for its share.
pub fn has_headroom(shares: &Shares, bytes: u64) -> bool {
    let fits = || updated(shares).has_headroom(resident_bytes().unwrap_or(0), bytes);
    fits() || {
        mimalloc::collect(true);
        fits()
    }
}

/// Whether the process uses less than three quarters of its limit with `more_bytes`.
pub fn has_plenty(shares: &Shares, more_bytes: u64) -> bool {
    resident_bytes().is_none_or(|bytes| bytes + more_bytes < updated(shares).limit / 4 * 3)
}

/// Whether a start may keep freed memory and use huge pages, which is faster.
pub fn can_load_freely(shares: &Shares) -> bool {
    resident_bytes().is_some_and(|bytes| bytes + (1 << 30) < shares.limit / 2)
}

/// Returns freed memory to the system. By itself, the allocator does so only after some seconds, and
/// only while the program allocates. Returns whether the process has headroom afterwards.
pub fn release_unused(shares: &Shares, wants_small_pages: bool, releases_all: bool) -> bool {
    static WAS_LARGE: AtomicBool = AtomicBool::new(false);
    let resident_bytes = resident_bytes().unwrap_or(0);
    WAS_LARGE.fetch_or(shares.limit / 8 < resident_bytes, Ordering::Relaxed);
    let is_small = resident_bytes < SMALL_PROCESS_BYTES;
    avoid_huge_pages(wants_small_pages || is_small || WAS_LARGE.load(Ordering::Relaxed));
    IS_TIGHT.store(updated(shares).limit / 2 < resident_bytes, Ordering::Relaxed);
    mimalloc::collect(releases_all || is_tight());
    updated(shares).has_headroom(resident_bytes, 0) || has_headroom(shares, 0)
}

/// Whether the process used more than half of its limit at the last [`release_unused`].
pub fn is_tight() -> bool {
    IS_TIGHT.load(Ordering::Relaxed)
}

/// Huge pages are faster, but make the unused end of each buffer resident, which is up to a fifth
/// of it. And the kernel fills the gaps again that the allocator has returned.
pub fn avoid_huge_pages(avoid: bool) {
    static ARE_AVOIDED: AtomicBool = AtomicBool::new(false);
    mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_min_size, PURGE_KIB_MIN);
    if ARE_AVOIDED.swap(avoid, Ordering::Relaxed) != avoid
        && mimalloc::option_is_enabled(mimalloc::sys::mi_option_allow_thp)
    {
        #[cfg(target_os = "linux")]
        let _ = rustix::thread::disable_transparent_huge_pages(avoid);
    }
}

#[cfg(target_os = "linux")]
fn machine_bytes() -> Option<u64> {
    let meminfo = fs::read_to_string("/proc/meminfo").ok()?;
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kilobytes: u64 = total.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1024)
}

#[cfg(not(target_os = "linux"))]
fn machine_bytes() -> Option<u64> {
    let output =
        std::process::Command::new("/usr/sbin/sysctl").args(["-n", "hw.memsize"]).output().ok()?;
    String::from_utf8(output.stdout).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_has_some_memory() {
        assert!((64 << 20..1 << 50).contains(&usable_bytes()), "{}", usable_bytes());
    }
}
