//! Merges the watches of several clusters into one. It decides which clusters to follow and from where,
//! what to deliver next, and where a watch resumes. It does no IO: the client library and the simulator
//! keep a connection for each *part*, and report what arrives.
//!
//! - The events of one revision of one cluster stay together, also across a resume.
//! - The changes of each key come in order, also if the key moves.
//! - A part fails before it passes slots that may have come from a cluster that the watch cannot follow.
//! - Each part queues little. While it is full, its connection is not read.
//!
//! The order of a key rests on two facts. Its revisions rise through a move, and a source gives up a slot
//! before the destination serves it. So after a cluster has [told of a move](ShardNotice), its events wait
//! until each other cluster has delivered all below their revision, or below that of the move. A cluster with
//! lower revisions may never get there. It is asked for the revision of its own last move, and has to
//! deliver only what is below that. This happens once for a move, so that no cluster delays another between moves.
//!
//! A node of 0.7.0 tells neither of moves nor of the end of a revision. Each of its events is taken for a
//! move, and waits for the next message.

mod part;

use std::collections::{BTreeMap, BTreeSet};

use carp::{ClusterName, Epoch};

use self::part::{End, Membership, Move, Part, Question, Queued};
use super::notice::{Members, ShardNotice};
use super::position::{WatchPosition, end_of_revision, id_before};
use crate::keys::{Event, EventId};

/// Where a watch begins.
#[derive(Clone, Debug)]
pub enum Start {
    /// With the next change.
    Now,
    /// With this event of the only cluster, or the first one after it.
    At(EventId),
    /// After a position in a store with a shard map.
    After(WatchPosition),
}

/// Why a watch cannot begin there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadStart {
    /// Each of several clusters has its own revisions.
    NeedsPosition,
    /// There is no shard map.
    NeedsRevision,
    /// A cluster has left the map, and has taken along changes that may come after the position.
    ClusterHasLeft,
}

/// Names the connection to one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartId(u64);

/// An event as it is delivered.
#[derive(Debug)]
pub struct Change<T> {
    /// The change.
    pub event: Event,
    /// What the connection has passed with it.
    pub extra: T,
    /// Whether the next event belongs to the same revision.
    pub more: bool,
}

/// One watch. `T` travels with each event, and `E` says why a part has failed.
pub struct Merger<T, E> {
    parts: BTreeMap<PartId, Part<T, E>>,
    /// The parts that have no connection yet.
    new_parts: Vec<PartId>,
    /// The clusters that have left the map, and whose parts have ended.
    former_members: BTreeSet<ClusterName>,
    /// The newest map that any server has shown.
    members: Option<Members>,
    /// Kept until a server has said whether there is a map.
    start: Option<Start>,
    /// Numbers the parts, the events and the moves.
    count: u64,
}

/// Which clusters are followed.
impl<T, E> Merger<T, E> {
    /// `map` is `None` if no server has said yet whether there is one.
    ///
    /// # Errors
    /// The start does not fit the map.
    pub fn new(start: Start, map: Option<Option<Members>>) -> Result<Self, BadStart> {
        let (parts, new_parts, former_members) = Default::default();
        let mut merger =
            Merger { parts, new_parts, former_members, members: None, start: None, count: 0 };
        match (map, &start) {
            (Some(Some(members)), _) => merger.begin(start, members)?,
            (_, Start::After(_)) => return Err(BadStart::NeedsRevision),
            (map, _) => {
                merger.add_part(None, &start, Epoch(0));
                merger.start = map.is_none().then_some(start);
            }
        }
        Ok(merger)
    }

    fn begin(&mut self, start: Start, members: Members) -> Result<(), BadStart> {
        match &start {
            Start::At(id) if 1 < id.revision && 1 < members.urls.len() => {
                return Err(BadStart::NeedsPosition);
            }
            Start::After(position)
                if !position.0.keys().all(|it| members.urls.contains_key(it)) =>
            {
                return Err(BadStart::ClusterHasLeft);
            }
            _ => {}
        }
        self.members = Some(members);
        self.follow_members(&start);
        Ok(())
    }

