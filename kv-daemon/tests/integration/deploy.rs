//! The files in `deploy/`, with which people install the server: their settings are valid, the
//! metrics that they name exist, and the Debian package works. No test runs containers or
//! Kubernetes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use crate::support::cluster::Cluster;
use crate::support::http::Request;
use crate::support::kv::kv;
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;

type Settings = BTreeMap<String, String>;

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy").join(name)
}

fn read(name: &str) -> String {
    fs::read_to_string(path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Runs a program that may be missing. If the program is not installed, prints a note and returns
/// `None`.
fn run_if_installed(program: &str, args: &[&str]) -> Option<Output> {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    if output.is_err() {
        println!("not checked, because {program} is not installed: {args:?}");
    }
    output.ok()
}

/// Runs `kv-daemon --check` with these settings, and returns its output.
fn check(settings: &Settings, flags: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv-daemon"));
    command.env_clear().envs(settings).args(flags.split_whitespace()).arg("--check");
    let output = command.output().unwrap();
    assert!(output.status.success(), "{settings:?} {flags}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// The settings like `KV_PORT=8001` in a text, separated by white space.
fn assignments(text: &str) -> Settings {
    let words = text.split_whitespace().filter_map(|word| word.split_once('='));
    let settings = words.filter(|(name, _)| name.starts_with("KV_"));
    settings.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[test]
fn the_settings_of_the_systemd_unit_are_valid() {
    let unit = read("kv-daemon.service").replace("Environment=", "");
    assert!(unit.contains("\nExecStart=/usr/bin/kv-daemon\n"), "the flags must be checked too");
    let defaults = assignments(&unit);
    let expected_alone = "the settings are fine: node-8001 at 127.0.0.1:8001, alone, data in /var/lib/kv-daemon/node";
    assert_eq!(check(&defaults, ""), expected_alone);

    // The examples in `kv-daemon.env` are commented out, so uncomment them.
    let sandbox = Sandbox::new();
    let certificates = sandbox.path("certs").display().to_string();
    assert_eq!(kv(&["dev", "certs", &certificates]).code, Some(0));
    let examples = read("kv-daemon.env").replace("\n#KV_", "\nKV_");
    let examples = assignments(&examples.replace("/etc/kv-daemon", &certificates));
    for (omitted_setting, peers) in [
        ("KV_JOIN", "with db1.example:8001 and db2.example:8001 and db3.example:8001"),
        ("KV_PEERS", "joining a cluster"),
    ] {
        let mut settings = defaults.clone();
        settings.extend(examples.clone());
        assert!(settings.remove(omitted_setting).is_some(), "{omitted_setting} has no example");
        let checked = check(&settings, "");
        assert!(checked.contains(&format!("node1 at db1.example:8001, {peers},")), "{checked}");
    }
}

#[test]
fn the_settings_of_the_containers_are_valid() {
    let image = assignments(&read("Dockerfile"));
    let expected_alone =
        "the settings are fine: node-8001 at localhost:8001, alone, data in /data/node";
    assert_eq!(check(&image, ""), expected_alone);

    let compose = read("compose.yaml");
    let mut settings = image.clone();
    settings.extend(assignments(&compose.replace(": ", "=")));
    let commands = compose.lines().filter_map(|line| line.trim().strip_prefix("command: "));
    let checked: Vec<String> = commands.map(|flags| check(&settings, flags)).collect();
    let expected = ["node1", "node2", "node3"].map(|node| {
        format!(
            "the settings are fine: {node} at {node}:8001, with node1:8001 and node2:8001 and node3:8001, data in \
             /data/node"
        )
    });
    assert_eq!(checked, expected);

    let mut settings = image;
    let kubernetes = read("kubernetes.yaml");
    let mut lines = kubernetes.lines().map(str::trim).peekable();
    while let Some(line) = lines.next() {
        let Some(name) = line.strip_prefix("- name: KV_") else { continue };
        let value = lines.peek().and_then(|next| next.strip_prefix("value: ")).unwrap_or("kv-0");
        let value = value.replace("$(KV_ID)", "kv-0").replace("$(NAMESPACE)", "default");
        settings.insert(format!("KV_{name}"), value);
    }
    let [a, b, c] = [0, 1, 2].map(|node| format!("kv-{node}.kv-nodes.default.svc:8001"));
    let expected =
        format!("the settings are fine: kv-0 at {a}, with {a} and {b} and {c}, data in /data/node");
    assert_eq!(check(&settings, ""), expected);
}

/// The image's health check tests only its own node: the check succeeds while the other nodes are
/// down.
#[test]
fn the_health_check_of_the_image_asks_one_node() {
    let image = read("Dockerfile");
    let command = image.lines().find_map(|line| line.trim().strip_prefix("CMD "));
    let command: Vec<String> = serde_json::from_str(command.unwrap()).unwrap();
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.wait_leader();
    for other in cluster.others(leader) {
        cluster.kill(other);
    }
    let port = cluster.ports()[leader].to_string();
    let mut args = vec!["-p", &port];
    args.extend(command[1..].iter().map(String::as_str));
    assert_eq!(command[0], "kv");
    // A busy machine can be too slow for the timeout of the health check, so retry.
    wait_until("the node is healthy", || kv(&args).code == Some(0));
    cluster.kill(leader);
    assert_eq!(kv(&args).code, Some(3));
}

/// The names of metrics in a text.
fn metrics(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("kv_") || word.starts_with("process_")).collect()
}

#[test]
fn the_metrics_of_the_dashboard_and_the_alerts_exist() {
    let mut cluster = Cluster::start(3, &[]);
    // Only the leader has the metrics of its peers.
    let leader = cluster.wait_leader();
    cluster.put(leader, "/kv/a", b"1");
    let served = cluster.call(leader, &Request::get("/metrics"));
    // Use the sample names, not the metric families: a histogram's samples are named `..._bucket`,
    // `..._sum` and `..._count`.
    let samples = served.text().lines().filter(|line| !line.starts_with('#'));
    let served: BTreeSet<&str> = samples.filter_map(|line| line.split([' ', '{']).next()).collect();
    for (file, count_min) in
        [("grafana-dashboard.json", 30), ("alerts.yaml", 15), ("alerts-test.yaml", 15)]
    {
        let text = read(file);
        let used_metrics = metrics(&text);
        assert!(count_min < used_metrics.len(), "{file}: only {used_metrics:?} were found");
        // Most metrics of the process exist only on Linux.
        let is_known = |name: &&&str| {
            served.contains(**name) || (name.starts_with("process_") && !cfg!(target_os = "linux"))
        };
        let unknown: Vec<&&str> = used_metrics.iter().filter(|name| !is_known(name)).collect();
        assert!(unknown.is_empty(), "{file}: the server has no {unknown:?}");
    }
}

#[test]
fn the_dashboard_is_valid_json() {
    let dashboard: serde_json::Value =
        serde_json::from_str(&read("grafana-dashboard.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let ids: BTreeSet<u64> = panels.iter().map(|panel| panel["id"].as_u64().unwrap()).collect();
    assert_eq!(ids.len(), panels.len(), "two panels have the same id");
}

#[test]
fn the_alerts_fire_when_they_should() {
    let rules = read("alerts.yaml");
    let tests = read("alerts-test.yaml");
    for name in rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(tests.contains(&format!("\"{name}\"")), "{name} has no test");
    }
    for (command, file) in [("check", "alerts.yaml"), ("test", "alerts-test.yaml")] {
        let file = path(file);
        let args = [command, "rules", file.to_str().unwrap()];
        if let Some(output) = run_if_installed("promtool", &args) {
            assert!(output.status.success(), "{output:?}");
        }
    }
}

#[test]
fn the_debian_package_can_be_built_and_its_programs_run() {
    if run_if_installed("dpkg-deb", &["--version"]).is_none() {
        return;
    }
    let sandbox = Sandbox::new();
    let programs = Path::new(env!("CARGO_BIN_EXE_kv")).parent().unwrap();
    let mut build = Command::new(path("debian/build"));
    build.arg(programs).arg(sandbox.root()).env("TMPDIR", sandbox.root());
    // Compressing takes most of the time.
    build.env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    let built = build.output().unwrap();
    assert!(built.status.success(), "{built:?}");
    let package = String::from_utf8(built.stdout).unwrap();
    let root = sandbox.path("installed");
    let unpacked = Command::new("dpkg-deb").arg("-x").arg(package.trim()).arg(&root).status();
    assert!(unpacked.unwrap().success());

    for program in ["kv", "kv-daemon"] {
        let output = Command::new(root.join("usr/bin").join(program)).arg("--version").output();
        let expected = format!("{program} {}\n", env!("CARGO_PKG_VERSION"));
        assert_eq!(String::from_utf8(output.unwrap().stdout).unwrap(), expected);
    }
    let completions = root.join("usr/share/bash-completion/completions/kv");
    assert!(fs::read_to_string(completions).unwrap().contains("_kv()"));
    assert!(root.join("usr/share/man/man1/kv-put.1.gz").exists());

    // The systemd unit must refer to the path at which the package installs the program.
    let unit = fs::read_to_string(root.join("usr/lib/systemd/system/kv-daemon.service")).unwrap();
    let unit = unit.replace("/usr/bin", root.join("usr/bin").to_str().unwrap());
    let file = sandbox.path("kv-daemon.service");
    fs::write(&file, unit).unwrap();
    let args = ["verify", "--man=no", file.to_str().unwrap()];
    if let Some(output) = run_if_installed("systemd-analyze", &args) {
        // `systemd-analyze` also reports errors in other units of this machine; ignore those
        // errors.
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!errors.contains("kv-daemon"), "{errors}");
    }
}
