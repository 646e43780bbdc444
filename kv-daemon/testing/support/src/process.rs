//! A child process: its signals, output and exit code.
//!
//! A [`Process`] sends signals only to its own child, and never after that child's id may have gone
//! to another process. It kills the child on drop, so that nothing is left running.

use std::io;
use std::process::{Child, ChildStdin, Command};

use rustix::process::{Pid, Resource, Rlimit, Signal, WaitId, WaitIdOptions};
use rustix::process::{getrlimit, kill_process, setrlimit, waitid};

use super::log::{Log, print_end_of_log};
use super::wait::{wait_for, wait_until};

/// A process that was started. It is killed on drop. If the test failed, the end of its log is
/// printed.
pub struct Process {
    name: String,
    child: Child,
    log: Log,
    /// Set when the child is reaped, which frees its id.
    exit: Option<Exit>,
}

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Code(i32),
    /// A signal ended the process.
    Signal,
}

impl Process {
    /// Starts a command that runs while the test goes on. Its log has both stdout and stderr.
    pub fn start(name: &str, command: &mut Command) -> Process {
        let log = Log::temporary();
        command.stdout(log.stdio()).stderr(log.stdio());
        Process::spawn(name, command, log).expect("the program starts")
    }

    /// Starts a command for which the caller has chosen what goes to `log`.
    pub fn spawn(name: &str, command: &mut Command, log: Log) -> io::Result<Process> {
        Ok(Process { name: name.to_owned(), child: command.spawn()?, log, exit: None })
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn take_stdin(&mut self) -> ChildStdin {
        self.child.stdin.take().expect("stdin is a pipe")
    }

    pub fn log(&self) -> String {
        self.log.text()
    }

    /// Waits until the log contains this text.
    pub fn wait_for_log_text(&self, text: &str) {
        let what = format!("the log of {} says {text:?}", self.name);
        wait_until(&what, || self.log().contains(text));
    }

    /// Sends a signal, unless the process has ended.
    pub fn signal(&self, signal: Signal) {
        if !self.has_ended() {
            kill_process(Pid::from_child(&self.child), signal).expect("signalling our own child");
        }
    }

    /// Sends SIGSTOP and waits until all threads have stopped. On a busy machine the signal takes a
    /// moment to act, and until then the process can still answer requests.
    pub fn pause(&mut self) {
        self.signal(Signal::STOP);
        wait_until(&format!("{} has stopped", self.name), || self.reports(WaitIdOptions::STOPPED));
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.wait();
    }

    /// Sends SIGTERM and waits until the process has ended.
    pub fn terminate(&mut self) -> Exit {
        self.signal(Signal::TERM);
        self.wait()
    }

    pub fn wait(&mut self) -> Exit {
        let what = format!("{} (process {}) ends", self.name, self.pid());
        wait_for(&what, || self.exit_status())
    }

    /// Returns how the process ended, or `None` if it is still running.
    pub fn exit_status(&mut self) -> Option<Exit> {
        let status = self.child.try_wait().expect("waiting for our own child process")?;
        self.exit = Some(status.code().map_or(Exit::Signal, Exit::Code));
        self.exit
    }

    /// Does not reap the process, so its id cannot go to another one.
    pub fn has_ended(&self) -> bool {
        self.exit.is_some() || self.reports(WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)
    }

    fn reports(&self, event: WaitIdOptions) -> bool {
        let id = WaitId::Pid(Pid::from_child(&self.child));
        let status = waitid(id, event | WaitIdOptions::NOHANG);
        status.expect("waiting for our own child process").is_some()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Nothing here may panic, because a failed test may already be unwinding.
        let _ = self.child.kill();
        let _ = self.child.wait();
        print_end_of_log(&self.name, || self.log());
    }
}

/// Raises the limit of this process and its children as far as is allowed. All tests share one
/// limit, whose default is 1024 on Linux and 256 on macOS.
pub fn raise_open_file_limit() -> io::Result<()> {
    const MACOS_FILES_MAX: u64 = 10_240;
    let maximum = getrlimit(Resource::Nofile).maximum;
    let raise_to = |current| setrlimit(Resource::Nofile, Rlimit { current, maximum });
    Ok(raise_to(maximum).or_else(|_| raise_to(Some(MACOS_FILES_MAX)))?)
}