    /// Takes a map from any server. A cluster that is new in it is followed from its first revision.
    pub fn on_members(&mut self, members: Members) {
        if self.members.as_ref().is_some_and(|it| it.epoch <= members.epoch) {
            self.members = Some(members);
            self.follow_members(&Start::At(EventId::default()));
        }
    }

    fn follow_members(&mut self, start: &Start) {
        let Some(Members { epoch, urls }) = self.members.clone() else { return };
        for name in urls.into_keys() {
            match self.parts.values_mut().find(|it| it.name.as_ref() == Some(&name)) {
                Some(part) => part.membership = Membership::ListedAt(epoch),
                None => self.add_part(Some(name), start, epoch),
            }
        }
    }

    fn add_part(&mut self, name: Option<ClusterName>, start: &Start, epoch: Epoch) {
        let after = match start {
            Start::Now => None,
            Start::At(id) => Some(id_before(*id)),
            Start::After(position) => {
                let known = name.as_ref().and_then(|it| position.0.get(it));
                Some(known.copied().unwrap_or(end_of_revision(0)))
            }
        };
        let id = PartId(self.next_number());
        self.parts.insert(id, Part::new(name, after, epoch));
        self.new_parts.push(id);
    }

    /// A part for which the caller has to open a connection.
    pub fn take_new_part(&mut self) -> Option<PartId> {
        self.new_parts.pop()
    }

    /// The cluster of a part, once the watch has seen a map.
    pub fn name_of(&self, id: PartId) -> Option<&ClusterName> {
        self.parts.get(&id)?.name.as_ref()
    }

    /// Where the cluster of a part is, while the map lists it.
    pub fn urls_of(&self, id: PartId) -> Option<&[String]> {
        self.members.as_ref()?.urls.get(self.name_of(id)?).map(Vec::as_slice)
    }

    /// Where the next connection of a part continues; `None` for the present.
    pub fn last_id(&self, id: PartId) -> Option<EventId> {
        self.parts.get(&id)?.last_id
    }

    /// Whether the watch has every change from now on.
    pub fn has_begun(&self) -> bool {
        let has_begun = |it: &Part<T, E>| it.position().is_some() && self.start.is_none();
        self.parts.values().all(|it| it.end.is_some() || has_begun(it))
    }

    fn next_number(&mut self) -> u64 {
        self.count += 1;
        self.count
    }
}

/// What the connection of a part reports. It ends with [`on_failed`](Merger::on_failed).
impl<T, E> Merger<T, E> {
    /// Whether the connection may read its next message.
    pub fn has_room(&self, id: PartId) -> bool {
        self.parts.get(&id).is_none_or(Part::has_room)
    }

    /// # Errors
    /// This is the first map that the watch sees, and its start does not fit. Or a cluster has come and gone unseen,
    /// or has returned.
    pub fn on_notice(&mut self, id: PartId, notice: ShardNotice) -> Result<(), BadStart> {
        self.note_move(id, notice.moved_at);
        // A node that lags still lists a cluster that has left.
        let listed = notice.map.iter().flat_map(|(_, members)| members.urls.keys());
        let mut sources = notice.former_members;
        sources.extend(listed.map(|name| (name.clone(), notice.moved_at)));
        let is_outside = notice.map.as_ref().is_some_and(|(own, it)| !it.urls.contains_key(own));
        self.take_map(id, notice.map, Some(notice.moved_at))?;
        let Some(last_id) = self.last_id(id) else { return Ok(()) };
        // Until a cluster hears that it is added again, it offers the changes from before it left.
        let part = &self.parts[&id];
        let has_returned =
            is_outside && 0 < notice.moved_at && matches!(part.membership, Membership::ListedAt(_));
        if has_returned && !part.has_received_below(notice.moved_at) {
            return Err(BadStart::ClusterHasLeft);
        }
        let is_missed =
            |(name, moved_at)| last_id < end_of_revision(moved_at) && !self.has_followed(&name);
        if sources.into_iter().any(is_missed) { Err(BadStart::ClusterHasLeft) } else { Ok(()) }
    }

