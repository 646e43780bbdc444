//! How the events of a watch are grouped for sending, and how much memory a group takes.

use kv_api::keys::Event;

use crate::reference::Reference;

/// How much a watch may hold without reserving memory, while its client does not read.
const UNRESERVED_BYTES_MAX: usize = 64 << 10;
/// The maximum size of a response with several events.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// The size limit for a response or fragment. A single revision or event may exceed it. Most
/// clients refuse messages of more than 4 MiB.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The approximate memory use of an event in a response, not counting its keys and values.
const EVENT_OVERHEAD_BYTES: usize = 512;

/// Where a batch of events may end. That depends on where the client can resume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Batching {
    /// Each event is a message of its own, and the client can resume after any of them.
    #[default]
    Events,
    /// After a reconnect, an etcd client resumes after the revision of its last event. If the
    /// client had received only some events of that revision, it would miss the rest. So one
    /// response always holds all events of a revision.
    Revisions,
    /// Like `Revisions`, but a large response is sent in *fragments*, which the client reassembles.
    Fragments,
}

impl Batching {
    /// How many of `events` form the next batch: at least one event or revision, whatever its size.
    /// A batch of revisions has none after `last_revision`.
    pub(super) fn batch_length(self, events: &[Event], last_revision: u64) -> usize {
        if self == Batching::Events {
            return self.count_events_that_fit(events.chunks(1), UNRESERVED_BYTES_MAX);
        }
        let revisions = events.chunk_by(|a, b| a.id.revision == b.id.revision);
        let revisions = revisions.take_while(|it| it[0].id.revision <= last_revision);
        self.count_events_that_fit(revisions, BATCH_BYTES_MAX)
    }

    /// How many of the `unsent` events of a batch go into the next message.
    pub fn message_length(self, unsent: &[Event]) -> usize {
        match self {
            Batching::Events => 1,
            Batching::Revisions => unsent.len(),
            Batching::Fragments => self.count_events_that_fit(unsent.chunks(1), BATCH_BYTES_MAX),
        }
    }

    /// The memory to reserve before a batch is sent; `None` if the batch is too large to be sent.
    pub(super) fn memory_for(self, batch: &[Event]) -> Option<usize> {
        let bytes = || batch.iter().map(|it| self.event_bytes(it)).sum();
        match self {
            // The memory for each event is reserved when the event is encoded.
            Batching::Events => Some(0),
            Batching::Revisions => {
                Some(bytes()).filter(|it| *it <= RESPONSE_BYTES_MAX || batch.len() == 1)
            }
            Batching::Fragments => Some(memory_for_fragments(batch).min(bytes())),
        }
    }

    /// About how much memory an event takes once its values are loaded.
    pub fn event_bytes(self, event: &Event) -> usize {
        let value_lengths = event.record.iter().chain(&event.previous).map(|it| it.value_length());
        let bytes = event.key.len() + value_lengths.sum::<usize>();
        if self == Batching::Events {
            bytes
        } else {
            EVENT_OVERHEAD_BYTES + event.key.len() + bytes
        }
    }

    /// Takes whole groups from the start of `groups` for as long as they fit into `bytes_max`, and
    /// returns the number of events taken. The first group is always taken, whatever its size.
    fn count_events_that_fit<'a>(
        self,
        groups: impl Iterator<Item = &'a [Event]>,
        bytes_max: usize,
    ) -> usize {
        let (mut count, mut bytes) = (0, 0);
        for group in groups {
            bytes += group.iter().map(|it| self.event_bytes(it)).sum::<usize>();
            if bytes_max < bytes && count != 0 {
                break;
            }
            count += group.len();
        }
        count
    }
}

/// The memory needed to send `events` in fragments. Two fragments exist at a time: one is encoded
/// while the previous one is still being sent.
fn memory_for_fragments(events: &[Event]) -> usize {
    // Each event has a copy of its key, but shares its values with the store.
    let unsent_event_bytes: usize =
        events.iter().map(|event| EVENT_OVERHEAD_BYTES + event.key.len()).sum();
    let sizes = events.iter().map(|event| Batching::Fragments.event_bytes(event));
    unsent_event_bytes + 2 * sizes.fold(BATCH_BYTES_MAX, usize::max)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_api::keys::EventId;

    /// Regression: the estimate used to count a fixed size per event and leave out the keys.
    #[test]
    fn the_memory_for_fragments_includes_the_keys() {
        let (id, key) = (EventId::default(), bytes::Bytes::from(vec![7; 4096]));
        let events = vec![Event { id, key, record: None, previous: None }; 10_000];
        assert!(10_000 * 4096 < memory_for_fragments(&events));
    }
}
