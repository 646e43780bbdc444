//! A watch and a long poll at any node follow the owners of their keys.

use std::process::Command;

use carp::Change;
use serde_json::{Value, json};

use crate::support::etcd::is_installed;
use crate::support::http::Connection;
use crate::support::kv::{kv, new_token};
use crate::support::paths::workspace_root;
use crate::support::process::Process;
use crate::support::rights::{Caller, SecuredStore};
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout, to_cluster_name};
use crate::support::wait_until;

/// An open `GET /watch`.
struct Stream {
    connection: Connection,
    unread: String,
    /// The last id so far.
    id: String,
}

impl Stream {
    fn open(caller: &Caller, target: &str, headers: &[&str]) -> Stream {
        let mut connection = caller.begin(&format!("GET {target}&timeout=100s"), headers);
        let (status, head) = connection.read_head().unwrap();
        if !status.contains(" 200 ") {
            let body = connection.read_body(&head).unwrap();
            panic!("{target} {headers:?}: {status} {}", String::from_utf8_lossy(&body));
        }
        Stream { connection, unread: String::new(), id: String::new() }
    }

    /// The name and the data of the next event; `None` at the end.
    fn next(&mut self) -> Option<(String, Value)> {
        while !self.unread.contains("\n\n") {
            let chunk = self.connection.read_chunk().unwrap();
            self.unread += str::from_utf8(&chunk).ok().filter(|it| !it.is_empty())?;
        }
        let event = String::from_iter(self.unread.drain(..self.unread.find("\n\n")? + 2));
        let field = |name| event.lines().find_map(|it| it.strip_prefix(name));
        self.id = field("id:").unwrap_or(&self.id).to_owned();
        Some((field("event:")?.to_owned(), serde_json::from_str(field("data:")?).unwrap()))
    }

    fn next_change(&mut self) -> Value {
        let mut events = std::iter::from_fn(|| self.next()).take(8);
        events.find(|(name, _)| name != "progress").expect("the stream goes on").1
    }

    /// The keys of the next changes, sorted.
    fn next_keys(&mut self, count: usize) -> Vec<String> {
        sorted((0..count).map(|_| self.next_change()["key"].as_str().unwrap().to_owned()))
    }

    fn read_to_end(&mut self) {
        let names = Vec::from_iter(std::iter::from_fn(|| self.next()).map(|it| it.0).take(8));
        assert!(names.len() < 8 && names.iter().all(|it| it == "progress"), "{names:?}");
    }

    fn resume(&self, caller: &Caller, target: &str) -> Stream {
        Stream::open(caller, target, &[&format!("Last-Event-ID: {}", self.id)])
    }
}

fn sorted(keys: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut keys = Vec::from_iter(keys);
    keys.sort();
    keys
}

fn start(member_count: usize, spare_count: usize) -> (ShardedClusters, Vec<Caller>) {
    let layout = ShardingLayout { member_count, spare_count, nodes_per_cluster: 1, slot_bits: 4 };
    let store = ShardedClusters::start(layout);
    let callers = store.ports().into_iter().map(Caller::nobody).collect();
    (store, callers)
}

/// Returns the revision.
fn put(caller: &Caller, key: &str, value: &str) -> u64 {
    let response = caller.send(&format!("PUT /kv/{key}?timeout=100s {value}"), &[]);
    response.json()["revision"].as_u64().unwrap_or_else(|| panic!("{}", response.text()))
}

/// The status and the body. A watch that is served by mistake has no end.
fn refusal_of(caller: &Caller, target: &str, header: &str) -> (u64, Value) {
    let mut connection = caller.begin(&format!("GET {target}"), &[header]);
    let (status, head) = connection.read_head().unwrap();
    assert!(!status.contains(" 200 "), "{target} {header}");
    let body: Value = serde_json::from_slice(&connection.read_body(&head).unwrap()).unwrap();
    (body["status"].as_u64().unwrap(), body)
}

fn wait_for_watches(store: &ShardedClusters, cluster: usize, count: u64) {
    wait_until("the watches have arrived", || {
        store.get(cluster, "/metrics").metric("kv_watchers") == count
    });
}

