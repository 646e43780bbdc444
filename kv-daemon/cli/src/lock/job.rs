//! The job of `kv lock`, which it starts and stops through a [guard](super::guard).

use std::io::{self, PipeWriter, Write as _};
use std::os::fd::AsRawFd;
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tokio::process::{Child, Command};

use super::guard;
use super::processes::{Descendants, adopt_orphans};
use crate::args::LockArgs;

pub struct Job {
    guard: Child,
    /// When this is closed, also by the end of this process, the guard stops the job.
    pipe: Option<PipeWriter>,
    processes: Descendants,
}

impl Job {
    /// `deadline` is a time of [`kv_client::internal::lock::now`].
    pub fn start(
        args: &LockArgs,
        variables: &[(&str, &str)],
        deadline: Duration,
    ) -> io::Result<Job> {
        // This path works even if the program was upgraded during the wait for the lock.
        let mut command = match cfg!(target_os = "linux") {
            true => Command::new("/proc/self/exe"),
            false => Command::new(std::env::current_exe()?),
        };
        let processes = Descendants::from_now_on();
        adopt_orphans();
        let (reader, writer) = io::pipe()?;
        fcntl_setfd(&reader, FdFlags::empty())?;
        command
            .arg0(guard::NAME)
            .arg(guard::ARGUMENT)
            .arg(format!("/dev/fd/{}", reader.as_raw_fd()));
        command
            .arg(args.ttl.as_millis().to_string())
            .args(&args.command)
            .envs(variables.iter().copied());
        let mut job = Job { guard: command.spawn()?, pipe: Some(writer), processes };
        job.allow_until(deadline);
        Ok(job)
    }

    pub fn allow_until(&mut self, deadline: Duration) {
        if let Some(pipe) = &mut self.pipe {
            // If the guard has ended, `wait` says so.
            let _ = pipe.write_all(&(deadline.as_millis() as u64).to_le_bytes());
        }
    }

    /// Begins to stop the job, with time to clean up.
    pub fn terminate(&self) {
        if let Some(pid) = self.guard.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)) {
            let _ = kill_process(pid, Signal::TERM);
        }
    }

    /// Begins to stop the job because the lock is lost.
    pub fn abort(&mut self) {
        self.pipe = None;
    }

    /// Waits until no process of the job is left. Returns the exit code of the command.
    pub async fn wait(&mut self) -> io::Result<u8> {
        let status = self.guard.wait().await?;
        // If the guard was killed, its children have become ours.
        while status.signal().is_some()
            && let killed @ [_, ..] = self.processes.signal(Signal::KILL)
        {
            tokio::time::sleep(guard::POLL_INTERVAL).await;
            for pid in killed {
                let _ = waitpid(Some(*pid), WaitOptions::NOHANG);
            }
        }
        let code = status.code().or(status.signal().map(|signal| 128 + signal));
        Ok(code.and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX))
    }
}