    fn has_followed(&self, name: &ClusterName) -> bool {
        self.former_members.contains(name)
            || self.parts.values().any(|it| it.name.as_ref() == Some(name))
    }

    /// Like [`on_notice`](Merger::on_notice), with the map of a node that sends none.
    ///
    /// # Errors
    /// The start does not fit the first map.
    pub fn on_map(
        &mut self,
        id: PartId,
        map: Option<(ClusterName, Members)>,
    ) -> Result<(), BadStart> {
        self.take_map(id, map, None)
    }

    fn take_map(
        &mut self,
        id: PartId,
        map: Option<(ClusterName, Members)>,
        moved_at: Option<u64>,
    ) -> Result<(), BadStart> {
        let start = self.start.take().unwrap_or(Start::At(EventId::default()));
        let Some(((name, members), part)) = map.zip(self.parts.get_mut(&id)) else { return Ok(()) };
        let is_listed = members.urls.contains_key(part.name.get_or_insert(name));
        part.was_closed &= !is_listed;
        // A cluster that is being added may still have a map without itself.
        let is_outdated =
            matches!(part.membership, Membership::ListedAt(it) if members.epoch <= it);
        if !is_listed && !is_outdated {
            part.membership = Membership::Left(moved_at);
        }
        match self.members {
            Some(_) => self.on_members(members),
            None => self.begin(start, members)?,
        }
        Ok(())
    }

    fn note_move(&mut self, id: PartId, revision: u64) {
        let number = self.next_number();
        if let Some(part) = self.parts.get_mut(&id).filter(|it| it.last_move.revision < revision) {
            part.last_move = Move { revision, number };
        }
    }

    /// `more` is `None` from a node of 0.7.0.
    pub fn on_event(&mut self, id: PartId, event: Event, extra: T, more: Option<bool>) {
        if more.is_none() {
            self.note_move(id, event.id.revision);
        }
        let number = self.next_number();
        if let Some(part) = self.parts.get_mut(&id) {
            part.push(event, extra, more, number);
        }
    }

    /// The cluster has sent all events up to `position`, or the watch begins there.
    pub fn on_progress(&mut self, id: PartId, position: EventId) {
        if let Some(part) = self.parts.get_mut(&id) {
            part.advance(position);
        }
    }

    /// A server has closed the stream normally.
    pub fn on_closed(&mut self, id: PartId) {
        if let Some(part) = self.parts.get_mut(&id) {
            part.was_closed = true;
        }
    }

    /// Whether it is no use to wait for a cluster that does not answer, because it has left the map.
    pub fn has_left(&self, id: PartId) -> bool {
        self.name_of(id).is_some() && self.urls_of(id).is_none()
    }

    /// The error is delivered after the events of the part, unless the watch needs nothing more of it.
    pub fn on_failed(&mut self, id: PartId, error: E) {
        if let Some(part) = self.parts.get_mut(&id) {
            part.finish(if part.is_drained() { End::Complete } else { End::Failed(Some(error)) });
        }
    }

    /// Whether the cluster has to be asked for the revision of its last move.
    pub fn has_question(&self, id: PartId) -> bool {
        let Some(part) = self.parts.get(&id).filter(|it| it.is_active()) else { return false };
        part.question.is_none() && self.others(id).any(|it| !is_cleared(part, it.last_move))
    }

    /// The question is about to be sent. Its answer has to come from a linearizable read.
    pub fn on_asking(&mut self, id: PartId) {
        if let Some(part) = self.parts.get_mut(&id) {
            part.question = Some(Question { move_number: self.count, answer: None });
        }
    }

    /// No slot has left the cluster after this revision.
    pub fn on_answer(&mut self, id: PartId, moved_at: u64) {
        if let Some(question) = self.parts.get_mut(&id).and_then(|it| it.question.as_mut()) {
            question.answer = Some(moved_at);
        }
    }

    /// Whether events wait to hear how far the cluster has got. A node of 0.7.0 says that only on a new connection.
    pub fn needs_progress(&self, id: PartId) -> bool {
        let Some(part) = self.parts.get(&id) else { return false };
        let answer = part.question.and_then(|it| it.answer);
        part.is_end_of_revision_unknown()
            || answer.is_some_and(|it| !part.has_received_below(it)) && self.has_events()
    }

