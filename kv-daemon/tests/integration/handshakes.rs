//! TLS handshakes that must fail, and what both sides then say.

use std::net::TcpStream;
use std::sync::Arc;
use std::time::Instant;
use std::{fs, thread};

use carp::{Member, ShardMap, SlotBits};
use kv_client::internal::pool::Pool;
use kv_client::tls::{ALPN_HTTP, CertificateFiles, ClientTls, TlsFiles};
use kv_client::{ExchangeError, HttpRequest, ServerUrl};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use tokio::runtime::Runtime;

use crate::support::daemon::{Daemon, Setup};
use crate::support::fake_server::{FakeServer, answer};
use crate::support::kv::{KvOutput, kv_at, kv_command, kv_output, kv_with_stdin, spawn_kv};
use crate::support::sandbox::Sandbox;
use crate::support::{TIMEOUT, budget, wait_until};

/// A directory with the files `NAME`, which has the whole chain, `NAME.alone` and `NAME.key`.
struct Certificates(Sandbox);

impl Certificates {
    fn new() -> Certificates {
        let sandbox = Sandbox::new();
        let issue = |name: &str, parent: Option<&(Issuer<'_, KeyPair>, String)>| {
            let host = if name == "elsewhere" { "other.test" } else { "127.0.0.1" };
            let mut params = CertificateParams::new([host.to_owned()]).unwrap();
            params.distinguished_name.push(DnType::CommonName, name);
            if matches!(name, "root" | "middle") || name.ends_with("-ca") {
                params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            }
            if name.starts_with("expired") {
                params.not_after = rcgen::date_time_ymd(2001, 1, 1);
            }
            let key = KeyPair::generate().unwrap();
            let own =
                parent.map_or_else(|| params.self_signed(&key), |it| params.signed_by(&key, &it.0));
            let own = own.unwrap().pem();
            let chain = own.clone() + parent.map_or("", |it| &it.1);
            for (suffix, text) in [("", &chain), (".alone", &own), (".key", &key.serialize_pem())] {
                fs::write(sandbox.path(&format!("{name}{suffix}")), text).unwrap();
            }
            (Issuer::new(params, key), chain)
        };
        let root = issue("root", None);
        issue("of-middle", Some(&issue("middle", Some(&root))));
        for name in ["of-root", "expired", "elsewhere"] {
            issue(name, Some(&root));
        }
        for name in ["stranger", "own-ca", "other-ca", "expired-ca"] {
            issue(name, None);
        }
        Certificates(sandbox)
    }

    fn start(&self, flags: &str) -> Daemon {
        self.start_on(self.0.reserve_port(), flags)
    }

    fn start_on(&self, port: u16, flags: &str) -> Daemon {
        let setup = Setup::new(self.0.root(), &format!("node{port}"), port);
        let mut command = setup.command();
        command.current_dir(self.0.root()).args(flags.split_whitespace());
        let node = setup.start_with_command(command);
        wait_until("the node listens", || TcpStream::connect(setup.address()).is_ok());
        node
    }

    fn kv(&self, line: &str) -> KvOutput {
        let mut command = kv_command(&Vec::from_iter(line.split_whitespace()));
        kv_output(command.current_dir(self.0.root()).output().unwrap())
    }

    /// Each command must fail with its texts. `kv` tries until its timeout, so all run at once.
    fn assert_refused(&self, cases: &[(String, [&str; 2])]) {
        thread::scope(|scope| {
            for (line, texts) in cases {
                scope.spawn(move || {
                    let output = self.kv(&format!("--timeout 3s {line}"));
                    let has_texts = texts.iter().all(|text| output.stderr.contains(text));
                    assert!(output.code == Some(3) && has_texts, "{line}: {output:?}");
                });
            }
        });
    }

    fn exchange(
        &self,
        node: &Daemon,
        name: &str,
        protocol: &[u8],
        request: &HttpRequest,
    ) -> Result<u16, ExchangeError> {
        let (certificate, key) = (self.0.path(name), self.0.path(&format!("{name}.key")));
        let client_certificate = Some(CertificateFiles { certificate, key });
        let files = TlsFiles { authorities: Some(self.0.path("root")), client_certificate };
        let pool = Pool::new(Some(Arc::new(ClientTls::read(files, protocol, true).unwrap())), None);
        let server = ServerUrl::local(node.setup().port);
        let exchange = pool.exchange(&server, request, Instant::now() + TIMEOUT);
        Runtime::new().unwrap().block_on(exchange).map(|it| it.status.as_u16())
    }
}

fn tls(name: &str) -> String {
    format!("--tls-cert {name} --tls-key {name}.key")
}

