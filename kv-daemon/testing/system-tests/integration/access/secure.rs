//! Tests tokens and TLS: which clients and nodes are accepted or refused, and renewing certificates
//! under load.
//!
//! `kv` exits with code 7 if a node refuses its token, and with code 2 if it is used wrongly.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;
use std::{fs, thread};

use kv_client::internal::stream::Stream;
use kv_client::tls::{ALPN_HTTP, ClientTls, TlsFiles};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::runtime::Runtime;

use crate::support::cluster::Cluster;
use crate::support::daemon::Setup;
use crate::support::kv::{kv, kv_command, kv_output, new_token};
use crate::support::one_node::OneNode;
use crate::support::rights::Caller;
use crate::support::sandbox::Sandbox;
use crate::support::{SetOnDrop, budget, wait_for, wait_until};

/// The method, target (path and query) and required role of the endpoints for keys, and of one
/// other endpoint for each role. `rights_table` has all routes.
///
/// The roles are `-` (no token needed), `r` (reader), `w` (writer), `a` (admin) and `n` (another
/// node). An `x` after the role means that the request also needs access to the keys under `app/`.
/// For example, `wx` refuses a writer whose token is restricted to `log/`.
const ENDPOINTS: &[(&str, &str, &str)] = &[
    ("GET", "/kv/app/a", "rx"),
    ("PUT", "/kv/app/a", "wx"),
    ("DELETE", "/kv/app/a", "wx"),
    ("GET", "/kv?prefix=app/", "rx"),
    ("DELETE", "/kv?prefix=app/", "wx"),
    ("POST", "/txn", "wx"),
    ("GET", "/history?key=app/a", "rx"),
    ("POST", "/undo?key=app/a&rev=1", "rx"),
    ("GET", "/usage?prefix=app/", "rx"),
    ("GET", "/watch?key=app/a&from=99999", "rx"),
    ("GET", "/leases", "rx"),
    ("POST", "/leases", "w"),
    ("GET", "/leases/7", "r"),
    ("POST", "/leases/7/keepalive", "w"),
    ("DELETE", "/leases/7", "w"),
    ("GET", "/api/v1/kv/app/a", "rx"),
    ("PUT", "/api/v1/kv/app/a", "wx"),
    ("DELETE", "/api/v1/kv/app/a", "wx"),
    ("GET", "/api/v1/kv", "rx"),
    ("GET", "/backup", "a"),
    ("GET", "/cluster/leader", "r"),
    ("POST", "/cluster/leader", "a"),
    ("GET", "/livez", "-"),
    ("POST", "/carp/ask", "n"),
];