#[test]
fn a_watch_of_a_prefix_goes_on_while_clusters_come_and_go() {
    let (store, at) = start(0, 3);
    let target = "/watch?prefix=app/";
    let mut watch = Stream::open(&at[0], target, &[]);
    let write = |round: &str| {
        let keys = sorted((0..16).map(|it| format!("app/{round}{it}")));
        store.write_keys(&keys, 1);
        keys
    };
    let keys = write("alone");
    assert_eq!(watch.next_keys(16), keys);
    for cluster in [1, 2] {
        store.change_and_wait(Change::Add(store.member(cluster)));
        let keys = write(&format!("with{cluster}-"));
        assert_eq!(watch.next_keys(16), keys);
    }

    // An id is good at a node of another cluster.
    let keys = write("resumed");
    let mut seen = watch.next_keys(5);
    let mut watch = watch.resume(&at[1], target);
    seen.extend(watch.next_keys(11));
    assert_eq!(sorted(seen), keys);

    store.change_and_wait(Change::Drain(to_cluster_name("c")));
    store.change_and_wait(Change::Remove(to_cluster_name("c")));
    let keys = write("without");
    assert_eq!(watch.next_keys(16), keys);
    let keys = write("last");
    assert_eq!(watch.resume(&at[0], target).next_keys(16), keys);
}

#[test]
fn a_watch_ends_if_a_cluster_has_come_and_gone_or_has_returned() {
    let (mut store, at) = start(2, 1);
    let position = || at[0].expect(200, "GET /kv?prefix=app/").header("kv-position").to_owned();
    let target = |position: &str| format!("/watch?prefix=app/&position={position}");
    // The status may be sent before a cluster has told of its former members.
    let assert_ends = |target: &str| {
        let mut connection = at[0].begin(&format!("GET {target}&timeout=100s"), &[]);
        let (status, _) = connection.read_head().unwrap();
        let mut watch = Stream { connection, unread: String::new(), id: String::new() };
        let mut names = std::iter::from_fn(|| watch.next()).map(|it| it.0).take(4);
        assert!(status.contains(" 410 ") || names.any(|it| it == "compacted"), "{target}");
    };
    let before = position();
    store.change_and_wait(Change::Add(store.member(2)));
    let key = store.key_of(2, "app/");
    let revision = put(&at[0], &key, "in c");
    let during = position();
    store.change_and_wait(Change::Drain(to_cluster_name("c")));
    store.change_and_wait(Change::Remove(to_cluster_name("c")));
    assert_ends(&target(&before));
    assert_ends(&format!("/watch?key={key}&from={revision}"));

    let mut watch = Stream::open(&at[0], &target(&position()), &[]);
    put(&at[0], &key, "without c");
    assert_eq!(watch.next_change()["value"], "without c");
    store.lose(2);
    store.clusters[2].start_all();
    store.change_and_wait(Change::Add(store.member(2)));
    assert!(watch.next_change()["oldest_revision"].is_u64());
    assert_ends(&target(&during));
    let mut watch = Stream::open(&at[0], &target(&position()), &[]);
    put(&at[0], &key, "with c");
    assert_eq!(watch.next_change()["value"], "with c");
}

