//! For the tests of etcd's API: a client that blocks, and etcd itself to compare with.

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

/// A message from its JSON.
pub fn message<T: Message>(json: Value) -> T {
    serde_json::from_value(json).expect("a valid message")
}

/// Calls a method of the gateway.
pub fn post(port: u16, path: &str, request: Value) -> Value {
    let (target, body) = (format!("/v3/{path}"), request.to_string());
    send_once(port, &Request::post(&target, body.as_bytes())).expect("an answer").json()
}

/// Whether this command works. If not, the test is skipped, unless `.ci/run` has installed it.
pub fn is_installed(program: &str, arguments: &[&str]) -> bool {
    let works = Command::new(program).args(arguments).output().is_ok_and(|it| it.status.success());
    if !works {
        assert!(std::env::var_os("NO_SKIPS").is_none(), "{program} {arguments:?} fails");
        eprintln!("skipped: {program} {arguments:?} fails; docs/etcd.md says what to install");
    }
    works
}

/// One connection for gRPC. It only reads and writes during its methods.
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
            .expect("in time")
    }

    pub fn call<R: Message>(&self, method: &str, request: &impl Message) -> Result<R, Status> {
        self.wait(self.channel.call(method, request))
    }

    pub fn open(&self, method: &str) -> Streaming {
        self.wait(self.channel.open(method)).expect("the connection is open")
    }

    /// Returns the revision.
    pub fn put(&self, key: &str, value: &[u8]) -> i64 {
        let put = PutRequest {
            key: key.to_owned().into(),
            value: value.to_vec().into(),
            ..Default::default()
        };
        self.call::<PutResponse>("KV/Put", &put).expect("it is written").header.unwrap().revision
    }

    /// A stream with one watch.
    pub fn watch(&self, create: Value) -> Streaming {
        let mut stream = self.open("Watch/Watch");
        stream.send(&message::<WatchRequest>(json!({ "create_request": create })));
        let first = self.next(&mut stream);
        assert!(first.created && !first.canceled, "{first:?}");
        stream
    }

    pub fn next(&self, watch: &mut Streaming) -> WatchResponse {
        self.wait(watch.receive()).expect("no error").expect("no end")
    }
}

/// A process of etcd, which is killed when this is dropped.
pub struct Etcd {
    pub port: u16,
    process: Child,
    _sandbox: Sandbox,
}

impl Etcd {
    /// `None` if it is not installed.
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
