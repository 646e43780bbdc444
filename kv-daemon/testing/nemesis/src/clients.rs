//! The clients. Each repeats one function, which records what it sees in the history, and fails at once
//! for an answer that no order of the requests could explain. A request that fails is no fault, but a
//! client that is never served is one.

mod recipes;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, thread};

use kv_client::http::Method;
use kv_client::{Error, HttpRequest, Item, KeyRange, ListOptions, Precondition, Protocol};
use kv_client::{ReadLevel, Record, Settings, WatchOptions};
use serde_json::json;
use sim_tests::rng::Rng;

use crate::Result;
use crate::history::{ABSENT, Op, Outcome, Request, Time, Value};
use crate::shell::run_unrecorded;
use crate::site::{Node, Site};

/// Returns whether the store has served it.
type Work = fn(&mut Client<'_>) -> Result<bool>;

pub const ALL: [(&str, Work); 13] = [
    ("library", use_key),
    ("http", use_key),
    ("grpc", use_key),
    ("transactions", use_pair),
    ("lists", list_folder),
    ("watches", watch_key),
    ("leases", use_lease),
    ("locks", take_lock),
    ("locks", take_lock),
    ("held locks", recipes::hold_lock),
    ("held leases", recipes::hold_lease),
    ("follower", recipes::follow),
    ("intruder", intrude),
];

/// These are overwritten all the time. All other keys are written once, so that a loss stays visible.
const HOT_KEYS: u64 = 6;
const FOLDERS: u64 = 8;
const PAIRS: u64 = 4;
pub const LEASES: u64 = 12;

pub struct Client<'a> {
    site: &'a Site,
    name: &'static str,
    rng: Rng,
    /// With the addresses and the token for which it was made.
    connection: Option<(String, kv_client::Client)>,
    /// The keys that this client has written once.
    written: Vec<String>,
    /// When it last asked for each lease that lived.
    leases: BTreeMap<u64, Time>,
    followed: Option<recipes::FollowedPrefix>,
}

impl<'a> Client<'a> {
    pub fn new(site: &'a Site, name: &'static str, rng: Rng) -> Client<'a> {
        Client {
            site,
            name,
            rng,
            connection: None,
            written: Vec::new(),
            leases: BTreeMap::new(),
            followed: None,
        }
    }

    /// What a client checks once all have stopped.
    pub fn finish(mut self) -> Result {
        if self.followed.is_some() { recipes::check_followed(&mut self) } else { Ok(()) }
    }

    /// Pauses, and connects anew if the service has changed. `http` and `grpc` use no shard map, and often
    /// change their node.
    fn connect(&mut self, pause_ms: u64) -> kv_client::Client {
        thread::sleep(Duration::from_millis(self.rng.below(2 * pause_ms)));
        let mut nodes = self.site.state().in_service();
        let service = format!("{} {:?}", self.site.urls(&nodes), self.site.settings(&nodes).token);
        let is_direct = matches!(self.name, "http" | "grpc");
        if is_direct && self.rng.below(10) == 0 {
            self.connection = None;
        }
        self.connection.take_if(|(old_service, _)| *old_service != service);
        let (_, client) = self.connection.get_or_insert_with(|| {
            let first = self.rng.below(nodes.len().max(1) as u64) as usize;
            nodes.rotate_left(first);
            let mut settings = self.site.settings(&nodes);
            (settings.use_shard_map, settings.idempotent_writes) = (!is_direct, !is_direct);
            settings.protocol = if self.name == "grpc" { Protocol::Grpc } else { Protocol::Http };
            (service, kv_client::Client::new(settings))
        });
        client.clone()
    }

    fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.site.runtime.block_on(future)
    }

    fn record(&self, key: &str, op: Op, outcome: Outcome, begin: Time) {
        let request = Request { client: self.name, op, outcome, begin, end: self.site.now() };
        self.site.history().requests.entry(key.into()).or_default().push(request);
    }

    fn record_read(&self, key: &str, record: Option<&Record>, begin: Time) -> Result<Value> {
        let value = record.map_or(Ok(ABSENT), |it| parse_value(key, &it.value))?;
        self.record(key, Op::Read(value), Outcome::Done, begin);
        Ok(value)
    }

    fn record_list(&self, prefix: &str, items: &[Item], begin: Time) -> Result {
        if !items.is_sorted_by(|a, b| a.key < b.key) {
            return Err(format!("a list of {prefix} is out of order, or has a key twice").into());
        }
        let mut found = BTreeMap::new();
        for Item { key, record } in items {
            let key = String::from_utf8_lossy(key).into_owned();
            if !key.starts_with(prefix) || !self.site.history().requests.contains_key(&key) {
                return Err(format!("a list of {prefix} has {key}, which is not there").into());
            }
            found.insert(key, record);
        }
        let keys = Vec::from_iter(self.site.history().requests.keys().cloned());
        let mut keys = keys.iter().filter(|key| key.starts_with(prefix));
        keys.try_for_each(|key| self.record_read(key, found.get(key).copied(), begin).map(drop))
    }

    fn hot_key(&mut self) -> String {
        let number = self.rng.below(HOT_KEYS);
        format!("keys/{number}/hot")
    }
}

