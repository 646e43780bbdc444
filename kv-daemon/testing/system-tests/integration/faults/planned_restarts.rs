//! With TLS and rights on, a planned restart fails no request, and loses no watch, lease or lock.
//! `RESTARTS=30` runs the long form.

use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use kv_client::tls::{ALPN_HTTP, ClientTls, TlsFiles};
use kv_client::{
    Client, HttpRequest, KeyRange, Protocol, PutOptions, ReadLevel, Settings, WatchOptions,
};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::support::budget;
use crate::support::certificates::peer_flags;
use crate::support::cluster::Cluster;
use crate::support::etcd::is_installed;
use crate::support::http::{Request, send_once};
use crate::support::kv::{kv_at, kv_command};
use crate::support::process::{Exit, Process};
use crate::support::rights::Caller;
use crate::support::{SetOnDrop, TIMEOUT, nginx, round_count, wait_for, wait_until};

/// What a client needs to know.
struct Access {
    ports: Vec<u16>,
    metrics_ports: Vec<u16>,
    ca: PathBuf,
    token: String,
    runtime: Runtime,
}

/// Sends a few requests, none of which may fail. It gets the number of its round.
type Round<'a> = Box<dyn Fn(u64) + Sync + 'a>;

/// A stop has only a second for its handover, and two for its clients, so the test runs alone.
#[test]
fn no_client_notices_a_restart() {
    if !is_installed("etcdctl", &["version"]) || !is_installed("haproxy", &["-v"]) {
        return;
    }
    budget::run_alone();
    let (mut cluster, access) = start_secured_cluster();
    let proxy_port = cluster.sandbox.reserve_port();
    let grpc_port = cluster.sandbox.reserve_port();
    let config = config_of_manual("```nginx", &access, proxy_port)
        + &config_of_manual("```nginx\n# gRPC", &access, grpc_port);
    let Some(_nginx) = nginx::start(&cluster.sandbox, proxy_port, &config) else { return };
    let proxied_etcdctl = |line: &str| {
        let mut command = access.etcdctl(line);
        command.env("ETCDCTL_ENDPOINTS", format!("http://127.0.0.1:{grpc_port}"));
        command.env_remove("ETCDCTL_CACERT");
        command
    };
    program_round(proxied_etcdctl, "lease grant 60")(0);
    let balancer_port = cluster.sandbox.reserve_port();
    let _haproxy = start_haproxy_of_manual(&cluster, &access, balancer_port);
    let balanced_etcdctl = |line: &str| {
        let mut command = access.etcdctl(line);
        command.env("ETCDCTL_ENDPOINTS", format!("https://127.0.0.1:{balancer_port}"));
        command
    };
    let (client, runtime) = (access.client(Protocol::Http), &access.runtime);

    let start = |mut command: Command| Process::start(&format!("{command:?}"), &mut command);
    let watchers = [
        access.etcdctl("watch counter --rev 1"),
        balanced_etcdctl("watch counter --rev 1"),
        access.kv("watch counter --from 1"),
    ]
    .map(start);
    let options = WatchOptions {
        range: KeyRange::of_key(b"counter"),
        from: Some(Default::default()),
        with_previous: false,
    };
    let mut watcher = runtime.block_on(client.watch(options));
    let release = cluster.sandbox.path("release");
    let hold = format!(
        "echo holding; while [ ! -e {} -a -e {} ]; do sleep 0.2; done",
        release.display(),
        access.ca.display()
    );
    let contend = || {
        [access.etcdctl("lock held -- sh -c"), access.kv("lock held -- sh -c")].map(
            |mut command| {
                command.arg(&hold);
                start(command)
            },
        )
    };
    let holders = contend();
    holders.iter().for_each(|it| it.wait_for_log_text("holding"));
    let waiters = contend();
    let check_perf = |number| start(access.etcdctl(&format!("check perf --prefix perf-{number}/")));
    let mut writers = vec![check_perf(0)];

    let rounds = [
        access.library_round(Protocol::Http, "counter"),
        access.library_round(Protocol::Grpc, "by-grpc"),
        program_round(|line| access.etcdctl(line), "lease grant 60"),
        program_round(balanced_etcdctl, "lease grant 60"),
        program_round(|line| access.kv(line), "lease grant 60s"),
        access.proxy_round(proxy_port),
    ];
    let count = run_beside(&rounds, |wait_for_progress| {
        for number in 0..round_count("RESTARTS", 2, 4) {
            wait_for_progress();
            if writers.iter().all(Process::has_ended) {
                writers.push(check_perf(number));
            }
            let node = (access.wait_leader() + [0, 1, 0, 2][number % 4]) % 3;
            assert_eq!(cluster.daemon(node).terminate(), Exit::Code(0));
            let log = cluster.daemon(node).stderr();
            log.lines().filter(|it| it.contains("stop")).for_each(|it| println!("{it}"));
            cluster.kill(node);
            wait_for_progress();
            cluster.spawn_node(node);
            access.wait_leader();
        }
        wait_for_progress();
    });

    writers.iter().for_each(|it| assert!(!it.log().contains("rror"), "{}", it.log()));
    let written = Vec::from_iter((0..count).map(value_of));
    for value in &written {
        let event = runtime.block_on(async { tokio::time::timeout(TIMEOUT, watcher.next()).await });
        assert_eq!(event.unwrap().unwrap().unwrap().record.unwrap().value, value);
    }
    for watcher in watchers {
        watcher.wait_for_log_text(&value_of(count - 1));
        let log = watcher.log();
        assert_eq!(
            Vec::from_iter(log.split_whitespace().filter(|it| it.starts_with("value-"))),
            written
        );
    }
    assert!(waiters.iter().all(|it| !it.log().contains("holding")), "a lock was lost");
    std::fs::write(release, "").unwrap();
    for mut contender in holders.into_iter().chain(waiters) {
        assert_eq!(contender.wait(), Exit::Code(0));
    }
}

