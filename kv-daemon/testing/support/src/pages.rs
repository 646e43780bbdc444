//! Runs every `sh` block of a page, and checks the documented output.
//!
//! The rules:
//! - Every block names its language. The blocks of a page run in order, in the same empty
//!   directory. As in one terminal, a variable that a command exports holds for all later ones.
//! - A ```` ```sh server ```` block has one command, which keeps running until the end of the page.
//!   The test waits until that command has printed its URL or has exited. Before the next `sh`
//!   block, it waits until each node has printed that it serves. `kv mirror` prints no URL, and
//!   starts once the nodes serve.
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

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::budget;
use super::log::Log;
use super::paths::{kv_program, workspace_root};
use super::process::{Exit, Process};
use super::sandbox::Sandbox;
use super::{poll, transcript, wait_until};

#[derive(Debug, PartialEq, Eq)]
pub struct Block {
    pub language: String,
    /// The line of the opening fence (the three backticks), counted from 1.
    pub line_number: usize,
    pub body: String,
    /// The last non-empty line before the opening fence.
    pub preceding_line: String,
}

pub fn page_paths() -> Vec<PathBuf> {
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

pub fn parse_blocks(page: &str) -> Vec<Block> {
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
pub fn parse_commands(body: &str) -> Vec<(String, Option<String>)> {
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

pub fn run_page(path: &Path) {
    budget::reserve(3);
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
    // With cargo's description of this package, a page's `cargo run` would run build scripts again.
    let hidden = ["KV_", "RUST_LOG", "CARGO_PKG_", "CARGO_MANIFEST_"];
    let mut environment: BTreeMap<_, _> = std::env::vars_os()
        .filter(|(name, _)| !hidden.iter().any(|it| name.as_bytes().starts_with(it.as_bytes())))
        .collect();
    // Find the programs as if they were installed.
    let binary_dir = Path::new(kv_program()).parent().unwrap().to_owned();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::iter::once(binary_dir).chain(std::env::split_paths(&path));
    environment.extend([
        ("PATH".into(), std::env::join_paths(folders).unwrap()),
        ("MANIFEST".into(), workspace_root().join("Cargo.toml").into()),
        ("KV_SERVER".into(), format!("http://127.0.0.1:{default_port}").into()),
        ("KV_DEV_PORT_BASE".into(), default_port.to_string().into()),
        ("KV_PORT".into(), default_port.to_string().into()),
    ]);
    environment.extend(super::command::coverage_variable());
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
        let is_mirror = command.contains(" mirror ");
        if is_mirror {
            self.wait_until_nodes_serve(location);
        }
        let stdout = Log::temporary();
        let spawn = || {
            let (mut bash, stderr) =
                (self.bash_command(&format!("exec {command}")), Log::temporary());
            Process::spawn(location, bash.stdout(stdout.stdio()).stderr(stderr.stdio()), stderr)
                .unwrap()
        };
        // etcd prints its URLs before it binds them, and has no exit code for a port that is in use.
        let is_etcd = command.contains("etcd --config-file");
        let awaited = if is_etcd { "ready to serve client requests" } else { "://" };
        let mut server = spawn();
        wait_until(&format!("{location}: {command} prints its URL"), || {
            match server.exit_status() {
                // A server that the page has just stopped may still hold the port (exit code 10) or
                // the directory (exit code 11), so try again.
                Some(Exit::Code(10 | 11)) => server = spawn(),
                Some(_) if is_etcd => server = spawn(),
                Some(_) => return true,
                None => {}
            }
            is_mirror || stdout.text().contains(awaited)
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
        // A restored member serves only after that command.
        if !block.body.contains("carp attach") {
            self.wait_until_nodes_serve(location);
        }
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
