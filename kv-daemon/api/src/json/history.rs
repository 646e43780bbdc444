//! The bodies of `/history`, `/undo` and `/usage`.

use carp::ClusterName;
use serde::{Deserialize, Serialize};

use super::keys::KeyJson;
use std::collections::BTreeSet;

/// The recent revisions of one cluster, the newest first.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HistoryPage {
    /// Set if there is a shard map.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterName>,
    /// One summary for each revision, the newest first.
    pub items: Vec<RevisionSummary>,
    /// The `before` of the following page, if there is one. A page may be empty and still have it.
    pub next: Option<u64>,
    /// Where the history begins; 0 if it lacks nothing.
    pub oldest_revision: u64,
    /// Whether the changes of some keys are left out, because the caller may not read them.
    pub is_limited: bool,
    /// The last revision at which these keys may have moved. The page lacks what other clusters have done to them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moved_at: Option<u64>,
}

/// What one revision has changed. Its `key` is the longest prefix of all changed keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RevisionSummary {
    /// The revision of the store after these changes.
    pub revision: u64,
    /// About when they were made, in seconds since 1970. Missing if the node has not seen that, as before its start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub made_at: Option<u64>,
    /// How many keys were new.
    pub created: u64,
    /// How many existing keys were written.
    pub replaced: u64,
    /// How many keys were deleted.
    pub deleted: u64,
    #[serde(flatten)]
    pub key: KeyJson,
    /// The size of the value, if the only change is a put.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// That value, if it is a short text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

/// What an undo has done, or would do.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UndoReport {
    /// The number of keys that got their earlier value back.
    pub restored: u64,
    /// The number of keys that the revision had created, and that are now deleted.
    pub removed: u64,
    /// The number of keys that already were as before.
    pub unchanged: u64,
    /// Above 0 if keys are left alone that the caller may not read. They are neither named nor counted.
    pub hidden: u64,
    /// Whether a restored key may have had a time to live. Changes from below level 9 do not record that.
    pub may_lack_ttl: bool,
    /// The keys that are left alone. In a dry run, also those to restore and remove.
    pub items: Vec<UndoItem>,
    /// The first five keys that are restored, and the first five that are removed.
    #[serde(default)]
    pub first_changed: Vec<UndoItem>,
    /// Below level 11: the keys with a lease or a time to live that are removed, or restored as permanent ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expiring: Vec<UndoItem>,
    /// Those of the revisions that had changed no key in the range.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub empty_revisions: Vec<u64>,
    /// In a dry run: why the undo would be refused after the keys in `items`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    /// Whether the revisions are larger than the whole history, which then drops them with the next write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exceeds_history: bool,
}

/// What an undo does with one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UndoItem {
    #[serde(flatten)]
    pub key: KeyJson,
    /// `restore` or `remove`, or else the reason why the key is left as it is.
    pub action: UndoAction,
    /// With `changed-since`: the key has moved between clusters, so that its later changes cannot be known.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_moved: bool,
    /// With `lease-ended`: the key had a time to live of its own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub had_ttl: bool,
    /// With `changed-since`: the key has a lease or a time to live now, as a held lock has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expires: bool,
    /// With `denied`: the key had a lease that now holds only keys which the caller may not write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_foreign_lease: bool,
}

/// The last three say why a key is left alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum UndoAction {
    Restore,
    Remove,
    ChangedSince,
    LeaseEnded,
    Denied,
}

/// What a folder takes in one cluster. Sizes are those of keys and values, in bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UsagePage {
    /// Set if there is a shard map.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterName>,
    /// The number of keys in the whole folder, not only on this page.
    pub keys: u64,
    /// The total size of these keys and their values.
    pub bytes: u64,
    /// Its keys and subfolders, in the order of their names.
    pub items: Vec<UsageItem>,
    /// The `cursor` of the following page, if there is one.
    pub next: Option<String>,
    /// How full the whole cluster is, regardless of the folder.
    pub quotas: Vec<QuotaUsage>,
    /// The size of the cluster's history, which counts towards no quota.
    pub history_bytes: u64,
    /// For an administrator: the ten users with most leases in the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lease_owners: Vec<LeaseOwner>,
}

/// The size of a key or a subfolder.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UsageItem {
    #[serde(flatten)]
    pub key: KeyJson,
    /// The number of keys at any depth of the subfolder; 1 for a key.
    pub keys: u64,
    /// The total size of these keys and their values.
    pub bytes: u64,
}

/// A quota of the whole cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct QuotaUsage {
    /// The server's flag that sets it.
    pub flag: String,
    /// The bytes that count towards the quota.
    pub used: u64,
    /// The size of the quota in bytes.
    pub limit: u64,
    /// The bytes that each key counts besides its name and its value.
    #[serde(default = "super::rights::key_overhead_of_last_release")]
    pub key_overhead: u64,
    /// What `used` consists of.
    pub parts: Option<QuotaParts>,
}

/// The bytes that count towards a quota, by their kind.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct QuotaParts {
    /// Keys and values, also those of slots that are moving.
    pub data: u64,
    /// What the store needs to keep track of them.
    pub overhead: u64,
    /// Leases, and the times to live of single keys.
    pub leases: u64,
}

/// A user that has asked for leases.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LeaseOwner {
    /// Its name, or `file:NAME` for a token of the file.
    pub user: String,
    /// How many of them exist.
    pub leases: u64,
}

/// What to take back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UndoScope {
    /// These revisions together. A key gets the state that it had before the first of them.
    Revisions(BTreeSet<u64>),
    /// Everything after this revision.
    After(u64),
}
