//! What `kv` tells an operator about a cluster with a problem: a member that is dead, paused or
//! removed, or a leader that is lost in the middle of a change.
//!
//! The exit codes of `kv` in these tests: 1 general failure, 3 no usable server, 6 outcome unknown,
//! 8 unhealthy.

use crate::support::cluster::{Cluster, SHORT_ELECTION_TIMEOUT};
use crate::support::http::Request;
use crate::support::kv::{KvOutput, kv};
use crate::support::{wait_for, wait_until};

/// Runs `kv` against the node with the index `node`.
fn kv_at(cluster: &Cluster, node: usize, args: &[&str]) -> KvOutput {
    kv(&[&["-p", &cluster.ports()[node].to_string()], args].concat())
}

/// The tab-separated fields of the output line about the node `name`.
fn fields_of_node<'a>(output: &'a KvOutput, name: &str) -> Option<Vec<&'a str>> {
    let lines = output.text().lines().map(|line| line.split('\t').collect::<Vec<_>>());
    lines.into_iter().find(|fields| fields.contains(&name))
}

/// Regression: `cluster-status`, `member list` and `health` used to show the last known state of a
/// dead member, with exit code 0.
#[test]
fn a_member_that_does_not_answer_is_reported() {
    let mut cluster = Cluster::start(3, SHORT_ELECTION_TIMEOUT);
    let leader = cluster.wait_leader();
    let [asked_node, silent_node] = cluster.others(leader)[..] else {
        panic!("there are three nodes")
    };
    let name = cluster.name(silent_node).to_owned();
    for (expected_error, is_killed) in [("no answer in time", false), ("connection refused", true)]
    {
        match is_killed {
            true => cluster.kill(silent_node),
            false => cluster.pause(silent_node),
        }
        for command in [&["cluster-status"][..], &["member", "list"]] {
            let description = format!("{command:?} says {expected_error}");
            let code_and_line = wait_for(&description, || {
                let output = kv_at(&cluster, asked_node, command);
                let fields = fields_of_node(&output, &name)?;
                fields.last()?.contains(expected_error).then(|| (output.code, fields.join("\t")))
            });
            assert_eq!(code_and_line.0, Some(8), "{code_and_line:?}");
            assert!(
                code_and_line.1.contains("\tfalse\t-\t"),
                "outdated numbers are shown: {code_and_line:?}"
            );
        }
        // `health` reports on all three nodes, although the command line names only one.
        let health = kv_at(&cluster, asked_node, &["--timeout", "5s", "health"]);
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
    let leader = cluster.settle();
    let [removed_node, remaining_node] = cluster.others(leader)[..] else {
        panic!("there are three nodes")
    };
    let name = cluster.name(removed_node).to_owned();
    let remaining_address = format!("127.0.0.1:{}", cluster.ports()[remaining_node]);
    cluster.retry_kv_member(remaining_node, &["remove", &name]);
    for is_restarted in [false, true] {
        if is_restarted {
            cluster.kill(removed_node);
            cluster.spawn_node(removed_node);
        }
        cluster.daemon(removed_node).wait_alive();
        wait_until("the node knows that it was removed", || {
            // A node that is starting does not have this metric yet.
            let metrics = cluster.call(removed_node, &Request::get("/metrics"));
            metrics.text().lines().any(|it| it == "kv_raft_is_removed 1")
        });
        for command in [&["get", "color"][..], &["put", "color", "blue"], &["member", "list"]] {
            let args = [&["--timeout", "3s"], command].concat();
            let output = wait_for("the node answers every attempt", || {
                Some(kv_at(&cluster, removed_node, &args)).filter(|it| it.code != Some(6))
            });
            let has_expected_message = output.stderr.contains("was removed from its cluster")
                && output.stderr.contains(&remaining_address);
            assert!(output.code == Some(3) && has_expected_message, "{command:?}: {output:?}");
        }
    }
}

/// Regression: a transfer to the current leader used to report that another node leads now.
#[test]
fn a_transfer_names_the_new_leader() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.settle();
    let (leader_name, follower) = (cluster.name(leader), cluster.others(leader)[0]);
    let transfer_to_leader = kv_at(&cluster, follower, &["leader", "transfer", leader_name]);
    assert_eq!(
        (transfer_to_leader.code, transfer_to_leader.stderr),
        (Some(0), format!("{leader_name} already leads\n"))
    );
    let follower_name = cluster.name(follower);
    let transfer_to_follower = kv_at(&cluster, leader, &["leader", "transfer", follower_name]);
    assert_eq!(
        (transfer_to_follower.code, transfer_to_follower.stderr),
        (Some(0), format!("{follower_name} leads now\n"))
    );
}

/// Regression: a membership change with an unknown outcome used to print the advice meant for
/// writes of keys ("Read the key").
#[test]
fn a_membership_change_with_unknown_outcome_advises_to_list_the_members() {
    let mut cluster = Cluster::start(3, &["--election-timeout", "5s"]);
    let leader = cluster.settle();
    let (leader_name, asked_node) = (cluster.name(leader).to_owned(), cluster.others(leader)[0]);
    cluster.pause(leader);
    let output =
        kv_at(&cluster, asked_node, &["--timeout", "1s", "member", "promote", &leader_name]);
    assert_eq!(output.code, Some(6), "{output:?}");
    let is_about_members = output.stderr.contains(" member list") && !output.stderr.contains("key");
    assert!(is_about_members, "{output:?}");
}
