//! Starts the nodes of a fixture, and compares what they serve with what its JSON file expects.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_service::sharding::attach::SKIPPED_EPOCHS;
use kv_service::store::level::LEVEL_MAX;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::daemon::{Daemon, Setup};
use super::http::{Request, Response};
use super::kv::{KvOutput, kv};
use super::paths::workspace_root;
use super::sandbox::Sandbox;
use super::{budget, wait_for, wait_until};

/// The one release whose data waits for `kv upgrade finish`.
const LAST_RELEASE: &str = "cf140012";

pub fn data_path(name: &str) -> PathBuf {
    workspace_root().join("kv-daemon/tests/releases").join(name)
}

/// A new sandbox with the files of an archive, such as `ac9c422/log-only-clean`.
pub fn unpack(name: &str) -> Sandbox {
    let sandbox = Sandbox::new();
    let archive = File::open(data_path(&format!("{name}.tar.gz"))).expect("the archive exists");
    tar::Archive::new(flate2::read::GzDecoder::new(archive)).unpack(sandbox.root()).unwrap();
    sandbox
}

/// The archives of a release that come with their expected contents.
pub fn fixture_names(release: &str) -> Vec<String> {
    let files = fs::read_dir(data_path(release)).unwrap().map(|file| file.unwrap().file_name());
    let mut names: Vec<String> = files
        .filter_map(|file| Some(format!("{release}/{}", file.to_str()?.strip_suffix(".json")?)))
        .collect();
    assert!(!names.is_empty(), "{release} has no data");
    names.sort();
    names
}

pub fn check_release(release: &str) {
    // All releases have the same ports. With more at once, they would mostly wait for each other.
    budget::reserve(6);
    for name in fixture_names(release) {
        println!("{name}");
        Fixture::unpack(&name).check();
    }
}

pub struct Fixture {
    /// The running nodes. They are dropped before the sandbox releases their ports.
    pub nodes: Vec<Daemon>,
    pub sandbox: Sandbox,
    expected: Value,
    /// The level of every node that is ready.
    level: u32,
    pub keys: BTreeMap<Vec<u8>, KeyState>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyState {
    value_sha256: String,
    revision: u64,
    create_revision: u64,
    version: u64,
    lease: Option<u64>,
}

impl Fixture {
    pub fn unpack(name: &str) -> Fixture {
        let expected = fs::read(data_path(&format!("{name}.json"))).unwrap();
        let expected: Value = serde_json::from_slice(&expected).unwrap();
        let keys = list(&expected["keys"]).iter().map(key_state).collect();
        let is_new_cluster = !expected["backup"].is_null() || !expected["import"].is_null();
        let can_go_back = name.starts_with(LAST_RELEASE) && !is_new_cluster;
        let level = if can_go_back { LEVEL_FLOOR } else { LEVEL_MAX };
        Fixture { nodes: Vec::new(), sandbox: unpack(name), expected, level, keys }
    }

    /// The nodes keep their identity and serve the expected keys. They do so again after a write, a
    /// snapshot and a kill. Only the data of the last release needs a command to reach the highest level.
    pub fn check(mut self) {
        let ports: Vec<u16> = list(&self.expected["nodes"]).iter().map(port_of).collect();
        budget::reserve(ports.len());
        self.sandbox.ports.reserve_fixed(&ports);
        if let Some(backup) = self.file("backup") {
            self.run_kv(&["backup", "verify", &backup]);
            self.check_export(&backup);
        }
        self.start();
        if let Some(export) = self.file("import") {
            self.run_kv(&["import", &export]);
        }
        self.accept_new_revisions();
        self.check_identities();
        self.check_lists("after the start");
        self.check_reads();
        self.check_requests("requests");
        if self.expected["is_moving"] == true {
            self.finish_move();
            self.check_lists("after the move");
        }
        self.wait_until_converted();
        self.write_new_key();
        // Only some of the nodes have a snapshot of today when the digests are compared.
        self.take_snapshot(&self.nodes[0]);
        self.nodes[0].kill();
        self.nodes[0] = self.start_node(&self.expected["nodes"][0]);
        self.wait_until_ready();
        self.run_kv(&["check", "consistency"]);
        self.nodes.iter().for_each(|node| self.take_snapshot(node));
        self.nodes.clear();
        self.start();
        self.check_lists("after a snapshot and a second start");
        self.check_requests("requests");
        self.check_requests("last_requests");
        if self.level < LEVEL_MAX {
            self.check_finished_upgrade();
        }
    }

