//! What `next_step` chooses in single situations.

use super::cluster;
use crate::resource::Restore;
use crate::step::{Step, leaves_member_without_pod, next_step};
use crate::view::{Claim, Member, Node, Pod, Raft, Start, StatefulSet, View};

/// A healthy cluster that is up to date, and is led by its first pod.
pub fn healthy(replicas: u32) -> View {
    let (size, cluster_id) = (|| "1Gi".to_owned(), || "c1".to_owned());
    let pod = |ordinal| Pod {
        is_running: true,
        is_ready: true,
        node: Some(Node {
            id: format!("n{ordinal}"),
            cluster_id: Some(cluster_id()),
            serves: true,
            ..Node::default()
        }),
        ..Pod::default()
    };
    let claim = || Claim {
        size: size(),
        capacity: size(),
        is_bound: true,
        is_own: true,
        ..Claim::default()
    };
    let member = |it| Member { node_id: format!("n{it}"), ordinal: Some(it), is_voter: true };
    View {
        cluster_id: Some(cluster_id()),
        start: Some(Start::Join),
        set: Some(StatefulSet {
            replicas,
            volume_size: size(),
            is_current: true,
            ..StatefulSet::default()
        }),
        pods: (0..replicas).map(|ordinal| (ordinal, pod(ordinal))).collect(),
        claims: (0..replicas).map(|ordinal| (ordinal, claim())).collect(),
        raft: Some(Raft {
            cluster_id: cluster_id(),
            leader: Some(0),
            members: (0..replicas).map(member).collect(),
            is_committed: true,
            level: 6,
            level_max: 6,
        }),
        ..View::default()
    }
}

fn outdated(replicas: u32) -> View {
    let mut view = healthy(replicas);
    view.pods.values_mut().for_each(|pod| pod.is_outdated = true);
    view
}

fn pod(view: &mut View, ordinal: u32) -> &mut Pod {
    view.pods.get_mut(&ordinal).unwrap()
}

fn raft(view: &mut View) -> &mut Raft {
    view.raft.as_mut().unwrap()
}

fn crash(view: &mut View, ordinal: u32) {
    *pod(view, ordinal) = Pod { is_outdated: pod(view, ordinal).is_outdated, ..Pod::default() };
}

#[track_caller]
fn assert_says(step: Step, words: &str) {
    assert!(matches!(&step, Step::Wait(it) | Step::Blocked(it) if it.contains(words)), "{step:?}");
}

#[test]
fn an_update_replaces_down_pods_then_followers_then_the_leader() {
    let mut view = outdated(3);
    crash(&mut view, 2);
    assert_eq!(next_step(&cluster(3), &view), Step::DeletePod(2));
    pod(&mut view, 2).is_outdated = false;
    assert_says(next_step(&cluster(3), &view), "kv-2");
    *pod(&mut view, 2) = healthy(3).pods[&2].clone();
    assert_eq!(next_step(&cluster(3), &view), Step::EvictPod(1));
    pod(&mut view, 1).is_outdated = false;
    assert_eq!(next_step(&cluster(3), &view), Step::EvictPod(0));
}

#[test]
fn a_pod_that_does_not_come_back_stops_the_rollout_even_with_voters_to_spare() {
    let mut view = outdated(5);
    *pod(&mut view, 4) = Pod { problem: "ImagePullBackOff".into(), ..Pod::default() };
    assert_says(next_step(&cluster(5), &view), "kv-4: ImagePullBackOff");
}

#[test]
fn a_pod_that_only_the_kubelet_calls_ready_is_not_healthy() {
    let mut view = outdated(3);
    pod(&mut view, 2).is_outdated = false;
    pod(&mut view, 2).node.as_mut().unwrap().serves = false;
    assert_says(next_step(&cluster(3), &view), "kv-2");
}

#[test]
fn a_pod_that_only_the_kubelet_calls_down_keeps_its_vote() {
    let mut view = outdated(3);
    *pod(&mut view, 2) = Pod::default();
    (pod(&mut view, 1).is_running, pod(&mut view, 1).is_ready) = (false, false);
    assert_says(next_step(&cluster(3), &view), "kv-2");
}

