//! A control group that limits the memory of a process.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// A group below that of the test, so that the test's own limits still apply. With cgroup v2 it is
/// beside it, because a group with processes cannot limit its children. Drop it after its process has ended.
pub struct MemoryLimit(Option<PathBuf>);

impl MemoryLimit {
    /// Where no group can be made, reports a skip and limits nothing.
    pub fn new(bytes: usize) -> MemoryLimit {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("raft-kv-test-{}-{number}", std::process::id());
        let create = |line: &str| {
            let (root, file, own) = match line.split_once(':')?.1.split_once(':')? {
                ("memory", own) => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", own),
                ("", own) => ("/sys/fs/cgroup", "memory.max", own),
                _ => return None,
            };
            let own = PathBuf::from(format!("{root}{own}"));
            let parent = if file == "memory.max" { own.parent()? } else { &own };
            let dir = (own.join(file).exists() && parent.starts_with(root))
                .then(|| parent.join(&name))?;
            fs::create_dir(&dir).ok()?;
            let (file, limit) = (dir.join(file), MemoryLimit(Some(dir)));
            fs::write(file, bytes.to_string()).ok().map(|()| limit)
        };
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        groups.lines().find_map(create).unwrap_or_else(|| {
            super::skip("no cgroup can be made, so the kernel does not limit the memory");
            MemoryLimit(None)
        })
    }

    /// Returns whether there is a group.
    pub fn change(&self, bytes: usize) -> bool {
        let Some(dir) = &self.0 else { return false };
        let file = ["memory.high", "memory.limit_in_bytes"].map(|it| dir.join(it));
        fs::write(file.iter().find(|it| it.exists()).unwrap(), bytes.to_string()).unwrap();
        true
    }

    /// A wrapper that runs its arguments in the group.
    pub fn wrapper(&self) -> Command {
        let members = self.0.as_ref().map_or("/dev/null".into(), |dir| dir.join("cgroup.procs"));
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ > "$0" && exec "$@""#]).arg(members);
        command
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        drop(self.0.as_ref().map(fs::remove_dir));
    }
}