#[test]
fn a_token_of_the_file_is_held_to_its_role_and_its_prefixes() {
    let dir = TempDir::new().unwrap();
    let token_file = dir.path().join("tokens").display().to_string();
    let create_token = |name: &str, arguments: &[&str]| new_token(&token_file, name, arguments);
    let reader = create_token("reader", &[]);
    let writer = create_token("writer", &["--role", "write"]);
    let admin = create_token("admin", &["--role", "admin"]);
    let other_prefix_writer = create_token("other", &["--role", "write", "--prefix", "log/"]);
    // `--insecure` must not weaken tokens.
    let node = OneNode::start(&format!("--insecure --auth-file {token_file}"));
    // Admin requests are sent without a body, so they cannot reconfigure the cluster. Such requests
    // still test the token, because the node checks the token before the body.
    let status_of = |method: &str, target: &str, token: &str| {
        let authorization = format!("Authorization: Bearer {token}");
        // A valid watch would never end, so watches get an invalid `Last-Event-ID`.
        let headers: &[&str] = match (token, target.starts_with("/watch")) {
            ("", _) => &[],
            (_, false) => &[&authorization],
            (_, true) => &[&authorization, "Last-Event-ID: x"],
        };
        let body: &[u8] = match target {
            "/txn" => br#"{"success":[{"put":{"key":"app/a","value":"1"}}]}"#,
            "/leases" if method == "POST" => br#"{"ttl":"1h"}"#,
            "/api/v1/kv/app/a" => br#"{"value":""}"#,
            _ => b"",
        };
        node.request(method, target, headers, body).status
    };
    for (method, target, required_role) in ENDPOINTS {
        let anonymous_refusal = if required_role.starts_with('-') { None } else { Some(401) };
        // For `reader`, `writer`, `admin` and `other_prefix_writer`, in this order: the HTTP status
        // of the refusal, or `None` if the token is accepted.
        let refusals = match &required_role[..1] {
            "-" => [None; 4],
            "r" => [None, None, None, None],
            "w" => [Some(403), None, None, None],
            "a" => [Some(403), Some(403), None, Some(403)],
            _ => [Some(403); 4],
        };
        let anonymous_refusal = if *required_role == "n" { Some(403) } else { anonymous_refusal };
        let is_other_prefix_refused = required_role.ends_with('x');
        let [reader_refusal, writer_refusal, admin_refusal, other_prefix_refusal] = refusals;
        let other_prefix_refusal =
            if is_other_prefix_refused { Some(403) } else { other_prefix_refusal };
        let expected = [
            ("", anonymous_refusal),
            ("wrong", anonymous_refusal),
            (&reader, reader_refusal),
            (&writer, writer_refusal),
            (&admin, admin_refusal),
            (&other_prefix_writer, other_prefix_refusal),
        ];
        for (token_index, (token, expected_refusal)) in expected.into_iter().enumerate() {
            let status = status_of(method, target, token);
            let refusal = Some(status).filter(|status| [401, 403].contains(status));
            assert_eq!(refusal, expected_refusal, "{method} {target} as {token_index}: {status}");
        }
    }
    // Of the keys attached to a lease, a client sees only those that its token allows.
    let bearer = |token: &str| format!("Authorization: Bearer {token}");
    let lease = br#"{"ttl":"1h","id":99}"#;
    assert_eq!(node.request("POST", "/leases", &[&bearer(&admin)], lease).status, 201);
    assert_eq!(node.request("PUT", "/kv/app/b?lease=99", &[&bearer(&admin)], b"1").status, 201);
    let visible_lease_keys = |token: &str| {
        node.request("GET", "/leases/99", &[&bearer(token)], b"").json()["keys"].clone()
    };
    assert_eq!(visible_lease_keys(&reader), json!([{"key": "app/b"}]));
    assert_eq!(visible_lease_keys(&other_prefix_writer), json!([]));
    // The endpoints for other nodes are refused even with an admin token.
    for path in
        ["/raft/hello", "/raft/level", "/raft/control", "/raft/propose", "/raft/request-vote"]
    {
        assert_eq!(status_of("GET", path, &admin), 403, "{path}");
    }

    // Changes to the token file take effect without a restart.
    let late_token = create_token("late", &["--role", "write", "--prefix", "late/"]);
    wait_until("the new token is known", || status_of("PUT", "/kv/late/a", &late_token) == 201);
    assert_eq!(status_of("PUT", "/kv/late", &late_token), 403);
    // The node must ignore an invalid token file.
    // It is renamed into place, so that the node cannot read it while it is empty.
    fs::write(dir.path().join("invalid"), "nonsense").unwrap();
    fs::rename(dir.path().join("invalid"), &token_file).unwrap();
    let admin = Caller::nobody(node.port()).with_token(&admin);
    let problem = wait_for("the node has read the file", || admin.problems("unusable-file").pop());
    assert!(problem.contains("cannot reload the tokens"), "{problem}");
    assert_eq!(status_of("PUT", "/kv/late/a", &late_token), 200, "the old tokens stay");

    // `kv` is refused without a token, and can take a lock with a writer's token.
    let port = node.port().to_string();
    let kv_with_token = |token: &str, arguments: &[&str]| {
        let mut process = kv_command(&[&["-p", &port], arguments].concat());
        kv_output(process.env("KV_TOKEN", token).output().unwrap())
    };
    assert_eq!(kv_with_token("", &["get", "late/a"]).code, Some(7));
    assert_eq!(kv_with_token(&writer, &["lock", "x", "--", "true"]).code, Some(0));
}

/// Creates a temporary directory with certificate authorities and certificates. Also returns a
/// function that maps a file name to its path in that directory.
pub fn create_certificates() -> (TempDir, impl Fn(&str) -> String) {
    let dir = TempDir::new().unwrap();
    let path = dir.path().to_owned();
    let output = kv(&["dev", "certs", path.to_str().unwrap()]);
    assert!(output.stderr.contains("valid only for localhost, 127.0.0.1, ::1"), "{output:?}");
    (dir, move |name: &str| path.join(name).display().to_string())
}

/// Replaces each file name among the flags with its full path.
pub fn with_paths(flags: &[&str], path_of: &impl Fn(&str) -> String) -> Vec<String> {
    flags
        .iter()
        .map(|it| if it.starts_with('-') { (*it).to_owned() } else { path_of(it) })
        .collect()
}

