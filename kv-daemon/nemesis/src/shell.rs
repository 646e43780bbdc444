//! Everything that the operator does is a shell command. This file runs them, and writes each to
//! `steps.sh`, which repeats them at the same times.

use std::fs::File;
use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Instant;

use crate::Result;

const FUNCTIONS: &str = include_str!("machines.sh");

pub struct Shell {
    began: Instant,
    script: Mutex<File>,
}

pub fn script_header(unshare: &str) -> String {
    format!(
        "# The operator's commands, without the clients. To repeat them, run this in an empty directory:\n\
         #     {unshare} bash PATH/steps.sh\n{FUNCTIONS}\ntrap wait EXIT\n"
    )
}

pub fn quote(text: &str) -> String {
    shlex::try_quote(text).expect("commands and paths have no zero bytes").into_owned()
}

impl Shell {
    pub fn new() -> Result<Shell> {
        let script = File::options().append(true).open("steps.sh")?.into();
        Ok(Shell { began: Instant::now(), script })
    }

    pub fn seconds(&self) -> f64 {
        self.began.elapsed().as_secs_f64()
    }

    /// Returns the command's stdout, or an error with its stderr.
    pub fn run(&self, command: &str) -> Result<String> {
        self.append(&format!("at {:.2} {}", self.seconds(), quote(command)));
        let result = run_unrecorded(command);
        if let Err(why) = &result {
            self.comment(&why.to_string());
        }
        result
    }

    pub fn comment(&self, text: &str) {
        self.append(&format!("# {:.2} {}", self.seconds(), text.replace('\n', "\n#     ")));
    }

    fn append(&self, line: &str) {
        let _ = writeln!(self.script.lock().unwrap(), "{line}");
    }
}

pub fn run_unrecorded(command: &str) -> Result<String> {
    let mut bash = Command::new("timeout");
    bash.args(["--foreground", "100", "bash", "-c", &format!("{FUNCTIONS}\nrun \"$0\""), command]);
    let output = bash.stdin(Stdio::null()).output()?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        return Err(format!("`{command}` has failed ({}): {}", output.status, why.trim()).into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
