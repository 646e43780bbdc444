//! Runs every `sh` block of the README and of the docs, and checks the documented output. Also
//! compares the tables of flags, limits and levels with the program.
//!
//! The rules:
//! - Every block names its language. The blocks of a page run in order, in the same empty
//!   directory. As in one terminal, a variable that a command exports holds for all later ones.
//! - A ```` ```sh server ```` block has one command, which keeps running until the end of the page.
//!   The test waits until that command has printed its URL or has exited. Before the next `sh`
//!   block, it waits until each node has printed that it serves.
//! - In ```` ```sh ```` each command must succeed. A comment after a command is its expected
//!   output, where `...` stands for any text. Without a comment, any output is accepted. A command
//!   may have several lines, joined by a backslash or inside quotes.
//! - A command runs once. One that has to wait for something, and changes nothing, is repeated
//!   until it succeeds if the line before the block names its beginning:
//!   ``<!-- repeated by the tests: `kv get`, until the copy has arrived -->``.
//! - `cargo run --` and `cargo run --bin kv --` are replaced by the built programs, and
//!   `cargo build` does nothing. `kv` is in the `PATH`. Ports 8001 to 8009 are replaced by free
//!   ports, which are the same for the whole page.
//! - ```` ```http ```` has requests with their answers, as `transcript.rs` describes. The pages in
//!   `tests/transcripts` consist of such blocks.
//! - ```` ```console ```` is not run. A comment in the line before the block gives the reason.
//!
//! `PAGE=carp.md cargo test -p kv-daemon --test integration the_docs` runs only that page.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use kv_daemon::config::HttpLimits;
use kv_service::store::command::TRANSACTION_BYTES_MAX;
use kv_service::store::level::LEVEL_MAX;
use kv_service::units::parse_duration;
use kv_service::{call, request, retention, store, upkeep};
use raft_core::membership::MEMBERS_MAX;

use crate::support::etcd::{has_etcd_and_etcdctl, is_installed};
use crate::support::log::Log;
use crate::support::process::{Exit, Process};
use crate::support::sandbox::Sandbox;
use crate::support::{poll, wait_until};
use crate::transcript;

const PAGES_AT_ONCE: usize = 3;

#[derive(Debug, PartialEq, Eq)]
struct Block {
    language: String,
    /// The line of the opening fence (the three backticks), counted from 1.
    line_number: usize,
    body: String,
    /// The last non-empty line before the opening fence.
    preceding_line: String,
}

#[test]
fn every_block_has_a_language_and_every_console_block_has_a_reason() {
    for page in page_paths() {
        for block in parse_blocks(&fs::read_to_string(&page).unwrap()) {
            let location = format!("{}:{}", page.display(), block.line_number);
            assert!(!block.language.is_empty(), "{location}: this block has no language");
            if block.language == "console" {
                let reason = block.preceding_line.trim();
                assert!(
                    reason.starts_with("<!--"),
                    "{location}: the comment with the reason is missing"
                );
            }
        }
    }
}

#[test]
fn the_readme_is_correct() {
    run_page(&workspace_root().join("README.md"));
}

#[test]
fn the_docs_are_correct() {
    let mut pages = page_paths();
    pages.retain(|page| *page != workspace_root().join("README.md"));
    if let Some(selected_page) = std::env::var_os("PAGE") {
        pages.retain(|page| page.ends_with(&selected_page));
    }
    assert!(!pages.is_empty(), "there is no such page");
    let can_move = || has_etcd_and_etcdctl() && is_installed("timeout", &["10", "true"]);
    pages.retain(|page| !page.ends_with("move-from-etcd.md") || can_move());
    let pages = Mutex::new(pages);
    let next_page = || pages.lock().unwrap().pop();
    thread::scope(|scope| {
        for _ in 0..PAGES_AT_ONCE {
            scope.spawn(|| std::iter::from_fn(next_page).for_each(|page| run_page(&page)));
        }
    });
}