#[test]
fn a_watch_of_several_clusters_begins_at_a_position_and_has_the_same_events() {
    let (store, at) = start(2, 0);
    let [own, foreign] = [0, 1].map(|it| store.key_of(it, "app/"));
    let [a, b] = [&own, &foreign].map(|key| put(&at[0], key, "old"));
    put(&at[0], &own, "new");
    at[0].expect(200, &format!("PUT /kv/{foreign}?ttl=1h new"));
    let position = format!("prefix=app/&position=a={a},b={b}");
    let mut watch = Stream::open(&at[0], &format!("/api/v1/watch?{position}&prev&ttl"), &[]);
    let mut changes = [watch.next_change(), watch.next_change()];
    changes.sort_by_key(|it| it["key"] == foreign);
    for (change, ttl_ms) in changes.iter().zip([json!(null), json!(3_600_000)]) {
        assert_eq!([&change["value"], &change["previous"]["value"]], ["bmV3", "b2xk"]);
        assert_eq!(change["ttl_ms"], ttl_ms);
    }

    let tag = format!("app/{{{}}}", store.key_of(1, "tag"));
    let puts = ["1", "2"].map(|it| json!({ "put": { "key": format!("{tag}{it}"), "value": "" } }));
    at[0].expect(200, &format!("POST /txn {}", json!({ "success": puts })));
    let flags = [(); 2].map(|()| watch.next_change()["more"].take());
    assert_eq!(flags, [json!(true), json!(null)]);

    // Each cluster's part is there at any node.
    for (name, key) in [("a", &own), ("b", &foreign)] {
        let mut part = Stream::open(&at[0], &format!("/watch?{position}&cluster={name}"), &[]);
        assert_eq!(part.next_keys(1), [key.as_str()]);
        put(&at[0], key, "newer");
        let mut part = part.resume(&at[0], &format!("/watch?prefix={key}&cluster={name}"));
        assert_eq!(part.next_change()["value"], "newer");
    }

    for (query, header, advice) in [
        ("from=2", "Accept: */*", "position"),
        ("position=2", "Accept: */*", "position"),
        ("prev", "Last-Event-ID: 2.0", "position"),
        ("from=2&position=a=1,b=1", "Accept: */*", "not both"),
        ("position=a=", "Accept: */*", "position"),
        // This is how the client library of 0.7.0 asks each cluster.
        ("prev", "KV-Cluster-Id: any", "0.8.0"),
    ] {
        let (status, body) = refusal_of(&at[0], &format!("/watch?prefix=app/&{query}"), header);
        assert!(status == 400 && body.to_string().contains(advice), "{body}");
    }

    let large = "x".repeat(3 << 20);
    let mut watch = Stream::open(&at[0], "/watch?prefix=app/", &[]);
    put(&at[0], &foreign, &large);
    assert!(watch.next_change()["value"] == large);
}

#[test]
fn a_watch_is_refused_if_another_cluster_has_lost_its_changes() {
    let (mut store, at) = start(2, 0);
    store.clusters[1].stop(0);
    store.clusters[1].node_setup_mut(0).flags.push("--history-bytes=1MiB".to_owned());
    store.clusters[1].start_all();
    let foreign = store.key_of(1, "app/");
    (0..3).for_each(|_| _ = put(&at[0], &foreign, &"x".repeat(1 << 20)));
    let oldest = || store.get(1, "/metrics").metric("kv_store_oldest_revision");
    wait_until("b has compacted its history", || 2 < oldest());
    for query in ["prefix=app/&position=a=1,b=0", &format!("key={foreign}&from=1")] {
        let refusal = refusal_of(&at[0], &format!("/watch?{query}&timeout=100s"), "Accept: */*");
        assert!(refusal.0 == 410 && Some(2) < refusal.1["oldest_revision"].as_u64(), "{refusal:?}");
    }
    assert_eq!(refusal_of(&at[0], "/watch?position=a=1,gone=1", "Accept: */*").0, 410);
}

#[test]
fn a_watch_and_a_long_poll_of_a_key_follow_its_moves() {
    let (mut store, at) = start(3, 0);
    let tag = store.key_of(0, "tag");
    let key = format!("%7B{tag}%7D");
    let first = put(&at[2], &key, "0");
    let target = format!("/watch?prefix={key}");
    let mut watches = [0, 1, 2].map(|it| Stream::open(&at[it], &target, &[]));
    let mut routed = Stream::open(&at[0], &target, &["Carp-Epoch: 1"]);
    assert_eq!(refusal_of(&at[1], &target, "Carp-Epoch: 1").0, 421);
    let index = put(&at[2], &key, "1");
    let mut polls = [0, 2]
        .map(|it| at[it].begin(&format!("GET /kv/{key}?wait=10m&index={index}&timeout=100s"), &[]));
    wait_for_watches(&store, 0, 6);

    store.move_tag(&tag, "b");
    wait_for_watches(&store, 1, 5);
    put(&at[2], &key, "2");
    polls.iter_mut().for_each(|it| assert_eq!(it.receive("GET").unwrap().text(), "2"));
    let values = |watch: &mut Stream| [(); 2].map(|()| watch.next_change()["value"].take());
    watches.iter_mut().for_each(|it| assert_eq!(values(it), ["1", "2"]));
    assert_eq!(
        [routed.next_change()["value"].take(), routed.next_change()["owner"].take()],
        ["1", "b"]
    );

    // A revision from before the move is good at every node.
    for caller in &at {
        for start in [format!("from={}", first + 1), format!("position={first}")] {
            let mut watch = Stream::open(caller, &format!("{target}&{start}"), &[]);
            assert_eq!(values(&mut watch), ["1", "2"]);
        }
        let poll = |query: String| caller.expect(200, &format!("GET /kv/{key}?{query}"));
        let index = poll(format!("wait=10m&index={first}")).header("kv-revision").to_owned();
        assert_eq!(poll(format!("wait=10ms&index={index}")).text(), "2");
    }
    at[0].expect(200, &format!("DELETE /kv/{key}"));
    assert!(watches[0].resume(&at[2], &target).next_change()["value"].is_null());
    at[2].expect(404, &format!("GET /kv/{key}?wait=10m&index={index}"));
    for position in ["a=1,b=1", "c=1"] {
        let target = format!("{target}&position={position}");
        assert_eq!(refusal_of(&at[0], &target, "Accept: */*").0, 400);
    }
}

