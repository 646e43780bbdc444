//! What a front may know of the Raft node and its store without naming a client: the state of the cluster, and
//! totals. Nothing here shows a key.

use std::sync::Arc;
use std::time::Instant;

use carp::Ownership;
use kv_api::failure::Reason;
use kv_api::store_id::StoreId;
use kv_service::quota::Meter;
use kv_service::store::pins::Pins;
use kv_service::store::reservations::Reservations;
use kv_service::store::rights::has_own_quotas;
use kv_service::store::store_id::StoreIdOf;
use kv_service::upload::streamed::can_stream;
use raft_core::consensus::event::ReadRefusal;
use raft_core::internal::{Lag, Shortage};
use raft_core::node::NodeStatus;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, Time};
use raft_core::values::ValueStore;

use super::{KvNode, RunningRaft};

/// The numbers of the whole store.
pub struct Totals {
    pub key_count: u64,
    /// Of keys and values.
    pub bytes: u64,
    /// As the quota counts them.
    pub used_bytes: u64,
    pub history_bytes: u64,
}

/// The bytes that the parts of the Raft node take.
pub struct MemoryUse {
    pub store: u64,
    pub history: u64,
    pub log: u64,
    pub answers: u64,
    pub slows_writes: bool,
}

impl RunningRaft {
    pub fn status(&self) -> Arc<NodeStatus> {
        self.handle.status()
    }

    pub fn lag(&self) -> Lag {
        self.handle.lag()
    }

    pub fn now(&self) -> Time {
        self.handle.now()
    }

    pub async fn read_barrier(&self, deadline: Instant) -> Result<Index, ReadRefusal> {
        self.handle.read_barrier(Some(deadline)).await
    }

    pub fn shortage(&self) -> Option<Shortage> {
        self.handle.shortage()
    }

    pub fn revision(&self) -> u64 {
        self.store.revision()
    }

    pub fn cluster_level(&self) -> u32 {
        self.store.cluster_level()
    }

    pub fn reservations(&self) -> Arc<Reservations> {
        self.store.reservations()
    }

    pub fn ownership(&self) -> Option<Arc<Ownership>> {
        self.store.ownership()
    }

    pub fn map_epoch(&self) -> Option<u64> {
        self.store.map_epoch()
    }

    pub fn has_history(&self) -> bool {
        self.store.has_history()
    }

    pub fn has_own_quotas(&self) -> bool {
        has_own_quotas(&self.store)
    }

    pub fn store_id(&self) -> Option<StoreId> {
        StoreId::of(&self.store)
    }

    pub fn pins(&self) -> &Arc<Pins> {
        self.store.pins()
    }

    /// Only a record, which a client has read, names a value there.
    pub fn values(&self) -> &ValueStore {
        self.store.values()
    }

    pub fn has_damaged_values(&self) -> bool {
        self.values().stats().damaged != 0
    }

    /// The time to live of a key that a client has just read.
    pub fn ttl_ms_of(&self, key: &[u8]) -> Option<u64> {
        self.store.lease_of(key).map(|(_, ttl_ms)| ttl_ms)
    }

    /// What keys and values take of a quota, their overhead, and the leases.
    pub fn parts_of(&self, meter: &Meter) -> [u64; 3] {
        kv_service::quota::report::parts_of_quota(meter, &self.store.view())
    }

    pub fn totals(&self) -> Result<Totals, Reason> {
        self.whole_view().map(|store| Totals {
            key_count: store.key_count(),
            bytes: store.bytes(),
            used_bytes: store.used_bytes(),
            history_bytes: store.history_size().1,
        })
    }

    pub fn memory_use(&self) -> MemoryUse {
        MemoryUse {
            store: self.store.view().memory_bytes(),
            history: self.store.history_memory_bytes(),
            log: self.handle.log_bytes(),
            answers: self.store.answer_bytes(),
            slows_writes: self.handle.slows_writes(),
        }
    }
}

impl KvNode {
    /// Whether a value of this length can be sent to the leader in parts.
    pub fn can_stream(&self, key: &[u8], length: u64) -> bool {
        self.raft().is_some_and(|raft| can_stream(key, length, &raft.store, &self.quota.meter))
    }
}