/// With the names swapped, each key belongs once to the cluster that is asked, and once to the other.
#[test]
fn the_recipe_for_several_clusters_works_with_two() {
    let page = fs::read_to_string(workspace_root().join("docs/recipes.md")).unwrap();
    let (_, recipes) = page.split_once("## With several clusters").unwrap();
    for (asked, other) in [("a", "b"), ("b", "a")] {
        let setup = format!(
            "```sh server\ncargo run -- --cluster-name {asked}\n```\n\
             ```sh server\ncargo run -- --port 8002\n```\n\
             ```sh\nkv carp add {other} --url http://127.0.0.1:8002\n```"
        );
        let sandbox = Sandbox::new();
        fs::write(sandbox.path("recipes.md"), setup + recipes).unwrap();
        run_page(&sandbox.path("recipes.md"));
    }
}

#[test]
fn the_transcripts_are_correct() {
    for page in fs::read_dir(workspace_root().join("kv-daemon/tests/transcripts")).unwrap() {
        let page = page.unwrap().path();
        let blocks = parse_blocks(&fs::read_to_string(&page).unwrap());
        assert!(blocks.iter().all(|it| it.language.starts_with("http")), "{page:?} skips a block");
        run_page(&page);
    }
}

#[test]
fn the_table_of_flags_agrees_with_the_program() {
    let mut documented = BTreeMap::new();
    for row in table_rows("configuration.md", "Flags") {
        for flag in row[0].split('`').skip(1).step_by(2) {
            documented.insert(flag.to_owned(), row[1].trim_matches('`').to_owned());
        }
    }

    let settings: serde_json::Value =
        serde_json::from_str(&daemon_output("--print-config")).unwrap();
    for flag in ["--history-age", "--scrub-interval", "--compare-interval"] {
        let milliseconds = settings[format!("{}_ms", flag[2..].replace('-', "_"))].as_u64();
        let default = Duration::from_millis(milliseconds.unwrap());
        assert_eq!(parse_duration(&documented[flag]), Ok(default), "{flag}");
    }

    let help = daemon_output("--help");
    let (_, options) = help.split_once("\nOptions:\n").unwrap();
    // The help leaves out the spellings for old scripts.
    for hidden in ["--http-port", "--bind-address", "--bootstrap"] {
        assert!(documented.remove(hidden).is_some(), "{hidden}");
    }
    let (mut flag, mut default) = ("", String::new());
    for line in options.lines().filter(|line| line.starts_with(' ') && !line.trim().is_empty()) {
        // The text about a flag is indented further than the flag.
        if !line.starts_with("        ") {
            flag = line.split_whitespace().find(|word| word.starts_with("--")).unwrap();
            if !["--help", "--version"].contains(&flag) {
                default = documented.remove(flag).unwrap_or_else(|| panic!("{flag} has no row"));
            }
        } else if let Some(variable) = line.trim().strip_prefix("[env: KV_") {
            assert_eq!(variable, format!("{}=]", flag[2..].replace('-', "_").to_uppercase()));
        } else if let Some(value) = line.trim().strip_prefix("[default: ") {
            assert_eq!(value, format!("{default}]"), "{flag}");
        }
    }
    assert!(documented.is_empty(), "these flags do not exist: {documented:?}");
}

