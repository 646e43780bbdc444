//! How a cluster below [`LEVEL_FLOOR`] gets there by itself. No IO: the answers of the members are arguments.
//!
//! Every log begins at level 0, so a new cluster takes the same way as one with old data.
//!
//! 1. A node leaves its old directory alone until it [may start](check_start).
//! 2. It [stands for election](may_stand) only once no member runs an older release, which would still serve.
//! 3. The leader applies its whole log by the old rules, and then [raises the level](next_rise) behind it.
//!
//! Until then, [`Readiness`](crate::call::readiness::Readiness) refuses all requests, and
//! [`Upkeep`](crate::upkeep::Upkeep) rests.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_api::json::upgrade::LEVEL_FLOOR;
use raft_core::level::{LevelReport, UpgradeStep, next_step};
use raft_core::membership::Membership;
use raft_core::types::NodeId;

use crate::store::Store;

/// What a node says about its program and its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    /// Its levels.
    pub report: LevelReport,
    /// Whether its release serves below the floor.
    pub is_older_release: bool,
}

/// Those of the members, including the node that asks. An error says why there is none.
pub type Answers = BTreeMap<NodeId, Result<Answer, String>>;

/// What the leader does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RiseStep {
    /// Propose this command, which puts a shard map of ac9c422 in force. A raise would drop that map.
    ConfirmMap(Bytes),
    /// A step of [`raft_core::level`].
    Level(UpgradeStep),
}

/// Whether the directory of this report shows that its cluster is below the floor. A store does not, until it has
/// applied its log.
pub fn is_old_data(report: LevelReport) -> bool {
    report.prepared() < LEVEL_FLOOR
}

/// Whether a node talks to a peer whose program supports the levels up to `level_max`.
pub fn can_talk_to(level_max: u32) -> bool {
    LEVEL_FLOOR <= level_max
}

/// Why a node does not talk to `peer`, and what to do.
pub fn too_old(peer: &str) -> String {
    format!(
        "{peer} runs a release before 0.7.0, which cannot work with 0.8.0. Either stop all nodes, copy their data \
         directories, and start all with 0.8.0. Or go back to the old program, and upgrade to 0.7.0 first"
    )
}

/// Whether a node may open a directory that is not prepared for the floor. While it waits, the others can serve
/// with their old program, and it can go back to that. Without a majority, it could do nothing anyway.
///
/// A log may know only former members, so it is enough that a node of the cluster `has_started`.
pub fn check_start(
    membership: &Membership,
    answers: &Answers,
    has_started: bool,
) -> Result<(), String> {
    let is_too_old = |it: &Answer| !can_talk_to(it.report.level_max());
    if let Some((id, _)) = answers.iter().find(|it| it.1.as_ref().is_ok_and(is_too_old)) {
        let member = membership.member(*id);
        return Err(too_old(&member.map_or_else(|| id.to_string(), |it| it.name.clone())));
    }
    match has_started || membership.is_empty() || is_majority(membership, answers, |_| true) {
        true => Ok(()),
        false => explain_wait(membership, answers).map_or(Ok(()), Err),
    }
}

/// Whether a node may stand for election below the floor. As the leader, it would refuse the clients of all nodes.
pub fn may_stand(membership: &Membership, answers: &Answers) -> bool {
    !answers.values().flatten().any(|it| it.is_older_release)
        && is_majority(membership, answers, |it| !it.is_older_release)
}

/// Decides the next step of a leader whose `store` is below the floor, and has applied an entry of its term.
/// The goal is the highest level that all members allow. `own` is the leader's report.
pub fn next_rise(
    store: &Store,
    own: LevelReport,
    membership: &Membership,
    answers: &Answers,
) -> RiseStep {
    if let Some(command) = store.legacy_map_command() {
        return RiseStep::ConfirmMap(command);
    }
    // Founders prepare the floor before they form a cluster, so the early death of one does not stop it.
    let is_new = !is_old_data(own) && *store == Store::default();
    let of_founder = LevelReport::new(LEVEL_FLOOR, LEVEL_FLOOR);
    let mut reports = BTreeMap::from_iter(answers.iter().map(|(id, answer)| match answer {
        // It could follow to the floor, but nobody has asked it to give up its way back.
        Ok(it) if it.is_older_release && is_old_data(it.report) => {
            (*id, Err("it runs an older release".to_owned()))
        }
        Ok(answer) => (*id, Ok(answer.report)),
        Err(_) if is_new => (*id, Ok(of_founder)),
        Err(why) => (*id, Err(why.clone())),
    }));
    let allowed = reports.values().flatten().map(|it| it.level_max()).min();
    let goal = allowed.unwrap_or(LEVEL_FLOOR).max(LEVEL_FLOOR);
    for report in reports.values_mut().flatten() {
        *report = LevelReport::new(report.level_max().min(goal), report.prepared());
    }
    RiseStep::Level(next_step(store.level(), membership, &reports))
}

