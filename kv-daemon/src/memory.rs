//! How much memory is available to this process: the machine's memory, or a lower container limit.

use std::fs;
use std::path::Path;

/// Used if the memory of the machine is unknown.
const FALLBACK_MACHINE_BYTES: u64 = 4 << 30;

/// The memory that is available to this process, in bytes.
pub fn usable_bytes() -> u64 {
    let machine = machine_bytes().unwrap_or(FALLBACK_MACHINE_BYTES);
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit_files = cgroup_limit_files(&cgroups);
    let limits =
        limit_files.iter().filter_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok());
    limits.fold(machine, u64::min)
}

#[cfg(target_os = "linux")]
fn machine_bytes() -> Option<u64> {
    let info = fs::read_to_string("/proc/meminfo").ok()?;
    let line = info.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1024)
}

#[cfg(not(target_os = "linux"))]
fn machine_bytes() -> Option<u64> {
    let output = std::process::Command::new("sysctl").args(["-n", "hw.memsize"]).output().ok()?;
    String::from_utf8(output.stdout).ok()?.trim().parse().ok()
}

/// The files with the memory limits that apply to this process: those of its control groups, and of
/// all parent groups. `cgroups` is the content of `/proc/self/cgroup`.
fn cgroup_limit_files(cgroups: &str) -> Vec<String> {
    let mut files = Vec::new();
    for line in cgroups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|it| it == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let group_and_ancestors = Path::new(path).ancestors();
        let folders = group_and_ancestors.map(|parent| parent.display().to_string());
        files
            .extend(folders.map(|folder| format!("{root}{}/{file}", folder.trim_end_matches('/'))));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_files_include_all_parent_cgroups() {
        assert_eq!(
            cgroup_limit_files("0::/a/b\n"),
            [
                "/sys/fs/cgroup/a/b/memory.max",
                "/sys/fs/cgroup/a/memory.max",
                "/sys/fs/cgroup/memory.max"
            ]
        );
        let cgroup_v1 = "9:name=systemd:/x\n4:cpu,memory:/\n";
        assert_eq!(cgroup_limit_files(cgroup_v1), ["/sys/fs/cgroup/memory/memory.limit_in_bytes"]);
    }

    #[test]
    fn this_machine_has_some_memory() {
        assert!((64 << 20..1 << 50).contains(&usable_bytes()), "{}", usable_bytes());
    }
}
