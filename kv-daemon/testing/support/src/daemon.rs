//! Runs one `kv-daemon` process: its command line, its output, and requests to it.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::budget;
use super::command::without_variables;
use super::http::{CallError, Request, Response, send_once};
use super::log::Log;
use super::paths::daemon_program;
pub use super::process::Exit;
use super::process::Process;
use super::{wait_for, wait_until};

/// The election timeout of a node whose flags name none. A leader keeps its lead on a busy machine,
/// and one that is killed or stopped is still replaced at once. A longer one would delay each restart
/// of a whole cluster further.
pub const ELECTION_TIMEOUT: &str = "3s";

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

/// A node that was started. The log of its [`Process`] is its stderr.
pub struct Daemon {
    process: Process,
    setup: Setup,
    stdout: Log,
}

impl Setup {
    /// A node called `name` with its data below `root` and without peers.
    pub fn new(root: &Path, name: &str, port: u16) -> Setup {
        budget::reserve(1);
        Setup {
            name: name.to_owned(),
            port,
            peers: Vec::new(),
            data_dir: root.join(name),
            flags: Vec::new(),
            program: daemon_program().into(),
            log_filter: None,
        }
    }

    /// The node's address, as in `--peers` of the other nodes.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The command that starts the node. It does not inherit `KV_...` environment variables.
    pub fn command(&self) -> Command {
        let mut command = without_variables(&self.program, &["KV_"]);
        command.envs(self.log_filter.as_ref().map(|filter| ("RUST_LOG", filter)));
        // Form a cluster at once, without first waiting to be contacted by an existing one.
        command.env("KV_FORM_AFTER", "0s");
        command.env("KV_ELECTION_TIMEOUT", ELECTION_TIMEOUT);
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
        let open_log = |extension| Log::open(&self.data_dir.with_extension(extension));
        let [stdout, stderr] = ["stdout", "stderr"].map(|it| open_log(it).expect("a log file"));
        command.stdin(Stdio::null()).stdout(stdout.stdio());
        command.stderr(stderr_override.unwrap_or_else(|| stderr.stdio()));
        let process = Process::spawn(&self.name, &mut command, stderr).expect("the program starts");
        Daemon { process, setup: self.clone(), stdout }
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
        self.process.log()
    }

    /// What the process has written to stdout since this start.
    pub fn stdout(&self) -> String {
        self.stdout.text()
    }
}

impl Deref for Daemon {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for Daemon {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}