#[test]
fn a_first_start_with_certificates_is_quiet_and_suggests_a_command_that_works() {
    let (_dir, path_of) = create_certificates();
    let token = new_token(&path_of("tokens"), "ada", &["--role", "write"]);
    fs::copy(path_of("client-ca.pem"), path_of("others.pem")).unwrap();
    let own_files = ["--tls-client-ca", "others.pem", "--auth-file", "tokens"];
    let (started_at, mut cluster) = (
        Instant::now(),
        Cluster::prepare(2, &["--allow-no-tokens", "--env-file", &path_of("node.env")]),
    );
    let flags = &mut cluster.node_setup_mut(1).flags;
    flags.retain(|it| it != "--allow-no-tokens");
    flags.extend(with_paths(&own_files, &path_of));
    cluster.spawn_all();
    let variables = [
        ("KV_TOKEN", token),
        ("KV_CERT", path_of("client.pem")),
        ("KV_CERT_KEY", path_of("client-key.pem")),
    ];
    for (i, variables) in [&variables[..0], &variables[..]].into_iter().enumerate() {
        let daemon = cluster.daemon(i);
        let line = wait_for("a suggestion", || {
            Some(daemon.stdout().split_once("try: ")?.1.split_once('\n')?.0.to_owned())
        });
        // A start that the machine holds up for about ten seconds is worth a warning.
        let log = daemon.stderr();
        assert!(!log.contains("rights: ") || 7 < started_at.elapsed().as_secs(), "{log}");
        wait_until(&line, || {
            let mut shell = Command::new("sh");
            shell.args(["-c", &line]).env("no_proxy", "*").envs(variables.iter().cloned());
            let output = shell.output().unwrap();
            assert!(output.status.success(), "{line}: {output:?}");
            output.stdout.ends_with(b"blue")
        });
    }
}

/// Regression: `kv mirror`, which copies keys from a source cluster to a target cluster, had no way
/// to present a token or certificates to the target.
#[test]
fn a_mirror_has_its_own_token_and_certificates_for_the_target() {
    budget::reserve(2);
    let ((_dir, path_of), sandbox) = (create_certificates(), Sandbox::new());
    let source_token = new_token(&path_of("source-tokens"), "source", &["--role", "write"]);
    let target_token = new_token(&path_of("target-tokens"), "target", &["--role", "write"]);
    let source = OneNode::start(&format!("--auth-file {}", path_of("source-tokens")));
    let bearer = format!("Authorization: Bearer {source_token}");
    assert_eq!(source.request("PUT", "/kv/color", &[&bearer], b"blue").status, 201);

    let mut setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    let tls_flags =
        ["--tls-cert", "node.pem", "--tls-key", "node-key.pem", "--tls-client-ca", "client-ca.pem"];
    setup.flags = with_paths(&tls_flags, &path_of);
    setup.flags.extend(["--auth-file".to_owned(), path_of("target-tokens")]);
    let _target = setup.start();
    let url = format!("https://127.0.0.1:{}", setup.port);
    let (ca, cert, key) = (path_of("ca.pem"), path_of("client.pem"), path_of("client-key.pem"));
    let kv_at_target = |arguments: &[&str]| {
        let mut process =
            kv_command(&["-s", &url, "--ca", &ca, "--cert", &cert, "--cert-key", &key]);
        kv_output(process.args(arguments).env("KV_TOKEN", &target_token).output().unwrap())
    };
    // This write also waits until the target has started.
    assert_eq!(kv_at_target(&["put", "color", "red"]).code, Some(0));

    let mut mirror = kv_command(&["-p", &source.port().to_string(), "mirror", &url]);
    mirror.args(["--dest-ca", &ca, "--dest-cert", &cert, "--dest-cert-key", &key]);
    mirror.env("KV_TOKEN", &source_token).env("KV_DEST_TOKEN", &target_token);
    let mut mirror = mirror.stderr(Stdio::null()).spawn().unwrap();
    wait_until("the key is copied", || kv_at_target(&["get", "color"]).text().trim() == "blue");
    mirror.kill().unwrap();
    mirror.wait().unwrap();
}

/// Regression: `kv mirror` wrongly reported that no server could be reached in two cases:
///
/// - The source refused the mirror's token.
/// - One server of the target refused the token, and another server of the target was down.
#[test]
fn a_mirror_reports_a_refused_token_with_the_reason_of_the_server() {
    let dir = TempDir::new().unwrap();
    let token_file = dir.path().join("tokens").display().to_string();
    let token = new_token(&token_file, "mirror", &["--role", "write"]);
    let node = OneNode::start(&format!("--auth-file {token_file}"));
    let url = format!("http://127.0.0.1:{}", node.port());
    let refused_by_source = kv(&["-s", &url, "mirror", &url, "--dest-token", &token]);
    assert_eq!(refused_by_source.code, Some(7), "{refused_by_source:?}");
    let reason = refused_by_source.stderr.trim().strip_prefix("kv: ").unwrap();

    // The token is valid for the target too, so a refusal shows that it was not sent there.
    // Nothing listens on the second port.
    let sandbox = Sandbox::new();
    let servers = format!("{url},http://127.0.0.1:{}", sandbox.reserve_port());
    let refused_by_target = kv(&["-s", &url, "--token", &token, "mirror", &servers]);
    assert_eq!(refused_by_target.code, Some(7), "{refused_by_target:?}");
    for text in [reason, "--dest-token"] {
        assert!(refused_by_target.stderr.contains(text), "{refused_by_target:?}");
    }
}