#[test]
fn a_watch_ends_and_resumes_if_a_cluster_is_down_or_its_node_stops() {
    let (mut store, at) = start(2, 0);
    let (target, foreign) = ("/watch?prefix=app/", store.key_of(1, "app/"));
    let mut watch = Stream::open(&at[0], target, &[]);
    store.clusters[1].kill(0);
    watch.read_to_end();
    let id = format!("Last-Event-ID: {}", watch.id);
    let of_key = format!("/watch?key={foreign}");
    for (target, header) in [(target, "Accept: */*"), (target, &id), (&of_key, "Accept: */*")] {
        let (status, body) = refusal_of(&at[0], target, header);
        assert_eq!((status, &body["cluster"]), (503, &json!("b")), "{body}");
    }
    store.clusters[1].start_all();
    put(&at[0], &foreign, "1");
    let mut watch = watch.resume(&at[0], target);
    assert_eq!(watch.next_change()["value"], "1");

    let mut part = Stream::open(&at[0], &format!("{target}&cluster=b"), &[]);
    store.clusters[0].stop(0);
    watch.read_to_end();
    part.read_to_end();
    put(&at[1], &foreign, "2");
    store.clusters[0].start_all();
    assert_eq!(watch.resume(&at[1], target).next_change()["value"], "2");
}

#[test]
fn a_watch_of_other_clusters_has_the_rights_of_its_client() {
    let mut store = SecuredStore::with_nodes(1);
    store.settle();
    let keys = sorted([0, 1].map(|it| store.key_of(it, "pay/")));
    let foreign = store.key_of(1, "pay/");
    let nobody = Caller::nobody(store.port(0));
    let mut of_nobody = Stream::open(&nobody, "/watch?prefix=pay/", &[]);
    let root = nobody.enable();
    of_nobody.read_to_end();
    let pay = root.add_team("pay");
    pay.expect(403, "GET /watch?prefix=other/");
    nobody.expect(401, "GET /watch?prefix=pay/");

    let (holder, revocation) = root.new_token("pay");
    let mut watches = ["prefix=pay/", &format!("key={foreign}"), "prefix=pay/&cluster=b"]
        .map(|query| Stream::open(&holder, &format!("/watch?{query}"), &[]));
    keys.iter().for_each(|key| _ = put(&pay, key, "1"));
    assert_eq!(watches[0].next_keys(2), keys);
    watches[1..].iter_mut().for_each(|it| assert_eq!(it.next_keys(1), [foreign.as_str()]));
    let index = pay.expect(200, &format!("GET /kv/{foreign}")).header("kv-revision").to_owned();
    let mut poll = holder.begin(&format!("GET /kv/{foreign}?wait=10m&index={index}"), &[]);
    let owner = root.at(store.port(1));
    wait_until("the poll waits beside the watches", || {
        owner.expect(200, "GET /metrics").metric("kv_watchers") == 4
    });
    root.expect(200, &revocation);
    put(&pay, &foreign, "2");
    watches.iter_mut().for_each(Stream::read_to_end);
    assert_eq!(poll.receive("GET").unwrap().status, 401);

    // The other cluster has no file, and does not know this token.
    let file = store.path("tokens").display().to_string();
    let declared =
        pay.with_token(&new_token(&file, "web", &["--role", "read", "--prefix", "pay/"]));
    new_token(&file, "admin", &["--role", "admin"]);
    store.clusters[0].stop(0);
    store.clusters[0].node_setup_mut(0).flags.push(format!("--auth-file={file}"));
    store.clusters[0].spawn_node(0);
    store.clusters[0].daemon(0).wait_alive();
    declared.expect(200, &format!("GET /kv/{foreign}"));
    declared.expect(403, "GET /watch?prefix=other/");
    let mut watch = Stream::open(&declared, "/watch?prefix=pay/", &[]);
    put(&pay, &foreign, "3");
    assert_eq!(watch.next_change()["value"], "3");
    assert_eq!(kv(&["token", "revoke", "web", "--file", &file]).code, Some(0));
    watch.read_to_end();
}