#[test]
fn the_documented_limits_are_those_of_the_program() {
    let http = HttpLimits::default();
    let minutes = |duration: Duration| duration.as_secs() / 60;
    let page = read_page("limits.md").replace(',', "");
    for (line_start, text) in [
        ("| a key |", format!("1 to {} bytes", request::KEY_BYTES_MAX)),
        ("| a value |", format!("at most {} GiB", request::VALUE_BYTES_MAX >> 30)),
        ("| an `Idem", format!("1 to {} bytes", request::IDEMPOTENCY_KEY_BYTES_MAX)),
        ("| the answers", format!("| {} minutes", minutes(upkeep::ANSWERS_KEPT_FOR))),
        ("- Changes older", format!("({} minutes)", minutes(retention::HISTORY_AGE))),
        ("- Changes older", format!("both {} MiB", retention::SMALL_HISTORY_BYTES >> 20)),
        ("| a page of a list |", format!("at most {};", request::LIST_ITEMS_MAX)),
        ("| a page of a list |", format!("reach {} MiB", store::LIST_BYTES_MAX >> 20)),
        ("| a transaction |", format!("| {} MiB", TRANSACTION_BYTES_MAX >> 20)),
        ("| headers |", format!("| {} KiB", http.header_bytes_max >> 10)),
        ("| headers |", format!("within {} s", http.header_timeout.as_secs())),
        ("| a body |", format!("longer than {} s", http.body_timeout.as_secs())),
        ("| forwarding |", format!("| {} hops", call::HOPS_MAX)),
        ("| connections |", format!("| {} ", http.connections_max)),
        ("| an idle connection |", format!("after {} s", http.idle_timeout.as_secs())),
        ("| a response that", format!("after {} s", http.write_timeout.as_secs())),
        ("| the members", format!("| {MEMBERS_MAX};")),
    ] {
        let line = page.lines().find(|line| line.starts_with(line_start));
        assert!(line.is_some_and(|it| it.contains(&text)), "{line_start} does not say {text}");
    }
}

#[test]
fn the_documented_levels_are_those_of_the_program() {
    let newest_release = &table_rows("upgrades.md", "Releases")[0];
    assert_eq!(newest_release[0], env!("CARGO_PKG_VERSION"));
    assert_eq!(newest_release[2], LEVEL_MAX.to_string());
    let levels = table_rows("upgrades.md", "Levels").into_iter().map(|row| row[0].clone());
    assert_eq!(Vec::from_iter(levels), Vec::from_iter((0..=LEVEL_MAX).map(|it| it.to_string())));
}

#[test]
fn exported_variables_hold_until_the_end_of_the_page() {
    let sandbox = Sandbox::new();
    let page =
        "```sh\nexport A='x=1' B=2\nunset B\n```\n```sh\necho $A ${B-unset}  # x=1 unset\n```";
    fs::write(sandbox.path("page.md"), page).unwrap();
    run_page(&sandbox.path("page.md"));
}

/// Runs a command that succeeds at its second attempt.
fn run_late_command(preceding_line: &str) {
    let sandbox = Sandbox::new();
    let page = format!("{preceding_line}\n```sh\ntrue\nprintf x >> runs; cat runs  # xx\n```");
    fs::write(sandbox.path("page.md"), page).unwrap();
    run_page(&sandbox.path("page.md"));
}

#[test]
fn a_marked_command_is_repeated() {
    run_late_command("<!-- repeated by the tests: `printf` -->");
}

#[test]
#[should_panic(expected = "printed  x\n")]
fn any_other_command_runs_once() {
    run_late_command("<!-- repeated by the tests: `true` -->");
}

#[test]
fn three_dots_match_any_text() {
    assert!(matches_pattern("world", "world"));
    assert!(matches_pattern("{\"key\":\"a\",...}", "{\"key\":\"a\",\"revision\":7}"));
    assert!(matches_pattern("...", ""));
    assert!(matches_pattern("a...c", "abc"));
    assert!(!matches_pattern("world", "word"));
    assert!(!matches_pattern("a...c", "abd"));
    assert!(!matches_pattern("a...", "ba"));
}

#[test]
fn blocks_have_a_language_and_a_line_number() {
    let page = "x\n<!-- why -->\n```console\ncargo test\n```\n```sh server\nrun\n```\n";
    let parsed_blocks = parse_blocks(page);
    assert_eq!(parsed_blocks[0].language, "console");
    assert_eq!(
        (parsed_blocks[0].line_number, parsed_blocks[0].preceding_line.as_str()),
        (3, "<!-- why -->")
    );
    assert_eq!(
        (parsed_blocks[1].language.as_str(), parsed_blocks[1].body.as_str()),
        ("sh server", "run\n")
    );
}