fn peer(name: &str, ca: &str) -> String {
    format!("--peer-cert {name} --peer-key {name}.key --peer-ca {ca}.alone")
}

#[test]
fn a_client_is_never_a_node_whichever_ca_has_signed_the_other() {
    budget::reserve(3);
    let (files, hello) = (Certificates::new(), HttpRequest::get("/raft/hello"));
    for (node_ca, client_ca) in [("root", "middle"), ("middle", "root")] {
        let (own, client) = (&format!("of-{node_ca}"), &format!("of-{client_ca}"));
        let flags =
            format!("{} {} --tls-client-ca {client_ca}.alone", tls(own), peer(own, node_ca));
        let node = files.start(&flags);
        assert_eq!(files.exchange(&node, own, b"raft-kv", &hello), Ok(200));
        assert_eq!(files.exchange(&node, client, ALPN_HTTP, &hello), Ok(403));
        files.exchange(&node, client, b"raft-kv", &hello).unwrap_err();

        let impostor = files.start(&peer(client, node_ca));
        let joining = files.start(&format!("{flags} --join {}", impostor.setup().address()));
        joining.wait_for_log_text("no secure connection: its certificate");
    }
}

/// `openssl req -x509` makes such certificates.
#[test]
fn a_ca_serves_as_a_certificate_where_exactly_it_is_trusted() {
    budget::reserve(3);
    let files = Certificates::new();
    let flags = format!("{} {} --tls-client-ca other-ca", tls("own-ca"), peer("own-ca", "own-ca"));
    let first = files.start(&flags);
    let second = files.start(&format!("{flags} --join {}", first.setup().address()));
    let line = |node: &Daemon, ca: &str, own: &str| {
        format!(
            "-s https://{} --ca {ca} --cert {own} --cert-key {own}.key put k v",
            node.setup().address()
        )
    };
    wait_until("the write passes", || {
        files.kv(&line(&second, "own-ca", "other-ca")).code == Some(0)
    });
    assert!(!first.stderr().contains("CA:TRUE"), "{}", first.stderr());
    let expired = files.start(&tls("expired-ca"));
    files.assert_refused(&[
        (line(&first, "other-ca", "other-ca"), ["CA:TRUE", "--ca"]),
        (line(&first, "own-ca", "own-ca"), ["refuses our certificate", "--cert"]),
        (line(&expired, "expired-ca", "other-ca"), ["has expired", "--tls-cert"]),
    ]);
}

#[test]
fn a_refused_client_learns_why_and_that_nothing_was_written() {
    let files = Certificates::new();
    let node = files.start(&format!("{} --tls-client-ca root", tls("of-root")));
    for length in [0, 1, 100_000, 8 << 20] {
        let put = HttpRequest::new(hyper::Method::PUT, "/kv/a");
        let put = HttpRequest { body: vec![0; length].into(), ..put };
        let result = files.exchange(&node, "expired", ALPN_HTTP, &put);
        assert!(matches!(result, Err(ExchangeError::NothingSent(_))), "{length}: {result:?}");
    }
    node.wait_for_log_text("has expired");
    let (address, closed_port) = (node.setup().address(), files.0.reserve_port());
    let mut cases = Vec::new();
    for (scheme, flags, texts) in [
        ("https", "", ["requires a client certificate", "--cert"]),
        ("https", "--cert expired --cert-key expired.key", ["expired", "--cert"]),
        ("https", "--cert stranger --cert-key stranger.key", ["not signed", "--tls-client-ca"]),
        ("http", "", ["TLS", "https://"]),
    ] {
        let line = format!("put a 1 --ca root {flags} -s {scheme}://{address}");
        cases.push((format!("{line},127.0.0.1:{closed_port}"), texts));
        cases.push((format!("{line} --protocol grpc"), texts));
    }
    files.assert_refused(&cases);
}

#[test]
fn a_client_says_what_is_wrong_with_the_server() {
    budget::reserve(6);
    let (files, mut nodes, mut cases) = (Certificates::new(), Vec::new(), Vec::new());
    for (flags, texts, warning) in [
        (tls("stranger"), ["unknown issuer", "--ca"], ""),
        (tls("own-ca"), ["exactly this certificate", "--tls-cert"], ""),
        (tls("expired"), ["has expired", "--tls-cert"], "--tls-cert expired has expired"),
        (tls("elsewhere"), ["other.test", "subjectAltName"], ""),
        (String::new(), ["does not speak TLS", "http://"], ""),
        (peer("of-root", "root"), ["does not speak TLS", "http://"], "has no --tls-cert"),
    ] {
        let node = files.start(&flags);
        cases.push((format!("put a 1 --ca root -p {}", node.setup().port), texts));
        nodes.push((node, warning));
    }
    files.assert_refused(&cases);
    nodes.iter().for_each(|(node, warning)| node.wait_for_log_text(warning));
}

