//! Adapts the daemon's rules for data below the floor (`kv_service::admin::rise`) to the simulation.

use std::time::Duration;

use bytes::Bytes;
use carp::ShardMap;
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_service::admin::rise::{self, Answer, Answers};
use kv_service::store::level::{LEVEL_MAX, decode_raise};
use kv_service::store::ownership::SetMap;
use kv_service::store::shared::SharedStore;
use kv_service::upkeep::Upkeep;
use raft_core::level::{LevelReport, LevelReports};
use raft_core::membership::Membership;

use super::Kv;
use super::sharding::{initial_shard_map, to_cluster_name};
use crate::app::floor::{Floor, RiseStep};
use crate::plan::{Cluster, Plan};

pub(super) struct KvFloor;

impl Floor<Kv> for KvFloor {
    fn level(&self) -> u32 {
        LEVEL_FLOOR
    }

    fn is_old_data(&self, report: LevelReport) -> bool {
        rise::is_old_data(report)
    }

    fn may_start(&self, members: &Membership, reports: &LevelReports, has_started: bool) -> bool {
        rise::check_start(members, &to_answers(reports), has_started).is_ok()
    }

    fn may_stand(&self, members: &Membership, reports: &LevelReports) -> bool {
        rise::may_stand(members, &to_answers(reports))
    }

    fn next_rise(
        &self,
        state: &SharedStore,
        own: LevelReport,
        members: &Membership,
        reports: &LevelReports,
    ) -> RiseStep {
        match rise::next_rise(&state.view(), own, members, &to_answers(reports)) {
            rise::RiseStep::ConfirmMap(command) => RiseStep::Confirm(command),
            rise::RiseStep::Level(step) => RiseStep::Level(step),
        }
    }

    fn rests(&self, state: &SharedStore) -> bool {
        let (answers_kept_for, freeze_timeout) = (Duration::ZERO, Duration::ZERO);
        Upkeep { history_bytes_max: 0, answers_kept_for, freeze_timeout, floor: LEVEL_FLOOR }
            .rests(state)
    }

    fn is_raise(&self, command: &Bytes) -> bool {
        decode_raise(command).is_some()
    }

    /// The command with which ac9c422 took a shard map.
    fn command_to_confirm(&self) -> Bytes {
        let json =
            old_map().to_json().replace("\"slot_owners\"", "\"meta\":\"cluster1\",\"table\"");
        let json = json.replace("\"min\"", "\"least\"").replace("\"above_min\"", "\"above\"");
        SetMap { cluster: to_cluster_name(Cluster(0)), map_json: json.into() }.encode()
    }

    fn is_confirmed(&self, state: &SharedStore) -> bool {
        let members = |map: &ShardMap| map.members().to_vec();
        state.ownership().is_some_and(|it| members(it.shard_map()) == members(&old_map()))
    }
}

fn old_map() -> ShardMap {
    initial_shard_map(&Plan::default())
}

fn to_answers(reports: &LevelReports) -> Answers {
    let to_answer =
        |report: LevelReport| Answer { report, is_older_release: report.level_max() < LEVEL_MAX };
    reports.iter().map(|(id, report)| (*id, report.clone().map(to_answer))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observers::marks::CoverageMark;

    /// `tests/floor.rs` adds a crash at each step.
    #[test]
    fn the_shard_map_of_ac9c422_is_confirmed_before_the_rise() {
        let programs = r#""programs":[{"older":0}],"has_floor":true,"has_unconfirmed_map":true"#;
        let upgrade = r#""fault":"program","target":"m1","program":"newest","down":"1s""#;
        let text = format!(
            "{{\"voters\":1,\"fault_phase\":\"8s\",\"levels\":{{{programs}}}}}\n{{\"at\":\"4s\",{upgrade}}}"
        );
        let summary = crate::run::run::<Kv>(text.parse().unwrap());
        assert_eq!(summary.failure, None);
        assert!(summary.marks.contains(CoverageMark::OldDataRose));
    }
}
