//! Runs one `kv-daemon` process: its command line, signals, output and exit code.
//!
//! A [`Daemon`] sends signals only to its own child process, by process id. It kills that process
//! on drop, so that no test leaves a process running.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::Value;

use super::http::{CallError, Request, Response, send_once};
use super::{print_end_of_log, wait_for, wait_until};

/// The command line of a node. A setup can be reused to restart the node.
#[derive(Clone, Debug)]
pub struct Setup {
    pub name: String,
    pub port: u16,
    pub peers: Vec<String>,
    /// The data directory (`--data-dir`). The output of the process goes to the files
    /// `<data_dir>.stderr` and `<data_dir>.stdout`.
    pub data_dir: PathBuf,
    pub flags: Vec<String>,
    /// The path of the `kv-daemon` binary to run.
    pub program: PathBuf,
    /// The value of `RUST_LOG`. A test sets it if it needs log lines that are hidden by default.
    pub log_filter: Option<String>,
}

/// A process that was started. It is killed on drop. If the test failed, the end of its log is
/// printed.
pub struct Daemon {
    child: Child,
    setup: Setup,
    /// The offsets at which this process's output begins. Restarts append to the same files.
    stderr_offset: u64,
    stdout_offset: u64,
}

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Code(i32),
    /// A signal ended the process.
    Signal,
}

impl Setup {
    /// A node called `name` with its data below `root` and without peers.
    pub fn new(root: &Path, name: &str, port: u16) -> Setup {
        Setup {
            name: name.to_owned(),
            port,
            peers: Vec::new(),
            data_dir: root.join(name),
            flags: Vec::new(),
            program: env!("CARGO_BIN_EXE_kv-daemon").into(),
            log_filter: None,
        }
    }

    /// The node's address, as in `--peers` of the other nodes.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The command that starts the node. It does not inherit `KV_...` environment variables.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("KV_") {
                command.env_remove(name);
            }
        }
        command.envs(self.log_filter.as_ref().map(|filter| ("RUST_LOG", filter)));
        // Form a cluster at once, without first waiting to be contacted by an existing one.
        command.env("KV_FORM_AFTER", "0s");
        command.args(["--id", &self.name, "--port", &self.port.to_string(), "--data-dir"]);
        command.arg(&self.data_dir);
        if !self.peers.is_empty() {
            command.args(["--peers", &self.peers.join(",")]);
        }
        command.args(&self.flags);
        command
    }

    pub fn start(&self) -> Daemon {
        self.start_with_command(self.command())
    }

    /// Starts the process with this command instead of [`Setup::command`].
    pub fn start_with_command(&self, command: Command) -> Daemon {
        self.spawn(command, None)
    }

    /// Starts the process through another program, such as `sh`: the node's command line is
    /// appended to the arguments of `wrapper`, which must execute that command line.
    pub fn start_with_wrapper(&self, mut wrapper: Command) -> Daemon {
        let command = self.command();
        wrapper.arg(command.get_program()).args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => wrapper.env(name, value),
                None => wrapper.env_remove(name),
            };
        }
        self.start_with_command(wrapper)
    }

    /// Starts the process with this stderr instead of the usual file. [`Daemon::stderr`] then
    /// returns nothing.
    pub fn start_with_stderr(&self, stderr: impl Into<Stdio>) -> Daemon {
        self.spawn(self.command(), Some(stderr.into()))
    }

    fn spawn(&self, mut command: Command, stderr_override: Option<Stdio>) -> Daemon {
        let open_output_file = |extension: &str| {
            let path = self.data_dir.with_extension(extension);
            let file = File::options().create(true).append(true).open(path).expect("a log file");
            let offset = file.metadata().expect("a log file has a length").len();
            (file, offset)
        };
        let (stderr, stderr_offset) = open_output_file("stderr");
        let (stdout, stdout_offset) = open_output_file("stdout");
        let stderr = stderr_override.unwrap_or_else(|| stderr.into());
        command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        let child = command.spawn().expect("the program starts");
        Daemon { child, setup: self.clone(), stderr_offset, stdout_offset }
    }

    /// Starts the process and waits until it exits by itself.
    pub fn run_until_exit(&self) -> (Exit, Daemon) {
        let mut daemon = self.start();
        (daemon.wait(), daemon)
    }
}

