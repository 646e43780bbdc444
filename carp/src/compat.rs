//! What the release ac9c422 offered: its fields in the JSON of a shard map, and its names of types,
//! functions and methods.

#![allow(missing_docs, reason = "each old name points to its replacement")]

use std::borrow::Cow;

use serde_json::Value;

use crate::draft::table::MembershipTable;
use crate::draft::{DraftError, ProxyArray};
use crate::json::JSON_BYTES_MAX;
use crate::shard_map::MemberError;
use crate::slots::Contender;
use crate::spread::KeyFamily;
use crate::{
    ClusterName, Epoch, Member, Moved, Ownership, Plan, PlanError, Router, ShardMap, ShardMapError,
    Slot, SlotBits,
};

/// The fields of a map that were renamed: the object that has the field (as a JSON pointer), the
/// old name, and the current name.
const RENAMED_FIELDS: [(&str, &str, &str); 3] = [
    ("", "table", "slot_owners"),
    ("/slot_epochs", "least", "min"),
    ("/slot_epochs", "above", "above_min"),
];

impl ShardMap {
    /// The JSON of [`ShardMap::to_json`], with the additional fields that programs of the release
    /// ac9c422 need to read it. For HTTP responses and files; never for logs, snapshots or digests.
    #[doc(hidden)]
    pub fn to_json_for_all_releases(&self) -> Value {
        let mut map: Value = serde_json::from_str(&self.to_json()).expect("`to_json` writes JSON");
        map["meta"] = self.coordinator().id.as_str().into();
        for (object, old_name, name) in RENAMED_FIELDS {
            if let Some(object) = map.pointer_mut(object) {
                object[old_name] = object[name].clone();
            }
        }
        map
    }
}

/// Gives the fields of a map that ac9c422 wrote their current names. Any other text is returned
/// as it is, also one that has both forms.
///
/// [`ShardMap::from_json`] must not call this: it parses the maps in the log, where every release
/// has to accept the same texts.
pub(crate) fn with_current_fields(json: &[u8]) -> Cow<'_, [u8]> {
    let parsed = (json.len() <= JSON_BYTES_MAX).then(|| serde_json::from_slice::<Value>(json).ok());
    let is_old = |map: &Value| map["table"].is_string() && map["slot_owners"].is_null();
    let Some(mut map) = parsed.flatten().filter(is_old) else { return Cow::Borrowed(json) };
    for (object, old_name, name) in RENAMED_FIELDS {
        if let Some(object) = map.pointer_mut(object).and_then(Value::as_object_mut)
            && let Some(value) = object.remove(old_name)
        {
            object.insert(name.to_owned(), value);
        }
    }
    Cow::Owned(map.to_string().into_bytes())
}

/// `carp::array`, which is now [`crate::shard_map`].
pub mod array {
    pub use crate::shard_map::*;

    #[deprecated = "use `ShardMap`"]
    pub type Array = ShardMap;
    #[deprecated = "use `ClusterName`"]
    pub type MemberId = ClusterName;
    #[deprecated = "use `MemberError`"]
    pub type MemberFault = MemberError;
}

#[deprecated = "use `ShardMapError`"]
pub type ArrayFault = ShardMapError;
#[deprecated = "use `ProxyArray`"]
pub type Draft = ProxyArray;
#[deprecated = "use `DraftError`"]
pub type DraftFault = DraftError;
#[deprecated = "use `TableError`"]
pub type TableFault = crate::draft::table::TableError;
#[deprecated = "use `RequestRoute`"]
pub type Target<'a> = crate::router::RequestRoute<'a>;
#[deprecated = "use `KeyFamily`"]
pub type Family = KeyFamily;

#[deprecated = "use `REDIRECT_BYTES_MAX`"]
pub const MOVED_BYTES_MAX: usize = crate::router::REDIRECT_BYTES_MAX;

#[deprecated = "use `combined_hash`"]
pub fn combine(key_hash: u32, member_hash: u32) -> u32 {
    crate::draft::combined_hash(key_hash, member_hash)
}

#[deprecated = "use `chi2_p_value`"]
pub fn chi2_tail(chi2: f64, degrees_of_freedom: u32) -> f64 {
    crate::spread::chi2_p_value(chi2, degrees_of_freedom)
}

