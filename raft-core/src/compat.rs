//! Methods under the names that they had in the release ac9c422. The old names of types and modules
//! are in the package `raft-core`, in the folder `compat`.

use std::time::{Duration, Instant};

use crate::config::Config;
use crate::consensus::Raft;
use crate::consensus::event::{ChunkRequest, ReadRefusal, TransferFailure};
use crate::log_writer::{LogWriter, SnapshotFileReader, WriteResult};
use crate::membership::Membership;
use crate::node::{EventReceiver, Handle, NodeStatus, Ticket};
use crate::proposals::UnknownOutcomeCause;
use crate::replica::{Input, PieceRequest, Replica};
use crate::state_machine::StateMachine;
use crate::storage::error::StorageError;
use crate::storage::meta::DataDir;
use crate::storage::{NewSegment, RemovalJob, SegmentJob, Storage};
use crate::types::{ClusterId, Entry, NodeId, Time};
use crate::write::Write;

#[doc(hidden)]
impl<S: StateMachine> Handle<S> {
    #[deprecated = "use `read_with_deadline`"]
    pub fn read_before<T: Send + 'static>(
        &self,
        deadline: Option<Instant>,
        query: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Ticket<Result<T, ReadRefusal>> {
        self.read_with_deadline(deadline, query)
    }

    #[deprecated = "use `transfer_leadership`"]
    pub fn transfer(&self, to: Option<NodeId>) -> Ticket<Result<NodeId, TransferFailure>> {
        self.transfer_leadership(to)
    }
}

#[doc(hidden)]
impl NodeStatus {
    #[deprecated = "use `is_leader`"]
    pub fn leads(&self) -> bool {
        self.is_leader()
    }

    #[deprecated = "use `core.last_contact`"]
    pub fn since_contact(&self, now: Time) -> Option<Duration> {
        self.core.last_contact.map(|contact| now.since(contact))
    }
}

#[doc(hidden)]
impl<E> EventReceiver<E> {
    #[deprecated = "use `missed_count`"]
    pub fn missed(&self) -> u64 {
        self.missed_count()
    }
}

#[doc(hidden)]
impl UnknownOutcomeCause {
    #[deprecated = "use `CoveredBySnapshot`"]
    #[allow(non_upper_case_globals, reason = "stands for a variant")]
    pub const SnapshotJump: Self = Self::CoveredBySnapshot;
}

#[doc(hidden)]
impl Config {
    #[deprecated = "use `first_error`"]
    pub fn fault(&self) -> Option<&'static str> {
        self.first_error()
    }
}

#[doc(hidden)]
impl Membership {
    #[deprecated = "use `is_valid`"]
    pub fn is_sound(&self) -> bool {
        self.is_valid()
    }
}

#[doc(hidden)]
impl Entry {
    #[deprecated = "use `size`"]
    pub fn weight(&self) -> u64 {
        self.size()
    }
}

#[doc(hidden)]
impl Raft {
    #[deprecated = "use `set_tracing`"]
    pub fn trace(&mut self, is_enabled: bool) {
        self.set_tracing(is_enabled);
    }

    #[deprecated = "use `last_contact`"]
    pub fn contact(&self) -> Option<Time> {
        self.last_contact()
    }
}

#[doc(hidden)]
impl<S: StateMachine> Replica<S> {
    #[deprecated = "use `set_tracing`"]
    pub fn trace(&mut self, is_enabled: bool) {
        self.set_tracing(is_enabled);
    }

    #[deprecated = "use `disk_has_room`"]
    pub fn has_room(&self) -> bool {
        self.disk_has_room()
    }

    #[deprecated = "use `has_ended`"]
    pub fn is_over(&self) -> bool {
        self.has_ended()
    }

    #[deprecated = "use `pending_counts`"]
    pub fn pending(&self) -> (usize, usize) {
        self.pending_counts()
    }
}

#[doc(hidden)]
impl LogWriter {
    #[deprecated = "use `adopt_segment`"]
    pub fn adopt(&mut self, now: Time, segment: Result<NewSegment, StorageError>) {
        self.adopt_segment(now, segment);
    }

    #[deprecated = "use `take_removal_job`"]
    pub fn removal(&mut self) -> Option<RemovalJob> {
        self.take_removal_job()
    }

    #[deprecated = "use `run_due_writes`"]
    pub fn work(
        &mut self,
        now: Time,
        writes: Vec<Write>,
        is_closing: bool,
    ) -> Result<WriteResult, StorageError> {
        self.run_due_writes(now, writes, is_closing)
    }
}

#[doc(hidden)]
impl SnapshotFileReader {
    #[deprecated = "use `read_chunk`"]
    pub fn chunk(&self, request: ChunkRequest) -> Input {
        self.read_chunk(request)
    }

    #[deprecated = "use `read_piece`"]
    pub fn piece(&mut self, request: &PieceRequest) -> Input {
        self.read_piece(request)
    }
}

#[doc(hidden)]
impl Storage {
    #[deprecated = "use `append_empty_batch`"]
    pub fn quiet(&mut self) -> Result<(), StorageError> {
        self.append_empty_batch()
    }

    #[deprecated = "use `segment_job`"]
    pub fn needs_segment(&mut self) -> Option<SegmentJob> {
        self.segment_job()
    }

    #[deprecated = "use `adopt_segment`"]
    pub fn adopt(&mut self, segment: NewSegment) {
        self.adopt_segment(segment);
    }

    #[deprecated = "use `take_removal_job`"]
    pub fn removal(&mut self) -> Option<RemovalJob> {
        self.take_removal_job()
    }
}

#[doc(hidden)]
impl DataDir {
    #[deprecated = "use `set_cluster`"]
    pub fn form(&mut self, cluster: ClusterId) -> Result<(), StorageError> {
        self.set_cluster(cluster)
    }
}