#[test]
fn commands_are_separated_from_their_expected_output() {
    let body = "# a remark\ncurl \\\n  x   # world\n\necho '#1'\ncurl -d '{\n}'   # {}\n";
    let expected =
        [("curl \\\n  x", Some("world")), ("echo '#1'", None), ("curl -d '{\n}'", Some("{}"))];
    let expected =
        expected.map(|(command, output)| (command.to_owned(), output.map(str::to_owned)));
    assert_eq!(parse_commands(body), expected);
}

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

fn read_page(name: &str) -> String {
    fs::read_to_string(workspace_root().join("docs").join(name)).unwrap()
}

/// The cells of the first table after a heading, without the header row.
fn table_rows(page_name: &str, heading: &str) -> Vec<Vec<String>> {
    let page = read_page(page_name);
    let (_, section) = page.split_once(&format!("\n## {heading}\n")).unwrap();
    let table = section.lines().skip_while(|line| !line.starts_with('|'));
    let rows = table.take_while(|line| line.starts_with('|')).skip(2);
    rows.map(|row| row.split('|').skip(1).map(|cell| cell.trim().to_owned()).collect()).collect()
}

fn daemon_output(flag: &str) -> String {
    let mut daemon = Command::new(env!("CARGO_BIN_EXE_kv-daemon"));
    let output = daemon.env_clear().arg(flag).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn page_paths() -> Vec<PathBuf> {
    let mut pages = vec![workspace_root().join("README.md")];
    let mut folders = vec![workspace_root().join("docs")];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                pages.push(path);
            }
        }
    }
    pages.sort();
    pages
}

fn parse_blocks(page: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut open_block: Option<Block> = None;
    let mut preceding_line = String::new();
    for (line_index, line) in page.lines().enumerate() {
        match (&mut open_block, line.trim_start().strip_prefix("```")) {
            (Some(_), Some("")) => blocks.extend(open_block.take()),
            (Some(block), _) => block.body += &format!("{line}\n"),
            (None, Some(language)) => {
                open_block = Some(Block {
                    language: language.trim().to_owned(),
                    line_number: line_index + 1,
                    body: String::new(),
                    preceding_line: preceding_line.clone(),
                });
            }
            (None, None) if !line.trim().is_empty() => preceding_line = line.to_owned(),
            (None, None) => {}
        }
    }
    assert_eq!(open_block, None, "the last block is not closed");
    blocks
}

/// The commands of a block, each with its expected output.
fn parse_commands(body: &str) -> Vec<(String, Option<String>)> {
    let mut commands = Vec::new();
    let mut command = String::new();
    for line in body.lines() {
        if command.is_empty() && (line.trim().is_empty() || line.starts_with('#')) {
            continue;
        }
        if line.ends_with('\\') {
            command += &format!("{line}\n");
            continue;
        }
        let (command_part, expected) = match line.rsplit_once("  # ") {
            Some((command_part, expected)) => (command_part, Some(expected.trim().to_owned())),
            None => (line, None),
        };
        let quote_count = command.matches('\'').count() + command_part.matches('\'').count();
        if quote_count % 2 == 1 {
            command += &format!("{line}\n");
            continue;
        }
        command += command_part.trim_end();
        commands.push((std::mem::take(&mut command), expected));
    }
    commands
}

/// The beginnings of the commands that a block marks as repeated.
fn repeated_commands(block: &Block) -> Vec<&str> {
    let mark = block.preceding_line.trim().strip_prefix("<!-- repeated by the tests:");
    mark.unwrap_or_default().split('`').skip(1).step_by(2).collect()
}

