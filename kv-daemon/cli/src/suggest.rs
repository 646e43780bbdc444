//! Makes the commands that a message suggests safe to paste. Without the servers that this run was
//! given, `kv undo 6` would act on whichever store the user's environment names.
//!
//! Servers of every release send their advice as plain text, so commands are found in the text:
//!
//! - A suggestion is `kv` and the name of a command. What is in quotes or backticks is left alone,
//!   unless it follows "run" or "with".
//! - One that goes on with "here" is for the node that gives the advice.
//! - One that goes on with "there", "where" or "on" is for another cluster, and gets `-s URL`.
//! - One that names its servers keeps them.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use clap::CommandFactory;
use kv_client::ServerUrl;

use crate::args::{Args, GlobalArgs};

const OFFLINE_COMMANDS: [&str; 6] = ["debug", "dev", "from-etcd", "recover", "serve", "token"];

/// The commands that act only on the cluster that is asked.
const CLUSTER_COMMANDS: [&str; 3] = ["leader", "member", "snapshot"];

static COMMANDS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let kv = Args::command();
    let names = kv.get_subcommands().map(clap::Command::get_name);
    names.filter(|it| !OFFLINE_COMMANDS.contains(it)).map(str::to_owned).collect()
});

/// The flags that lead to a store, each with a space before it. A token is never among them.
#[derive(Default)]
struct Flags {
    servers: String,
    tls: String,
    /// As curl and etcdctl name them.
    tls_for_others: String,
}

/// Remembers the flags of this run. Variables count too, since they may be set for one command only.
pub fn remember(global: &GlobalArgs) {
    let tls_flags = |names: [&str; 3]| -> String {
        let files = names.into_iter().zip([&global.ca, &global.cert, &global.cert_key]);
        // What names no file may be a secret in place of its path.
        files
            .filter_map(|(name, path)| Some(flag(name, path.as_ref().filter(|it| it.exists())?)))
            .collect()
    };
    let tls = tls_flags(["--ca", "--cert", "--cert-key"]);
    let tls_for_others = tls_flags(["--cacert", "--cert", "--key"]);
    let servers =
        global.local_port.map_or_else(|| server_flag(&global.servers), |it| format!(" -p {it}"));
    *given() = Flags { servers, tls, tls_for_others };
}

/// Like [`remember`], for a command line that cannot be parsed as a whole.
pub fn remember_from_invalid(arguments: &[OsString]) {
    let names = ["-s", "-p", "--server", "--ca", "--cert", "--cert-key"];
    let mut words = arguments.iter().take_while(|it| *it != "--").cloned();
    let mut line = Vec::from(["kv", "health"].map(OsString::from));
    while let Some(word) = words.next() {
        let text = word.to_string_lossy().into_owned();
        let name = if text.starts_with("--") { text.split('=').next() } else { text.get(..2) };
        if names.contains(&&*text) {
            line.extend([word].into_iter().chain(words.next()));
        } else if name.is_some_and(|it| names.contains(&it)) {
            line.push(word);
        }
    }
    match crate::parse_args(&line) {
        Ok(args) => remember(&args.global),
        Err(_) => *given() = Flags { servers: " -s URL".to_owned(), ..Flags::default() },
    }
}

/// Adds the flags of this run to the commands in `text`. Doing that twice changes nothing.
pub fn complete(text: &str) -> String {
    given().add_to(text, None)
}

/// Like [`complete`], for the advice of a node that may belong to any cluster of the store.
pub fn complete_from(node: &ServerUrl, text: &str) -> String {
    given().add_to(text, Some(node))
}

/// Like [`complete`], for a message about another store than the given one.
pub fn complete_for(servers: &[ServerUrl], text: &str) -> String {
    Flags { servers: server_flag(servers), ..Flags::default() }.add_to(text, None)
}

/// The certificates of this run, as flags of curl or etcdctl.
pub fn tls_for_others() -> String {
    given().tls_for_others.clone()
}

/// A space, a flag and its value, quoted for a shell.
pub fn flag(name: &str, value: impl AsRef<Path>) -> String {
    let value = value.as_ref().to_string_lossy();
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!(" {name}{separator}{}", shlex::try_quote(&value).unwrap_or_default())
}

impl Flags {
    fn add_to(&self, text: &str, speaker: Option<&ServerUrl>) -> String {
        let (mut completed, mut copied) = (String::new(), 0);
        for (at, _) in text.match_indices("kv ") {
            let (before, after) = (&text[..at], &text[at + 2..]);
            let mut names = after[1..].split(|c: char| !c.is_alphanumeric() && c != '-');
            let name = names.next().unwrap_or_default();
            if !is_suggestion(before, after) || !COMMANDS.contains(name) {
                continue;
            }
            let servers = match (place(after), speaker.cloned().or_else(|| last_speaker(before))) {
                (Some("-s"), _) => String::new(),
                (Some("there" | "where" | "on"), _) => " -s URL".to_owned(),
                (place, Some(node)) if place.is_some() || CLUSTER_COMMANDS.contains(&name) => {
                    server_flag(&[node])
                }
                _ => self.servers.clone(),
            };
            completed.extend([&text[copied..at + 2], &servers, &self.tls]);
            copied = at + 2;
        }
        completed + &text[copied..]
    }
}

/// Whether the `kv` between these texts is a word of its own, and neither quoted nor part of a noun.
fn is_suggestion(before: &str, after: &str) -> bool {
    if before.ends_with("run `") || before.ends_with("with `") {
        return true;
    }
    let is_within = |mark: char| before.matches(mark).count() % 2 == 1 && after.contains(mark);
    before.chars().next_back().is_none_or(|c| c.is_whitespace() || c == '(')
        && !['`', '"'].into_iter().any(is_within)
        && ![" a ", " of "].into_iter().any(|it| before.ends_with(it))
}

/// The word that says where to run a command, if the same clause has one.
fn place(command: &str) -> Option<&str> {
    for word in command.split_whitespace().take_while(|it| *it != "kv") {
        let bare = word.trim_end_matches([',', ';', '.', ':', ')']);
        if ["-s", "here", "there", "where", "on"].contains(&bare) {
            return Some(bare);
        } else if bare != word {
            break;
        }
    }
    None
}

/// What a server has answered follows its URL and a colon.
fn last_speaker(text: &str) -> Option<ServerUrl> {
    let mut urls = text.rsplit(' ').filter(|it| it.starts_with("http"));
    urls.find_map(|it| it.strip_suffix(':')?.parse().ok())
}

/// An address without a scheme stays so, because `http://` would let a token travel in plain text.
pub fn server_flag(servers: &[ServerUrl]) -> String {
    let as_given =
        |it: &ServerUrl| if it.has_scheme() { it.to_string() } else { it.authority().to_owned() };
    let urls = Vec::from_iter(servers.iter().map(as_given)).join(",");
    if urls.is_empty() { urls } else { flag("-s", urls) }
}

fn given() -> MutexGuard<'static, Flags> {
    static GIVEN: Mutex<Flags> = Mutex::new(Flags {
        servers: String::new(),
        tls: String::new(),
        tls_for_others: String::new(),
    });
    GIVEN.lock().unwrap_or_else(PoisonError::into_inner)
}
