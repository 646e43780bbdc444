//! Reads the limits of this process's control groups, and of all their parents.

use std::fs;
use std::path::Path;

/// The limits that a controller such as `memory` sets, each with its file. `names` are the ends of
/// the files' names in version 2 of cgroups, and `old_name` is the one in version 1.
pub fn limits(controller: &str, names: &[&str], old_name: &str) -> Vec<(String, u64)> {
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let read = |file: String| {
        let limit = fs::read_to_string(&file).ok()?.trim().parse().ok()?;
        Some((file, limit))
    };
    limit_files(&cgroups, controller, names, old_name).into_iter().filter_map(read).collect()
}

/// `cgroups` is the content of `/proc/self/cgroup`.
fn limit_files(cgroups: &str, controller: &str, names: &[&str], old_name: &str) -> Vec<String> {
    let (mut files, old_names) = (Vec::new(), [old_name]);
    for line in cgroups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        let (root, names) = match controllers {
            "" => ("/sys/fs/cgroup".to_owned(), names),
            _ if controllers.split(',').any(|it| it == controller) => {
                (format!("/sys/fs/cgroup/{controller}"), &old_names[..])
            }
            _ => continue,
        };
        for folder in Path::new(path).ancestors().map(|it| it.display().to_string()) {
            let folder = folder.trim_end_matches('/');
            files.extend(names.iter().map(|it| format!("{root}{folder}/{controller}.{it}")));
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_files_include_all_parent_cgroups() {
        let files = |cgroups| limit_files(cgroups, "memory", &["max", "high"], "limit_in_bytes");
        assert_eq!(
            files("0::/a\n"),
            [
                "/sys/fs/cgroup/a/memory.max",
                "/sys/fs/cgroup/a/memory.high",
                "/sys/fs/cgroup/memory.max",
                "/sys/fs/cgroup/memory.high"
            ]
        );
        let cgroup_v1 = "9:name=systemd:/x\n4:cpu,memory:/\n";
        assert_eq!(files(cgroup_v1), ["/sys/fs/cgroup/memory/memory.limit_in_bytes"]);
    }
}