/// The certificate that a node presents to a new connection.
fn presented_certificate(address: &str, ca: &str) -> CertificateDer<'static> {
    let files = TlsFiles { authorities: Some(ca.into()), client_certificate: None };
    let tls = ClientTls::read(files, ALPN_HTTP, true).unwrap();
    let connect = async { tls.encrypt(address, TcpStream::connect(address).await.unwrap()).await };
    let runtime = Runtime::new().unwrap();
    let Stream::Tls(stream) = runtime.block_on(connect).unwrap() else { panic!("no TLS") };
    stream.get_ref().1.peer_certificates().unwrap()[0].clone()
}

#[test]
fn certificates_are_renewed_under_load() {
    budget::run_alone();
    let (dir, path_of) = create_certificates();
    let sandbox = Sandbox::new();
    let mut setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    let flags =
        ["--tls-cert", "node.pem", "--tls-key", "node-key.pem", "--tls-client-ca", "client-ca.pem"];
    setup.flags = with_paths(&flags, &path_of);
    let node = setup.start();
    let (port, ca) = (setup.port.to_string(), path_of("ca.pem"));
    // The clients use a copy of their certificate, which the renewals below do not overwrite.
    let (cert, key) = (path_of("mine.pem"), path_of("mine-key.pem"));
    fs::copy(path_of("client.pem"), &cert).unwrap();
    fs::copy(path_of("client-key.pem"), &key).unwrap();
    let tls_args = ["-p", &port, "--ca", &ca, "--cert", &cert, "--cert-key", &key];
    assert_eq!(kv(&[&tls_args[..], &["put", "a", "1"]].concat()).code, Some(0));
    let status_json =
        kv(&[&tls_args[..], &["cluster-status", "--format", "json"]].concat()).json().to_string();
    assert!(status_json.contains("https://"), "{status_json}");
    // Three clients fail: one has no certificate, one does not trust the node's authority, and one
    // uses no TLS.
    let url = format!("https://127.0.0.1:{port}");
    let refused = kv(&["-p", &port, "--ca", &ca, "--timeout", "1s", "get", "a"]);
    assert!(refused.code == Some(3) && refused.stdout.is_empty(), "{refused:?}");
    assert_eq!(kv(&["-s", &url, "--timeout", "1s", "get", "a"]).code, Some(3));
    let plain_http_response = node.get("/kv/a").unwrap();
    assert!(
        plain_http_response.status == 400 && plain_http_response.text().contains("https://"),
        "{}",
        plain_http_response.text()
    );

    let (is_done, put_counts) = (AtomicBool::new(false), [0; 3].map(AtomicUsize::new));
    thread::scope(|scope| {
        let _stop = SetOnDrop(&is_done);
        for (client, put_count) in put_counts.iter().enumerate() {
            let (tls_args, is_done) = (&tls_args, &is_done);
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    // Each run of `kv` opens a new connection.
                    let client_key = format!("client/{client}");
                    let put = kv(&[&tls_args[..], &["put", &client_key, "1"]].concat());
                    assert_eq!(put.code, Some(0), "{put:?}");
                    put_count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let in_use = || presented_certificate(&setup.address(), &ca);
        for _ in 0..3 {
            let old_certificate = in_use();
            assert_eq!(kv(&["dev", "certs", dir.path().to_str().unwrap()]).code, Some(0));
            let new_certificate = CertificateDer::from_pem_file(path_of("node.pem")).unwrap();
            assert_ne!(new_certificate, old_certificate);
            wait_until("the new certificate is in use", || in_use() == new_certificate);
            for put_count in &put_counts {
                // The put that is under way may have connected earlier.
                let goal = put_count.load(Ordering::Relaxed) + 2;
                wait_until("a client has used it", || goal <= put_count.load(Ordering::Relaxed));
            }
        }
    });
    // Replace the authorities too: `kv dev certs` creates new ones if their key files are missing.
    // The node must pick up the new files without a restart.
    fs::remove_file(path_of("ca-key.pem")).unwrap();
    fs::remove_file(path_of("client-ca-key.pem")).unwrap();
    assert_eq!(kv(&["dev", "certs", dir.path().to_str().unwrap()]).code, Some(0));
    fs::copy(path_of("client.pem"), &cert).unwrap();
    fs::copy(path_of("client-key.pem"), &key).unwrap();
    wait_until("the new authority is in use", || {
        kv(&[&tls_args[..], &["--timeout", "1s", "get", "a"]].concat()).code == Some(0)
    });
}