impl Daemon {
    pub fn setup(&self) -> &Setup {
        &self.setup
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal, unless the process has ended.
    pub fn signal(&mut self, signal: Signal) {
        if self.exit_status().is_none() {
            kill_process(Pid::from_child(&self.child), signal).expect("signalling our own child");
        }
    }

    /// Sends SIGSTOP and waits until all threads have stopped. On a busy machine the signal takes a
    /// moment to act, and until then the process can still answer requests.
    pub fn pause(&mut self) {
        self.signal(Signal::STOP);
        let id = WaitId::Pid(Pid::from_child(&self.child));
        let what = format!("{} has stopped", self.setup.name);
        wait_for(&what, || {
            let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG;
            waitid(id.clone(), options).expect("waiting for our own child process")
        });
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

    /// Returns how the process ended, or `None` if it is still running.
    pub fn exit_status(&mut self) -> Option<Exit> {
        let status = self.child.try_wait().expect("waiting for our own child process")?;
        Some(status.code().map_or(Exit::Signal, Exit::Code))
    }

    pub fn wait(&mut self) -> Exit {
        let what = format!("{} (process {}) ends", self.setup.name, self.pid());
        wait_for(&what, || self.exit_status())
    }

    /// Waits until the node serves requests.
    pub fn wait_ready(&mut self) {
        self.wait_alive();
        let what = format!("{} is ready", self.setup.name);
        wait_until(&what, || self.get("/readyz").is_ok_and(|response| response.status == 200));
    }

    /// Waits until the node answers `/livez`, which it does even before it belongs to a cluster.
    pub fn wait_alive(&mut self) {
        let what = format!("{} answers /livez", self.setup.name);
        wait_for(&what, || {
            if let Some(exit) = self.exit_status() {
                panic!("{} ended with {exit:?}:\n{}", self.setup.name, self.stderr());
            }
            self.get("/livez").ok().filter(|response| response.status == 200)
        });
    }

    /// Sends one request on a new connection.
    pub fn call(&self, request: &Request<'_>) -> Result<Response, CallError> {
        send_once(self.setup.port, request)
    }

    /// Sends `GET target` on a new connection.
    pub fn get(&self, target: &str) -> Result<Response, CallError> {
        self.call(&Request::get(target))
    }

    /// Writes a value.
    pub fn put(&self, target: &str, value: &[u8]) {
        let response = self.call_until_served(&Request::put(target, value));
        assert!(matches!(response.status, 200 | 201), "PUT {target}: {response:?}");
    }

    /// Reads a value; `None` if the key does not exist.
    pub fn read_value(&self, target: &str) -> Option<Vec<u8>> {
        let response = self.call_until_served(&Request::get(target));
        assert!(matches!(response.status, 200 | 404), "GET {target}: {response:?}");
        (response.status == 200).then_some(response.body)
    }

    /// Repeats a request while the answer is 503 or 504. A node can give these answers during an
    /// election, and a busy machine can cause an election at any time.
    fn call_until_served(&self, request: &Request<'_>) -> Response {
        let what = format!("{} serves {} {}", self.setup.name, request.method, request.target);
        wait_for(&what, || {
            let response = self.call(request).unwrap_or_else(|failed| panic!("{what}: {failed:?}"));
            (!matches!(response.status, 503 | 504)).then_some(response)
        })
    }

    /// The body of `/health`, whatever the HTTP status is; `None` if there is no answer.
    pub fn health(&self) -> Option<Value> {
        self.get("/health").ok().map(|response| response.json()).filter(Value::is_object)
    }

    /// The log: what the process has written to stderr since this start.
    pub fn stderr(&self) -> String {
        self.read_output("stderr", self.stderr_offset)
    }

    /// What the process has written to stdout since this start.
    pub fn stdout(&self) -> String {
        self.read_output("stdout", self.stdout_offset)
    }

    /// Waits until the node's log contains this text.
    pub fn wait_for_log_text(&self, text: &str) {
        let what = format!("the log of {} says {text:?}", self.setup.name);
        wait_until(&what, || self.stderr().contains(text));
    }

    fn read_output(&self, extension: &str, offset: u64) -> String {
        let path = self.setup.data_dir.with_extension(extension);
        let bytes = fs::read(path).expect("the log file we made");
        String::from_utf8_lossy(&bytes[offset as usize..]).into_owned()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Nothing here may panic, because a failed test may already be unwinding.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if self.setup.data_dir.parent().is_some_and(Path::exists) {
            print_end_of_log(&self.setup.name, || self.stderr());
        }
    }
}
