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
    /// Names the members that an interrupted upgrade has left prepared for a higher level.
    pub fn describe_prepared_members(&self) -> Option<String> {
        let prepared = self.members.iter().filter(|it| Some(self.level) < it.prepared_level);
        let names = Vec::from_iter(prepared.map(|it| it.id.as_str())).join(", ");
        (!names.is_empty()).then(|| {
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