/// Whether `text` matches `pattern`, in which `...` stands for any text.
pub fn matches_pattern(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split("...");
    let Some(mut rest) = parts.next().and_then(|first| text.strip_prefix(first)) else {
        return false;
    };
    let mut parts: Vec<&str> = parts.collect();
    let Some(last) = parts.pop() else { return rest.is_empty() };
    for part in parts {
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    rest.ends_with(last)
}

/// The state of a documentation page while its commands run. The servers that the page has started
/// are killed on drop.
struct PageRunner {
    /// Each with its standard output.
    servers: Vec<(Process, Log)>,
    /// For each port that the page may mention, the free port that replaces it.
    real_ports: BTreeMap<u16, u16>,
    /// The exported variables, as the last command left them.
    environment: BTreeMap<OsString, OsString>,
    sandbox: Sandbox,
}

fn run_page(path: &Path) {
    let sandbox = Sandbox::new();
    let first_port = sandbox.reserve_ports(9);
    let real_ports = (8001..=8009).zip(first_port..).collect();
    let environment = initial_environment(first_port);
    let mut page = PageRunner { servers: Vec::new(), real_ports, environment, sandbox };
    for block in parse_blocks(&fs::read_to_string(path).unwrap()) {
        let location = format!("{}:{}", path.display(), block.line_number);
        match block.language.as_str() {
            "sh server" => page.start_server(&block, &location),
            "sh" => page.run_block(&block, &location),
            language => {
                if let Some(flags) = language.strip_prefix("http") {
                    transcript::run(flags, &parse_commands(&block.body), &location);
                }
            }
        }
    }
}

/// The variables with which a page begins. Commands without a port use `default_port`, which stands
/// in for 8001.
fn initial_environment(default_port: u16) -> BTreeMap<OsString, OsString> {
    let mut environment: BTreeMap<_, _> = std::env::vars_os()
        .filter(|(name, _)| !name.as_bytes().starts_with(b"KV_") && name != "RUST_LOG")
        .collect();
    // Find the programs as if they were installed.
    let binary_dir = Path::new(env!("CARGO_BIN_EXE_kv")).parent().unwrap().to_owned();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::iter::once(binary_dir).chain(std::env::split_paths(&path));
    environment.extend([
        ("PATH".into(), std::env::join_paths(folders).unwrap()),
        ("MANIFEST".into(), workspace_root().join("Cargo.toml").into()),
        ("KV_SERVER".into(), format!("http://127.0.0.1:{default_port}").into()),
        ("KV_DEV_PORT_BASE".into(), default_port.to_string().into()),
        ("KV_PORT".into(), default_port.to_string().into()),
    ]);
    environment.extend(crate::support::command::coverage_variable());
    environment
}

/// Parses the output of `env -0`.
fn parse_environment(bytes: &[u8]) -> BTreeMap<OsString, OsString> {
    let to_os_string = |bytes: &[u8]| OsStr::from_bytes(bytes).to_owned();
    let parse_variable = |variable: &[u8]| {
        let at = variable.iter().position(|byte| *byte == b'=')?;
        Some((to_os_string(&variable[..at]), to_os_string(&variable[at + 1..])))
    };
    bytes.split(|byte| *byte == 0).filter_map(parse_variable).collect()
}

impl PageRunner {
    fn bash_command(&self, command: &str) -> Command {
        let command = self.with_real_ports(command);
        let command = if command.contains("--example") {
            // The page runs outside the workspace, so cargo needs the path of the manifest.
            command.replace("cargo run", r#"cargo run --manifest-path "$MANIFEST""#)
        } else {
            command
                .replace("cargo run --bin kv --", "kv")
                .replace("cargo run --release --", "kv-daemon")
                .replace("cargo run --", "kv-daemon")
                .replace("cargo run", "kv-daemon")
                .replace("cargo build", "true")
        };
        let mut bash = Command::new("bash");
        bash.args(["-euo", "pipefail", "-c", &command]).current_dir(self.sandbox.root());
        bash.env_clear().envs(&self.environment).stdin(Stdio::null());
        bash
    }

    fn start_server(&mut self, block: &Block, location: &str) {
        let command = parse_commands(&block.body).remove(0).0;
        let stdout = Log::temporary();
        let spawn = || {
            let (mut bash, stderr) =
                (self.bash_command(&format!("exec {command}")), Log::temporary());
            Process::spawn(location, bash.stdout(stdout.stdio()).stderr(stderr.stdio()), stderr)
                .unwrap()
        };
        let mut server = spawn();
        wait_until(&format!("{location}: {command} prints its URL"), || {
            match server.exit_status() {
                // A server that the page has just stopped may still hold the port (exit code 10) or
                // the directory (exit code 11), so try again.
                Some(Exit::Code(10 | 11)) => server = spawn(),
                Some(_) => return true,
                None => {}
            }
            stdout.text().contains("://")
        });
        self.servers.push((server, stdout));
    }

    /// A node prints where it listens, and a command to try once it serves. `kv dev up` prints its
    /// URLs only when its nodes serve.
    fn wait_until_nodes_serve(&mut self, location: &str) {
        for (server, stdout) in &mut self.servers {
            wait_until(&format!("{location}: this node serves: {}", stdout.text()), || {
                let printed = stdout.text();
                let is_starting = printed.contains(" listens on ") && !printed.contains("try: ");
                !is_starting || server.exit_status().is_some()
            });
        }
    }

    fn run_block(&mut self, block: &Block, location: &str) {
        self.wait_until_nodes_serve(location);
        let (commands, repeated) = (parse_commands(&block.body), repeated_commands(block));
        for beginning in &repeated {
            let count = commands.iter().filter(|it| it.0.starts_with(beginning)).count();
            assert_eq!(count, 1, "{location}: one command must begin with `{beginning}`");
        }
        for (command, expected) in commands {
            let is_repeated = repeated.iter().any(|beginning| command.starts_with(beginning));
            let mut result = Ok(());
            poll(|| {
                result = self.run_command(&command, expected.as_deref());
                (result.is_ok() || !is_repeated).then_some(())
            });
            result.unwrap_or_else(|why| panic!("{location}: {command}\n{why}"));
        }
    }

    fn run_command(&mut self, command: &str, expected: Option<&str>) -> Result<(), String> {
        let environment_file = self.sandbox.path(".environment");
        let script = format!("trap 'env -0 > \"$ENVIRONMENT_FILE\"' EXIT\n{command}");
        let mut bash = self.bash_command(&script);
        let output = bash.env("ENVIRONMENT_FILE", &environment_file).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout).trim_end().to_owned();
        let matches = |expected| matches_pattern(&self.with_real_ports(expected), &printed);
        if !output.status.success() || !expected.is_none_or(matches) {
            let (status, errors) = (output.status, String::from_utf8_lossy(&output.stderr));
            return Err(format!("printed  {printed}\nexpected {expected:?}\n{status}\n{errors}"));
        }
        self.environment = parse_environment(&fs::read(&environment_file).unwrap());
        Ok(())
    }

    /// Replaces the ports of the page by the real ones.
    fn with_real_ports(&self, text: &str) -> String {
        let mut replaced = text.to_owned();
        for documented_port in self.real_ports.keys() {
            // Insert placeholders first. A real port such as 48002 contains the digits of a
            // documented port, and would otherwise be replaced again.
            replaced = replaced.replace(
                &documented_port.to_string(),
                &format!("\u{1}{}\u{2}", documented_port - 8000),
            );
        }
        for (documented_port, real_port) in &self.real_ports {
            replaced = replaced
                .replace(&format!("\u{1}{}\u{2}", documented_port - 8000), &real_port.to_string());
        }
        replaced
    }
}