fn new_value(bytes: u64) -> (Value, String) {
    static LAST: AtomicU64 = AtomicU64::new(ABSENT);
    let value = LAST.fetch_add(1, Ordering::Relaxed) + 1;
    (value, text_of(value, bytes))
}

fn text_of(value: Value, bytes: u64) -> String {
    format!("{value} {bytes} ").repeat(1 + bytes as usize / 10)
}

fn parse_value(key: &str, bytes: &[u8]) -> Result<Value> {
    let head = String::from_utf8_lossy(&bytes[..bytes.len().min(50)]);
    let mut numbers = head.split(' ').map_while(|it| it.parse().ok());
    match numbers.next().zip(numbers.next().filter(|size| *size <= 10 * bytes.len() as u64 + 9)) {
        Some((value, size)) if text_of(value, size).as_bytes() == bytes => Ok(value),
        _ => Err(format!("{key} has {} bytes that nobody wrote: {head}", bytes.len()).into()),
    }
}

fn outcome_of<T>(result: Result<T, Error>) -> Outcome {
    match result {
        Ok(_) => Outcome::Done,
        Err(Error::OutcomeUnknown(_) | Error::InvalidAnswer(_)) => Outcome::Unknown,
        Err(_) => Outcome::NotApplied,
    }
}

/// Reads a key. Then it may write that one, or a new one.
fn use_key(it: &mut Client<'_>) -> Result<bool> {
    let client = it.connect(80);
    let is_hot = it.written.is_empty() || it.rng.coin();
    let mut key = if is_hot { it.hot_key() } else { it.rng.pick(&it.written).clone() };
    let begin = it.site.now();
    let Ok(record) = it.wait(client.get(key.as_bytes(), ReadLevel::Linearizable)) else {
        return Ok(false);
    };
    let read = it.record_read(&key, record.as_ref(), begin)?;
    let is_large = it.rng.below(4) == 0;
    let bytes_max = if is_large { 100_000 } else { 500 };
    let is_streamed = is_hot && it.rng.below(100) == 0;
    let (mut value, text) =
        new_value(if is_streamed { 2_500_000 } else { it.rng.log_uniform(10, bytes_max) });
    let (mut expected, mut condition) = (None, Precondition::Always);
    match (is_hot && !it.written.is_empty(), it.rng.below(8), record) {
        (false, 0..4, _) => {
            key = format!("keys/{}/{value}", it.rng.below(FOLDERS));
            it.site.history().requests.entry(key.clone()).or_default();
            it.written.push(key.clone());
        }
        (false, ..) => return Ok(false),
        (true, 0, _) => value = ABSENT,
        (true, 1..4, record) => {
            let revision = record.map(|it| Precondition::AtRevision(it.mod_revision));
            (expected, condition) = (Some(read), revision.unwrap_or(Precondition::Absent));
        }
        (true, ..) => {}
    }
    let begin = it.site.now();
    let outcome = match value {
        ABSENT => outcome_of(it.wait(client.delete(key.as_bytes(), condition))),
        _ => outcome_of(it.wait(client.put(key.as_bytes(), text, condition))),
    };
    it.record(&key, Op::Write { value, expected }, outcome, begin);
    Ok(outcome == Outcome::Done)
}

/// Writes two keys in one transaction, or reads both. They are always equal.
fn use_pair(it: &mut Client<'_>) -> Result<bool> {
    let Some(node) = random_node(it, 150, |_| true) else { return Ok(false) };
    let tag = it.rng.below(PAIRS);
    let keys = ["a", "b"].map(|name| format!("pairs/{{{tag}}}/{name}"));
    let (is_write, (value, text)) = (it.rng.coin(), new_value(it.rng.log_uniform(10, 5000)));
    let operations = keys.each_ref().map(|key| match is_write {
        true => json!({"put": {"key": key, "value": text}}),
        false => json!({"get": {"key": key}}),
    });
    let begin = it.site.now();
    let answer = it.site.ask(&node, post("/txn", json!({"success": operations})));
    let (op, outcome) = match (is_write, answer) {
        (false, Ok((200, body))) => {
            let [a, b] = [0, 1].map(|index| body["results"][index]["get"]["value"].as_str());
            if a != b {
                return Err(format!("{keys:?} were written together, but differ: {body}").into());
            }
            let read = a.map_or(Ok(ABSENT), |text| parse_value(&keys[0], text.as_bytes()))?;
            (Op::Read(read), Outcome::Done)
        }
        (false, _) => return Ok(false),
        (true, answer) => (
            Op::Write { value, expected: None },
            match answer {
                Ok((200, _)) => Outcome::Done,
                Ok((_, body)) if body["outcome"] == "not_applied" => Outcome::NotApplied,
                _ => Outcome::Unknown,
            },
        ),
    };
    it.record(&keys[0], op, outcome, begin);
    Ok(outcome == Outcome::Done)
}