#[test]
fn the_connections_to_other_clusters_count_for_the_limit() {
    let (mut store, at) = start(2, 0);
    // That leaves room for 60 connections.
    let mut shell = Command::new("sh");
    shell.args(["-c", "ulimit -n 730 && exec \"$0\" \"$@\""]);
    store.clusters[0].stop(0);
    store.clusters[0].spawn_node_with_wrapper(0, shell);
    store.clusters[0].wait_leader();
    let caller = &at[0];
    caller.expect(404, "GET /kv/ready");
    let open = || {
        let mut connection = caller.begin("GET /watch?prefix=app/&timeout=100s", &[]);
        connection.read_head().ok().filter(|it| it.0.contains(" 200 ")).map(|_| connection)
    };
    let mut watches = Vec::new();
    wait_until("a watch is served", || {
        watches.extend(std::iter::from_fn(open).take(60));
        !watches.is_empty()
    });
    // A watch holds three places: its client's, and one for each cluster. It needs a fourth for the
    // node's connection to itself, but gives that back while it connects again. One that has ended
    // holds only the first, so the other cluster does the counting.
    wait_until("at most a third of the places are watches", || {
        store.get(1, "/metrics").metric("kv_watchers") <= 20
    });
    drop(watches);
    // The node notices that a client has gone only when it writes.
    let keys = Vec::from_iter((0..8).map(|it| format!("app/{it}")));
    wait_until("the watches have ended", || {
        keys.iter().for_each(|key| _ = at[1].send(&format!("PUT /kv/{key} 1"), &[]));
        store.get(1, "/metrics").metric("kv_watchers") == 0
    });
    wait_until("there is room again", || open().is_some());
}

#[test]
fn the_recipe_that_lists_and_watches_runs_through_a_new_cluster() {
    if !is_installed("python3", &["--version"]) {
        return;
    }
    let (store, at) = start(0, 2);
    let keys = Vec::from_iter((0..10).map(|it| format!("web/{it}")));
    let set_all = |value: &str| {
        keys.iter().for_each(|key| _ = put(&at[0], key, value));
        let pairs = Vec::from_iter(keys.iter().map(|key| format!("\"{key}\": \"{value}\"")));
        format!("{{{}}}\n", pairs.join(", "))
    };
    let follow = |prefix: &str| {
        let mut command = Command::new("python3");
        command.arg(workspace_root().join("docs/recipes/follow.py"));
        Process::start("follow.py", command.args([prefix, &format!("127.0.0.1:{}", store.port(0))]))
    };
    let copy = set_all("1");
    let early = follow("web/");
    early.wait_for_log_text(&copy);
    let epoch = store.start_change(kv_client::MapChange::Members(Change::Add(store.member(1))));
    early.wait_for_log_text(&set_all("2"));
    store.wait_for_moves(epoch);
    let copy = set_all("3");
    let late = follow("web/");
    late.wait_for_log_text(&copy);
    let copy = set_all("4");
    [early, late].iter().for_each(|it| it.wait_for_log_text(&copy));

    let flags = follow("flags/");
    flags.wait_for_log_text("{}\n");
    let puts =
        ["a", "b"].map(|it| json!({ "put": { "key": format!("flags/{{x}}{it}"), "value": "on" } }));
    at[0].expect(200, &format!("POST /txn {}", json!({ "success": puts })));
    flags.wait_for_log_text("{}\n{\"flags/{x}a\": \"on\", \"flags/{x}b\": \"on\"}\n");
}
