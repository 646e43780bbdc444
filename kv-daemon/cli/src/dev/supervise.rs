//! Starts and stops the nodes of `kv dev` as child processes, and writes their output to one log.
//! Each line of the log begins with the name of its node.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::layout::{Cluster, Layout, Node};
use super::private_files;
use super::process::Process;
use crate::exit::CliError;
use crate::serve::STOP_AT_EOF_VARIABLE;

/// Nodes that have not stopped after this time are killed. A normal shutdown takes at most 5 s.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// How often to check whether processes have become ready or have ended.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The log of all nodes: a file, and optionally the terminal.
#[derive(Clone)]
pub struct Log {
    file: Arc<Mutex<File>>,
    also_to_stderr: bool,
}

impl Log {
    /// Creates the log file, replacing an old one.
    pub fn new(dir: &Path, also_to_stderr: bool) -> Result<Log, CliError> {
        let path = dir.join("log");
        let file = private_files::create(&path).map_err(|error| CliError::file(&path, error))?;
        Ok(Log { file: Arc::new(Mutex::new(file)), also_to_stderr })
    }

    pub fn write_line(&self, node_name: &str, text: &str) {
        let line = format!("{node_name:3} | {text}\n");
        // The nodes keep running even if the log cannot be written.
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = file.write_all(line.as_bytes());
        if self.also_to_stderr {
            let _ = io::stderr().write_all(line.as_bytes());
        }
    }

    /// Copies the output of a node to the log, on a thread of its own.
    fn copy_from(&self, node_name: &str, output: impl Read + Send + 'static) -> io::Result<()> {
        let (log, name) = (self.clone(), node_name.to_owned());
        crate::threads::spawn(move || {
            let mut reader = BufReader::new(output);
            let mut line = Vec::new();
            while reader.read_until(b'\n', &mut line).is_ok_and(|bytes_read| 0 < bytes_read) {
                log.write_line(&name, String::from_utf8_lossy(&line).trim_end());
                line.clear();
            }
        })
    }
}

/// A node that this process started.
pub struct StartedNode {
    pub name: String,
    pub process: Process,
    child: Child,
    /// The exit status, once the node is known to have exited.
    exit_status: Option<ExitStatus>,
}

pub fn start_node(
    layout: &Layout,
    cluster: &Cluster,
    node: &Node,
    dir: &Path,
    log: &Log,
) -> Result<StartedNode, CliError> {
    use std::os::unix::process::CommandExt;

    let start_error =
        |error: io::Error| CliError::other(format!("cannot start {}: {error}", node.name));
    let mut command = Command::new(std::env::current_exe().map_err(start_error)?);
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("KV_"))
    {
        command.env_remove(name);
    }
    command
        .args(layout.serve_arguments(cluster, node, dir))
        .env(STOP_AT_EOF_VARIABLE, "1")
        // This process keeps the other end of the pipe open. When this process exits, the node
        // reads EOF and stops.
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        // Ctrl-C should reach only this process, which then stops the nodes.
        .process_group(0);
    let mut child = command.spawn().map_err(start_error)?;
    if let (Some(stdout), Some(stderr)) = (child.stdout.take(), child.stderr.take()) {
        let copying =
            log.copy_from(&node.name, stdout).and_then(|()| log.copy_from(&node.name, stderr));
        if let Err(error) = copying {
            let _ = child.kill().and_then(|()| child.wait());
            return Err(start_error(error));
        }
    }
    let process = Process::find(child.id());
    let process = process.ok_or_else(|| start_error(io::Error::other("it exited immediately")))?;
    Ok(StartedNode { name: node.name.clone(), process, child, exit_status: None })
}

impl StartedNode {
    /// Checks whether the node has exited. Only the first call after the exit returns a message.
    pub fn poll_exit(&mut self) -> Option<String> {
        if self.exit_status.is_some() {
            return None;
        }
        self.exit_status = self.child.try_wait().ok().flatten();
        self.exit_status.map(|status| format!("{} ended: {status}", self.name))
    }

    /// Whether the node was still running at the last check.
    pub fn is_running(&self) -> bool {
        self.exit_status.is_none()
    }
}

/// Sends SIGTERM to all nodes, and SIGKILL to those still running after [`STOP_TIMEOUT`] or when
/// `kill_signal` completes.
pub async fn stop_nodes(
    nodes: &mut [StartedNode],
    log: &Log,
    kill_signal: impl Future<Output = ()>,
) {
    for node in nodes.iter().filter(|node| node.is_running()) {
        node.process.terminate();
    }
    let wait_for_exits = async {
        let deadline = Instant::now() + STOP_TIMEOUT;
        while nodes.iter().any(StartedNode::is_running) && Instant::now() < deadline {
            for node in nodes.iter_mut() {
                if let Some(message) = node.poll_exit() {
                    log.write_line("dev", &message);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = wait_for_exits => {}
        () = kill_signal => {}
    }
    for node in nodes.iter_mut().filter(|node| node.is_running()) {
        log.write_line("dev", &format!("{} was still running and was killed", node.name));
        node.process.kill();
        node.exit_status = node.child.wait().ok();
    }
}