    /// The raise keeps the keys, also when it is replayed, and so does a snapshot of the new level.
    fn check_finished_upgrade(&mut self) {
        // The last requests may have changed keys.
        self.keys = self.list_keys(&self.nodes[0]);
        wait_until("kv upgrade finish succeeds", || {
            self.kv(&["upgrade", "finish"]).code == Some(0)
        });
        self.level = LEVEL_MAX;
        self.wait_until_ready();
        self.check_lists("at the highest level");
        self.nodes.clear();
        self.start();
        self.check_lists("at the highest level, after a start");
        self.run_kv(&["check", "consistency"]);
        self.nodes.iter().for_each(|node| self.take_snapshot(node));
        self.nodes.clear();
        self.start();
        self.check_lists("at the highest level, after a snapshot");
        self.check_reads();
    }

    /// A backup gives all its permanent keys without a server.
    fn check_export(&self, backup: &str) {
        let export = kv(&["export", "--backup", backup]);
        let lines = export.text().lines().map(|it| serde_json::from_str::<Value>(it).unwrap());
        let found = lines.filter(|it| it["kv_export"].is_null()).map(|it| key_state(&it));
        let mut expected = self.keys.clone();
        expected.retain(|key, state| state.lease.is_none() && key != b"features/ttl");
        assert_eq!(BTreeMap::from_iter(found), expected, "{}", export.stderr);
    }

    fn start(&mut self) {
        self.nodes = list(&self.expected["nodes"]).iter().map(|it| self.start_node(it)).collect();
        self.wait_until_ready();
    }

    fn start_node(&self, node: &Value) -> Daemon {
        let mut setup = Setup::new(self.sandbox.root(), text(&node["name"]), port_of(node));
        setup.flags = list(&node["args"]).iter().map(|flag| text(flag).to_owned()).collect();
        let mut command = setup.command();
        command.current_dir(self.sandbox.root());
        setup.start_with_command(command)
    }

    fn wait_until_ready(&mut self) {
        self.nodes.iter_mut().for_each(Daemon::wait_ready);
        for node in &self.nodes {
            self.call(node, &Request::get("/readyz?sync"));
            let status = self.call(node, &Request::get("/cluster/status")).json();
            assert_eq!(status["level"], self.level, "the level of {}", node.setup().name);
        }
    }

    /// Like [`call`], with the fixture's token unless the request has its own.
    fn call(&self, node: &Daemon, request: &Request<'_>) -> Response {
        let has_token = request.headers.iter().any(|it| it.starts_with("Authorization:"));
        let token = self.expected["token"].as_str().filter(|_| !has_token);
        let header = token.map(|token| format!("Authorization: Bearer {token}"));
        let headers = [request.headers, header.as_deref().as_slice()].concat();
        call(node, &Request { headers: &headers, ..*request })
    }

    fn file(&self, field: &str) -> Option<String> {
        Some(self.sandbox.path(self.expected[field].as_str()?).display().to_string())
    }

    fn kv(&self, args: &[&str]) -> KvOutput {
        let port = self.expected["nodes"][0]["port"].to_string();
        let token = self.expected["token"].as_str().map_or(Vec::new(), |it| vec!["--token", it]);
        kv(&[&["-p", &port], &token[..], args].concat())
    }

    fn run_kv(&self, args: &[&str]) {
        let output = self.kv(args);
        assert_eq!(output.code, Some(0), "kv {args:?}: {output:?}");
    }