/// For whom the cluster waits; `None` if all members are there.
pub fn explain_wait(membership: &Membership, answers: &Answers) -> Option<String> {
    let missing = membership.members().filter_map(|(id, member)| match answers.get(&id)? {
        Ok(Answer { is_older_release: false, .. }) => None,
        Ok(_) => Some(format!("{} runs an older release", member.name)),
        Err(why) => Some(format!("{} does not answer ({why})", member.name)),
    });
    let mut missing = Vec::from_iter(missing);
    missing.sort();
    (!missing.is_empty()).then(|| {
        format!(
            "the data is below level {LEVEL_FLOOR}, and migrates once all members run this program, but {}. Start \
             all members with it. If one is lost and a majority runs, use kv member remove NAME",
            missing.join(", and ")
        )
    })
}

fn is_majority(
    membership: &Membership,
    answers: &Answers,
    counts: impl Fn(&Answer) -> bool,
) -> bool {
    let is_counted =
        |id: &&NodeId| answers.get(id).is_some_and(|it| it.as_ref().is_ok_and(&counts));
    membership.voters().len() < 2 * membership.voters().iter().filter(is_counted).count()
}

#[cfg(test)]
mod tests {
    use raft_core::membership::Member;
    use raft_core::state_machine::StateMachine;
    use raft_core::types::LogPosition;

    use super::*;
    use crate::store::level::{LEVEL_MAX, encode_raise};
    use crate::store::shared::SharedStore;

    /// The members n1, n2 and n3, which answer as `n`ew, as `l`imited to the floor, as 0.`7`.0, as 0.`6`.0, or not.
    fn cluster(programs: &str, prepared: u32) -> (Membership, Answers) {
        let member = |id| Member { name: format!("n{id}"), address: format!("a:{id}") };
        let answer = |program| {
            let (level_max, is_older_release) = match program {
                'n' => (LEVEL_MAX, false),
                'l' => (LEVEL_FLOOR, false),
                '7' => (10, true),
                '6' => (9, true),
                _ => return Err("refused".to_owned()),
            };
            Ok(Answer { report: LevelReport::new(level_max, prepared), is_older_release })
        };
        let answers = (1..).zip(programs.chars()).map(|(id, it)| (NodeId(id), answer(it)));
        (Membership::of_voters([1, 2, 3].map(|id| (NodeId(id), member(id)))), answers.collect())
    }

    #[test]
    fn a_node_starts_with_a_majority_and_without_any_peer_before_the_last_release() {
        for (programs, has_started, expected) in [
            ("nn-", false, None),
            ("n7-", false, None),
            ("n--", true, None),
            ("n--", false, Some("n2 does not answer (refused), and n3")),
            ("n66", false, Some("n2 runs a release before 0.7.0")),
            ("nn6", true, Some("n3 runs a release before 0.7.0")),
        ] {
            let (membership, answers) = cluster(programs, 9);
            let why = check_start(&membership, &answers, has_started).err();
            assert_eq!(why.is_some(), expected.is_some(), "{programs}: {why:?}");
            assert!(why.zip(expected).is_none_or(|(why, it)| why.contains(it)), "{programs}");
        }
    }

    #[test]
    fn a_node_stands_only_if_it_needs_no_older_release_and_sees_none() {
        for (programs, expected) in
            [("nnn", true), ("nl-", true), ("nn7", false), ("nn6", false), ("n--", false)]
        {
            let (membership, answers) = cluster(programs, 9);
            assert_eq!(may_stand(&membership, &answers), expected, "{programs}");
        }
    }

    #[test]
    fn old_data_waits_for_all_members_and_a_new_cluster_does_not() {
        for (level, prepared, programs, expected) in [
            (9, 9, "nnn", "prepare 11"),
            (9, 11, "nnn", "raise 11"),
            (9, 9, "nnl", "prepare 10"),
            (9, 9, "nn6", "silent"),
            (9, 9, "nn7", "silent"),
            (0, 10, "ll7", "raise 10"),
            (9, 11, "nn-", "silent"),
            (0, 0, "nn-", "silent"),
            (0, 10, "nnn", "prepare 11"),
            (0, 10, "nn-", "raise 10"),
        ] {
            let mut store = SharedStore::new();
            if 0 < level {
                store.apply(LogPosition::ORIGIN, &encode_raise(level));
            }
            let (membership, answers) = cluster(programs, prepared);
            let own = LevelReport::new(LEVEL_MAX, prepared);
            let found = match next_rise(&store.view(), own, &membership, &answers) {
                RiseStep::Level(UpgradeStep::Prepare(level)) => format!("prepare {level}"),
                RiseStep::Level(UpgradeStep::Raise(it)) => format!("raise {}", it.level()),
                RiseStep::Level(UpgradeStep::Silent(_)) => "silent".to_owned(),
                step => format!("{step:?}"),
            };
            assert_eq!(found, expected, "{level} {prepared} {programs}");
        }
    }
}
