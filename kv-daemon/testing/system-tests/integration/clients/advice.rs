//! Messages name one cause each, and what they suggest works as printed.

use std::process::Command;

use crate::support::browser::Browser;
use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::daemon::{Daemon, ELECTION_TIMEOUT, Setup};
use crate::support::dev::DevDir;
use crate::support::kv::{kv_at, kv_command, kv_output};
use crate::support::paths::daemon_program;
use crate::support::{wait_for, wait_until};

/// The findings of `kv doctor`, except for those about a busy machine.
fn findings(port: u16) -> Vec<String> {
    let output = kv_at(port, "doctor");
    output.text().lines().filter(|it| !it.contains("slow-disk")).map(str::to_owned).collect()
}

/// Runs the command that a node suggests, with that node as the default server.
fn follow_advice(node: &Daemon) {
    let line = wait_for("advice", || {
        let status = node.health()?["status"].as_str()?.to_owned();
        Some(status.split_once("`kv ")?.1.split_once('`')?.0.to_owned())
    });
    let mut command = kv_command(&Vec::from_iter(line.split(' ')));
    let output = kv_output(command.env("KV_SERVER", node.setup().address()).output().unwrap());
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
}

#[test]
fn a_node_that_was_left_out_or_removed_is_added_by_the_command_that_it_prints() {
    budget::reserve(3);
    let cluster = Cluster::start(2, &[]);
    let mut setup = Setup::new(cluster.sandbox.root(), "late", cluster.sandbox.reserve_port());
    setup.flags.push(format!(
        "--peers=127.0.0.1:{},127.0.0.1:{}",
        cluster.ports()[0],
        cluster.ports()[1]
    ));
    let mut node = setup.start();
    follow_advice(&node);
    node.wait_ready();
    cluster.retry_kv_member(0, &["remove", "late"]);
    follow_advice(&node);
    node.wait_ready();
}

#[test]
fn a_node_that_is_restarted_without_its_flags_suggests_its_id() {
    let mut cluster = Cluster::prepare(3, &[]);
    let root = cluster.sandbox.root().to_owned();
    std::fs::create_dir(root.join("data")).unwrap();
    (0..3).for_each(|i| {
        cluster.node_setup_mut(i).data_dir = root.join(format!("data/node{}", i + 1))
    });
    let setup = cluster.node_setup_mut(0).clone();
    let start = |flags: &str| {
        let mut command = Command::new(daemon_program());
        command.current_dir(&root).arg(format!("--port={}", setup.port)).args(flags.split(' '));
        command.env("KV_ELECTION_TIMEOUT", ELECTION_TIMEOUT);
        setup.start_with_command(command)
    };
    // The README begins with one node.
    start("--form-after=0s").wait_ready();
    cluster.start_all();
    cluster.put(0, "/kv/color", b"blue");
    cluster.kill(0);

    let lone = start("--form-after=0s");
    let refusal = wait_for("a refusal", || {
        lone.get("/kv/color")
            .ok()
            .filter(|it| it.status == 503 && it.problem_kind() == "expected-elsewhere")
    });
    let text = refusal.text();
    let advice = text.rsplit_once("that one, start with ").unwrap().1.split_once('.').unwrap().0;
    drop(lone);

    let mut node = start(advice);
    node.wait_ready();
    assert_eq!(node.read_value("/kv/color").unwrap(), b"blue");
}

#[test]
fn a_healthy_start_has_no_warning_and_no_action_that_nobody_took() {
    let mut cluster = Cluster::prepare(3, &[]);
    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -n 4096 && exec \"$0\" \"$@\""]);
    let mut first = cluster.node_setup_mut(0).start_with_wrapper(limited);
    wait_until("it waits for the others", || first.stderr().contains("not forming yet"));
    assert!(!first.stderr().contains("WARN"), "{}", first.stderr());
    cluster.start_nodes([1, 2]);
    first.wait_ready();
    for log in [first.stderr(), cluster.daemon(1).stderr(), cluster.daemon(2).stderr()] {
        assert!(!log.contains("somebody"), "{log}");
    }
}

#[test]
fn one_cause_is_one_finding_with_its_reason() {
    let mut cluster = Cluster::prepare(3, &[]);
    let ports = cluster.ports();
    assert_eq!(
        findings(ports[0]),
        [format!("- http://127.0.0.1:{}: does not answer: connection refused", ports[0])]
    );
    cluster.spawn_node(0);
    cluster.daemon(0).wait_problem("not-serving", "all nodes must be running");
    assert_eq!(findings(ports[0]).len(), 1);
    assert!(kv_at(ports[0], "cluster-status").stderr.contains("all nodes must be running"));
    cluster.start_all();
    cluster.settle();
    let removal = format!(" member remove {};", cluster.name(0));
    cluster.kill(0);
    wait_until(
        "only the leader's report is left",
        || matches!(&findings(ports[1])[..], [it] if it.contains("member-down") && it.contains(&removal)),
    );
}

#[test]
fn the_first_page_shows_that_another_cluster_is_dead() {
    let Some(browser) = Browser::start() else { return };
    let dev = DevDir::new();
    let tab = browser.open_panel(dev.up(2, 1)[0], "cluster");
    tab.wait_text("#verdict", "is the only voting node");
    dev.kill_process("b1");
    tab.wait_text("#verdict", "The keys of cluster b are not served");
    assert!(tab.text("#verdict").contains("Needs attention"));
}
