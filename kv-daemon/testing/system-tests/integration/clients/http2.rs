//! A client that offers HTTP/2 and HTTP/1.1 gets HTTP/2, for gRPC and for everything else.

use std::fs;
use std::process::Command;

use crate::support::daemon::Setup;
use crate::support::etcd::is_installed;
use crate::support::kv::{kv, new_token};
use crate::support::random::Random;
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;

#[test]
fn curl_speaks_grpc_and_http_over_the_same_handshake() {
    if !is_installed("sh", &["-c", "curl --version | grep -q HTTP2"]) {
        return;
    }
    let sandbox = Sandbox::new();
    let path = |name| sandbox.path(name).display().to_string();
    assert_eq!(kv(&["dev", "certs", &path("")]).code, Some(0));
    let token = new_token(&path("tokens"), "a", &["--role", "admin"]);
    let mut setup = Setup::new(sandbox.root(), "a", sandbox.reserve_port());
    setup.flags.extend([
        format!("--env-file={}", path("node.env")),
        format!("--auth-file={}", path("tokens")),
    ]);
    let _daemon = setup.start();
    let curl_as = |token: &str, arguments: &str| {
        let line = format!(
            "curl -s -m 100 --cacert ca.pem --cert client.pem --key client-key.pem --oauth2-bearer {token} \
             -w ' %{{http_version}} %{{http_code}}' https://127.0.0.1:{}{arguments}",
            setup.port
        );
        let output = Command::new("sh").args(["-c", &line]).current_dir(sandbox.root()).output();
        String::from_utf8_lossy(&output.unwrap().stdout).into_owned()
    };
    let curl = |arguments: &str| curl_as(&token, arguments);
    wait_until("the node is ready", || curl("/readyz") == "ok\n 2 200");
    fs::write(path("empty"), [0; 5]).unwrap();
    let grpc = "/grpc.health.v1.Health/Check -H content-type:application/grpc --data-binary @empty";
    assert_eq!(curl_as("wrong", grpc), "\0\0\0\0\x02\x08\x01 2 200");

    let value = Random::new(1).bytes(5_000_000);
    fs::write(path("in"), &value).unwrap();
    for upload in ["/kv/a -T in -H expect:100-continue --expect100-timeout 200", "/kv/b -T - < in"]
    {
        assert!(curl(upload).ends_with(" 2 201"), "{upload}");
        assert_eq!(curl(&format!("{} -o out", &upload[..5])), " 2 200");
        assert!(fs::read(path("out")).unwrap() == value);
    }
    let head = curl("/kv/a --head -r 0-9");
    assert!(head.contains("content-length: 5000000\r\n") && head.ends_with(" 2 200"), "{head}");
    assert!(head.contains("\ndate: ") && head.contains(" GMT\r\n"), "{head}");
    assert!(curl("/v3/kv/range -d '{\"key\":\"eA==\"}'").contains(r#""revision":"3""#));
    assert!(curl(&format!("/kv/{}", "%00".repeat(4096))).ends_with(" 2 404"));
    for request in ["/kv/a", "/kv/a -T empty", "/kv/a -T in"] {
        let output = curl_as("wrong", request);
        assert!(output.contains("urn:kv:") && output.ends_with(" 2 401"), "{request}: {output}");
    }
    let from = |port| curl(&format!("/v3/lease/leases -X POST -H origin:https://127.0.0.1:{port}"));
    assert!(from(setup.port).ends_with(" 2 200") && from(1).ends_with(" 2 403"));
    assert!(curl("/txn -X POST -H sec-fetch-site:cross-site").ends_with(" 2 403"));
    assert!(curl("/raft/hello").ends_with(" 2 403"));
    assert_eq!(curl("/livez --http1.1"), "ok\n 1.1 200");
}
