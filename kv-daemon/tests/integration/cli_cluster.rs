//! What `kv` tells an operator about a cluster with a problem: a member that is dead, paused or
//! removed, a wrong name, a leader that is lost in the middle of a change.

use crate::support::cluster::Cluster;
use crate::support::kv::{KvOutput, kv};
use crate::support::wait_for;

/// Runs `kv` with the port of this node.
fn kv_at(cluster: &Cluster, node: usize, args: &[&str]) -> KvOutput {
    kv(&[&["-p", &cluster.ports()[node].to_string()], args].concat())
}

/// The tab-separated fields of the output line about the node `name`.
fn line<'a>(output: &'a KvOutput, name: &str) -> Option<Vec<&'a str>> {
    let lines = output.text().lines().map(|line| line.split('\t').collect::<Vec<_>>());
    lines.into_iter().find(|fields| fields.contains(&name))
}

/// Regression: `cluster-status`, `member list` and `health` used to show the last known state of a
/// dead member, with exit code 0.
#[test]
fn a_member_that_does_not_answer_is_reported() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.wait_leader();
    let [asked_node, silent_node] = cluster.others(leader)[..] else {
        panic!("there are three nodes")
    };
    let name = cluster.name(silent_node).to_owned();
    for (problem, is_killed) in [("no answer in time", false), ("connection refused", true)] {
        match is_killed {
            true => cluster.kill(silent_node),
            false => cluster.pause(silent_node),
        }
        for command in [&["cluster-status"][..], &["member", "list"]] {
            let what = format!("{command:?} says {problem}");
            let shown = wait_for(&what, || {
                let shown = kv_at(&cluster, asked_node, command);
                let line = line(&shown, &name)?;
                line.last()?.contains(problem).then(|| (shown.code, line.join("\t")))
            });
            assert_eq!(shown.0, Some(8), "{shown:?}");
            assert!(shown.1.contains("\tfalse\t-\t"), "outdated numbers are shown: {shown:?}");
        }
        // The nodes that were not named on the command line are checked too.
        let health = kv_at(&cluster, asked_node, &["--timeout", "2s", "health"]);
        assert_eq!((health.code, health.text().lines().count()), (Some(8), 3), "{health:?}");
        if !is_killed {
            cluster.resume(silent_node);
            cluster.wait_leader();
        }
    }
}

/// Regression: a removed node used to report that there is no leader, and to show the membership
/// from before its removal.
#[test]
fn a_removed_node_tells_its_clients_that_it_was_removed() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.wait_leader();
    let [removed, other] = cluster.others(leader)[..] else { panic!("there are three nodes") };
    let name = cluster.name(removed).to_owned();
    let remaining = format!("127.0.0.1:{}", cluster.ports()[other]);
    assert_eq!(kv_at(&cluster, other, &["member", "remove", &name]).code, Some(0));
    for is_restarted in [false, true] {
        if is_restarted {
            cluster.kill(removed);
            cluster.start_node(removed);
        }
        cluster.wait_health(removed, "knows that it was removed", |health| {
            health.status.contains("removed from its cluster")
        });
        for command in [&["get", "color"][..], &["put", "color", "blue"], &["member", "list"]] {
            let refused = kv_at(&cluster, removed, &[&["--timeout", "1s"], command].concat());
            let names_others = refused.err.contains("was removed from its cluster")
                && refused.err.contains(&remaining);
            assert!(refused.code == Some(3) && names_others, "{command:?}: {refused:?}");
        }
    }
}

/// Regression: a command with a mistyped member name used to succeed silently.
#[test]
fn a_wrong_name_is_answered_with_the_names_of_the_members() {
    let cluster = Cluster::start(3, &[]);
    for command in [&["member", "remove", "node4"][..], &["member", "promote", "node4"]] {
        let refused = kv_at(&cluster, 0, command);
        let text = "`node4` is not among the members: node1, node2, node3";
        assert!(refused.code == Some(1) && refused.err.contains(text), "{refused:?}");
    }
}

/// Regression: a transfer to the current leader used to report that another node leads now.
#[test]
fn a_transfer_names_the_new_leader() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.wait_leader();
    let (name, other) = (cluster.name(leader), cluster.others(leader)[0]);
    let same = kv_at(&cluster, other, &["leader", "transfer", name]);
    assert_eq!((same.code, same.err), (Some(0), format!("{name} already leads\n")));
    let other = cluster.name(other);
    let moved = kv_at(&cluster, leader, &["leader", "transfer", other]);
    assert_eq!((moved.code, moved.err), (Some(0), format!("{other} leads now\n")));
}

/// Regression: a membership change with an unknown outcome used to print the advice meant for
/// writes of keys ("Read the key").
#[test]
fn a_membership_change_with_unknown_outcome_advises_to_list_the_members() {
    let mut cluster = Cluster::start(3, &["--election-timeout", "5s"]);
    let leader = cluster.wait_leader();
    let (name, asked_node) = (cluster.name(leader).to_owned(), cluster.others(leader)[0]);
    cluster.pause(leader);
    let output = kv_at(&cluster, asked_node, &["--timeout", "1s", "member", "promote", &name]);
    assert_eq!(output.code, Some(6), "{output:?}");
    let is_about_members = output.err.contains("kv member list") && !output.err.contains("key");
    assert!(is_about_members, "{output:?}");
}
