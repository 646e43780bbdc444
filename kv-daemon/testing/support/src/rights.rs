//! Clients with a token, and a store that can turn rights on, for the tests of users and roles.

use std::ops::{Deref, DerefMut};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::certificates::peer_flags;
use super::etcd::GrpcClient;
use super::http::{Connection, Request, Response, send_once};
use super::sharded_clusters::{ShardedClusters, ShardingLayout};
use super::{wait_for, wait_until};

/// A client of one node. It writes a request as one line: the method, the target and perhaps a body.
#[derive(Clone, Debug)]
pub struct Caller {
    pub port: u16,
    /// Empty for nobody.
    pub token: String,
}

impl Caller {
    pub fn nobody(port: u16) -> Caller {
        Caller { port, token: String::new() }
    }

    pub fn at(&self, port: u16) -> Caller {
        Caller { port, ..self.clone() }
    }

    pub fn with_token(&self, token: &str) -> Caller {
        Caller { port: self.port, token: token.to_owned() }
    }

    pub fn send(&self, line: &str, headers: &[&str]) -> Response {
        let mut parts = line.splitn(3, ' ');
        let [method, target, body] = [(); 3].map(|()| parts.next().unwrap_or_default());
        let authorization = self.authorization();
        let headers = &Vec::from_iter(headers.iter().copied().chain(authorization.as_deref()));
        let request = Request { method, target, headers, body: body.as_bytes() };
        send_once(self.port, &request).unwrap_or_else(|error| panic!("{line}: {error:?}"))
    }

    /// Repeats a request while the node is unavailable. Its first other answer must have this status.
    #[track_caller]
    pub fn expect(&self, status: u16, line: &str) -> Response {
        let is_final = |it: &Response| it.status == status || !matches!(it.status, 503 | 504);
        let response = wait_for(line, || Some(self.send(line, &[])).filter(is_final));
        assert_eq!(response.status, status, "{line}: {}", String::from_utf8_lossy(&response.body));
        response
    }

    /// The backup of the cluster of this node, even if there are others.
    #[track_caller]
    pub fn own_backup(&self) -> Vec<u8> {
        let send = || self.send("GET /backup", &["KV-Own-Part: 1"]);
        let response = wait_for("a backup", || Some(send()).filter(|it| it.status < 503));
        assert_eq!(response.status, 200, "{}", response.text());
        response.body
    }

    /// Sends the head of a request, and does not wait for the answer.
    pub fn begin(&self, line: &str, headers: &[&str]) -> Connection {
        let (mut connection, authorization) =
            (Connection::to_port(self.port), self.authorization());
        let headers = headers.iter().copied().chain(authorization.as_deref());
        let headers = String::from_iter(headers.map(|it| format!("{it}\r\n")));
        let head = format!("{line} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n");
        connection.send(head.as_bytes()).unwrap();
        connection
    }

    /// Calls a method of etcd's API, as JSON.
    pub fn etcd(&self, path: &str, request: Value) -> Value {
        self.send(&format!("POST /v3/{path} {request}"), &[]).json()
    }

    pub fn grpc(&self) -> GrpcClient {
        let mut grpc = GrpcClient::connect(self.port);
        if !self.token.is_empty() {
            grpc.channel.metadata.insert("token", self.token.parse().unwrap());
        }
        grpc
    }

    /// The messages of the node's problems with this code, as this client sees them.
    pub fn problems(&self, code: &str) -> Vec<String> {
        let health = self.expect(200, "GET /health").json();
        let problems = health["problems"].as_array().unwrap().iter();
        let problems = problems.filter(|it| it["code"] == code);
        problems.map(|it| it["message"].as_str().unwrap().to_owned()).collect()
    }

    /// Turns rights on, and returns `root`.
    pub fn enable(&self) -> Caller {
        self.with_token_in(&self.expect(200, "POST /auth/enable").json())
    }

    /// Adds a user and a role of this name, who may read and write the prefix `NAME/`.
    pub fn add_team(&self, name: &str) -> Caller {
        self.change_role(name, "grant", &format!("{name}/"), "read write");
        self.expect(200, &format!("POST /auth/users {}", json!({ "name": name, "roles": [name] })));
        self.new_token(name).0
    }

    /// Also returns the request that revokes the token.
    pub fn new_token(&self, user: &str) -> (Caller, String) {
        let made =
            self.expect(200, &format!("POST /auth/tokens {}", json!({ "user": user }))).json();
        let id = made["token_id"].as_str().unwrap();
        (self.with_token_in(&made), format!("DELETE /auth/tokens/{id}"))
    }

