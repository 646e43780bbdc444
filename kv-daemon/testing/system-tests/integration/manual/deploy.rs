//! Tests of the files in `deploy/`, with which people install the server. The tests check that the
//! settings in these files are valid, that the metrics named in them exist, and that the Debian
//! package works. No test runs containers or Kubernetes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use crate::support::cluster::Cluster;
use crate::support::files::FilePosition;
use crate::support::http::{Connection, Request, send_once};
use crate::support::kv::{kv, kv_command, kv_ok, new_token};
use crate::support::one_node::OneNode;
use crate::support::paths::{daemon_program, kv_program, workspace_root};
use crate::support::process::Process;
use crate::support::sandbox::Sandbox;
use crate::support::{budget, skip, wait_for, wait_until};

type Settings = BTreeMap<String, String>;

fn deploy_path(name: &str) -> PathBuf {
    workspace_root().join("kv-daemon/deploy").join(name)
}

fn read_deploy_file(name: &str) -> String {
    fs::read_to_string(deploy_path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Runs a program that may be missing. If the program is not installed, reports a skip and returns
/// `None`.
fn run_if_installed(program: &str, args: &[&str]) -> Option<Output> {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    if output.is_err() {
        skip(&format!("{program} is not installed"));
    }
    output.ok()
}

/// Runs `kv-daemon --check` with these settings, and returns its output.
fn check_settings(settings: &Settings, flags: &str) -> String {
    let mut command = Command::new(daemon_program());
    command.env_clear().envs(settings).args(flags.split_whitespace()).arg("--check");
    let output = command.output().unwrap();
    assert!(output.status.success(), "{settings:?} {flags}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Finds all words of the form `KV_PORT=8001` in a text.
fn parse_settings(text: &str) -> Settings {
    let assignments = text.split_whitespace().filter_map(|word| word.split_once('='));
    let settings = assignments.filter(|(name, _)| name.starts_with("KV_"));
    settings.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[test]
fn the_settings_of_the_systemd_unit_are_valid() {
    let unit = read_deploy_file("kv-daemon.service").replace("Environment=", "");
    let defaults = parse_settings(&unit);
    let expected_single_node = "the settings are fine: node-8001 at 127.0.0.1:8001, alone, data in /var/lib/kv-daemon/node";
    assert_eq!(check_settings(&defaults, ""), expected_single_node);

    // The examples in `kv-daemon.env` are commented out, so uncomment them.
    let sandbox = Sandbox::new();
    let certificates = sandbox.path("certs").display().to_string();
    assert_eq!(kv(&["dev", "certs", &certificates]).code, Some(0));
    let examples = read_deploy_file("kv-daemon.env").replace("\n#KV_", "\nKV_");
    let examples = parse_settings(&examples.replace("/etc/kv-daemon", &certificates));
    // `KV_JOIN` and `KV_PEERS` are alternatives, so omit each of them in turn.
    for (omitted_setting, expected_peers) in [
        ("KV_JOIN", "with db1.example:8001 and db2.example:8001 and db3.example:8001"),
        ("KV_PEERS", "joining a cluster"),
    ] {
        let mut settings = defaults.clone();
        settings.extend(examples.clone());
        assert!(settings.remove(omitted_setting).is_some(), "{omitted_setting} has no example");
        let output = check_settings(&settings, "");
        assert!(
            output.contains(&format!("node1 at db1.example:8001, {expected_peers},")),
            "{output}"
        );
    }
}

/// Follows the steps of `docs/deploy.md` that install a node's files, with a sandbox for
/// `/etc/kv-daemon`. Regression: the private key kept the mode 600, so the service could not read it.
#[test]
fn the_user_of_the_service_can_read_the_installed_files() {
    let sandbox = Sandbox::new();
    let (home, etc) = (sandbox.path("home"), sandbox.path("etc"));
    for dir in [sandbox.root(), &home, &etc] {
        fs::create_dir_all(dir).unwrap();
        fs::set_permissions(dir, Permissions::from_mode(0o755)).unwrap();
    }
    // Only root can act as another user. Others check the mode of the key.
    let is_root = rustix::process::geteuid().is_root();
    let service_id = if is_root { 65534 } else { rustix::process::getegid().as_raw() };

    let page = read_deploy_file("../../docs/deploy.md");
    let code_blocks = page.split("```").skip(1).step_by(2);
    let steps = code_blocks.filter(|it| it.contains("kv-daemon.env"));
    let lines = steps.flat_map(|block| block.lines().skip(1));
    let script = lines.filter(|line| !line.starts_with("sudo -u")).collect::<Vec<_>>().join("\n");
    let script = script
        .replace("sudo ", "")
        .replace("-g kv-daemon", &format!("-g {service_id}"))
        .replace("/etc/kv-daemon", "../etc")
        .replace("kv dev", r#""$KV" dev"#);
    let mut bash = Command::new("bash");
    bash.args(["-ec", &script]).env("KV", kv_program()).current_dir(&home);
    let output = bash.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let key = fs::metadata(etc.join("node-key.pem")).unwrap();
    assert_eq!((key.mode() & 0o777, key.gid()), (0o640, service_id));

    // The service may not be allowed to enter the directory of the build.
    let program = sandbox.path("kv-daemon");
    let install = ["-m", "755", daemon_program(), program.to_str().unwrap()];
    assert!(Command::new("install").args(install).status().unwrap().success());
    let mut check = Command::new(program);
    check.env_clear().current_dir(&etc).args(["--check", "--env-file", "kv-daemon.env"]);
    check.env("KV_DEFAULT_DATA_DIR", "/var/lib/kv-daemon/node");
    if is_root {
        check.uid(service_id).gid(service_id);
    } else {
        skip("only root can read the files as the user of the service");
    }
    let output = check.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.starts_with("the settings are fine: node1 at db1.example:8001"), "{output:?}");
    assert!(!String::from_utf8_lossy(&output.stderr).contains("must exist"), "{output:?}");

    let user = if is_root { service_id } else { rustix::process::geteuid().as_raw() };
    let assert_names_user = |command: &mut Command| {
        let error = String::from_utf8(command.output().unwrap().stderr).unwrap();
        assert!(error.contains(&format!("runs as user {user} and group {service_id}")), "{error}");
    };
    for file in ["node-key.pem", "kv-daemon.env"] {
        fs::set_permissions(etc.join(file), Permissions::from_mode(0o000)).unwrap();
        assert_names_user(&mut check);
    }
    let (mount, mut start) = (sandbox.path("mount"), Command::new(check.get_program()));
    fs::create_dir(&mount).unwrap();
    fs::set_permissions(&mount, Permissions::from_mode(0o555)).unwrap();
    start.env_clear().current_dir(&mount).uid(user).gid(service_id);
    assert_names_user(start.args(["--port", &sandbox.reserve_port().to_string()]));
}

#[test]
fn lines_have_a_priority_only_if_they_go_to_the_journal() {
    let sandbox = Sandbox::new();
    let (log, settings) = (sandbox.path("log"), sandbox.path("settings"));
    let run = |text: &str, flags: &[&str], other_inode| {
        fs::write(&settings, text).unwrap();
        let file = fs::File::create(&log).unwrap();
        let metadata = file.metadata().unwrap();
        let mut command = Command::new(daemon_program());
        let stream = format!("{}:{}", metadata.dev(), metadata.ino() + other_inode);
        command.env_clear().env("JOURNAL_STREAM", stream).current_dir(sandbox.root());
        command.args(flags).args(["--check", "--env-file"]).arg(&settings);
        command.stderr(file).output().unwrap();
        fs::read_to_string(&log).unwrap()
    };
    for (text, flags, other_inode, start) in [
        ("", &[][..], 0, "<4>["),
        ("", &["--log-format", "json"], 0, "<4>{"),
        ("KV_HOST=0.0.0.0", &[], 0, "<3>["),
        ("KV_COLOR=blue", &[], 0, "<3>error: "),
        ("", &[], 1, "["),
    ] {
        let lines = run(text, flags, other_inode);
        assert!(lines.starts_with(start), "{text} {flags:?}: {lines}");
    }
}

/// What the image sets.
fn image_settings() -> Settings {
    let dockerfile = read_deploy_file("Dockerfile");
    parse_settings(
        &Vec::from_iter(dockerfile.lines().filter(|it| it.starts_with("ENV "))).join(" "),
    )
}

#[test]
fn the_image_is_open_only_with_the_flag_that_its_examples_give() {
    let mut command = Command::new(daemon_program());
    let output = command.env_clear().envs(image_settings()).arg("--check").output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("--insecure"), "{output:?}");

    for file in ["Dockerfile", "../../docs/deploy.md"] {
        let text = read_deploy_file(file);
        let line = text.lines().find(|line| line.contains("docker run ")).unwrap();
        let (engine_flags, flags) = line.split_once(" kv-daemon").unwrap();
        assert!(engine_flags.contains("-p 127.0.0.1:"), "{line}");
        let expected =
            "the settings are fine: node-8001 at localhost:8001, alone, data in /data/node";
        assert_eq!(check_settings(&image_settings(), flags), expected);
    }
}

#[test]
fn the_nodes_of_compose_are_valid_and_published_only_on_loopback() {
    let compose = read_deploy_file("compose.yaml");
    assert!(!compose.contains("ulimits:"), "an engine with lower limits would start nothing");
    assert_eq!(compose.matches("ports: [\"127.0.0.1:").count(), compose.matches("ports:").count());
    let mut settings = image_settings();
    settings.extend(parse_settings(&compose.replace(": ", "=").replace('"', "")));
    let commands = compose.lines().filter_map(|line| line.trim().strip_prefix("command: "));
    let outputs: Vec<String> = commands.map(|flags| check_settings(&settings, flags)).collect();
    let expected = ["node1", "node2", "node3"].map(|node| {
        format!(
            "the settings are fine: {node} at {node}:8001, with node1:8001 and node2:8001 and node3:8001, data in \
             /data/node"
        )
    });
    assert_eq!(outputs, expected);
}

/// Stands in for `kubectl create secret generic NAME --from-file [KEY=]FILE...`. Each secret becomes
/// a directory.
const CREATE_SECRET: &str = r#"
kv() { "$KV" "$@"; }
kubectl() {
  mkdir "$4"
  for source in "${@:5}"; do [[ $source == --from-file ]] || cp "${source#*=}" "$4/${source%=*}"; done
}
"#;

/// The environment of the pod `kv-0`, whose secrets are directories in `secrets`. `nodes` is what
/// follows the name of a pod in its address.
fn pod_settings(secrets: &Path, nodes: &str) -> Settings {
    let manifest = read_deploy_file("kubernetes.yaml");
    let after = |start: &str| {
        let (_, rest) = manifest.split_once(start).unwrap_or_else(|| panic!("no {start}"));
        rest.split([',', '}']).next().unwrap()
    };
    let mut settings = image_settings();
    let mut lines = manifest.lines().map(str::trim);
    while let Some(line) = lines.next() {
        let Some(name) = line.strip_prefix("- name: KV_") else { continue };
        let value = match (name, lines.next().unwrap().trim_start_matches("value: ")) {
            ("ID", _) => "kv-0".to_owned(),
            ("TOKEN", _) => {
                let secret = after("secretKeyRef: {name: ");
                let file = secrets.join(secret).join(after(&format!("{secret}, key: ")));
                fs::read_to_string(file).unwrap()
            }
            (_, path) if path.starts_with('/') => {
                let (volume, key) = path[1..].split_once('/').unwrap();
                assert_eq!(after(&format!("{{name: {volume}, mountPath: /")), volume);
                let secret = after(&format!("{{name: {volume}, secret: {{secretName: "));
                secrets.join(secret).join(key).display().to_string()
            }
            (_, text) => {
                let text = text.trim_matches('"').replace("$(NODES)", nodes);
                settings
                    .iter()
                    .fold(text, |text, (it, value)| text.replace(&format!("$({it})"), value))
            }
        };
        settings.insert(format!("KV_{name}"), value);
    }
    settings
}

#[test]
fn a_pod_of_the_manifest_needs_a_token_from_the_secrets_of_the_manual() {
    budget::reserve(1);
    let sandbox = Sandbox::new();
    let page = read_deploy_file("../../docs/deploy.md");
    let block = page.split("```console").find(|it| it.contains("kubectl create secret")).unwrap();
    let script = format!("{CREATE_SECRET}{}", block.split_once("```").unwrap().0);
    let mut bash = Command::new("bash");
    bash.args(["-euc", &script]).env("KV", kv_program()).current_dir(sandbox.root());
    let output = bash.output().unwrap();
    assert!(output.status.success(), "{output:?}");

    const NODES: &str = "kv-nodes.default.svc.cluster.local:8001";
    let mut settings = pod_settings(sandbox.root(), NODES);
    let [a, b, c] = [0, 1, 2].map(|node| format!("kv-{node}.{NODES}"));
    let expected =
        format!("the settings are fine: kv-0 at {a}, with {a} and {b} and {c}, data in /data/node");
    assert_eq!(check_settings(&settings, ""), expected);

    // Only Kubernetes has these names, so the pod runs alone, on loopback.
    let port = sandbox.reserve_port();
    settings.values_mut().for_each(|it| *it = it.replace(&a, &format!("localhost:{port}")));
    settings.retain(|name, _| !["KV_PEERS", "KV_HOST", "KV_METRICS_PORT"].contains(&&**name));
    let mut daemon = Command::new(daemon_program());
    daemon.env_clear().envs(&settings).env("KV_DATA_DIR", sandbox.path("data"));
    let _node = Process::start("kv-0", daemon.env("KV_PORT", port.to_string()));
    let in_pod = |line: &str| {
        let mut command = kv_command(&Vec::from_iter(line.split(' ')));
        command.envs(&settings);
        command
    };
    let exit_code = |command: &mut Command| command.output().unwrap().status.code();
    let line = page.lines().find_map(|it| it.strip_prefix("kubectl exec kv-0 -- kv ")).unwrap();
    wait_until("the node answers", || exit_code(&mut in_pod(line)) == Some(0));
    let app_token = fs::read_to_string(sandbox.path("app-token")).unwrap();
    assert_eq!(exit_code(in_pod("put color blue").env("KV_TOKEN", app_token)), Some(0));
    assert_eq!(exit_code(in_pod("get color").env_remove("KV_TOKEN")), Some(7));
}

/// The health check of the Docker image tests only its own node: the check succeeds even while the
/// other nodes are down.
#[test]
fn the_probes_of_the_containers_work_with_tls_and_tokens() {
    let dockerfile = read_deploy_file("Dockerfile");
    let command = dockerfile.lines().find_map(|line| line.trim().strip_prefix("CMD "));
    let command: Vec<String> = serde_json::from_str(command.unwrap()).unwrap();
    assert_eq!(command[0], "kv");
    let mut cluster = Cluster::prepare(2, &[]);
    let dir = cluster.sandbox.path("certs").display().to_string();
    let (settings, tokens) = (format!("{dir}/node.env"), format!("{dir}/tokens"));
    assert_eq!(kv(&["dev", "certs", &dir]).code, Some(0));
    new_token(&tokens, "ada", &[]);
    let port = cluster.sandbox.reserve_port();
    let mut setups = [0, 1].map(|i| cluster.node_setup_mut(i).clone());
    for setup in &mut setups {
        setup.flags.extend(["--env-file", &settings, "--auth-file", &tokens].map(str::to_owned));
    }
    setups[0].flags.push(format!("--metrics-port={port}"));
    let health_check = || {
        let mut check = kv_command(&Vec::from_iter(command[1..].iter().map(String::as_str)));
        check.env("KV_METRICS_PORT", port.to_string()).env("KV_CA", format!("{dir}/ca.pem"));
        check.output().unwrap().status.code()
    };
    let status = |path: &str| send_once(port, &Request::get(path)).unwrap().status;

    let node = setups[0].start();
    wait_until("the node waits for its peer", || health_check() == Some(8));
    let peer = setups[1].start();
    let _idle = Vec::from_iter((0..50).map(|_| Connection::to_port(port)));
    let kubernetes = read_deploy_file("kubernetes.yaml");
    let image_port = &image_settings()["KV_METRICS_PORT"];
    assert!(kubernetes.contains(&format!("name: metrics, containerPort: {image_port}")));
    for path in ["/livez", "/readyz?exclude=storage"] {
        assert!(kubernetes.contains(&format!("path: \"{path}\", port: metrics")));
        wait_until("the probe succeeds", || status(path) == 200);
    }
    let metrics = send_once(port, &Request::get("/metrics")).unwrap();
    assert_eq!(metrics.metric("kv_node_has_certificates"), 1, "`kubernetes-update` reads this");
    for path in ["/kv", "/api/v1/kv", "/metrics/../kv", "/backup", "/config", "/raft/hello"] {
        assert_eq!(status(path), 404, "{path}");
    }
    drop(peer);
    wait_until("the node has no leader", || status("/readyz") == 503);
    // A busy machine can be too slow for the timeout of the health check, so retry.
    wait_until("the node is healthy", || health_check() == Some(0));
    drop(node);
    assert_eq!(health_check(), Some(3));
}

#[test]
fn a_node_that_replaces_its_directory_does_not_tell_systemd_that_it_stops() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.wait_synced(0);
    cluster.kill(0);
    let setup = cluster.node_setup_mut(0).clone();
    // A damaged log would be repaired in place.
    FilePosition { file: setup.data_dir.join("META"), offset: 20 }.flip_bit();
    let (path, port) = (cluster.sandbox.path("notify"), cluster.sandbox.reserve_port());
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_nonblocking(true).unwrap();
    let mut messages = String::new();
    let mut has_received = |text| {
        let mut buffer = [0; 256];
        while let Ok(length) = systemd.recv(&mut buffer) {
            messages += &String::from_utf8_lossy(&buffer[..length]);
        }
        messages.contains(text)
    };
    let mut command = setup.command();
    command.env("NOTIFY_SOCKET", path).env("KV_METRICS_PORT", port.to_string());
    let mut node = setup.start_with_command(command);
    node.wait_for_log_text("starting as a new node in");
    node.wait_ready();
    wait_until("systemd knows of the start", || has_received("READY=1"));
    assert!(!has_received("STOPPING=1"));
    assert_eq!(send_once(port, &Request::get("/livez")).unwrap().status, 200);
    node.terminate();
    assert!(has_received("STOPPING=1"));
}

/// Regression: the name was taken for a path.
#[test]
#[cfg(target_os = "linux")]
fn systemd_is_notified_at_an_abstract_socket() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::SocketAddr;

    let mut cluster = Cluster::prepare(1, &[]);
    let name = cluster.sandbox.path("notify").display().to_string();
    let systemd = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    systemd.set_nonblocking(true).unwrap();
    let next_message = || {
        let mut buffer = [0; 256];
        let length = wait_for("systemd gets a message", || systemd.recv(&mut buffer).ok());
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    let setup = cluster.node_setup_mut(0).clone();
    let mut command = setup.command();
    command.env("NOTIFY_SOCKET", format!("@{name}"));
    let mut node = setup.start_with_command(command);
    assert_eq!(next_message(), "READY=1\n");
    node.terminate();
    assert_eq!(next_message(), "STOPPING=1\n");
}

/// The names of metrics in a text.
fn metric_names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("kv_") || word.starts_with("process_")).collect()
}

#[test]
fn the_metrics_of_the_dashboard_and_the_alerts_exist() {
    let mut cluster = Cluster::start(3, &[]);
    // Ask the leader, because only the leader has metrics about its peers.
    let leader = cluster.settle();
    cluster.put(leader, "/kv/a", b"1");
    let response = wait_for("a heartbeat has been answered", || {
        let response = cluster.call(leader, &Request::get("/metrics"));
        response.text().contains("\nkv_peer_rtt_seconds{").then_some(response)
    });
    // Use the sample names, not the metric families: a histogram's samples are named `..._bucket`,
    // `..._sum` and `..._count`.
    let samples = response.text().lines().filter(|line| !line.starts_with('#'));
    let served_metrics: BTreeSet<&str> =
        samples.filter_map(|line| line.split([' ', '{']).next()).collect();
    for (file, count_min) in
        [("grafana-dashboard.json", 30), ("alerts.yaml", 15), ("alerts-test.yaml", 15)]
    {
        let text = read_deploy_file(file);
        let used_metrics = metric_names(&text);
        assert!(count_min < used_metrics.len(), "{file}: only {used_metrics:?} were found");
        // Most metrics of the process exist only on Linux.
        let is_known = |name: &&&str| {
            served_metrics.contains(**name)
                || (name.starts_with("process_") && !cfg!(target_os = "linux"))
        };
        let unknown: Vec<&&str> = used_metrics.iter().filter(|name| !is_known(name)).collect();
        assert!(unknown.is_empty(), "{file}: the server has no {unknown:?}");
    }
}

#[test]
fn the_alerts_fire_when_they_should() {
    let rules = read_deploy_file("alerts.yaml");
    let tests = read_deploy_file("alerts-test.yaml");
    assert!(rules.contains("- alert: "), "no alert was found");
    for name in rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(tests.contains(&format!("\"{name}\"")), "{name} has no test");
    }
    for (command, file) in [("check", "alerts.yaml"), ("test", "alerts-test.yaml")] {
        let file = deploy_path(file);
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
    let program_dir = Path::new(kv_program()).parent().unwrap();
    let mut build = Command::new(deploy_path("debian/build"));
    build.arg(program_dir).arg(sandbox.root()).env("TMPDIR", sandbox.root());
    // Ubuntu's default must not apply. A higher level would take most of the test's time.
    build.env("DPKG_DEB_COMPRESSOR_TYPE", "zstd").env("DPKG_DEB_COMPRESSOR_LEVEL", "0");
    let build_output = build.output().unwrap();
    assert!(build_output.status.success(), "{build_output:?}");
    let package_path = String::from_utf8(build_output.stdout).unwrap();
    let package = fs::read(package_path.trim()).unwrap();
    assert!(package.windows(11).any(|name| name == b"data.tar.xz"), "not packed with xz");
    let root = sandbox.path("installed");
    let unpack_status =
        Command::new("dpkg-deb").arg("-x").arg(package_path.trim()).arg(&root).status();
    assert!(unpack_status.unwrap().success());

    for program in ["kv", "kv-daemon"] {
        let output = Command::new(root.join("usr/bin").join(program)).arg("--version").output();
        let expected = format!("{program} {} (build ", env!("CARGO_PKG_VERSION"));
        let line = String::from_utf8(output.unwrap().stdout).unwrap();
        assert!(line.starts_with(&expected), "{line}");
    }
    let completions = root.join("usr/share/bash-completion/completions/kv");
    assert!(fs::read_to_string(completions).unwrap().contains("_kv()"));
    assert!(root.join("usr/share/man/man1/kv-put.1.gz").exists());
    let file_with_token = fs::metadata(root.join("etc/kv-daemon/kv-backup.env")).unwrap();
    assert_eq!(file_with_token.mode() & 0o777, 0o600);

    // `systemd-analyze` checks that the unit's program exists, so point the unit at the directory
    // into which the package was unpacked.
    let units = ["kv-daemon.service", "kv-backup.service", "kv-backup.timer"].map(|name| {
        let unit = fs::read_to_string(root.join("usr/lib/systemd/system").join(name)).unwrap();
        let unit = unit.replace("/usr/bin", root.join("usr/bin").to_str().unwrap());
        fs::write(sandbox.path(name), unit).unwrap();
        sandbox.path(name).display().to_string()
    });
    let args = ["verify", "--man=no", &units[0], &units[1], &units[2]];
    if let Some(output) = run_if_installed("systemd-analyze", &args) {
        // `systemd-analyze` also reports errors in other units of this machine; ignore those
        // errors.
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!errors.contains("kv-daemon") && !errors.contains("kv-backup"), "{errors}");
    }
}

#[test]
fn the_command_of_the_timer_takes_a_backup() {
    let (sandbox, node) = (Sandbox::new(), OneNode::start(""));
    let unit = read_deploy_file("kv-backup.service");
    let setting = |start: &str| unit.lines().find_map(|line| line.strip_prefix(start)).unwrap();
    let (name, value) = setting("Environment=").split_once('=').unwrap();
    let dir = sandbox.path("backups");
    let line = setting("ExecStart=/usr/bin/kv ")
        .replace(&format!("${{{name}}}"), value)
        .replace(&format!("/var/lib/{}", setting("StateDirectory=")), dir.to_str().unwrap());
    kv_ok(node.port(), &line, "");
    assert_eq!(fs::read_dir(dir).unwrap().count(), 1);
}