/// Repeats each round on a thread while `work` runs. Returns how often the first one has run.
fn run_beside(rounds: &[Round<'_>], work: impl FnOnce(&dyn Fn())) -> u64 {
    let is_done = &AtomicBool::new(false);
    let counts = Vec::from_iter(rounds.iter().map(|_| AtomicU64::new(0)));
    thread::scope(|scope| {
        let _done = SetOnDrop(is_done);
        for (round, count) in rounds.iter().zip(&counts) {
            scope.spawn(move || {
                let _done = SetOnDrop(is_done);
                while !is_done.load(Ordering::SeqCst) {
                    round(count.load(Ordering::SeqCst));
                    count.fetch_add(1, Ordering::SeqCst);
                    thread::sleep(Duration::from_millis(10));
                }
            });
        }
        work(&|| {
            for count in &counts {
                let before = count.load(Ordering::SeqCst);
                wait_until("a client goes on", || {
                    assert!(!is_done.load(Ordering::SeqCst), "a client has failed");
                    before < count.load(Ordering::SeqCst)
                });
            }
        });
    });
    counts[0].load(Ordering::SeqCst)
}

fn value_of(number: u64) -> String {
    format!("value-{number}")
}

fn program_round<'a>(command: impl Fn(&str) -> Command + Sync + 'a, grant: &'a str) -> Round<'a> {
    Box::new(move |_| {
        for line in ["put color blue", "get color", grant, "lock brief -- true"] {
            let output = command(line).output().unwrap();
            assert!(output.status.success(), "{:?}: {output:?}", command(line));
        }
    })
}

/// The block that begins with `fence`, for a proxy that listens on `port`.
fn config_of_manual(fence: &str, access: &Access, port: u16) -> String {
    let (_, rest) = include_str!("../../../../../docs/deploy.md").split_once(fence).unwrap();
    let with_real_port = |word: &str| {
        let number = word.trim_end_matches([' ', ';', '\n']);
        let real_port = match number.parse::<usize>() {
            Ok(8080 | 8081) => port,
            Ok(it @ 8001..=8003) => access.ports[it - 8001],
            Ok(it @ 9001..=9003) => access.metrics_ports[it - 9001],
            _ => return word.to_owned(),
        };
        word.replace(number, &real_port.to_string())
    };
    rest.split_once("```")
        .unwrap()
        .0
        .split_inclusive([' ', ':', '\n'])
        .map(with_real_port)
        .collect()
}

fn start_haproxy_of_manual(cluster: &Cluster, access: &Access, port: u16) -> Process {
    let file = cluster.sandbox.path("haproxy.cfg");
    std::fs::write(&file, config_of_manual("```haproxy", access, port)).unwrap();
    // Without `-n`, it sizes its tables by the limit on open files.
    let haproxy =
        Process::start("haproxy", Command::new("haproxy").args(["-n", "100", "-f"]).arg(file));
    wait_until("HAProxy listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    haproxy
}

fn start_secured_cluster() -> (Cluster, Access) {
    let mut cluster = Cluster::prepare(3, &[]);
    let dir = cluster.sandbox.path("certs");
    let flags = peer_flags(&dir);
    (0..3).for_each(|i| cluster.node_setup_mut(i).flags.extend(flags.clone()));
    cluster.start_all();
    wait_until("the level has risen", || {
        kv_at(cluster.ports()[0], "upgrade finish").code == Some(0)
    });
    let root = Caller::nobody(cluster.ports()[0]).enable();
    root.set_password("root", "secret");
    cluster.stop_all();
    let flags = flags[..2].iter().map(|it| it.replacen("--peer", "--tls", 1));
    (0..3).for_each(|i| cluster.node_setup_mut(i).flags.extend(flags.clone()));
    let metrics_ports = Vec::from_iter((0..3).map(|_| cluster.sandbox.reserve_port()));
    for (i, port) in metrics_ports.iter().enumerate() {
        cluster.node_setup_mut(i).flags.push(format!("--metrics-port={port}"));
    }
    cluster.spawn_all();
    let (ports, runtime) = (cluster.ports(), Runtime::new().unwrap());
    let access =
        Access { ports, metrics_ports, ca: dir.join("ca.pem"), token: root.token, runtime };
    access.wait_leader();
    (cluster, access)
}

impl Access {
    fn urls(&self) -> Vec<String> {
        self.ports.iter().map(|it| format!("https://127.0.0.1:{it}")).collect()
    }

    fn etcdctl(&self, line: &str) -> Command {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_ENDPOINTS", self.urls().join(",")).env("ETCDCTL_CACERT", &self.ca);
        command.args(["--user=root:secret", "--command-timeout=100s", "--dial-timeout=100s"]);
        command.args(line.split(' '));
        command
    }

    fn kv(&self, line: &str) -> Command {
        let mut command = kv_command(&Vec::from_iter(line.split(' ')));
        command
            .env("KV_SERVER", self.urls().join(","))
            .env("KV_CA", &self.ca)
            .env("KV_TOKEN", &self.token);
        command
    }

    fn client(&self, protocol: Protocol) -> Client {
        let files = TlsFiles { authorities: Some(self.ca.clone()), client_certificate: None };
        let mut settings =
            Settings::new(self.urls().iter().map(|it| it.parse().unwrap()).collect());
        settings.tls = Some(Arc::new(ClientTls::read(files, ALPN_HTTP, false).unwrap()));
        (settings.token, settings.timeout, settings.protocol) =
            (Some(self.token.clone()), TIMEOUT, protocol);
        Client::new(settings)
    }

    /// Also waits until all nodes are ready.
    fn wait_leader(&self) -> usize {
        let client = self.client(Protocol::Http);
        let health_of = |server| {
            let response = self
                .runtime
                .block_on(client.request_to_server(server, HttpRequest::get("/health")));
            serde_json::from_slice(&response.ok().filter(|it| it.status == 200)?.body).ok()
        };
        wait_for("all nodes are ready", || {
            let reports: Vec<Value> =
                client.settings().servers.iter().map(health_of).collect::<Option<_>>()?;
            reports.iter().position(|it| it["role"] == "leader")
        })
    }

    fn library_round(&self, protocol: Protocol, key: &'static str) -> Round<'_> {
        let (client, key) = (self.client(protocol), key.as_bytes());
        let lease =
            self.runtime.block_on(client.grant_lease(key, Duration::from_secs(15))).unwrap();
        Box::new(move |number| {
            self.runtime.block_on(async {
                client.put(key, value_of(number), PutOptions::default()).await.unwrap();
                let record = client.get(key, ReadLevel::Linearizable).await.unwrap().unwrap();
                assert_eq!(record.version, number + 1);
                client.renew_lease(key, lease).await.unwrap();
            })
        })
    }

    fn proxy_round(&self, port: u16) -> Round<'_> {
        let authorization = format!("Authorization: Bearer {}", self.token);
        let put = json!({ "success": [{ "put": { "key": "proxied", "value": "a" } }] }).to_string();
        Box::new(move |number| {
            let headers = [&authorization, "Accept: application/json"];
            let requests = [
                Request::put("/kv/proxied", b"b"),
                Request::post("/txn", put.as_bytes()),
                Request::get("/kv/proxied"),
            ];
            let responses = requests.map(|it| send_once(port, &it.with_headers(&headers)).unwrap());
            responses.iter().for_each(|it| assert!(it.status < 300, "{}", it.text()));
            assert_eq!(responses[2].json()["version"], 2 * (number + 1));
        })
    }
}