#[deprecated = "use `best_contender`"]
pub fn best(
    slot: Slot,
    contenders: &[Contender<'_>],
    indexes: impl Iterator<Item = usize>,
) -> Option<usize> {
    crate::slots::best_contender(slot, contenders, indexes)
}

#[deprecated = "use `assign_slots`"]
pub fn assign(
    slot_bits: SlotBits,
    owners: &[Option<u16>],
    contenders: &[Contender<'_>],
) -> Option<Vec<u16>> {
    crate::plan::assign_slots(slot_bits, owners, contenders)
}

#[doc(hidden)]
impl ShardMap {
    #[deprecated = "use `DEFAULT_TTL_S`"]
    pub const TTL_S: u32 = ShardMap::DEFAULT_TTL_S;

    #[deprecated = "use `with_members`"]
    pub fn fresh(
        name: &str,
        slot_bits: SlotBits,
        seed: u64,
        members: Vec<Member>,
    ) -> Result<ShardMap, ShardMapError> {
        ShardMap::with_members(name, slot_bits, seed, members)
    }

    #[deprecated = "use `create_from_json`"]
    pub fn found_from_json(json: &[u8]) -> Result<ShardMap, ShardMapError> {
        ShardMap::create_from_json(json)
    }

    #[deprecated = "use `slot_bits`"]
    pub fn slots(&self) -> SlotBits {
        self.slot_bits()
    }

    #[deprecated = "use `coordinator`"]
    pub fn meta(&self) -> &ClusterName {
        &self.coordinator().id
    }

    #[deprecated = "use `slot_counts`"]
    pub fn counts(&self) -> Vec<usize> {
        self.slot_counts()
    }

    #[deprecated = "use `apply_plan_at_once`"]
    pub fn apply_plan(&mut self, plan: &Plan) -> Result<(), PlanError> {
        self.apply_plan_at_once(plan)
    }

    #[deprecated = "use `update_from_json`"]
    pub fn asked_by_json(&self, json: &[u8]) -> Result<ShardMap, ShardMapError> {
        self.update_from_json(json)
    }
}

#[doc(hidden)]
impl Member {
    #[deprecated = "use `effective_weight`"]
    pub fn share(&self) -> u32 {
        self.effective_weight()
    }

    #[deprecated = "use `validate`"]
    pub fn fault(&self) -> Option<MemberError> {
        self.validate().err()
    }
}

#[doc(hidden)]
impl Plan {
    #[deprecated = "use `moved_slot_count`"]
    pub fn moved(&self) -> usize {
        self.moved_slot_count()
    }

    #[deprecated = "use `moved_slot_count`"]
    pub fn least(&self) -> usize {
        self.moved_slot_count()
    }

    #[deprecated = "use `moved_fraction`"]
    pub fn least_fraction(&self) -> f64 {
        self.moved_fraction()
    }

    #[deprecated = "use `ShardMap::epoch`"]
    pub fn base(&self) -> Epoch {
        self.base_epoch
    }

    #[deprecated = "use `plan::compare_members`"]
    pub fn quotas(&self) -> impl Iterator<Item = (&ClusterName, usize)> {
        let mut counts = vec![0; self.members.len()];
        self.owners_after.iter().for_each(|owner| counts[usize::from(*owner)] += 1);
        self.members.iter().map(|member| &member.id).zip(counts)
    }
}

#[doc(hidden)]
impl Router {
    #[deprecated = "use `Router::new`"]
    pub fn from_json(json: &[u8]) -> Result<Router, ShardMapError> {
        ShardMap::from_json(&with_current_fields(json)).map(Router::new)
    }

    #[deprecated = "use `note_server_epoch`"]
    pub fn on_epoch(&mut self, epoch: Epoch) {
        self.note_server_epoch(epoch);
    }

    #[deprecated = "use `on_not_modified`"]
    pub fn unchanged(&mut self) {
        self.on_not_modified();
    }

    #[deprecated = "use `shard_map`"]
    pub fn array(&self) -> &ShardMap {
        self.shard_map()
    }
}

#[doc(hidden)]
impl Ownership {
    #[deprecated = "use `cluster`"]
    pub fn me(&self) -> &ClusterName {
        self.cluster()
    }

    #[deprecated = "use `shard_map`"]
    pub fn array(&self) -> &ShardMap {
        self.shard_map()
    }

    #[deprecated = "use `slots_serving`"]
    pub fn serving(&self) -> usize {
        self.slots_serving()
    }

    #[deprecated = "use `redirect`"]
    pub fn moved(&self, key: &[u8]) -> Option<Moved> {
        self.redirect(key)
    }
}

#[doc(hidden)]
impl SlotBits {
    #[deprecated = "use `slot_count`"]
    pub const fn count(self) -> usize {
        self.slot_count()
    }

    #[deprecated = "use `all_slots`"]
    pub fn all(self) -> impl Iterator<Item = Slot> {
        self.all_slots()
    }

    #[deprecated = "use `contains`"]
    pub const fn holds(self, slot: Slot) -> bool {
        self.contains(slot)
    }
}

#[doc(hidden)]
impl KeyFamily {
    #[deprecated = "use `RandomHex`"]
    #[allow(non_upper_case_globals, reason = "stands for a variant")]
    pub const Random: Self = Self::RandomHex;

    #[deprecated = "use `Timestamped`"]
    #[allow(non_upper_case_globals, reason = "stands for a variant")]
    pub const Dated: Self = Self::Timestamped;
}

#[doc(hidden)]
impl MembershipTable {
    #[deprecated = "use `to_proxy_array`"]
    pub fn draft(&self) -> Result<ProxyArray, DraftError> {
        self.to_proxy_array()
    }
}
