//! Runs the command-line client `kv`.

use std::io::Write;
use std::process::{Command, Output, Stdio};

use super::command::coverage_variable;
use super::paths::kv_program;
use super::process::Process;

/// The exit code and the output of one run of `kv`.
#[derive(Debug)]
pub struct KvOutput {
    pub code: Option<i32>,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl KvOutput {
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.stdout).expect("text")
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// A command that runs `kv` with an empty environment. Requests get a timeout of 100 s, because the
/// default of 5 s can be too short on a busy machine.
pub fn kv_command(args: &[&str]) -> Command {
    let mut command = Command::new(kv_program());
    command.env_clear().envs(coverage_variable()).stdin(Stdio::null());
    if args.first() != Some(&"serve") && !args.contains(&"--timeout") {
        command.args(["--timeout", "100s"]);
    }
    command.args(args);
    command
}

/// Runs `kv` and waits until it exits.
pub fn kv(args: &[&str]) -> KvOutput {
    kv_output(kv_command(args).output().expect("kv starts"))
}

/// Runs `kv` at the node with this port. `line` has its arguments, separated by spaces.
pub fn kv_at(port: u16, line: &str) -> KvOutput {
    kv(&Vec::from_iter(format!("-p {port} {line}").split(' ')))
}

/// Like [`kv_at`] with this standard input, for a command that must succeed.
#[track_caller]
pub fn kv_ok(port: u16, line: &str, stdin: &str) -> KvOutput {
    let line = format!("-p {port} {line}");
    let output = kv_with_stdin(&Vec::from_iter(line.split(' ')), stdin.as_bytes());
    assert_eq!(output.code, Some(0), "{line}: {}", output.stderr);
    output
}

/// Starts `kv`, which runs while the test goes on.
pub fn spawn_kv(args: &[&str]) -> Process {
    Process::start("kv", &mut kv_command(args))
}

/// Runs `kv` with these bytes as its standard input, and waits until it exits.
pub fn kv_with_stdin(args: &[&str], stdin: &[u8]) -> KvOutput {
    let mut command = kv_command(args);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("kv starts");
    child.stdin.take().expect("a pipe").write_all(stdin).expect("kv reads its input");
    kv_output(child.wait_with_output().expect("kv exits"))
}

/// Collects the exit code and the output of a finished run.
pub fn kv_output(output: Output) -> KvOutput {
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    KvOutput { code: output.status.code(), stdout: output.stdout, stderr }
}

/// Creates a token with `kv token new`, which adds it to the token file. Returns the token.
pub fn new_token(token_file: &str, name: &str, arguments: &[&str]) -> String {
    kv(&[&["token", "new", name, "--file", token_file], arguments].concat())
        .text()
        .trim()
        .to_owned()
}
