//! `cargo nemesis`: real servers, clients, and an operator who follows the manual and makes mistakes.
//!
//! This file runs one round after the other, each as a process in namespaces of its own. When that
//! process ends, the kernel removes its servers, mounts and networks. `round.rs` says what a round does.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is a program")]

mod clients;
mod history;
mod round;
mod shell;
mod site;
mod steps;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs};

use clap::Parser;
use kv_test_support::command::without_variables;
use kv_test_support::programs;

type Result<T = (), E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// How often each client was served, each step has run, and each pair of steps as `first + second`.
type Counts = BTreeMap<String, u64>;

/// For how long the operator begins steps in a round.
const ROUND_SECONDS: u64 = 45;
/// The last release, as `.ci/rolling-upgrade` keeps it in the user's cache.
const LAST_RELEASE: &str = "raft-kv/releases/cf140012/kv-daemon";

/// Runs real servers under clients and a careless operator, and checks what the clients see.
#[derive(Parser)]
#[command(name = "cargo nemesis")]
struct Options {
    /// The seed of the first round. It decides the clusters and the order of the steps, but not
    /// their timing [default: from the clock]
    seed: Option<u64>,
    /// For how long to begin new rounds and steps
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..100_000))]
    minutes: u64,
    /// Take only these steps
    #[arg(long, value_delimiter = ',', value_name = "STEP,...", value_parser = steps::names())]
    only: Vec<String>,
    /// The server to test [default: that of this checkout, which is built first]
    #[arg(long, value_name = "PROGRAM", requires = "kv")]
    daemon: Option<PathBuf>,
    /// The `kv` to use with --daemon
    #[arg(long, value_name = "PROGRAM", requires = "daemon")]
    kv: Option<PathBuf>,
    /// The server to upgrade from [default: the last release, if `.ci/rolling-upgrade --install`
    /// has built it, and there is no --daemon]
    #[arg(long, value_name = "PROGRAM")]
    previous: Option<PathBuf>,
    /// Where a failed round leaves its files
    #[arg(long, value_name = "DIR", default_value = "target/nemesis")]
    out: PathBuf,
    /// Run one round of this many seconds in the current directory and namespaces.
    #[arg(long, hide = true)]
    round: Option<u64>,
    #[arg(long, hide = true)]
    has_loop_devices: bool,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let result = match options.round {
        Some(seconds) => round::run(&options, Duration::from_secs(seconds)),
        None => run_rounds(&options),
    };
    result.inspect_err(|why| eprintln!("error: {why}")).map_or(ExitCode::FAILURE, |()| 0.into())
}

