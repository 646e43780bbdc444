//! The JSON bodies of `/cluster/upgrade`.

use serde::{Deserialize, Serialize};

/// The answer to `GET /cluster/upgrade` and `POST /cluster/upgrade/finish`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct UpgradeStatus {
    /// The level of the cluster.
    pub level: u32,
    /// The highest level that a member supports. Finishing the upgrade raises the cluster to it.
    pub max_level: u32,
    /// Why the upgrade cannot be finished now.
    pub problem: Option<String>,
    /// All members, in the order of their names.
    pub members: Vec<MemberLevels>,
}

impl UpgradeStatus {
    /// Whether the level is too low for a member to serve. Such a cluster rises without a command, as soon as
    /// all its members run this release.
    pub fn rises_by_itself(&self) -> bool {
        // With `--max-level`, only the version tells this release from the last.
        let is_of_this_release = |it: &MemberLevels| {
            Some(LEVEL_FLOOR) < it.max_level
                || it.version.as_ref().is_some_and(|it| it.starts_with(env!("CARGO_PKG_VERSION")))
        };
        self.level < LEVEL_FLOOR && self.members.iter().any(is_of_this_release)
    }

    /// Names the members that an interrupted upgrade has left prepared for a higher level, unless the cluster
    /// rises by itself.
    pub fn describe_prepared_members(&self) -> Option<String> {
        let prepared = self.members.iter().filter(|it| Some(self.level) < it.prepared_level);
        let names = Vec::from_iter(prepared.map(|it| it.id.as_str())).join(", ");
        (!names.is_empty() && !self.rises_by_itself()).then(|| {
            format!("older programs refuse {names} already, so run kv upgrade finish again")
        })
    }
}

/// A member in an [`UpgradeStatus`]. If it does not answer, only `id` and `problem` are known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct MemberLevels {
    /// The member's name.
    pub id: String,
    /// The version of its program.
    pub version: Option<String>,
    /// The highest level that it supports.
    pub max_level: Option<u32>,
    /// The level that its data directory is prepared for. Programs below that level refuse it.
    pub prepared_level: Option<u32>,
    /// Why it does not answer.
    pub problem: Option<String>,
}

/// The lowest level at which this program serves: the highest of the last release. Below it, a store only
/// replays its log, until it rises.
pub const LEVEL_FLOOR: u32 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_that_serves_is_told_to_finish_its_upgrade() {
        let this_release = env!("CARGO_PKG_VERSION");
        for (level, version, max_level, rises) in [
            (9, this_release, 11, true),
            (9, this_release, 10, true),
            (9, "0.7.0", 10, false),
            (10, this_release, 11, false),
        ] {
            let (version, max_level) = (Some(version.to_owned()), Some(max_level));
            let member = MemberLevels {
                id: "n1".to_owned(),
                version,
                max_level,
                prepared_level: max_level,
                ..MemberLevels::default()
            };
            let members = vec![member, MemberLevels::default()];
            let status = UpgradeStatus { level, members, ..UpgradeStatus::default() };
            assert_eq!(status.rises_by_itself(), rises, "{status:?}");
            assert_eq!(status.describe_prepared_members().is_none(), rises, "{status:?}");
        }
    }
}
