//! Turns the settings of one member of etcd into those of the node that takes its place.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use kv_api::text::is_blank;
use kv_api::units::parse_duration;

use super::{INCLUDES, Settings, VOLUME};

/// Settings whose value stays, each with our variable.
const RENAMED: [(&str, &str); 6] = [
    ("cert-file", "TLS_CERT"),
    ("key-file", "TLS_KEY"),
    ("trusted-ca-file", "TLS_CLIENT_CA"),
    ("peer-cert-file", "PEER_CERT"),
    ("peer-key-file", "PEER_KEY"),
    ("peer-trusted-ca-file", "PEER_CA"),
];

/// Settings that are numbers, each with our variable and its unit. 0 stands for the default.
const NUMBERS: [(&str, &str, &str); 3] = [
    ("heartbeat-interval", "HEARTBEAT", "ms"),
    ("election-timeout", "ELECTION_TIMEOUT", "ms"),
    ("quota-backend-bytes", "DISK_QUOTA", ""),
];

/// What to know about the flags that contain one of these words.
const ADVICE: [(&str, &str); 9] = [
    ("allowed- crl-file", "every certificate of the CA is accepted"),
    ("auth-token", "the cluster signs its own logins, which last 24 hours"),
    ("bcrypt-", "restored passwords keep their cost, and new ones have 10"),
    ("discovery", "name the other nodes in KV_JOIN"),
    ("log-level debug", "set RUST_LOG"),
    ("force-new-cluster", "see kv recover"),
    ("wal-dir", "the log is in the data directory"),
    ("compaction", "see --history-age and --history-bytes"),
    ("snapshot-count max-snapshots max-wals backend- pre-vote cluster-token", "not needed"),
];

struct Translation {
    /// What is not translated yet.
    unread: Settings,
    variables: Vec<(&'static str, String)>,
    /// What the operator has to do or to know.
    notes: Vec<String>,
}

struct Url {
    is_tls: bool,
    host: String,
    port: u16,
}

pub fn to_env_file(mut settings: Settings) -> Result<String, String> {
    settings.retain(|_, value| !value.is_empty());
    let mut it = Translation { unread: settings, variables: Vec::new(), notes: Vec::new() };
    let name = it.take("name")?.unwrap_or("default".to_owned());
    let dir = it.take("data-dir")?.unwrap_or(format!("{name}.etcd"));
    it.set("ID", &name);
    it.data_dir(dir.trim_end_matches('/'));
    it.note("--restore brings etcd's users, roles and passwords along, and keeps rights on if they were");
    let has_peers = it.cluster(&name)?;
    it.certificates()?;
    it.addresses(has_peers)?;
    it.limits()?;
    Ok(it.print())
}

impl Translation {
    /// The data goes beside etcd's directory, unless that would be outside its volume.
    fn data_dir(&mut self, of_etcd: &str) {
        let volumes = Vec::from_iter(self.unread.keys().filter_map(|it| it.strip_prefix(VOLUME)));
        let is_volume = volumes.iter().any(|it| Path::new(it) == Path::new(of_etcd));
        let is_in_volume = volumes.iter().any(|it| Path::new(of_etcd).starts_with(it));
        self.unread.retain(|name, _| !name.starts_with(VOLUME));
        self.set("DATA_DIR", format!("{of_etcd}{}", if is_volume { "/kv" } else { "-kv" }));
        if !is_in_volume {
            self.note(
                "KV_DATA_DIR is beside etcd's directory. If that is a volume or a disk of its own, \
                 choose a directory inside it",
            );
        }
    }

