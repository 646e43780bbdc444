//! Decides whether the backups of several clusters belong together.
//!
//! A set is taken in three steps, each in all clusters at once:
//!
//! 1. [Pause](crate::store::control::Control::Pause), and wait for every answer.
//! 2. Take a view of the store, which is sent later.
//! 3. Resume.
//!
//! If each view is still in the pause of step 1, no cluster has changed between its answer and its
//! view. So all views show the moment between steps 1 and 2.

use std::sync::Arc;

use carp::Ownership;

/// The first bytes of the file that lists a set.
pub const MANIFEST_START: &str = "{\n  \"kv_backup_set\"";

/// Checks that a view belongs to the pause that its cluster has confirmed.
pub fn check_pause(confirmed: Option<u64>, in_view: Option<u64>) -> Result<(), String> {
    match confirmed.is_none() || confirmed == in_view {
        true => Ok(()),
        false => Err("a cluster took writes again before all backups had begun".to_owned()),
    }
}

/// Checks that the backups with these ownerships hold every slot once, and that their clusters can
/// go on from them.
pub fn check_slots(ownerships: &[Option<Arc<Ownership>>]) -> Result<(), String> {
    if let [None] = ownerships {
        return Ok(());
    }
    let all: Option<Vec<&Ownership>> = ownerships.iter().map(Option::as_deref).collect();
    let all = all.ok_or("one of the clusters has no shard map")?;
    let newest = all.iter().map(|it| it.shard_map()).max_by_key(|map| map.epoch());
    let newest = newest.ok_or("there is no backup")?;
    for ownership in &all {
        let result = ownership.shard_map().clone().replace(newest.clone());
        result.map_err(|why| format!("cluster {}: {why}", ownership.cluster()))?;
    }
    for member in newest.members() {
        let ownership = all.iter().find(|it| *it.cluster() == member.id);
        let ownership = ownership.ok_or_else(|| format!("cluster {} is missing", member.id))?;
        // The restored coordinator would make a second map of an epoch that exists already.
        if member == newest.coordinator() && ownership.shard_map().epoch() < newest.epoch() {
            return Err("the shard map changed between the backups".to_owned());
        }
    }
    for slot in newest.slot_bits().all_slots() {
        let count = all.iter().filter(|it| it.slot_state(slot).serves_reads()).count();
        if count != 1 {
            return Err(format!("slot {slot} is served by {count} clusters"));
        }
    }
    Ok(())
}
