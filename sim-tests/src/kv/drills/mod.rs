//! The drills of the key-value service: what the server does around its requests, among faults.

mod locks;
mod reservations;
mod stores;

use super::Kv;
use crate::plan::Drill;
use crate::world::Testbed;

pub(super) fn run(drill: Drill, testbed: &mut Testbed<'_, Kv>) -> Option<()> {
    match drill {
        Drill::Locks => locks::run(testbed),
        Drill::Reservations => reservations::run(testbed),
        Drill::Stores => stores::run(testbed),
        _ => Some(()),
    }
}