    /// The member with the first name gets the data, and the others join. Returns whether there are any.
    fn cluster(&mut self, name: &str) -> Result<bool, String> {
        let mut others = BTreeMap::new();
        for member in self.take("initial-cluster")?.iter().flat_map(|it| it.split(',')) {
            let member = member.split_once('=').ok_or("initial-cluster: expected NAME=URL,...")?;
            let address = Url::parse("initial-cluster", member.1)?.address();
            others.entry(member.0.trim().to_owned()).or_insert(address);
        }
        if !others.is_empty() && others.remove(name).is_none() {
            return Err(format!("initial-cluster does not have this member's name, {name}"));
        }
        if ["discovery", "discovery-srv", "discovery-token"]
            .iter()
            .any(|it| self.unread.contains_key(*it))
            && others.is_empty()
        {
            return Err("discovery has no counterpart: name the members, with -- --initial-cluster=NAME=URL,...".into());
        }
        let was_added = self.take("initial-cluster-state")?.is_some_and(|it| it == "existing");
        if others.keys().any(|other| was_added || other.as_str() < name) {
            self.set("JOIN", Vec::from_iter(others.values().cloned()).join(","));
            self.note("Exactly one node begins with etcd's data: without KV_JOIN, and with --restore FILE");
        } else {
            self.note(
                "Start this node first, with --restore FILE: a file of etcdctl snapshot save FILE --endpoints ETCD_URL",
            );
        }
        if !others.is_empty() && !self.unread.contains_key("peer-cert-file") {
            self.note("If etcd asks its clients to log in, the nodes need KV_PEER_CERT");
        }
        Ok(!others.is_empty())
    }

    fn certificates(&mut self) -> Result<(), String> {
        for (flag, variable) in RENAMED {
            self.take(flag)?.into_iter().for_each(|value| self.set(variable, value));
        }
        for (flag, variable) in [
            ("auto-tls", "TLS_CERT"),
            ("client-cert-auth", "TLS_CLIENT_CA"),
            ("peer-auto-tls", "PEER_CERT"),
            ("peer-client-cert-auth", "PEER_CA"),
        ] {
            let is_off = |it: String| matches!(&*it.to_ascii_lowercase(), "false" | "f" | "0");
            if !self.take(flag)?.is_none_or(is_off) {
                self.require(variable, flag);
            }
        }
        if self.get("TLS_CLIENT_CA").is_some() {
            self.note(
                "While rights are on, the common name of a client's certificate names its user",
            );
        }
        if self
            .get("PEER_CA")
            .is_some_and(|it| !it.is_empty() && Some(it) == self.get("TLS_CLIENT_CA"))
        {
            self.note(
                "To do: give the nodes certificates from a CA of their own, since with the clients' \
                 CA every client could act as a node. kv dev certs makes some",
            );
        }
        Ok(())
    }