fn random_node(it: &mut Client<'_>, pause_ms: u64, fits: fn(&Node) -> bool) -> Option<Node> {
    thread::sleep(Duration::from_millis(it.rng.below(2 * pause_ms)));
    let nodes = Vec::from_iter(it.site.state().in_service().into_iter().filter(fits));
    (!nodes.is_empty()).then(|| it.rng.pick(&nodes).clone())
}

fn post(target: &str, body: serde_json::Value) -> HttpRequest {
    HttpRequest { body: body.to_string().into(), ..HttpRequest::new(Method::POST, target) }
}

fn list_folder(it: &mut Client<'_>) -> Result<bool> {
    let (client, prefix) = (it.connect(500), format!("keys/{}/", it.rng.below(FOLDERS)));
    let begin = it.site.now();
    let Ok(items) = it.wait(list(&client, &prefix)) else { return Ok(false) };
    it.record_list(&prefix, &items, begin).map(|()| true)
}

/// Writes a key and reads all keys through one node, which has to succeed.
pub fn use_all(site: &Site, node: &Node) -> Result {
    let (it, begin) = (Client::new(site, "the last read", Rng::new(0)), site.now());
    let mut settings = site.settings(std::slice::from_ref(node));
    (settings.use_shard_map, settings.timeout) = (false, Duration::from_secs(20));
    let client = kv_client::Client::new(settings);
    site.retry(|| Ok(it.wait(client.put(b"last", "", Precondition::Always))?))?;
    for key in (0..PAIRS).map(|tag| format!("pairs/{{{tag}}}/a")) {
        let get = || Ok(it.wait(client.get(key.as_bytes(), ReadLevel::Linearizable))?);
        it.record_read(&key, site.retry(get)?.as_ref(), begin)?;
    }
    let items = site.retry(|| {
        let items = it.wait(list(&client, "keys/"));
        items.map_err(|why| format!("{} cannot list the keys: {why}", node.machine).into())
    })?;
    it.record_list("keys/", &items, begin)
}

async fn list(client: &kv_client::Client, prefix: &str) -> Result<Vec<Item>> {
    let prefix = prefix.to_owned().into();
    let (mut listing, mut items) =
        (client.list(ListOptions { prefix, ..ListOptions::default() }), Vec::new());
    loop {
        let page = listing.next_page(100).await?;
        items.extend(page.items);
        if !page.has_more {
            return Ok(items);
        }
    }
}

/// Follows a key for some seconds. The versions show whether a change is missing or comes twice.
fn watch_key(it: &mut Client<'_>) -> Result<bool> {
    let (client, key, begin) = (it.connect(200), it.hot_key(), it.site.now());
    let range = KeyRange::of_key(key.as_bytes());
    let mut events = Vec::new();
    let _ = it.wait(async {
        let follow = async {
            let mut watcher = client.watch(WatchOptions { range, ..WatchOptions::default() }).await;
            while let Some(Ok(event)) = watcher.next().await {
                events.push(event);
            }
        };
        tokio::time::timeout(Duration::from_secs(6), follow).await
    });
    for record in events.iter().filter_map(|event| event.record.as_ref()) {
        // An event may be late.
        it.record_read(&key, Some(record), 0)?;
    }
    let versions = events.iter().map(|event| event.record.as_ref().map_or(0, |it| it.version));
    let versions = Vec::from_iter(versions);
    let follows = |pair: &[u64]| pair[1] == pair[0] + 1 || pair[1] == 0 && pair[0] != 0;
    match versions.windows(2).all(follows) || it.site.history().has_loss_after(begin) {
        true => Ok(!events.is_empty()),
        false => Err(format!("a watch of {key} has returned the versions {versions:?}").into()),
    }
}