    fn take_snapshot(&self, node: &Daemon) {
        let response = self.call(node, &Request::post("/cluster/snapshot", b""));
        assert_eq!(response.status, 200, "{response:?}");
    }

    /// A restore raises all revisions by the same amount. An import keeps only keys and values.
    fn accept_new_revisions(&mut self) {
        let (is_import, is_restore) =
            (self.file("import").is_some(), self.file("backup").is_some());
        if !is_import && !is_restore {
            return;
        }
        let found = self.list_keys(&self.nodes[0]);
        let (first_key, first) = self.keys.first_key_value().unwrap();
        let (old_revision, new_revision) = (first.revision, found[first_key].revision);
        for (key, state) in &mut self.keys {
            if is_import {
                *state = KeyState { value_sha256: state.value_sha256.clone(), ..found[key] };
            } else {
                assert!(old_revision < new_revision, "a restore raises the revisions");
                state.revision += new_revision - old_revision;
                state.create_revision += new_revision - old_revision;
            }
        }
    }

    /// A node that takes its files for damaged gets the keys from the others, under a new id.
    fn check_identities(&self) {
        for (node, expected) in self.nodes.iter().zip(list(&self.expected["nodes"])) {
            let status = self.call(node, &Request::get("/cluster/status")).json();
            let expected = &expected["status"];
            assert!(
                expected.is_null() || contains(&status, expected),
                "{status} is not {expected}"
            );
        }
    }

    fn list_keys(&self, node: &Daemon) -> BTreeMap<Vec<u8>, KeyState> {
        let scatter = if self.expected["has_shard_map"] == true { "&scatter" } else { "" };
        let (mut keys, mut cursor) = (BTreeMap::new(), String::new());
        loop {
            let response =
                self.call(node, &Request::get(&format!("/kv?limit=1000{scatter}{cursor}")));
            assert_eq!(response.status, 200, "{}", response.text());
            let page = response.json();
            for (key, state) in list(&page["items"]).iter().map(key_state) {
                assert_eq!(keys.insert(key, state), None, "a key is listed twice");
            }
            let Some(next) = page["next"].as_str() else { return keys };
            cursor = format!("&cursor={}", percent_encoded(next.as_bytes()));
        }
    }

    fn check_lists(&self, when: &str) {
        for node in &self.nodes {
            let (found, name) = (self.list_keys(node), &node.setup().name);
            for key in found.keys().chain(self.keys.keys()) {
                let shown_key = key.escape_ascii();
                assert_eq!(found.get(key), self.keys.get(key), "{shown_key} on {name} {when}");
            }
        }
    }

    /// A list also shows a key that is stored in a cluster that does not own it.
    fn check_reads(&self) {
        for ((key, state), node) in self.keys.iter().zip(self.nodes.iter().cycle()) {
            let target = format!("/kv/{}", percent_encoded(key));
            let response = self.call(node, &Request::get(&target));
            let found = (response.status, sha256(&response.body));
            assert_eq!(found, (200, state.value_sha256.clone()), "{target}");
        }
    }

    fn check_requests(&self, field: &str) {
        for expected in list(&self.expected[field]) {
            let headers = expected["headers"].as_object().into_iter().flatten();
            let headers: Vec<String> =
                headers.map(|(name, value)| format!("{name}: {}", text(value))).collect();
            let headers: Vec<&str> = headers.iter().map(String::as_str).collect();
            let (method, target) = (text(&expected["method"]), text(&expected["path"]));
            let body = expected["body"].as_str().unwrap_or_default().as_bytes();
            let request = Request { method, target, headers: &headers, body };
            let response = self.call(&self.nodes[0], &request);
            let has_body = expected.get("json").is_none_or(|it| self.fits(response.json(), it));
            assert!(expected["status"] == response.status && has_body, "{expected}: {response:?}");
            // Only the cluster that owns a key sends all headers.
            for name in list(&expected["has_headers"]).iter().map(|it| text(it).to_lowercase()) {
                wait_until(&format!("{target} has the header {name}"), || {
                    self.nodes
                        .iter()
                        .any(|node| !self.call(node, &request).header(&name).is_empty())
                });
            }
        }
    }