    /// Every port of a node serves everything. The main one is etcd's port for peers, because only
    /// that is known of the other members.
    fn addresses(&mut self, has_peers: bool) -> Result<(), String> {
        let clients = self.urls("listen-client-urls")?;
        let mut peers = self.urls("listen-peer-urls")?;
        let mut advertised = self.urls("initial-advertise-peer-urls")?;
        let for_clients = self.urls("advertise-client-urls")?;
        let client_port = clients.first().map_or(2379, |it| it.port);
        if !has_peers && peers.iter().all(Url::is_local) {
            (peers, advertised) = (Vec::new(), for_clients);
        }
        let port = peers.first().map_or(if has_peers { 2380 } else { client_port }, |it| it.port);
        let listened = || clients.iter().chain(&peers);
        let is_local = listened().all(Url::is_local);
        let hosts = BTreeSet::from_iter(listened().map(|it| it.host.as_str()));
        let outer_hosts =
            BTreeSet::from_iter(listened().filter(|it| !it.is_local()).map(|it| &it.host));
        let knows_clients = self.get("TLS_CLIENT_CA").is_some();
        let host = match (hosts.first(), outer_hosts.first()) {
            (Some(host), _) if hosts.len() == 1 && *host != "localhost" => host,
            _ if is_local => "127.0.0.1",
            (_, Some(host)) if outer_hosts.len() == 1 && !knows_clients => {
                if !is_wildcard(host) {
                    self.note("A node has one address to listen on, so clients on this machine need KV_HOST too");
                }
                host.as_str()
            }
            _ => {
                self.note(
                    "A node has one address to listen on, so this one listens on all interfaces",
                );
                if hosts.iter().any(|it| it.contains(':')) { "[::]" } else { "0.0.0.0" }
            }
        };
        self.set("HOST", host.trim_matches(['[', ']']));
        self.set("PORT", port);
        if port != client_port {
            self.set("GRPC_PORT", client_port);
            self.note(format!(
                "Clients that ask for the members are sent to port {port}: let them reach it"
            ));
        }
        advertised.first().into_iter().for_each(|it| self.set("ADVERTISE", it.address()));
        for url in listened().filter(|it| ![port, client_port].contains(&it.port)) {
            self.note(format!("No counterpart: the further port {}", url.port));
        }
        let is_wider_than = |urls: &[Url]| {
            !is_local && !urls.iter().any(|it| it.host == host || is_wildcard(&it.host))
        };
        match &self.urls("listen-metrics-urls")?[..] {
            [] => {}
            urls if is_wider_than(urls) => self.note(format!(
                "Left out: KV_METRICS_PORT={}, which would listen on KV_HOST, and so be more open than it was",
                urls[0].port
            )),
            urls => {
                self.set("METRICS_PORT", urls[0].port);
                self.note("The port for metrics listens on KV_HOST too, without TLS");
            }
        }
        for (urls, variable) in [(&clients, "TLS_CERT"), (&peers, "PEER_CERT")] {
            if urls.iter().any(|it| it.is_tls) {
                self.require(variable, "https");
            }
        }
        let needs_tokens = is_wider_than(&clients) && !knows_clients;
        if needs_tokens {
            self.require(
                "AUTH_FILE",
                "no port for clients on KV_HOST, where this node needs tokens (kv token new)",
            );
        }
        if has_peers && (needs_tokens || is_wider_than(&peers)) {
            self.require(
                "PEER_CERT",
                "fewer open ports, and only certificates tell nodes from others",
            );
        }
        let [has_tls, has_peer_tls] = ["TLS_CERT", "PEER_CERT"].map(|it| self.get(it).is_some());
        if has_tls && (clients.iter().any(|it| !it.is_tls) || has_peers && !has_peer_tls) {
            self.note("To do: with KV_TLS_CERT, all clients and all other nodes need TLS");
        }
        match (has_tls, needs_tokens) {
            _ if is_local => {}
            (false, false) => self.note(
                "To do: add certificates, or KV_INSECURE=true to be as open to the network as etcd was",
            ),
            (false, true) => self.note(
                "To do: add certificates, or start the node with --insecure to send its tokens in plain text",
            ),
            (true, false) if !knows_clients => self.note(
                "To do: unless etcd asked for a login, other machines get no keys. Run kv auth enable on a \
                 node, or add KV_INSECURE=true to be as open to the network as etcd was",
            ),
            (true, _) => {}
        }
        Ok(())
    }

    fn limits(&mut self) -> Result<(), String> {
        for (flag, variable, unit) in NUMBERS {
            let number = self.take(flag)?.map(|it| it.parse::<i64>()).transpose();
            if let Some(number @ 1..) =
                number.map_err(|_| format!("{flag}: expected a whole number"))?
            {
                self.set(variable, format!("{number}{unit}"));
            }
        }
        if self.unread.get("auto-compaction-mode").is_none_or(|it| it == "periodic") {
            self.unread.remove("auto-compaction-mode");
            if let Some(age) = self.take("auto-compaction-retention")?.filter(|it| it != "0") {
                let seconds = seconds_of(&age)
                    .ok_or("auto-compaction-retention: expected a time such as 1h")?;
                self.set("HISTORY_AGE", format!("{seconds}s"));
            }
        }
        if self.take("log-format")?.is_some_and(|it| it == "json") {
            self.set("LOG_FORMAT", "json");
        }
        Ok(())
    }

