//! Finds or builds the programs to measure, and asks them for their versions.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use kv_test_support::command::without_variables;
use serde_json::Value;

use crate::{Options, Result, workspace_root};

pub struct Programs {
    pub daemon: PathBuf,
    pub kv: PathBuf,
    /// Whether `kv bench` has `--overwrite`. Earlier builds overwrite without it.
    pub has_overwrite_flag: bool,
    /// The version of raft-kv, and how it was built.
    pub description: String,
    /// The program and its version; `None` if it is not installed.
    pub etcd: Option<(PathBuf, String)>,
    pub kube_apiserver: Option<(PathBuf, String)>,
}

impl Programs {
    pub async fn find_or_build(options: &Options) -> Result<Programs> {
        let dir = match &options.programs {
            Some(dir) => fs::canonicalize(dir).unwrap_or_else(|_| dir.clone()),
            None => build().await?,
        };
        let (daemon, kv) = (dir.join("kv-daemon"), dir.join("kv"));
        let missing = || format!("--programs: {} must contain kv-daemon and kv", dir.display());
        version_of(&kv)?.ok_or_else(missing)?;
        let version = version_of(&daemon)?.ok_or_else(missing)?;
        let build = match dir.file_name().and_then(OsStr::to_str) {
            Some("release") => "release build",
            Some("debug") => "**debug build**",
            _ => "built elsewhere",
        };
        let with_version =
            |it: &PathBuf| Result::Ok(version_of(it)?.map(|version| (it.clone(), version)));
        let help = command(&kv).args(["bench", "--help"]).output()?.stdout;
        let has_overwrite_flag = String::from_utf8_lossy(&help).contains("--overwrite");
        Ok(Programs {
            daemon,
            kv,
            has_overwrite_flag,
            description: format!("raft-kv {version}, {build}"),
            etcd: with_version(&options.etcd)?,
            kube_apiserver: with_version(&options.kube_apiserver)?,
        })
    }
}

/// A command that takes no settings from this process's environment.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = without_variables(program, &["KV_", "ETCD_", "RUST_LOG"]);
    command.stdin(Stdio::null());
    command
}

/// Runs a command to its end, and returns its stdout.
pub async fn output_of(command: Command) -> Result<String> {
    let description = format!("{command:?}");
    let output = tokio::process::Command::from(command).kill_on_drop(true).output().await?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{description}: {}: {}", output.status, why.trim()).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Makes a release build, and returns the directory of its programs.
async fn build() -> Result<PathBuf> {
    let program = env::var_os("CARGO").unwrap_or("cargo".into());
    // `cargo run` describes this package in variables. Build scripts that watch them would run again.
    let cargo = without_variables(program, &["CARGO_PKG_", "CARGO_MANIFEST_"]);
    let mut cargo = tokio::process::Command::from(cargo);
    cargo.args(["build", "--release", "--bin", "kv-daemon", "--bin", "kv"]);
    cargo.arg("--message-format=json-render-diagnostics").current_dir(workspace_root());
    let output =
        cargo.stdout(Stdio::piped()).kill_on_drop(true).spawn()?.wait_with_output().await?;
    let dir = String::from_utf8_lossy(&output.stdout).lines().find_map(|line| {
        let message: Value = serde_json::from_str(line).ok()?;
        Some(Path::new(message["executable"].as_str()?).parent()?.to_owned())
    });
    Ok(dir.filter(|_| output.status.success()).ok_or("`cargo build --release` has failed")?)
}

/// The first line that `--version` prints, from its first digit on; `None` if there is no such
/// program.
fn version_of(program: &Path) -> Result<Option<String>> {
    let output = match command(program).arg("--version").output() {
        Ok(output) => output,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(format!("cannot run {}: {error}", program.display()).into()),
    };
    let text = String::from_utf8_lossy(&output.stdout);
    match text.lines().next().and_then(|line| Some(&line[line.find(char::is_numeric)?..])) {
        Some(version) if output.status.success() => Ok(Some(version.to_owned())),
        _ => Err(format!("`{} --version` prints no version", program.display()).into()),
    }
}