    /// Like [`contains`]. At the highest level, a shard map gets the ids of its members, and with them a later epoch.
    fn fits(&self, mut found: Value, expected: &Value) -> bool {
        let epochs = found["epoch"].as_u64().zip(expected["epoch"].as_u64());
        if self.level == LEVEL_MAX && epochs.is_some_and(|(new, old)| old + SKIPPED_EPOCHS <= new) {
            found["epoch"] = expected["epoch"].clone();
        }
        contains(&found, expected)
    }

    /// Large values from before level 3 go to files after the rise.
    fn wait_until_converted(&self) {
        for node in &self.nodes {
            wait_until("all values are converted", || {
                self.call(node, &Request::get("/metrics")).metric("kv_values_converting") == 0
            });
        }
    }

    fn finish_move(&self) {
        let node = &self.nodes[0];
        let slots_left =
            || self.call(node, &Request::get("/carp/moves")).json()["slots_left"].as_u64();
        assert!(Some(0) < slots_left(), "the move is gone");
        wait_until("the limit is lifted", || {
            self.call(node, &Request::put("/carp/limit", br#"{"bytes_per_s":0}"#)).status < 300
        });
        wait_until("all slots have moved", || slots_left() == Some(0));
    }

    fn write_new_key(&mut self) {
        let (node, target) = (&self.nodes[0], "/kv/written-after-the-upgrade");
        let response = self.call(node, &Request::put(target, b"new"));
        assert!(matches!(response.status, 200 | 201), "{response:?}");
        let read = Request::get(target).with_headers(&["Accept: application/json"]);
        let (key, state) = key_state(&self.call(node, &read).json());
        // Each cluster counts its own revisions.
        let is_newest = self.keys.values().all(|old| old.revision < state.revision);
        assert!(is_newest || self.expected["has_shard_map"] == true, "{state:?}");
        self.keys.insert(key, state);
    }
}

/// Sends a request, again while the cluster is busy with an election or a move.
pub fn call(node: &Daemon, request: &Request<'_>) -> Response {
    wait_for(&format!("{} {} is served", request.method, request.target), || {
        node.call(request).ok().filter(|response| ![429, 503, 504].contains(&response.status))
    })
}

/// Reads a key as the HTTP API and `kv debug keys` show it. A fixture has only the hash of a long
/// value.
pub fn key_state(item: &Value) -> (Vec<u8>, KeyState) {
    let bytes = |field: &str| match item[field].as_str() {
        Some(text) => text.as_bytes().to_vec(),
        None => STANDARD.decode(text(&item[format!("{field}_b64")])).unwrap(),
    };
    let number = |field: &str| item[field].as_u64().unwrap_or_else(|| panic!("{field}: {item}"));
    let hash = item["value_sha256"].as_str();
    let state = KeyState {
        value_sha256: hash.map_or_else(|| sha256(&bytes("value")), str::to_owned),
        revision: number("revision"),
        create_revision: number("create_revision"),
        version: number("version"),
        lease: item["lease"].as_u64(),
    };
    (bytes("key"), state)
}

/// Like `==`, but an object may have more fields than expected.
fn contains(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (Value::Object(found), Value::Object(expected)) => expected
            .iter()
            .all(|(name, value)| found.get(name).is_some_and(|found| contains(found, value))),
        (Value::Array(found), Value::Array(expected)) => {
            found.len() == expected.len() && found.iter().zip(expected).all(|(a, b)| contains(a, b))
        }
        _ => found == expected,
    }
}

/// The items of an array; none if the field is missing.
fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}

fn port_of(node: &Value) -> u16 {
    node["port"].as_u64().and_then(|port| port.try_into().ok()).expect("a port")
}

fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn percent_encoded(bytes: &[u8]) -> String {
    let encode = |byte: &u8| match byte.is_ascii_alphanumeric() {
        true => char::from(*byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    bytes.iter().map(encode).collect()
}