/// Asks the first cluster for a long lease, and tries to attach a key, with which it can move. As long
/// as a lease lives, it can be renewed, and its id is not granted again.
fn use_lease(it: &mut Client<'_>) -> Result<bool> {
    let Some(node) = random_node(it, 200, |node| node.cluster == 1) else { return Ok(false) };
    let (site, id, begin) = (it.site, 1 + it.rng.below(LEASES), it.site.now());
    let status = |request| site.ask(&node, request).map_or(0, |(status, _)| status);
    let is_granted = status(post("/leases", json!({"ttl": "1h", "id": id}))) / 100 == 2;
    let renewal =
        (!is_granted).then(|| status(post(&format!("/leases/{id}/keepalive"), json!({}))));
    let granted_at = it.leases.get(&id).filter(|at| !site.history().has_loss_after(**at));
    if granted_at.is_some() && (is_granted || renewal == Some(404)) {
        let what = if is_granted { "grants it again" } else { "does not find it" };
        return Err(format!("the lease {id} lives, but {} {what}", node.machine).into());
    }
    if is_granted {
        status(HttpRequest::new(Method::PUT, format!("/kv/leases/{id}?lease={id}")));
    }
    let lives = is_granted || renewal == Some(200);
    it.leases.extend(lives.then_some((id, begin)));
    Ok(lives)
}

/// A job notes its fencing number when it begins and when it ends. So in the file, they never go down, and
/// none stands three times.
fn take_lock(it: &mut Client<'_>) -> Result<bool> {
    thread::sleep(Duration::from_millis(it.rng.below(2000)));
    let nodes = it.site.state().in_service();
    let file = fences_file(it.site);
    let job = format!("echo $KV_FENCE >>{file}; sleep 0.3; echo $KV_FENCE >>{file}");
    let urls = it.site.urls(&nodes);
    let result = run_unrecorded(&format!(
        "kv -s {urls} --timeout 2s lock job --ttl 6s --wait 2s -- sh -c '{job}'"
    ));
    check_fences(&file).map(|()| result.is_ok())
}

/// The numbers begin anew after each loss of data.
fn fences_file(site: &Site) -> String {
    format!("fences.{}", site.history().losses.iter().map(|loss| loss.end).max().unwrap_or(0))
}

fn check_fences(file: &str) -> Result {
    let text = fs::read_to_string(file).unwrap_or_default();
    let fences = text.split_inclusive('\n').flat_map(|it| it.strip_suffix('\n')?.parse().ok());
    let fences = Vec::<u64>::from_iter(fences);
    let is_right = fences.is_sorted() && fences.windows(3).all(|it| it[0] != it[2]);
    match is_right || file.ends_with(&Time::MAX.to_string()) {
        true => Ok(()),
        false => {
            Err(format!("two jobs have held the lock, or its numbers went back: {file}").into())
        }
    }
}

/// Nobody gets in without a token, with or without TLS. The team only reads `keys/`, and not while its grant
/// is revoked. A refusal counts as served.
fn intrude(it: &mut Client<'_>) -> Result<bool> {
    let Some(node) = random_node(it, 150, |_| true) else { return Ok(false) };
    let Some((_, team)) = it.site.state().tokens.clone() else { return Ok(false) };
    let revoked_at = it.site.state().revoked_at;
    let mut settings = it.site.settings(std::slice::from_ref(&node));
    settings.token = it.rng.coin().then_some(team);
    if it.rng.below(5) == 0 {
        settings = Settings::new(vec![node.address().parse()?]);
    }
    settings.timeout = Duration::from_millis(500);
    settings.protocol = *it.rng.pick(&[Protocol::Http, Protocol::Grpc]);
    let has_token = settings.token.is_some();
    let (client, key) = (kv_client::Client::new(settings), it.hot_key());
    let get =
        |key: &str| it.site.runtime.block_on(client.get(key.as_bytes(), ReadLevel::Linearizable));
    let what =
        *it.rng.pick(&["get", "get", "get", "get other", "put", "list", "/backup", "/auth/users"]);
    let has_got_in = match what {
        "get" => {
            let is_revoked = || revoked_at.is_some() && it.site.state().revoked_at == revoked_at;
            get(&key).is_ok() && (!has_token || is_revoked())
        }
        "get other" => get("pairs/{0}/a").is_ok(),
        "put" => it.wait(client.put(b"keys/intruder", "", Precondition::Always)).is_ok(),
        "list" => it.wait(list(&client, "")).is_ok(),
        path => {
            let request =
                client.request_to_server(&client.settings().servers[0], HttpRequest::get(path));
            it.wait(request).is_ok_and(|response| response.status.is_success())
        }
    };
    match has_got_in {
        true => {
            Err(format!("{} has served `{what}` (with a token: {has_token})", node.machine).into())
        }
        false => Ok(true),
    }
}