    pub fn change_role(&self, role: &str, verb: &str, prefix: &str, modes: &str) {
        let (read, write) = (modes.contains("read"), modes.contains("write"));
        let body =
            json!({ verb: [{ "keys": { "prefix": prefix }, "read": read, "write": write }] });
        self.expect(200, &format!("PATCH /auth/roles/{role} {body}"));
    }

    pub fn set_password(&self, name: &str, password: &str) {
        self.expect(
            200,
            &format!(
                "POST /v3/auth/user/changepw {}",
                json!({ "name": name, "password": password })
            ),
        );
    }

    pub fn log_in(&self, name: &str, password: &str) -> Caller {
        let request = json!({ "name": name, "password": password });
        // The node may have no leader yet.
        let is_final = |it: &Value| it["code"] != 14;
        let login = || Some(self.etcd("auth/authenticate", request.clone())).filter(is_final);
        self.with_token_in(&wait_for("the answer to a login", login))
    }

    fn with_token_in(&self, answer: &Value) -> Caller {
        self.with_token(answer["token"].as_str().unwrap_or_else(|| panic!("no token: {answer}")))
    }

    /// Without `Bearer`, which etcd does not take.
    fn authorization(&self) -> Option<String> {
        (!self.token.is_empty()).then(|| format!("Authorization: {}", self.token))
    }
}

/// The coordinator `a` and the cluster `b`, of three nodes with certificates each. Rights are still off.
pub struct SecuredStore {
    sharded: ShardedClusters,
    /// For TLS between nodes.
    pub flags: Vec<String>,
    _certificates: TempDir,
}

impl SecuredStore {
    pub fn start() -> SecuredStore {
        SecuredStore::with_nodes(3)
    }

    pub fn with_nodes(nodes_per_cluster: usize) -> SecuredStore {
        let dir = TempDir::new().unwrap();
        let flags = peer_flags(dir.path());
        let layout =
            ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster, slot_bits: 4 };
        let sharded = ShardedClusters::start_with(layout, |it| it.flags.extend(flags.clone()));
        wait_until("the clusters are ready for rights", || {
            let line = r#"PATCH /auth/roles/first {"grant":[{"keys":{"key":"a"},"read":true}]}"#;
            Caller::nobody(sharded.port(1)).send(line, &[]).status == 200
        });
        SecuredStore { sharded, flags, _certificates: dir }
    }

    /// The first node of `b` is down during `change`, which gets a client of `a`. It then returns with what it
    /// had, and finds the two others paused.
    pub fn miss<T>(&mut self, change: impl FnOnce(Caller) -> T) -> T {
        self.miss_as(&Caller::nobody(0), change)
    }

    pub fn miss_as<T>(&mut self, admin: &Caller, change: impl FnOnce(Caller) -> T) -> T {
        let (a, b) = (admin.at(self.port(0)), admin.at(self.port(1)));
        let cluster = &mut self.sharded.clusters[1];
        b.expect(200, "GET /kv?count");
        b.expect(200, "POST /cluster/snapshot");
        let dir = &cluster.node_setup_mut(0).data_dir;
        let is_new = || ["RIGHTS-UNKNOWN", "TOKENS-UNKNOWN"].iter().any(|it| dir.join(it).exists());
        wait_until("the node is no longer new", || !is_new());
        cluster.stop(0);
        b.at(cluster.ports()[1]).expect(200, "GET /kv?count");
        let result = change(a);
        [1, 2].into_iter().for_each(|i| cluster.pause(i));
        cluster.spawn_node(0);
        cluster.daemon(0).wait_for_log_text("restored the snapshot");
        result
    }

    /// Stops both clusters of one node each, and starts only `b` again, from this backup.
    pub fn restore_b_alone(&mut self, backup: &[u8]) {
        let file = self.path("backup");
        std::fs::write(&file, backup).unwrap();
        self.sharded.clusters.iter_mut().for_each(|it| it.stop_all());
        let b = &mut self.sharded.clusters[1];
        let setup = b.node_setup_mut(0);
        setup.data_dir.set_file_name("restored");
        setup.flags = [self.flags.clone(), vec![format!("--restore={}", file.display())]].concat();
        b.spawn_node(0);
        b.daemon(0).wait_for_log_text("restored the snapshot");
    }

    pub fn resume(&mut self) {
        [1, 2].into_iter().for_each(|i| self.sharded.clusters[1].resume(i));
    }
}

impl Deref for SecuredStore {
    type Target = ShardedClusters;

    fn deref(&self) -> &ShardedClusters {
        &self.sharded
    }
}

impl DerefMut for SecuredStore {
    fn deref_mut(&mut self) -> &mut ShardedClusters {
        &mut self.sharded
    }
}
