//! Helpers for testing the etcd API: a blocking gRPC client, and a real etcd process to compare
//! against.

use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kv_client::grpc::{Channel, StreamingCall};
use kv_client::{Client, ServerUrl, Settings};
use kv_proto::encoding::Message;
use kv_proto::status::Status;
use kv_proto::{PutRequest, PutResponse, WatchRequest, WatchResponse};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::budget;
use super::command::add_etcd_member_flags;
use super::http::{Request, send_once};
use super::process::Process;
use super::sandbox::Sandbox;
use super::{TIMEOUT, wait_until};

pub fn base64(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

/// Builds a message of the etcd API from JSON.
pub fn message_from_json<T: Message>(json: Value) -> T {
    serde_json::from_value(json).expect("a valid message")
}

/// Calls a method of the etcd API through its JSON gateway (`POST /v3/<path>`).
pub fn post_json(port: u16, path: &str, request: Value) -> Value {
    let (target, body) = (format!("/v3/{path}"), request.to_string());
    send_once(port, &Request::post(&target, body.as_bytes())).expect("an answer").json()
}

/// Whether `program` runs successfully with these arguments. If not, reports a skip.
pub fn is_installed(program: &str, arguments: &[&str]) -> bool {
    let has_succeeded =
        Command::new(program).args(arguments).output().is_ok_and(|it| it.status.success());
    if !has_succeeded {
        super::skip(&format!("{program} {arguments:?} fails; docs/etcd.md says what to install"));
    }
    has_succeeded
}

pub fn has_etcd_and_etcdctl() -> bool {
    // Older versions do not know the first flag.
    is_installed("etcd", &["--unsafe-no-fsync", "--version"])
        && is_installed("etcdctl", &["version"])
}

/// Runs `etcdctl`, which must succeed, and returns what it has printed.
pub fn etcdctl(port: u16, arguments: &str) -> String {
    let arguments = format!(
        "--endpoints=127.0.0.1:{port} --command-timeout=100s --dial-timeout=100s {arguments}"
    );
    let output = Command::new("etcdctl").args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs a scenario on etcd if it is installed, and then on our node at `port`.
pub fn beside_etcd(port: u16, etcd_flags: &[&str], scenario: impl Fn(u16)) {
    if let Some(etcd) = Etcd::start_with(etcd_flags) {
        scenario(etcd.port);
    }
    eprintln!("now on raft-kv");
    scenario(port);
}

/// A blocking gRPC connection. It does IO only while one of its methods is running.
pub struct GrpcClient {
    runtime: Runtime,
    pub channel: Channel,
}

impl GrpcClient {
    pub fn connect(port: u16) -> GrpcClient {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let url = ServerUrl::local(port);
        let client = Client::new(Settings::new(vec![url.clone()]));
        GrpcClient {
            channel: runtime.block_on(client.channel(&url)).expect("a connection"),
            runtime,
        }
    }

    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime
            .block_on(async { tokio::time::timeout(TIMEOUT, future).await })
            .expect("the call finishes in time")
    }

    pub fn call<R: Message>(&self, method: &str, request: &impl Message) -> Result<R, Status> {
        self.block_on(self.channel.call(method, request))
    }

    pub fn open_stream(&self, method: &str) -> StreamingCall {
        self.block_on(self.channel.open(method)).expect("the connection is open")
    }

    /// Writes a key and returns the revision of the write.
    pub fn put(&self, key: &str, value: &[u8]) -> i64 {
        let put = PutRequest {
            key: key.to_owned().into(),
            value: value.to_vec().into(),
            ..Default::default()
        };
        self.call::<PutResponse>("KV/Put", &put).expect("a stored key").header.unwrap().revision
    }

    /// Opens a watch stream and creates one watch on it. `create_request` is a `WatchCreateRequest`
    /// as JSON.
    pub fn watch(&self, create_request: Value) -> StreamingCall {
        let mut stream = self.open_stream("Watch/Watch");
        stream
            .send(&message_from_json::<WatchRequest>(json!({ "create_request": create_request })));
        let first_response = self.next_response(&mut stream);
        assert!(first_response.created && !first_response.canceled, "{first_response:?}");
        stream
    }

    pub fn next_response(&self, watch: &mut StreamingCall) -> WatchResponse {
        self.block_on(watch.receive()).expect("no error").expect("the stream is still open")
    }
}

/// A running etcd process. It is killed on drop.
pub struct Etcd {
    pub port: u16,
    _process: Process,
    _sandbox: Sandbox,
}

impl Etcd {
    /// Starts etcd and waits until it is ready. Returns `None` if etcd is not installed.
    pub fn start() -> Option<Etcd> {
        Etcd::start_with(&[])
    }

    /// In the flags, `{port}` stands for the port for clients.
    pub fn start_with(flags: &[&str]) -> Option<Etcd> {
        if !has_etcd_and_etcdctl() {
            return None;
        }
        budget::reserve(1);
        let sandbox = Sandbox::new();
        let port = sandbox.reserve_port();
        let [client_url, peer_url] =
            [port, sandbox.reserve_port()].map(|port| format!("http://127.0.0.1:{port}"));
        let mut command = Command::new("etcd");
        add_etcd_member_flags(&mut command, "node1", &client_url, &peer_url);
        command.args([&format!("--initial-cluster=node1={peer_url}"), "--unsafe-no-fsync"]);
        // While a batch is open, etcd 3.5 may read an old record of a user from its buffer, and deny even `root`.
        command.arg("--backend-batch-limit=1");
        let flags = flags.iter().map(|it| it.replace("{port}", &port.to_string()));
        let process = Process::start("etcd", command.args(flags).current_dir(sandbox.root()));
        let etcd = Etcd { port, _process: process, _sandbox: sandbox };
        wait_until("etcd is ready", || {
            send_once(port, &Request::get("/health")).is_ok_and(|it| it.status == 200)
        });
        Some(etcd)
    }
}
