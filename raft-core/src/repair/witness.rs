//! A node whose replica does not run still says what the members have acknowledged. It may be the only
//! one that can reveal an old copy.

use std::sync::Arc;

use crate::integrity::{Acknowledged, Notice};
use crate::message::Message;
use crate::storage::disk::Disk;
use crate::storage::snapshot::FileOwner;
use crate::storage::{salvage, trust};
use crate::types::{ClusterId, Term};

/// The table of a directory that is being read, repaired or replaced.
pub struct Witness {
    owner: FileOwner,
    table: Acknowledged,
}

impl Witness {
    /// `None` if the directory has no table that can be trusted.
    pub fn load(disk: &Arc<dyn Disk>) -> Option<Witness> {
        let table = trust::check(&**disk).and_then(|()| trust::load_acknowledged(&**disk));
        Some(Witness { table: table.ok()??, owner: salvage::owner_of(disk)? })
    }

    /// The table, if this message asks for it. It lacks the question's id, so it is evidence, but ends
    /// no quarantine: the log behind it is unknown.
    pub fn answer(&self, cluster: ClusterId, message: &Message) -> Option<Message> {
        let notice = Notice::decode(&message.body)?;
        let is_for_us = (cluster, message.to) == (self.owner.cluster, self.owner.node);
        (is_for_us && notice == Notice::Question).then(|| {
            let acknowledged = self.table.clone();
            let body = Notice::Table { acknowledged, is_leader: false, log: None }.encode();
            Message { from: message.to, to: message.from, term: Term(0), id: 0, body }
        })
    }
}