#[test]
fn a_refused_node_learns_why() {
    budget::reserve(4);
    let files = Certificates::new();
    let member = files.start(&format!("{} {}", tls("of-root"), peer("of-root", "root")));
    let join = |flags| files.start(&format!("{flags} --join {}", member.setup().address()));
    for (node, text) in [
        (join(peer("expired", "root")), "our certificate (--peer-cert), which has expired"),
        (join(peer("of-middle", "middle")), "issuer's certificate with --peer-ca"),
        (join(String::new()), "give all nodes --peer-cert"),
    ] {
        node.wait_for_log_text(text);
    }
}

#[test]
fn a_token_for_https_urls_is_not_sent_to_an_http_url() {
    let (files, plain) = (Certificates::new(), FakeServer::start(|_, _| answer(503, "")));
    let port = files.0.reserve_port();
    let url = format!("https://127.0.0.1:{port}");
    let member =
        |name: &str, url: String| Member::new(name.to_owned().try_into().unwrap(), vec![url]);
    let members = vec![member("a", url.clone()), member("b", plain.url())];
    let map = ShardMap::with_members("kv", SlotBits::new(8).unwrap(), 0, members).unwrap();
    fs::write(files.0.path("map"), map.to_json()).unwrap();
    let _node = files.start_on(port, &format!("{} --cluster-name a", tls("of-root")));
    let options =
        format!("-s {url} --ca {} --token secret --timeout 300ms", files.0.path("root").display());
    wait_until("the node has the map", || {
        // The command fails in the end, because `b` takes no map.
        files.kv(&format!(
            "-s {url} --ca {} carp apply {}",
            files.0.path("root").display(),
            files.0.path("map").display()
        ));
        files.kv(&format!("-s {url} --ca root --token secret carp show")).code == Some(0)
    });

    for command in ["get a", "get b", "get c", "put d 1", "list", "health", "backup all"] {
        files.kv(&format!("{options} {command}"));
    }
    let requests = plain.requests();
    assert!(requests.iter().all(|it| it.header("authorization").is_empty()), "{requests:?}");
    let watch = format!("{options} watch --prefix a");
    spawn_kv(&Vec::from_iter(watch.split(' '))).wait_for_log_text("the token is not sent");
}

#[test]
fn with_a_ca_an_address_without_a_scheme_means_tls() {
    budget::reserve(1);
    let (files, plain) = (Certificates::new(), FakeServer::start(|_, _| answer(403, "")));
    let node = files.start(&tls("of-root"));
    let (address, other) = (node.setup().address(), plain.url().replace("http://", ""));
    let options = format!("-s {address} --ca root");
    for command in ["put a 1", "get a --protocol grpc", "member list"] {
        let output = files.kv(&format!("{options} {command}"));
        assert_eq!(output.code, Some(0), "{command}: {output:?}");
    }
    let map = files.kv(&format!("{options} carp new --member a=db:1,http://db:2")).json();
    assert_eq!(map["members"][0]["urls"], serde_json::json!(["https://db:1", "http://db:2"]));
    let advice = files.kv(&format!("{options} get a/")).stderr;
    assert!(advice.contains(&format!("kv {options} list")), "{advice}");

    for line in [
        format!("-s {other} --ca root --token secret get a"),
        format!("{options} mirror {other} --dest-ca root --dest-token secret"),
    ] {
        assert_ne!(files.kv(&format!("--timeout 1s {line}")).code, Some(0), "{line}");
    }
    let requests = plain.requests();
    assert!(requests.iter().all(|it| it.header("authorization").is_empty()), "{requests:?}");
}

#[test]
fn a_secret_leaves_the_machine_in_plain_text_only_for_a_url_with_http() {
    let cases =
        ["--token secret get a", "--token secret doctor", "user password ada", "auth enable"];
    for command in cases {
        let plain = FakeServer::start(|_, _| answer(403, ""));
        // Only the resolver knows that this name is the own machine.
        let address = plain.url().replace("http://127.0.0.1", "127.1");
        let is_contacted = |server: &str, timeout: &str| {
            let line = format!("-s {server} --timeout {timeout} {command}");
            kv_with_stdin(&Vec::from_iter(line.split(' ')), b"secret\n");
            !plain.requests().is_empty()
        };
        assert!(!is_contacted(&address, "300ms"), "{command}");
        assert!(is_contacted(&format!("http://{address}"), "100s"), "{command}");
    }
    let refused = kv_at(1, "--token secret carp new --member a=db:1");
    assert!(refused.code == Some(2) && refused.stderr.contains("https://db:1"), "{refused:?}");
}
