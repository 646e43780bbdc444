//! Helpers for testing the etcd API: a blocking gRPC client, and a real etcd process to compare
//! against.

use std::process::{Child, Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kv_client::grpc::{Channel, Streaming};
use kv_client::{Client, ServerUrl, Settings};
use kv_proto::encoding::Message;
use kv_proto::status::Status;
use kv_proto::{PutRequest, PutResponse, WatchRequest, WatchResponse};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::http::{Request, send_once};
use super::sandbox::Sandbox;
use super::{TIMEOUT, wait_until};

pub fn base64(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

/// Builds a message of the etcd API from JSON.
pub fn message<T: Message>(json: Value) -> T {
    serde_json::from_value(json).expect("a valid message")
}

/// Calls a method of the etcd API through its JSON gateway (`POST /v3/<path>`).
pub fn post(port: u16, path: &str, request: Value) -> Value {
    let (target, body) = (format!("/v3/{path}"), request.to_string());
    send_once(port, &Request::post(&target, body.as_bytes())).expect("an answer").json()
}

/// Whether this command succeeds. If it fails, the caller skips its test. With `NO_SKIPS` set (as
/// in `.ci/run`), a failure panics instead.
pub fn is_installed(program: &str, arguments: &[&str]) -> bool {
    let works = Command::new(program).args(arguments).output().is_ok_and(|it| it.status.success());
    if !works {
        assert!(std::env::var_os("NO_SKIPS").is_none(), "{program} {arguments:?} fails");
        eprintln!("skipped: {program} {arguments:?} fails; docs/etcd.md says what to install");
    }
    works
}

/// A blocking gRPC connection. It does IO only while one of its methods is running.
pub struct Grpc {
    runtime: Runtime,
    pub channel: Channel,
}

impl Grpc {
    pub fn to(port: u16) -> Grpc {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let url = ServerUrl::local(port);
        let client = Client::new(Settings::new(vec![url.clone()]));
        Grpc { channel: runtime.block_on(client.channel(&url)).expect("a connection"), runtime }
    }

    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime
            .block_on(async { tokio::time::timeout(TIMEOUT, future).await })
            .expect("the call finishes in time")
    }

    pub fn call<R: Message>(&self, method: &str, request: &impl Message) -> Result<R, Status> {
        self.wait(self.channel.call(method, request))
    }

    pub fn open(&self, method: &str) -> Streaming {
        self.wait(self.channel.open(method)).expect("the connection is open")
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

    /// Opens a watch stream and creates one watch on it, with `create` as the `create_request`.
    pub fn watch(&self, create: Value) -> Streaming {
        let mut stream = self.open("Watch/Watch");
        stream.send(&message::<WatchRequest>(json!({ "create_request": create })));
        let first = self.next(&mut stream);
        assert!(first.created && !first.canceled, "{first:?}");
        stream
    }

    pub fn next(&self, watch: &mut Streaming) -> WatchResponse {
        self.wait(watch.receive()).expect("no error").expect("the stream is still open")
    }
}

/// A running etcd process. It is killed on drop.
pub struct Etcd {
    pub port: u16,
    process: Child,
    _sandbox: Sandbox,
}

impl Etcd {
    /// Starts etcd and waits until it is ready. Returns `None` if etcd is not installed.
    pub fn start() -> Option<Etcd> {
        if !is_installed("etcd", &["--version"]) {
            return None;
        }
        let sandbox = Sandbox::new();
        let port = sandbox.port();
        let [clients, peers] =
            [port, sandbox.port()].map(|port| format!("http://127.0.0.1:{port}"));
        let process = Command::new("etcd")
            .current_dir(sandbox.root())
            .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
            .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
            .args([
                "--name=node1",
                &format!("--initial-cluster=node1={peers}"),
                "--unsafe-no-fsync",
            ])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let etcd = Etcd { port, process: process.expect("etcd starts"), _sandbox: sandbox };
        wait_until("etcd is ready", || {
            send_once(port, &Request::get("/health")).is_ok_and(|it| it.status == 200)
        });
        Some(etcd)
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
