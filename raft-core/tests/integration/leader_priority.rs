//! The leadership moves to the voter with the highest priority. All time here is simulated.

use std::time::Duration;

use raft_core::replica::{Input, Replica};
use raft_core::types::{NodeId, Time};

use crate::support::app::App;
use crate::support::cluster::Cluster;
use crate::support::node::Hold;
use crate::support::parse::parse_pattern;
use crate::support::story::new_cluster;

const SECOND: Duration = Duration::from_secs(1);

/// Three nodes: the leader first.
fn start() -> (Cluster, [NodeId; 3]) {
    let mut cluster = new_cluster(3);
    cluster.keeps_transcript = false;
    let leader = cluster.wait_for_leader();
    let mut ids = cluster.ids();
    ids.sort_by_key(|id| *id != leader);
    (cluster, ids.try_into().unwrap())
}

fn replica(cluster: &mut Cluster, id: NodeId) -> &mut Replica<App> {
    cluster.node(id).replica.as_mut().unwrap()
}

fn leader_after(cluster: &mut Cluster, seconds: u32) -> NodeId {
    cluster.run(SECOND * seconds);
    cluster.wait_for_leader()
}

#[test]
fn the_highest_priority_gets_the_lead_with_one_transfer_and_keeps_it() {
    let (mut cluster, [first, second, best]) = start();
    let term = cluster.status(first).term;
    replica(&mut cluster, second).set_leader_priority(1);
    replica(&mut cluster, best).set_leader_priority(2);
    assert_eq!(leader_after(&mut cluster, 4), first);
    assert_eq!(leader_after(&mut cluster, 4), best);
    replica(&mut cluster, second).set_leader_priority(2);
    assert_eq!(leader_after(&mut cluster, 60), best);
    assert_eq!(cluster.status(best).term.0, term.0 + 1);
}

#[test]
fn a_node_that_is_full_stopping_or_behind_does_not_get_the_lead() {
    let harms: [fn(&mut Cluster, NodeId); 3] = [
        |cluster, id| cluster.step(id, Input::DiskHasRoom(false)),
        |cluster, id| replica(cluster, id).announce_stop(),
        |cluster, id| cluster.node(id).set_held(&[Hold::Sync], true),
    ];
    for harm in harms {
        let (mut cluster, [first, _, best]) = start();
        replica(&mut cluster, best).set_leader_priority(1);
        harm(&mut cluster, best);
        let term = cluster.status(first).term;
        for _ in 0..30 {
            let write = cluster.propose(first, "a", Time::NEVER);
            cluster.run(SECOND / 2);
            let outcome = &cluster.proposal_outcomes[&write];
            assert!(
                matches!(outcome, raft_core::proposals::Outcome::Applied { .. }),
                "{outcome:?}"
            );
        }
        assert_eq!(cluster.status(first).term, term);
    }
}

#[test]
fn a_damaged_node_gets_the_lead_only_once_it_is_healed() {
    let (mut cluster, [first, _, best]) = start();
    cluster.run(SECOND);
    // A snapshot would heal it.
    cluster.node(best).set_held(&[Hold::Snapshot], true);
    cluster.node(best).damage_log_and_scrub();
    replica(&mut cluster, best).set_leader_priority(1);
    assert_eq!(leader_after(&mut cluster, 30), first);

    cluster.node(best).set_held(&[Hold::Snapshot], false);
    // The damaged segment is given up once a snapshot reaches beyond it.
    cluster.propose(first, "a", Time::NEVER);
    assert_eq!(leader_after(&mut cluster, 15), best);
}

#[test]
fn a_node_that_restores_a_snapshot_gets_the_lead_only_afterwards() {
    let (mut cluster, [first, _, best]) = start();
    replica(&mut cluster, best).set_leader_priority(1);
    cluster.node(best).set_held(&[Hold::Restore], true);
    cluster.isolate(best);
    cluster.propose(first, "a", Time::NEVER);
    cluster.settle();
    cluster.admin_request(first, |id| Input::SnapshotNow { id });
    cluster.settle();
    cluster.cut_links.clear();
    let term = cluster.status(first).term;
    assert_eq!(leader_after(&mut cluster, 30), first);
    assert_eq!(cluster.status(first).term, term);
    assert!(cluster.replica(best).is_restoring());

    cluster.node(best).set_held(&[Hold::Restore], false);
    assert_eq!(leader_after(&mut cluster, 8), best);
}

#[test]
fn a_node_refuses_the_lead_if_its_offer_is_no_longer_true() {
    let (mut cluster, [first, _, best]) = start();
    replica(&mut cluster, best).set_leader_priority(1);
    cluster.run(SECOND * 2);
    cluster.step(best, Input::DiskHasRoom(false));
    cluster.admin_request(first, |id| Input::Transfer { id, to: Some(best) });
    assert_eq!(leader_after(&mut cluster, 1), first);
}

#[test]
fn the_choice_of_an_operator_holds_for_ten_minutes_and_that_of_a_stopping_node_does_not() {
    let (mut cluster, [best, chosen, _]) = start();
    replica(&mut cluster, best).set_leader_priority(1);
    cluster.admin_request(best, |id| Input::Transfer { id, to: Some(chosen) });
    assert_eq!(leader_after(&mut cluster, 599), chosen);
    assert_eq!(leader_after(&mut cluster, 10), best);

    replica(&mut cluster, best).announce_stop();
    cluster.admin_request(best, |id| Input::Transfer { id, to: None });
    assert_ne!(leader_after(&mut cluster, 1), best);
    cluster.crash(best);
    cluster.start(best);
    replica(&mut cluster, best).set_leader_priority(1);
    assert_eq!(leader_after(&mut cluster, 15), best);
}

#[test]
fn the_choice_holds_if_the_old_leader_ends_at_once_or_was_chosen_itself() {
    let (mut cluster, [first, chosen, best]) = start();
    replica(&mut cluster, best).set_leader_priority(1);
    cluster.admin_request(first, |id| Input::Transfer { id, to: Some(first) });
    assert_eq!(leader_after(&mut cluster, 30), first);

    // The new leader commits nothing before the old one is gone.
    cluster.held_patterns.push(parse_pattern(&["append"]));
    cluster.admin_request(first, |id| Input::Transfer { id, to: Some(chosen) });
    cluster.run(SECOND / 5);
    cluster.crash(first);
    cluster.held_patterns.clear();
    assert_eq!(leader_after(&mut cluster, 30), chosen);
}

#[test]
fn a_node_that_keeps_losing_the_lead_gets_it_ever_more_rarely() {
    let (mut cluster, [_, _, best]) = start();
    let mut lead_count = 0;
    for _ in 0..600 {
        replica(&mut cluster, best).set_leader_priority(1);
        if leader_after(&mut cluster, 1) == best {
            lead_count += 1;
            cluster.crash(best);
            cluster.wait_for_leader();
            cluster.start(best);
        }
    }
    // Each of the two other nodes waits for 5, 10, 20, ... seconds.
    assert!((6..=12).contains(&lead_count), "{lead_count}");
}
