//! A token or a password that is given in the wrong place is not repeated, and a file that gets one is private.

use std::fs::{self, File, Permissions};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::kv::{kv, kv_at, kv_command, kv_ok, kv_output, new_token};
use crate::support::rights::Caller;

fn start() -> (Cluster, Caller) {
    let cluster = Cluster::start(1, &["--audit-writes"]);
    let root = Caller::nobody(cluster.ports()[0]).enable();
    root.expect(200, r#"POST /auth/users {"name":"ada","password":"sesame"}"#);
    (cluster, root)
}

#[test]
fn a_token_in_the_wrong_place_is_in_no_log_and_no_error() {
    let (mut cluster, root) = start();
    let (nobody, file) = (Caller::nobody(root.port), cluster.sandbox.path("tokens"));
    let of_file = new_token(file.to_str().unwrap(), "web", &["--role", "read"]);
    let tokens = [root.new_token("ada").0.token, nobody.log_in("ada", "sesame").token, of_file];
    let mut shown = String::new();
    for token in &tokens {
        shown += nobody.expect(401, &format!("GET /backup?token={token}")).text();
        for line in [
            "GET /TOKEN",
            "GET /backup?TOKEN",
            "GET /backup?authorization=Bearer%20TOKEN",
            "GET /leases/TOKEN",
            "DELETE /auth/users/TOKEN",
            r#"PATCH /auth/users/ada {"revoke":["TOKEN"]}"#,
            r#"PATCH /auth/users/ada {"grant":"TOKEN"}"#,
            r#"POST /v3/auth/user/grant {"user":"ada","role":"TOKEN"}"#,
            r#"POST /v3/kv/range {"key":"YQ==","sort_order":"TOKEN"}"#,
            r#"POST /v3/auth/authenticate {"name":"TOKEN"}"#,
            "PUT /kv/a TOKEN",
        ] {
            shown += root.send(&line.replace("TOKEN", token), &[]).text();
        }
        for command in ["user revoke ada", "user grant ada", "user show", "get", "health"] {
            let output = kv_at(root.port, &format!("--token {} {command} -- {token}", root.token));
            assert_ne!(output.code, Some(0), "{command}");
            shown += &output.stderr;
        }
    }
    cluster.daemon(0).terminate();
    shown += &cluster.daemon(0).stderr();
    shown += kv(&["debug", "log", cluster.node_setup_mut(0).data_dir.to_str().unwrap()]).text();
    for token in &tokens {
        assert_eq!(shown.lines().find(|it| it.contains(&token[16..40])), None);
    }
    for text in ["GET /backup?token=kvt.***: 401", " user revoke-token", "Change([take the role"] {
        assert!(shown.contains(text), "{text}: {shown}");
    }
}

#[test]
fn a_password_after_a_colon_makes_no_user() {
    let (_cluster, root) = start();
    let output = kv_at(root.port, &format!("--token {} user add bob:secret", root.token));
    assert_eq!(output.code, Some(2), "{output:?}");
    assert!(output.stderr.contains("--password-stdin") && !output.stderr.contains("secret"));
    assert!(!root.expect(200, "GET /auth/users").text().contains("bob"));
    kv_ok(root.port, &format!("--token {} user add system:bob --password-stdin", root.token), "x");
    root.expect(200, "GET /auth/users/system:bob");
    kv_ok(root.port, &format!("--token {} user add system:node --no-password", root.token), "");
    root.expect(200, "GET /auth/users/system:node");
}

#[test]
fn a_failed_login_is_audited_without_what_may_be_a_password() {
    let (mut cluster, root) = start();
    for (name, password) in [("ada", "wrong"), ("sesame", "ada")] {
        let request = json!({ "name": name, "password": password });
        Caller::nobody(root.port).expect(400, &format!("POST /v3/auth/authenticate {request}"));
    }
    cluster.daemon(0).terminate();
    let log = cluster.daemon(0).stderr();
    for who in ["\"ada\"", "an unknown user"] {
        assert!(log.contains(&format!("somebody at 127.0.0.1: log in as {who}: refused")), "{log}");
    }
    assert!(!log.contains("sesame"));
}

#[test]
fn a_file_that_gets_a_secret_or_a_backup_becomes_private() {
    let cluster = Cluster::start(1, &[]);
    let (port, path) = (cluster.ports()[0], cluster.sandbox.path("output"));
    kv_ok(port, "put a 1", "");
    kv_ok(port, "user add ada", "");
    for (command, mode) in [
        ("get a", 0o664),
        ("backup -", 0o600),
        ("export", 0o600),
        ("token new web", 0o600),
        ("user token ada --format json", 0o600),
        ("auth enable", 0o600),
    ] {
        let file = File::create(&path).unwrap();
        file.set_permissions(Permissions::from_mode(0o664)).unwrap();
        let line = format!("-p {port} {command}");
        let mut kv = kv_command(&Vec::from_iter(line.split(' ')));
        let output = kv.current_dir(cluster.sandbox.root()).stdout(file).output().unwrap();
        let metadata = fs::metadata(&path).unwrap();
        assert!(output.status.success() && 0 < metadata.len(), "{command}: {output:?}");
        assert_eq!(metadata.permissions().mode() & 0o777, mode, "{command}");
    }
}

/// Regression: the command succeeded, and nobody had the token.
#[test]
fn a_token_that_nobody_reads_is_an_error() {
    let cluster = Cluster::start(1, &[]);
    let new_in_file = format!("token new ci --file {}", cluster.sandbox.path("tokens").display());
    for (line, advice) in [(&*new_in_file, "pipe"), ("auth enable", "--auth-file")] {
        let line = format!("-p {} {line}", cluster.ports()[0]);
        // Unlike a pipe, this is closed even while the child of another test has a copy of its other end.
        let (closed, _) = UnixStream::pair().unwrap();
        closed.shutdown(Shutdown::Write).unwrap();
        let mut kv = kv_command(&Vec::from_iter(line.split(' ')));
        let output = kv_output(kv.stdout(OwnedFd::from(closed)).output().unwrap());
        assert!(output.code == Some(1) && output.stderr.contains(advice), "{output:?}");
    }
}