fn run_rounds(options: &Options) -> Result {
    let unshare = unshare_command()?;
    let mut arguments = programs(options)?;
    arguments.extend(options.only.iter().map(|step| format!("--only={step}")));
    if rustix::process::geteuid().is_root() && succeeds("losetup --find && mkfs.ext4 -V") {
        arguments.push("--has-loop-devices".into());
    } else {
        println!("left out: power-cut, which needs root, loop devices and mkfs.ext4");
    }
    let first_seed = options.seed.unwrap_or(SystemTime::UNIX_EPOCH.elapsed()?.as_secs());
    let (began, mut counts, mut result) = (Instant::now(), Counts::new(), Ok(()));
    for seed in (0..).map(|round| first_seed.wrapping_add(round)) {
        let seconds_left = (60 * options.minutes).saturating_sub(began.elapsed().as_secs());
        if seconds_left < ROUND_SECONDS / 3 || result.is_err() {
            break;
        }
        println!("== seed {seed}, {seconds_left} s left");
        let dir = options.out.join(seed.to_string());
        if dir.join("steps.sh").exists() {
            fs::remove_dir_all(&dir)?;
        }
        let created = fs::create_dir_all(&options.out).and_then(|()| fs::create_dir(&dir));
        created.map_err(|why| format!("--out: {}: {why}", dir.display()))?;
        fs::write(dir.join("steps.sh"), shell::script_header(&unshare))?;
        let mut round = without_variables("sh", &["KV_", "RUST_LOG"]);
        // The inner shell is the first process of the namespace, and reaps the servers.
        round.args(["-c", &format!(r#"exec {unshare} sh -c '"$@"; exit' sh "$@""#), "sh"]);
        round.arg(env::current_exe()?).arg(seed.to_string()).args(&arguments);
        round.arg(format!("--round={}", seconds_left.min(ROUND_SECONDS))).current_dir(&dir);
        let has_passed = round.status()?.success();
        let text = fs::read(dir.join("counts.json")).unwrap_or_default();
        for (name, count) in serde_json::from_slice::<Counts>(&text).unwrap_or_default() {
            *counts.entry(name).or_default() += count;
        }
        match has_passed {
            true => fs::remove_dir_all(&dir)?,
            false => result = Err(format!("seed {seed} has failed; see {}", dir.display()).into()),
        }
    }
    print_counts(&counts, began.elapsed());
    result.and(check_counts(&counts))
}

/// Refuses a run that has tested nothing. The intruder only has work once rights are on.
fn check_counts(counts: &Counts) -> Result {
    if !steps::names().iter().any(|name| counts.contains_key(*name)) {
        return Err(
            "no step has fitted these rounds: name more with --only, or run for longer".into()
        );
    }
    match clients::ALL.iter().find(|(name, _)| *name != "intruder" && !counts.contains_key(*name)) {
        Some((name, _)) => Err(format!("the client `{name}` was never served").into()),
        None => Ok(()),
    }
}

/// The command that makes the namespaces of a round. They end with this process, even if it is killed.
fn unshare_command() -> Result<String> {
    let user = if rustix::process::geteuid().is_root() { "" } else { " --user --map-root-user" };
    let unshare =
        format!("setpriv --pdeathsig KILL unshare{user} --mount-proc --net --pid --kill-child");
    match succeeds(&format!("{unshare} sh -c 'ip link add x type veth && nsenter -V && bash -c :'"))
    {
        true => Ok(unshare),
        false => Err("this needs Linux with bash, iproute2 and util-linux, and either root or \
                      the permission to create user namespaces"
            .into()),
    }
}

fn succeeds(script: &str) -> bool {
    Command::new("sh").args(["-c", script]).output().is_ok_and(|it| it.status.success())
}

/// The flags that name the programs for a round.
fn programs(options: &Options) -> Result<Vec<String>> {
    let flag = |name: &str, path: &Path| match fs::canonicalize(path) {
        Ok(path) => Ok(format!("--{name}={}", path.display())),
        Err(why) => Err(format!("--{name}: {}: {why}", path.display())),
    };
    let mut previous = options.previous.clone();
    let (daemon, kv) = match options.daemon.clone().zip(options.kv.clone()) {
        Some(given) => given,
        None => {
            let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
            let cache = cache.or(env::home_dir().map(|home| home.join(".cache")));
            previous = previous.or(cache.map(|it| it.join(LAST_RELEASE)).filter(|it| it.exists()));
            programs::build()?;
            (programs::dir()?.join("kv-daemon"), programs::dir()?.join("kv"))
        }
    };
    let mut flags = vec![flag("daemon", &daemon)?, flag("kv", &kv)?];
    match previous {
        Some(previous) => flags.push(flag("previous", &previous)?),
        None => {
            println!("left out: upgrade, which needs --previous or `.ci/rolling-upgrade --install`")
        }
    }
    Ok(flags)
}

fn print_counts(counts: &Counts, time: Duration) {
    println!("\n{:<20} {:>5}  overlapped with", format!("in {} s", time.as_secs()), "times");
    for name in steps::names() {
        let others = counts.iter().filter_map(|(pair, count)| {
            let (first, second) = pair.split_once(" + ")?;
            let other = if first == name { second } else { (second == name).then_some(first)? };
            Some(format!("{other} {count}"))
        });
        let count = counts.get(name).unwrap_or(&0);
        println!("{name:<20} {count:>5}  {}", Vec::from_iter(others).join(", "));
    }
    let served =
        BTreeMap::from_iter(clients::ALL.map(|(name, _)| (name, counts.get(name).unwrap_or(&0))));
    println!("clients were served: {served:?}");
}