    fn print(mut self) -> String {
        // Their values may be secrets.
        for flag in std::mem::take(&mut self.unread).into_keys() {
            let advice =
                ADVICE.iter().find(|(words, _)| words.split(' ').any(|it| flag.contains(it)));
            let advice = advice.map_or(String::new(), |it| format!(" ({})", it.1));
            self.note(match flag.strip_prefix(INCLUDES) {
                Some(path) => format!("etcd also reads {path}, which counts here only if it is given as a further file"),
                None => format!("No counterpart: {flag}{advice}"),
            });
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:,".contains(c);
        let variables =
            self.variables.iter().map(|(name, value)| match value.chars().all(is_plain) {
                true => format!("KV_{name}={value}\n"),
                false => format!("KV_{name}='{}'\n", value.replace('\'', r"'\''")),
            });
        let notes =
            self.notes.iter().map(|it| format!("# {}.\n", it.replace(char::is_control, " ")));
        variables.chain(notes).collect()
    }

    fn take(&mut self, flag: &str) -> Result<Option<String>, String> {
        let value = self.unread.remove(flag).map(|it| it.trim_matches(is_blank).to_owned());
        if value
            .as_ref()
            .is_some_and(|it| it.contains(|c: char| "$%`“”‘’".contains(c) || c.is_control()))
        {
            return Err(format!(
                "{flag} has a placeholder or a stray character: add its real value, with -- --{flag}=VALUE"
            ));
        }
        Ok(value)
    }

    fn urls(&mut self, flag: &str) -> Result<Vec<Url>, String> {
        let list = self.take(flag)?;
        let (sockets, urls): (Vec<_>, Vec<_>) =
            list.iter().flat_map(|it| it.split(',')).partition(|it| it.starts_with("unix"));
        sockets.iter().for_each(|it| self.note(format!("No counterpart: the socket {it}")));
        urls.into_iter().map(|url| Url::parse(flag, url)).collect()
    }

    /// An empty value keeps the node from starting without the protection that etcd had.
    fn require(&mut self, variable: &'static str, cause: &str) {
        if self.get(variable).is_none() {
            self.set(variable, "");
            self.note(format!("To do: etcd had {cause}, so fill in KV_{variable}"));
        }
    }

    fn get(&self, variable: &str) -> Option<&str> {
        self.variables.iter().find(|it| it.0 == variable).map(|it| it.1.as_str())
    }

    fn set(&mut self, variable: &'static str, value: impl ToString) {
        self.variables.push((variable, value.to_string()));
    }

    fn note(&mut self, note: impl Into<String>) {
        self.notes.push(note.into());
    }
}

fn is_wildcard(host: &str) -> bool {
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|it| it.is_unspecified())
}

/// Reads a number of hours, or a duration of Go such as `1h30m0s`.
fn seconds_of(text: &str) -> Option<u64> {
    let text = if text.ends_with(char::is_numeric) { format!("{text}h") } else { text.to_owned() };
    let add = |sum: u64, part| sum.checked_add(parse_duration(part).ok()?.as_secs());
    text.split_inclusive(char::is_alphabetic).try_fold(0, add)
}

impl Url {
    fn parse(flag: &str, text: &str) -> Result<Url, String> {
        let parse = || {
            let (scheme, address) = text.trim().trim_end_matches('/').split_once("://")?;
            let (host, port) = address.rsplit_once(':')?;
            let host = if host.is_empty() { "0.0.0.0" } else { host }.to_owned();
            let url = Url { is_tls: scheme == "https", host, port: port.parse().ok()? };
            (url.is_tls || scheme == "http").then_some(url)
        };
        parse().ok_or_else(|| format!("{flag}: expected URLs such as https://10.0.0.1:2379"))
    }

    fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    fn is_local(&self) -> bool {
        let ip = self.host.trim_matches(['[', ']']).parse::<IpAddr>();
        self.host == "localhost" || ip.is_ok_and(|it| it.is_loopback())
    }
}