#[test]
fn a_terminating_pod_counts_as_down() {
    let mut view = outdated(3);
    pod(&mut view, 2).is_terminating = true;
    assert_says(next_step(&cluster(3), &view), "kv-2, which is terminating");
    pod(&mut view, 2).is_stuck = true;
    assert_says(next_step(&cluster(3), &view), "kubectl delete pod kv-2 --force -n ");
}

#[test]
fn a_pod_that_waits_for_a_claim_that_is_gone_is_made_again() {
    let mut view = healthy(3);
    view.claims.remove(&1);
    assert_eq!(next_step(&cluster(3), &view), Step::Done);
    *pod(&mut view, 1) = Pod::default();
    assert_eq!(next_step(&cluster(3), &view), Step::DeletePod(1));
    view.raft = None;
    assert_eq!(next_step(&cluster(3), &view), Step::DeletePod(1));
}

#[test]
fn a_new_node_does_not_count_as_the_voter_that_it_replaces() {
    let mut view = outdated(3);
    pod(&mut view, 2).is_outdated = false;
    pod(&mut view, 2).node.as_mut().unwrap().id = "new".into();
    assert_says(next_step(&cluster(3), &view), "kv-2");
}

#[test]
fn a_voter_that_was_added_by_hand_raises_the_majority() {
    let mut view = outdated(3);
    raft(&mut view).members.push(Member { node_id: "x".into(), ordinal: None, is_voter: true });
    assert_says(next_step(&cluster(3), &view), "a majority without kv-1");
}

#[test]
fn a_single_replica_is_updated_unless_that_loses_its_volume() {
    let mut view = outdated(1);
    assert_eq!(next_step(&cluster(1), &view), Step::EvictPod(0));
    view.claims.get_mut(&0).unwrap().is_terminating = true;
    assert_says(next_step(&cluster(1), &view), "the only copy");
    assert_eq!(next_step(&cluster(3), &view), Step::ApplySet { replicas: 3 });
}

#[test]
fn without_a_majority_only_down_pods_are_replaced() {
    let mut view = View { raft: None, ..outdated(3) };
    for pod in view.pods.values_mut() {
        (pod.node.as_mut().unwrap().serves, pod.is_ready) = (false, false);
    }
    assert_says(next_step(&cluster(3), &view), "a majority");
    pod(&mut view, 1).node = None;
    assert_says(next_step(&cluster(3), &view), "a majority");
    pod(&mut view, 1).is_long_unready = true;
    assert_eq!(next_step(&cluster(3), &view), Step::DeletePod(1));
}

#[test]
fn an_operator_that_is_cut_off_stops_no_running_pod() {
    let mut view = View { raft: None, ..outdated(3) };
    view.pods.values_mut().for_each(|pod| pod.node = None);
    (pod(&mut view, 1).is_ready, pod(&mut view, 1).is_long_unready) = (false, true);
    assert_says(next_step(&cluster(3), &view), "a majority (kv-0;");
}

#[test]
fn a_missing_pod_does_not_make_the_cluster_smaller() {
    let mut view = healthy(5);
    view.pods.remove(&4);
    assert_says(next_step(&cluster(5), &view), "kv-4, which is missing");
}

#[test]
fn a_cluster_grows_by_one_when_all_have_caught_up_but_from_one_by_two() {
    assert_eq!(next_step(&cluster(5), &healthy(1)), Step::ApplySet { replicas: 3 });
    let mut view = healthy(3);
    assert_eq!(next_step(&cluster(5), &view), Step::ApplySet { replicas: 4 });
    pod(&mut view, 2).node.as_mut().unwrap().serves = false;
    assert_says(next_step(&cluster(5), &view), "kv-2");
}

#[test]
fn a_cluster_shrinks_by_leadership_then_pod_then_member_then_claim() {
    let (cluster, mut view) = (cluster(3), healthy(4));
    raft(&mut view).leader = Some(3);
    assert_eq!(next_step(&cluster, &view), Step::TransferLeadership { to: 0 });
    assert!(!leaves_member_without_pod(&view, &Step::TransferLeadership { to: 0 }));
    raft(&mut view).leader = Some(0);
    assert_eq!(next_step(&cluster, &view), Step::ApplySet { replicas: 3 });
    assert!(leaves_member_without_pod(&view, &Step::ApplySet { replicas: 3 }));
    view.set.as_mut().unwrap().replicas = 3;
    assert_says(next_step(&cluster, &view), "kv-3");
    assert!(leaves_member_without_pod(&view, &Step::Done));
    view.pods.remove(&3);
    assert_eq!(next_step(&cluster, &view), Step::RemoveMember { ordinal: 3, node_id: "n3".into() });
    raft(&mut view).members.pop();
    assert_eq!(next_step(&cluster, &view), Step::DeleteClaim(3));
    assert!(!leaves_member_without_pod(&view, &Step::DeleteClaim(3)));
}

