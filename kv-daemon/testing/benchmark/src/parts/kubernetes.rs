//! A real API server of Kubernetes creates, lists and updates objects on each system.

use std::cell::Cell;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::try_join_all;
use kv_client::http::{HeaderValue, Method, header};
use kv_client::tls::{ALPN_HTTP, ClientTls, TlsFiles};
use kv_client::{Client, HttpRequest, ServerUrl, Settings};
use kv_test_support::log::{Log, end_of_log};
use kv_test_support::ports::Ports;
use kv_test_support::process::Process;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::{Cluster, System, WAIT_MAX};
use crate::programs::command;
use crate::report::{cell, count, table};
use crate::{Result, Run};

const OBJECTS: &str = "/api/v1/namespaces/default/configmaps";
const OBJECT_BYTES: usize = 2048;
const CLIENTS: usize = 32;

struct ApiServer {
    process: Process,
    _dir: TempDir,
    _ports: Ports,
    url: ServerUrl,
    client: Client,
}

pub async fn measure(run: &Run) -> Result<String> {
    let Some((program, version)) = &run.programs.kube_apiserver else {
        return Ok(
            "**Skipped: kube-apiserver is not installed.** See `--kube-apiserver`.".to_owned()
        );
    };
    let (object_count, mut rows) = (run.sizes.keys / 20, Vec::new());
    for system in run.installed(&[System::Etcd, System::RaftKv]) {
        let cluster = Cluster::start(run, system).await?;
        let server = ApiServer::start(run, program, &cluster).await?;
        let mut row = vec![system.name().to_owned()];
        row.extend(timed(&cluster, server.write_all(object_count, Method::POST)).await?);
        row.extend(timed(&cluster, server.list(object_count)).await?);
        row.extend(timed(&cluster, server.write_all(object_count, Method::PUT)).await?);
        rows.push(row);
    }
    let header = ["server", "create, s", "CPU, s", "list, s", "CPU, s", "update, s", "CPU, s"];
    Ok(format!(
        "{}\n\nOne run with kube-apiserver {version}, and {} of {OBJECT_BYTES} bytes.",
        table(&header, &rows),
        count(object_count, "ConfigMap"),
    ))
}

/// The seconds that `work` takes, and the processor time of the nodes meanwhile.
async fn timed(cluster: &Cluster, work: impl Future<Output = Result>) -> Result<[String; 2]> {
    let cpu_seconds = || cluster.cpu_seconds().unwrap_or(f64::NAN);
    let (started_at, cpu_before) = (Instant::now(), cpu_seconds());
    work.await?;
    Ok([started_at.elapsed().as_secs_f64(), cpu_seconds() - cpu_before].map(cell))
}

impl ApiServer {
    async fn start(run: &Run, program: &Path, cluster: &Cluster) -> Result<ApiServer> {
        let (dir, ports) = (TempDir::new_in(&run.data_dir)?, Ports::default());
        let port = ports.reserve(1)?.to_string();
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        let token = format!("{:016x}", RandomState::new().hash_one(&port));
        fs::write(dir.path().join("cert.pem"), identity.cert.pem())?;
        fs::write(dir.path().join("key.pem"), identity.signing_key.serialize_pem())?;
        fs::write(dir.path().join("tokens"), format!("{token},admin,1,system:masters\n"))?;

        let nodes = Vec::from_iter(cluster.nodes.iter().map(|it| it.url.to_string())).join(",");
        let mut command = command(program);
        command.current_dir(&dir).args(["--etcd-servers", &nodes, "--secure-port", &port]).args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--tls-cert-file=cert.pem",
            "--tls-private-key-file=key.pem",
            "--token-auth-file=tokens",
            "--authorization-mode=RBAC",
            "--service-account-key-file=cert.pem",
            "--service-account-signing-key-file=key.pem",
            "--service-account-issuer=benchmark",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--endpoint-reconciler-type=none",
            // With the cache, no list would reach the store.
            "--watch-cache=false",
        ]);
        let log = Log::open(&dir.path().join("log"))?;
        command.stdout(log.stdio()).stderr(log.stdio());
        let process = Process::spawn("kube-apiserver", &mut command, log.clone())?;

        let url: ServerUrl = format!("https://127.0.0.1:{port}").parse()?;
        let files =
            TlsFiles { authorities: Some(dir.path().join("cert.pem")), ..TlsFiles::default() };
        let client = Client::new(Settings {
            tls: Some(Arc::new(ClientTls::read(files, ALPN_HTTP, false)?)),
            token: Some(token),
            timeout: WAIT_MAX,
            ..Settings::new(vec![url.clone()])
        });
        let server = ApiServer { process, _dir: dir, _ports: ports, url, client };
        let is_ready = async || match server.process.has_ended() {
            true => Ok(Err("kube-apiserver has ended".into())),
            false => server.send(HttpRequest::get("/readyz")).await.map(Ok),
        };
        let ready = cluster.wait_for("kube-apiserver", is_ready).await.flatten();
        ready.map_err(|why| format!("{why}\n{}", end_of_log("kube-apiserver", &log.text(), 10)))?;
        Ok(server)
    }

    /// Creates each object with `POST`, or replaces it with `PUT`.
    async fn write_all(&self, object_count: u64, method: Method) -> Result {
        let next = Cell::new(0);
        let write = async |_| -> Result {
            while next.get() < object_count {
                let name = format!("object-{}", next.replace(next.get() + 1));
                let data = format!("{method:-<OBJECT_BYTES$}", method = method.as_str());
                let object = json!({"metadata": {"name": name}, "data": {"text": data}});
                let path = if method == Method::PUT {
                    format!("{OBJECTS}/{name}")
                } else {
                    OBJECTS.into()
                };
                let mut request = HttpRequest::new(method.clone(), path);
                request
                    .headers
                    .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
                self.send(HttpRequest { body: object.to_string().into(), ..request }).await?;
            }
            Ok(())
        };
        try_join_all((0..CLIENTS).map(write)).await.map(drop)
    }

    /// In pages of 500, as `kubectl get` does.
    async fn list(&self, object_count: u64) -> Result {
        let (mut cursor, mut listed_count) = (String::new(), 0);
        loop {
            let request = HttpRequest::get(format!("{OBJECTS}?limit=500&continue={cursor}"));
            let page: Value = serde_json::from_slice(&self.send(request).await?)?;
            listed_count += page["items"].as_array().map_or(0, Vec::len) as u64;
            match page["metadata"]["continue"].as_str() {
                Some(next) => next.clone_into(&mut cursor),
                None if listed_count == object_count => return Ok(()),
                None => {
                    return Err(
                        format!("{listed_count} of {object_count} objects are listed").into()
                    );
                }
            }
        }
    }

    async fn send(&self, request: HttpRequest) -> Result<Bytes> {
        let response = self.client.request_to_server(&self.url, request).await?;
        if !response.status.is_success() {
            return Err(format!("{}: {}", response.status, response.body.escape_ascii()).into());
        }
        Ok(response.body)
    }
}
