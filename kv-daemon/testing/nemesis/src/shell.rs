//! Everything that the operator does is a shell command. This file runs them, and writes each to
//! `steps.sh`, which repeats them in the same order, and with the same pauses.

use std::fs::File;
use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use crate::Result;

const FUNCTIONS: &str = include_str!("machines.sh");

pub struct Shell {
    began: Instant,
    /// With the time of its last command, or of the end of one.
    script: Mutex<(File, Instant)>,
    command_count: AtomicU64,
}

pub fn script_header(unshare: &str) -> String {
    format!(
        "# The operator's commands, without the clients. To repeat them, run this in an empty directory:\n\
         #     {unshare} bash PATH/steps.sh\n\
         # It ends in a shell, from which the servers can be asked.\n\
         [[ $$ == 1 ]] || {{ head -n 2 \"$0\" >&2; exit 2; }}\n{FUNCTIONS}\ntrap 'bash -i' EXIT\n"
    )
}

pub fn quote(text: &str) -> String {
    shlex::try_quote(text).expect("commands and paths have no zero bytes").into_owned()
}

impl Shell {
    pub fn new() -> Result<Shell> {
        let (file, began) = (File::options().append(true).open("steps.sh")?, Instant::now());
        Ok(Shell { began, script: (file, began).into(), command_count: 0.into() })
    }

    pub fn seconds(&self) -> f64 {
        self.began.elapsed().as_secs_f64()
    }

    /// Returns the command's stdout, or an error with its stderr.
    pub fn run(&self, command: &str) -> Result<String> {
        let number = self.command_count.fetch_add(1, Ordering::Relaxed);
        self.append(&format!("begin {number} {}", quote(command)));
        let result = run_unrecorded(command);
        self.append(&format!("end {number}"));
        if let Err(why) = &result {
            self.comment(&why.to_string());
        }
        result
    }

    pub fn comment(&self, text: &str) {
        let text = text.replace('\n', "\n#     ");
        let _ = writeln!(self.script.lock().unwrap().0, "# {:.2} {text}", self.seconds());
    }

    fn append(&self, line: &str) {
        let (file, last_at) = &mut *self.script.lock().unwrap();
        let _ = writeln!(file, "sleep {:.2}; {line}", last_at.elapsed().as_secs_f64());
        *last_at = Instant::now();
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