#[test]
fn a_member_that_the_majority_needs_is_removed_before_its_pod_stops() {
    let removal = |ordinal| Step::RemoveMember { ordinal, node_id: format!("n{ordinal}") };
    assert_eq!(next_step(&cluster(1), &healthy(2)), removal(1));
    let mut view = healthy(4);
    crash(&mut view, 1);
    assert_eq!(next_step(&cluster(3), &view), removal(3));
}

#[test]
fn no_message_advises_deleting_a_claim_without_a_majority() {
    let starting = |view: View| {
        let pods =
            (0..3).map(|it| (it, Pod { problem: "ContainerCreating".into(), ..Pod::default() }));
        View { raft: None, pods: pods.collect(), ..view }
    };
    let mut takeover = starting(View { cluster_id: None, ..healthy(3) });
    for view in [&takeover, &starting(healthy(3))] {
        let step = next_step(&cluster(3), view);
        assert!(
            matches!(&step, Step::Wait(it) if it.starts_with("a majority (kv-0: Container")),
            "{step:?}"
        );
    }
    for ordinal in [0, 2] {
        let pod = pod(&mut takeover, ordinal);
        (pod.node, pod.is_long_unready) = (Some(Node::default()), true);
    }
    pod(&mut takeover, 1).node = Some(Node { cluster_id: Some("c1".into()), ..Node::default() });
    let mut restoring = cluster(3);
    restoring.spec.restore = Some(Restore { claim: "backups".into(), file: "monday".into() });
    let mut founding = View { raft: None, cluster_id: None, ..healthy(1) };
    (founding.start, pod(&mut founding, 0).is_stuck) = (Some(Start::Found { backup: None }), true);
    let claims = View { claims: healthy(3).claims, ..View::default() };
    for (cluster, view) in [(cluster(3), takeover), (restoring, claims), (cluster(3), founding)] {
        let Step::Blocked(text) = next_step(&cluster, &view) else { panic!("{view:?}") };
        assert!(!text.replace("delete pod", "").contains("delete"), "{text}");
    }
}

#[test]
fn a_new_pod_without_room_stops_the_rollout_and_the_previous_spec_replaces_it() {
    let fill = |view: &mut View, ordinal| {
        pod(view, ordinal).node.as_mut().unwrap().is_full = true;
        pod(view, ordinal).problem = "its quota".into();
    };
    let mut view = outdated(5);
    fill(&mut view, 3);
    assert_eq!(next_step(&cluster(5), &view), Step::EvictPod(3));
    pod(&mut view, 3).is_outdated = false;
    assert_says(next_step(&cluster(5), &view), "no room for writes (kv-3: its quota)");
    fill(&mut view, 4);
    assert_eq!(next_step(&cluster(5), &view), Step::EvictPod(4));
    let mut view = healthy(3);
    fill(&mut view, 0);
    assert_says(next_step(&cluster(3), &view), "no room for writes (kv-0: its quota)");
}

#[test]
fn a_voter_that_the_majority_needs_is_not_removed() {
    let mut view = healthy(3);
    crash(&mut view, 0);
    assert_says(next_step(&cluster(1), &view), "kv-0");
}

#[test]
fn a_claim_stays_until_the_removal_of_its_member_is_committed() {
    let mut view = healthy(4);
    view.set.as_mut().unwrap().replicas = 3;
    view.pods.remove(&3);
    assert_eq!(next_step(&cluster(4), &view), Step::ApplySet { replicas: 4 });
    raft(&mut view).members.pop();
    raft(&mut view).is_committed = false;
    assert_says(next_step(&cluster(3), &view), "a change of the members");
}

