//! A process, identified by its id and its start time. The system can reuse the id of an ended
//! process, and `kv dev` must never signal a process that it did not start.

use std::fs;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub pid: u32,
    /// The start time of the process, as reported by the system. No two processes have both the
    /// same id and the same start time.
    started: String,
}

impl Process {
    /// The running process with this id; `None` if there is none.
    pub fn find(pid: u32) -> Option<Process> {
        start_time(pid).map(|started| Process { pid, started })
    }

    pub fn is_running(&self) -> bool {
        start_time(self.pid).is_some_and(|started| started == self.started)
    }

    /// Asks the process to stop (SIGTERM). Does nothing if it has ended, even if another process
    /// has its id now.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    pub fn kill(&self) {
        self.signal(Signal::KILL);
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        if let Some(pid) = pid.filter(|_| self.is_running()) {
            // The process may end between the check and the signal. Then the signal fails, which is
            // fine.
            let _ = kill_process(pid, signal);
        }
    }
}

/// The start time of a process; `None` if the process has ended, even if it is still a zombie.
/// Linux reports the time in clock ticks since boot, and the same value can occur again after a
/// reboot. The result therefore also contains the boot id, which is different for every boot.
fn start_time(pid: u32) -> Option<String> {
    let Ok(boot_id) = fs::read_to_string("/proc/sys/kernel/random/boot_id") else {
        return start_time_from_ps(pid);
    };
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The program name in parentheses may contain spaces and parentheses, so split after the last
    // `)`. Then field 0 is the state (Z is zombie, X is dead), and field 19 is the start time.
    let (_, fields) = stat.rsplit_once(") ")?;
    let fields: Vec<&str> = fields.split(' ').collect();
    let has_ended = matches!(fields.first(), Some(&"Z" | &"X"));
    let start_ticks = fields.get(19).filter(|_| !has_ended)?;
    Some(format!("{} {start_ticks}", boot_id.trim()))
}

/// Gets the start time from `ps`, for systems without `/proc`.
fn start_time_from_ps(pid: u32) -> Option<String> {
    let columns = ["-o", "state=", "-o", "lstart="];
    let output = Command::new("ps").args(columns).args(["-p", &pid.to_string()]).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let (state, started) = text.trim().split_once(' ')?;
    (!state.starts_with('Z')).then(|| started.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use rustix::process::{WaitId, WaitIdOptions, waitid};

    use super::*;

    #[test]
    fn a_process_is_identified_by_its_start_time() {
        let me = Process::find(std::process::id()).unwrap();
        assert!(me.is_running());
        let same_pid_process = Process { started: "long ago".to_owned(), ..me };
        assert!(!same_pid_process.is_running());
        // This must do nothing: a signal would kill the test process, which has the same id.
        same_pid_process.kill();
    }

    #[test]
    fn an_ended_process_has_no_start_time_even_before_it_is_waited_for() {
        let check_with = |start_time: fn(u32) -> Option<String>| {
            let mut child = Command::new("sleep").arg("600").stdin(Stdio::null()).spawn().unwrap();
            assert!(start_time(child.id()).is_some());
            child.kill().unwrap();
            let id = WaitId::Pid(Pid::from_child(&child));
            waitid(id, WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
            assert_eq!(start_time(child.id()), None);
            child.wait().unwrap();
        };
        check_with(start_time);
        // A small Linux system may have no `ps`, and does not need it.
        if Command::new("ps").output().is_ok() {
            check_with(start_time_from_ps);
        }
    }
}