    /// Whether any event waits to be delivered.
    pub fn has_events(&self) -> bool {
        self.parts.values().any(|it| it.head().is_some())
    }

    /// The same for the events of one part.
    pub fn has_events_of(&self, id: PartId) -> bool {
        self.parts.get(&id).is_some_and(|it| it.head().is_some())
    }

    fn others(&self, id: PartId) -> impl Iterator<Item = &Part<T, E>> {
        self.parts.iter().filter(move |(it, part)| **it != id && part.is_active()).map(|it| it.1)
    }
}

/// What is delivered.
impl<T, E> Merger<T, E> {
    /// The next event or error, if one is ready. Call it after each report, as soon as the receiver can take one.
    pub fn deliver(&mut self) -> Option<Result<Change<T>, E>> {
        for part in self.parts.values_mut() {
            if let Some(Question { move_number, answer: Some(moved_at) }) = part.question
                && part.has_delivered_below(moved_at)
            {
                (part.cleared_move, part.question) = (move_number, None);
            }
            if part.head().is_none()
                && let Some(End::Failed(error @ Some(_))) = &mut part.end
            {
                return error.take().map(Err);
            }
        }
        self.remove_ended_parts();
        let is_open = |it: &Part<T, E>| it.is_active() && it.is_within_revision();
        let has_open_revision = self.parts.values().any(is_open);
        let ready = self.parts.iter().filter_map(|(id, part)| {
            let head = part.head().filter(|it| it.more.is_some())?;
            let is_ready =
                if has_open_revision { is_open(part) } else { self.is_in_order(*id, head) };
            is_ready.then_some((head.number, *id))
        });
        let (_, id) = ready.min()?;
        self.parts.get_mut(&id)?.pop().map(Ok)
    }

    /// Whether no other cluster can have an older change of a key of this revision.
    fn is_in_order(&self, id: PartId, head: &Queued<T>) -> bool {
        let revision = head.last_move.revision.min(head.event.id.revision);
        self.others(id).all(|it| is_cleared(it, Move { revision, ..head.last_move }))
    }

    /// A failed part stays while the map lists its cluster, which would otherwise be read anew.
    fn remove_ended_parts(&mut self) {
        let is_removable = |(id, part): &(&PartId, &Part<T, E>)| match part.end {
            Some(End::Complete) => part.head().is_none(),
            Some(End::Failed(None)) => self.has_left(**id),
            _ => false,
        };
        let ended = Vec::from_iter(self.parts.iter().filter(is_removable).map(|it| *it.0));
        if !ended.is_empty() {
            self.former_members.extend(ended.iter().filter_map(|id| self.parts.remove(id)?.name));
            self.follow_members(&Start::At(EventId::default()));
        }
    }

    /// Whether every part has ended, and all has been delivered.
    pub fn is_over(&self) -> bool {
        self.parts.values().all(|it| matches!(it.end, Some(End::Failed(None))))
    }

    /// The position after what has been delivered. `None` unless the watch has begun in several clusters.
    pub fn position(&self) -> Option<WatchPosition> {
        let ids = self.counted_parts().map(|it| it.name.clone().zip(it.position()));
        ids.collect::<Option<BTreeMap<_, _>>>().filter(|it| 1 < it.len()).map(WatchPosition)
    }

    /// The same for a watch of one cluster.
    pub fn only_position(&self) -> Option<EventId> {
        let mut parts = self.counted_parts();
        parts.next().filter(|_| parts.next().is_none())?.position()
    }

    /// A cluster that has left must not stay in the position, which would then be refused.
    fn counted_parts(&self) -> impl Iterator<Item = &Part<T, E>> {
        self.parts.values().filter(|it| it.head().is_some() || !it.is_drained())
    }
}

/// Whether a cluster has delivered all its changes that may precede a move to another one.
fn is_cleared<T, E>(part: &Part<T, E>, to_other: Move) -> bool {
    to_other.number <= part.cleared_move || part.has_delivered_below(to_other.revision)
}
