//! Finds and signals the descendants of this process, whatever their process group or session.

use std::fs;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, getpid, kill_process};

#[derive(Default)]
pub struct Descendants {
    /// Each parent is ahead of its children, so that a script gets a signal before it can go on to
    /// its next command.
    found: Vec<Pid>,
    /// These are left alone, and so are their descendants.
    excluded: Vec<Pid>,
}

impl Descendants {
    /// Only the descendants that do not exist yet.
    pub fn from_now_on() -> Descendants {
        Descendants { excluded: Descendants::default().find().to_vec(), found: Vec::new() }
    }

    /// Includes those that an earlier call has found, even if their parent has ended since.
    pub fn find(&mut self) -> &[Pid] {
        let processes = from_proc().or_else(from_ps).unwrap_or_default();
        self.found.retain(|known| processes.iter().any(|(pid, _)| pid == known));
        let (mut next_parent, mut index) = (Some(getpid()), 0);
        while let Some(parent) = next_parent {
            for (pid, _) in processes.iter().filter(|(_, it)| *it == parent) {
                if !self.found.contains(pid) && !self.excluded.contains(pid) {
                    self.found.push(*pid);
                }
            }
            (next_parent, index) = (self.found.get(index).copied(), index + 1);
        }
        &self.found
    }

    /// Returns the processes to which the signal was sent.
    pub fn signal(&mut self, signal: Signal) -> &[Pid] {
        for pid in self.find() {
            // The process may have ended, or belong to another user.
            let _ = kill_process(*pid, signal);
        }
        &self.found
    }
}

/// Makes a descendant whose parent ends a child of this process. Only Linux can do that.
pub fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// Every process, with its parent.
fn from_proc() -> Option<Vec<(Pid, Pid)>> {
    fs::metadata("/proc/self/stat").ok()?;
    let read = |entry: fs::DirEntry| {
        let pid = parse_pid(entry.file_name().to_str()?)?;
        // The name in parentheses may contain any bytes. The state and the parent follow it.
        let stat = fs::read(entry.path().join("stat")).ok()?;
        Some((
            pid,
            parse_pid(String::from_utf8_lossy(&stat).rsplit_once(") ")?.1.split(' ').nth(1)?)?,
        ))
    };
    Some(fs::read_dir("/proc").ok()?.flatten().filter_map(read).collect())
}

fn from_ps() -> Option<Vec<(Pid, Pid)>> {
    let ps = Command::new("/bin/ps")
        .args(["-A", "-o", "pid=", "-o", "ppid="])
        .stdout(Stdio::piped())
        .spawn()
        .ok()?;
    let ps_pid = Pid::from_child(&ps);
    let text = String::from_utf8(ps.wait_with_output().ok()?.stdout).ok()?;
    let parse = |line: &str| {
        let (pid, parent) = line.trim().split_once(' ')?;
        parse_pid(pid).filter(|pid| *pid != ps_pid).zip(parse_pid(parent))
    };
    Some(text.lines().filter_map(parse).collect())
}

fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.trim().parse().ok()?)
}