#[test]
fn nothing_is_founded_over_claims_or_after_a_recorded_cluster() {
    let mut cluster = cluster(3);
    assert_eq!(next_step(&cluster, &View::default()), Step::Found { backup: None });
    let recorded = View { cluster_id: Some("c1".into()), ..View::default() };
    assert_eq!(next_step(&cluster, &recorded), Step::Join { cluster_id: Some("c1".into()) });
    let claims = View { claims: healthy(3).claims, ..View::default() };
    assert_eq!(next_step(&cluster, &claims), Step::Join { cluster_id: None });
    cluster.spec.restore = Some(Restore { claim: "backups".into(), file: "monday".into() });
    assert_says(next_step(&cluster, &claims), "remove spec.restore");
}

#[test]
fn another_cluster_in_the_pods_is_left_alone() {
    let mut view = outdated(3);
    raft(&mut view).cluster_id = "c2".into();
    assert_says(next_step(&cluster(1), &view), "c2 instead of c1");
}

#[test]
fn an_upgrade_is_finished_only_for_the_image_that_the_spec_names() {
    let (mut cluster, mut view) = (cluster(3), healthy(3));
    raft(&mut view).level = 5;
    cluster.spec.finish_upgrade_to = Some("earlier".into());
    assert_eq!(next_step(&cluster, &view), Step::Done);
    cluster.spec.finish_upgrade_to = Some(cluster.spec.image.clone());
    assert_eq!(next_step(&cluster, &view), Step::FinishUpgrade);
    pod(&mut view, 1).is_outdated = true;
    assert_eq!(next_step(&cluster, &view), Step::EvictPod(1));
}

#[test]
fn volumes_grow_without_a_majority_because_full_ones_may_be_the_cause() {
    let (mut cluster, mut view) = (cluster(1), View { raft: None, ..healthy(1) });
    cluster.spec.storage.size = "2Gi".into();
    assert_eq!(next_step(&cluster, &view), Step::GrowClaim(0));
    view.claims.get_mut(&0).unwrap().size = "2048Mi".into();
    let serving = View { raft: healthy(1).raft, ..view.clone() };
    assert_says(next_step(&cluster, &serving), "data-kv-0 to grow");
    view.claims.get_mut(&0).unwrap().capacity = "2Gi".into();
    assert_eq!(next_step(&cluster, &view), Step::OrphanPods);
}

#[test]
fn a_deleted_claim_is_replaced_before_the_other_copies_are_removed() {
    let mut view = healthy(3);
    view.claims.get_mut(&0).unwrap().is_terminating = true;
    assert_eq!(next_step(&cluster(1), &view), Step::EvictPod(0));
}

#[test]
fn the_leader_stays_until_the_others_can_find_each_other() {
    let mut view = healthy(3);
    (pod(&mut view, 0).is_outdated, pod(&mut view, 2).is_new) = (true, true);
    assert_says(next_step(&cluster(3), &view), "DNS");
}

#[test]
fn a_paused_cluster_is_left_alone() {
    let mut cluster = cluster(5);
    cluster.spec.paused = true;
    assert_eq!(next_step(&cluster, &outdated(3)), Step::Paused);
}

#[test]
fn a_cluster_does_not_shrink_to_a_member_with_damage() {
    let mut view = healthy(3);
    pod(&mut view, 0).node.as_mut().unwrap().is_damaged = true;
    let step = next_step(&cluster(1), &view);
    assert!(matches!(&step, Step::Wait(what) if what.contains("kv-0 to heal")), "{step:?}");
    assert_eq!(next_step(&cluster(3), &view), Step::Done);
    // Claims that were made by hand have no labels.
    view.claims.values_mut().for_each(|it| it.is_own = false);
    assert_eq!(next_step(&cluster(1), &view), step);
}

#[test]
fn a_recovered_node_that_is_still_starting_is_not_taken_for_lost() {
    let mut view = View { raft: None, ..healthy(2) };
    *pod(&mut view, 0) =
        Pod { is_long_unready: true, node: Some(Node::default()), ..Pod::default() };
    pod(&mut view, 1).node = None;
    assert!(matches!(next_step(&cluster(3), &view), Step::Wait(_)));
}

#[test]
fn a_sole_voter_that_has_to_leave_asks_for_three_replicas() {
    let mut view = healthy(2);
    raft(&mut view).leader = Some(1);
    raft(&mut view).members[0].is_voter = false;
    let step = next_step(&cluster(1), &view);
    assert!(matches!(&step, Step::Blocked(why) if why.contains("to 3 first")), "{step:?}");
}
