//! A command that runs while the test goes on.

use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

use super::kv::kv_command;
use super::{print_end_of_log, wait_for, wait_until};

/// The process is killed on drop.
pub struct Background {
    pub child: Child,
    /// Both stdout and stderr.
    output: NamedTempFile,
}

impl Background {
    pub fn start(command: &mut Command) -> Background {
        let output = NamedTempFile::new().unwrap();
        let file = || output.as_file().try_clone().unwrap();
        Background { child: command.stdout(file()).stderr(file()).spawn().unwrap(), output }
    }

    pub fn kv(args: &[&str]) -> Background {
        Background::start(&mut kv_command(args))
    }

    pub fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.output).unwrap()).into_owned()
    }

    pub fn wait_for_text(&self, text: &str) {
        wait_until(&format!("the command prints {text:?}"), || self.output().contains(text));
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// The exit code; `None` after a signal.
    pub fn wait(&mut self) -> Option<i32> {
        wait_for("the command ends", || self.child.try_wait().unwrap()).code()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        print_end_of_log("a command", || self.output());
    }
}
