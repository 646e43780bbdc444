//! One mirror of a pair: carries out the rules of `merge` and `changes`. All IO goes through
//! [`Cluster`], so that the tests run this code in random interleavings.
//!
//! Each write requires that the mark is unchanged. So after an unknown outcome the mirror starts
//! again from the stored mark, and a write that arrives late has no effect.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use kv_client::transaction::RecordField::{CreateRevision, Lease, ModRevision};
use kv_client::transaction::Relation::{Equal, Less, NotEqual};
use kv_client::transaction::{Command, Compare, ListQuery, Operation, OperationResult};
use kv_client::{EventId, KeyRange, Record};

use super::changes::{SourceChanges, TargetChanges, Verdict};
use super::cluster::{Cluster, copy_if, read};
use super::mark::{self, Mark, Undecided, after, mark_key};
use super::merge::{self, Decision, Hints};
use super::{BATCH_PAUSE, RETRY_PAUSE, Stop};
use crate::batch::{BATCH_KEYS_MAX, Batch, compare};
use crate::lock_key::lease_in_name;
use crate::output::{count_with_noun, escaped};
use crate::user_keys::{KeyCounts, is_user_key};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this many polls, the user is told what the mirror waits for.
const SILENT_POLLS: u64 = 20;
/// The memory for changes that wait for later ones to make room.
const WAITING_BYTES_MAX: usize = 256 << 20;
/// While changes keep coming, a batch that does not fit is tried again after this many pauses.
const READ_AHEAD_PAUSES_MAX: u32 = 10;

/// The two ends of a mirror.
pub struct Pair<'a, C> {
    pub source: &'a C,
    pub target: &'a C,
    pub prefix: &'a Bytes,
    /// Set once the other mirror has answered. It stays set even if a cluster is replaced by one
    /// without a mark.
    pub is_paired: &'a Cell<bool>,
    /// Tells the user something.
    pub note: &'a dyn Fn(String),
    /// The same, even with `--quiet`.
    pub warn: &'a dyn Fn(String),
}

impl<C: Cluster> Pair<'_, C> {
    /// The key of this mirror's mark, in the target.
    pub fn own_key(&self) -> Bytes {
        mark_key(self.prefix, self.source.id())
    }

    /// The key of the other mirror's mark, in the source.
    pub fn other_key(&self) -> Bytes {
        mark_key(self.prefix, self.target.id())
    }

    /// Whether the source wins conflicts.
    fn is_primary(&self) -> bool {
        self.target.id() < self.source.id()
    }

    pub async fn run(&self, hints: &mut Hints) -> Result<Infallible, Stop> {
        let (own, revision, other) = self.agree_on_round(hints).await?;
        self.is_paired.set(true);
        let from = own.seen.max(after(own.cut));
        let mut writer = Writer {
            cluster: self.target,
            watch: self.watch(self.target, from).await,
            changes: TargetChanges::new(self.own_key(), self.is_primary(), from),
            key: self.own_key(),
            mark: own,
            revision,
        };
        if !writer.mark.is_merged {
            self.merge(&mut writer, &other).await?;
        }
        let winner = if self.is_primary() { "source" } else { "destination" };
        (self.note)(format!(
            "the clusters mirror each other, and the {winner} wins conflicts; following the changes"
        ));
        self.follow(writer).await
    }

    /// Returns the own mark, its revision, and the other mirror's mark.
    async fn agree_on_round(&self, hints: &mut Hints) -> Result<(Mark, u64, Mark), Stop> {
        let mut poll_count = 0;
        loop {
            let (own, _) = read(self.target, self.own_key()).await?;
            let (other, _) = read(self.source, self.other_key()).await?;
            let revision = own.as_ref().map_or(0, |it| it.mod_revision);
            let [own, other] = [own, other].map(|it| it.as_ref().and_then(Mark::from_record));
            let other = other.filter(|other| other.target == self.source.id());
            // The marks describe certain clusters, not whichever have the addresses now.
            self.source.check_id().await?;
            self.target.check_id().await?;
            let id = self.target.id();
            if let Some(mut mark) = merge::new_round(own.as_ref(), other.as_ref(), id, hints) {
                // A restored cluster has no history from before the restore.
                if mark.is_restored && own.is_none_or(|own| own.target != id) {
                    let oldest = self.target.oldest_revision(&self.own_key()).await?;
                    mark.unsure_until = mark.unsure_until.max(oldest);
                }
                write_marked(self.target, &self.own_key(), &mut mark, revision, Vec::new()).await?;
                *hints = Hints::default();
                continue;
            }
            if let Some((own, other)) = own.zip(other)
                && !merge::must_wait(&own, &other, self.is_primary())
            {
                return Ok((own, revision, other));
            }
            poll_count += 1;
            if poll_count == SILENT_POLLS {
                let (own, other) = (escaped(&self.own_key()), escaped(&self.other_key()));
                (self.note)(format!(
                    "waiting for the mirror in the other direction. If there will be none, stop \
                     this one, and delete `{other}` in the source and `{own}` in the destination"
                ));
            }
            self.source.sleep(POLL_INTERVAL).await;
        }
    }

    async fn merge(&self, writer: &mut Writer<'_, C>, other: &Mark) -> Result<(), Stop> {
        let own = writer.mark.clone();
        let mut sources = Records::new(self.source, self.prefix, &self.other_key(), other);
        let mut targets = Records::new(self.target, self.prefix, &self.own_key(), &own);
        let (mut batch, mut count) = (Batch::default(), 0);
        let (mut undecided, mut undecided_count) = (Undecided::default(), 0);
        // From the first refusal by a quota on, all writes wait for the last one.
        let (mut writes, mut waiting_bytes) = (Vec::new(), None);
        while !writer.mark.is_merged {
            let next_key = sources.peek().await?.into_iter().chain(targets.peek().await?).min();
            if let Some(key) = &next_key {
                let ((source, _), (target, revision)) = (sources.take(key), targets.take(key));
                let decision =
                    merge::decide(&own, other, self.is_primary(), source.as_ref(), target.as_ref());
                if decision != Decision::Skip {
                    let bytes = source.as_ref().map_or(0, |it| it.value.len());
                    batch.add(key.clone(), bytes, (decision, source, target.is_some(), revision));
                }
                if !batch.is_full() {
                    continue;
                }
            }
            writer.catch_up().await?;
            if let Some(bytes) = &mut waiting_bytes {
                *bytes += batch.bytes();
            }
            for (key, (decision, source, is_in_target, revision)) in batch.take() {
                if writer.changes.contains(&key) {
                    continue;
                }
                if decision == Decision::Copy {
                    let is_unchanged = compare(&key, ModRevision, Equal, revision);
                    writes.push(Write::new(vec![is_unchanged], key, source.map(|it| it.value)));
                    count += 1;
                    continue;
                }
                (self.warn)(describe_undecided(&key, source.is_some(), is_in_target));
                source.inspect(|it| undecided.source.add(it.mod_revision));
                if is_in_target {
                    undecided.target.add(revision);
                }
                undecided_count += 1;
            }
            let is_last = next_key.is_none();
            let old_mark = other.former_target.as_ref().filter(|_| is_last);
            writes
                .extend(old_mark.map(|id| Write::new(Vec::new(), mark_key(self.prefix, id), None)));
            let advance = |mark: &mut Mark| {
                if is_last {
                    (mark.is_merged, mark.is_restored) = (true, false);
                    (mark.next, mark.undecided) = (after(other.cut), undecided);
                }
            };
            if waiting_bytes.is_none() {
                match writer.write(&writes, advance).await {
                    Ok(()) => writes.clear(),
                    Err(Stop::Full) => waiting_bytes = Some(0),
                    Err(stop) => return Err(stop),
                }
            }
            match waiting_bytes {
                Some(_) if is_last => writer.write_in_order(&writes, advance).await?,
                Some(WAITING_BYTES_MAX..) => return Err(Stop::Full),
                _ => {}
            }
        }
        let (changes, remarks) = (count_with_noun(count, "change"), sources.counts.remarks());
        let left = match undecided_count {
            0 => String::new(),
            count => format!(", and left {} undecided", count_with_noun(count, "key")),
        };
        (self.note)(format!("compared all keys, and copied {changes}{left}{remarks}"));
        Ok(())
    }

    async fn follow(&self, mut writer: Writer<'_, C>) -> Result<Infallible, Stop> {
        let mut watch = self.watch(self.source, writer.mark.next).await;
        let mut changes = SourceChanges::new(self.other_key(), &writer.mark);
        while !changes.has_round_ended {
            tokio::select! {
                biased;
                event = self.source.next_event(&mut watch) => changes.push(event?),
                event = self.target.next_event(&mut writer.watch) => writer.changes.push(event?)?,
            }
            if !changes.is_due(&writer.mark) {
                writer.changes.forget_before(changes.seen);
                continue;
            }
            while !changes.batch.is_full() && !changes.has_round_ended {
                tokio::select! {
                    biased;
                    event = self.source.next_event(&mut watch) => changes.push(event?),
                    () = self.source.sleep(BATCH_PAUSE) => break,
                }
            }
            let mut result = self.copy(&changes, &mut writer, false).await;
            while let Err(Stop::Full) = result {
                result = self.copy(&changes, &mut writer, true).await;
                if let Err(Stop::Full) = result {
                    self.read_ahead(&mut watch, &mut changes).await?;
                }
            }
            result?;
            changes.batch.take();
            writer.changes.forget_before(changes.seen);
        }
        Err(Stop::Gap)
    }

    /// Adds later changes to a batch that does not fit, since they may make room. Fails if it gets none.
    async fn read_ahead(
        &self,
        watch: &mut C::Watch,
        changes: &mut SourceChanges,
    ) -> Result<(), Stop> {
        let bytes = changes.batch.bytes();
        // Each attempt to fit reads all keys of the batch, so wait for the end of a burst of changes.
        for _ in 0..READ_AHEAD_PAUSES_MAX {
            let (before, mut pause) = (changes.batch.bytes(), pin!(self.source.sleep(RETRY_PAUSE)));
            while changes.batch.bytes() < WAITING_BYTES_MAX && !changes.has_round_ended {
                tokio::select! {
                    biased;
                    event = self.source.next_event(watch) => changes.push(event?),
                    () = &mut pause => break,
                }
            }
            if changes.batch.bytes() == before {
                break;
            }
        }
        if bytes < changes.batch.bytes() { Ok(()) } else { Err(Stop::Full) }
    }

    async fn copy(
        &self,
        changes: &SourceChanges,
        writer: &mut Writer<'_, C>,
        makes_room: bool,
    ) -> Result<(), Stop> {
        let batch = &changes.batch.changes;
        if batch.values().any(|change| writer.changes.affect(change)) {
            writer.catch_up().await?;
        }
        let (mut writes, mut conflicts) = (Vec::new(), Vec::new());
        // An earlier attempt to make room may have got past some.
        for (key, change) in batch.iter().filter(|it| writer.mark.next < it.1.next) {
            let mut compares = match writer.changes.verdict(key, change) {
                Verdict::Write => Vec::new(),
                Verdict::WriteIfUnchanged => vec![compare(key, ModRevision, Less, writer.revision)],
                Verdict::Conflict => {
                    conflicts.push(escaped(key));
                    continue;
                }
                Verdict::Echo => continue,
            };
            // The target can have a lock of the same name as a key that was deleted.
            compares.extend(lease_in_name(key).map(|lease| compare(key, Lease, NotEqual, lease)));
            if *key != writer.key {
                let write = Write::new(compares, key.clone(), change.value.clone());
                writes.push(Write { position: Some((change.next, change.seen)), ..write });
            }
        }
        if makes_room {
            writes.sort_by_key(|it| it.position);
        }
        let advance = |mark: &mut Mark| (mark.next, mark.seen) = (changes.next, changes.seen);
        let result = match makes_room {
            true => writer.write_in_order(&writes, advance).await,
            false => writer.write(&writes, advance).await,
        };
        for key in conflicts.iter().filter(|_| !matches!(result, Err(Stop::Full))) {
            (self.note)(format!("both clusters changed `{key}`; the destination wins"));
        }
        result
    }

    /// Begins with the whole revision of `from`, whose first event may be a mark.
    async fn watch(&self, cluster: &C, from: EventId) -> C::Watch {
        cluster.watch(self.prefix, EventId { number: 0, ..from }).await
    }
}

fn describe_undecided(key: &[u8], is_in_source: bool, is_in_target: bool) -> String {
    let key = escaped(key);
    let (state, advice) = match (is_in_source, is_in_target) {
        (true, true) => ("has different values", "put the right one in either cluster"),
        (true, false) => ("is only in the source", "put it again or delete it there"),
        (false, _) => ("is only in the destination", "put it again or delete it there"),
    };
    format!(
        "undecided: `{key}` {state}, and the histories no longer show which side is newer. Both \
         stay as they are; to decide, {advice}"
    )
}

#[derive(Clone)]
struct Write {
    key: Bytes,
    /// `None` for a delete.
    value_bytes: Option<usize>,
    operation: Operation,
    /// `next` and `seen` of the mark after it. A merge has none.
    position: Option<(EventId, EventId)>,
}

impl Write {
    fn new(compares: Vec<Compare>, key: Bytes, value: Option<Bytes>) -> Write {
        let value_bytes = value.as_ref().map(Bytes::len);
        Write { operation: copy_if(compares, key.clone(), value), key, value_bytes, position: None }
    }
}

/// Writes to the target, and follows its changes.
struct Writer<'a, C: Cluster> {
    cluster: &'a C,
    watch: C::Watch,
    changes: TargetChanges,
    key: Bytes,
    mark: Mark,
    /// The revision of the stored mark.
    revision: u64,
}

impl<C: Cluster> Writer<'_, C> {
    /// Learns all changes that the target has made so far. A watch does not say when it has
    /// delivered them all, so this writes the mark and waits for its event.
    async fn catch_up(&mut self) -> Result<(), Stop> {
        self.write(&[], |_| {}).await
    }

    /// Takes several transactions. A write that makes room ahead of its turn is repeated in its turn, because
    /// until the mark has passed it, the other mirror counts on it to replace a change in the target.
    async fn write_in_order(
        &mut self,
        writes: &[Write],
        advance: impl FnOnce(&mut Mark),
    ) -> Result<(), Stop> {
        let changes = Vec::from_iter(writes.iter().map(|it| (it.key.clone(), it.value_bytes)));
        let mut written_count = 0;
        for (index, early) in self.cluster.early_changes(&changes).await.ok_or(Stop::Full)? {
            self.write_batches(&writes[written_count..index]).await?;
            let early = early.iter().map(|it| Write { position: None, ..writes[*it].clone() });
            self.write_batches(&Vec::from_iter(early)).await?;
            written_count = index;
        }
        self.write_batches(&writes[written_count..]).await?;
        self.write(&[], advance).await
    }

    async fn write_batches(&mut self, writes: &[Write]) -> Result<(), Stop> {
        let (mut batch, mut start) = (Batch::default(), 0);
        for (index, last) in writes.iter().enumerate() {
            batch.add(last.key.clone(), last.value_bytes.unwrap_or(0), ());
            if batch.is_full() || index + 1 == writes.len() {
                let advance = |mark: &mut Mark| {
                    (mark.next, mark.seen) = last.position.unwrap_or((mark.next, mark.seen));
                };
                self.write(&writes[start..=index], advance).await?;
                (batch, start) = (Batch::default(), index + 1);
            }
        }
        Ok(())
    }

    async fn write(
        &mut self,
        writes: &[Write],
        advance: impl FnOnce(&mut Mark),
    ) -> Result<(), Stop> {
        let mut mark = self.mark.clone();
        advance(&mut mark);
        let writes = writes.iter().map(|it| it.operation.clone()).collect();
        self.revision =
            write_marked(self.cluster, &self.key, &mut mark, self.revision, writes).await?;
        self.mark = mark;
        while self.changes.marked_revision < self.revision {
            self.changes.push(self.cluster.next_event(&mut self.watch).await?)?;
        }
        self.mark.add_copies(self.revision, self.changes.changed_revision);
        Ok(())
    }
}

/// Writes the mark and `writes`, if the stored mark is at `revision`. Returns the new revision.
async fn write_marked(
    cluster: &impl Cluster,
    key: &Bytes,
    mark: &mut Mark,
    revision: u64,
    mut writes: Vec<Operation>,
) -> Result<u64, Stop> {
    mark.is_alone = writes.is_empty();
    writes.insert(0, Operation::Put { key: key.clone(), value: mark::encode(mark) });
    let compares = vec![compare(key, ModRevision, Equal, revision)];
    let result = cluster.execute(Command { compares, then: writes, otherwise: Vec::new() }).await?;
    if result.succeeded { Ok(result.revision) } else { Err(Stop::Restart) }
}

/// The user keys of a cluster, in order.
struct Records<'a, C> {
    cluster: &'a C,
    /// A key that is missing from a page counts as deleted. With this condition, neither another
    /// cluster at the same address nor a single shard can answer.
    has_mark: Compare,
    next_page: Option<ListQuery>,
    items: VecDeque<(Bytes, Record)>,
    /// Those of the items that count as missing.
    left_out: BTreeSet<Bytes>,
    counts: KeyCounts,
}

impl<'a, C: Cluster> Records<'a, C> {
    fn new(cluster: &'a C, prefix: &[u8], mark_key: &Bytes, mark: &Mark) -> Self {
        let (range, limit) = (KeyRange::with_prefix(prefix), BATCH_KEYS_MAX as u32);
        Records {
            cluster,
            has_mark: compare(mark_key, CreateRevision, Equal, mark.created),
            next_page: Some(ListQuery { range, limit, ..ListQuery::default() }),
            items: VecDeque::new(),
            left_out: BTreeSet::new(),
            counts: KeyCounts::default(),
        }
    }

    async fn peek(&mut self) -> Result<Option<Bytes>, Stop> {
        while let Some(query) = self.next_page.take_if(|_| self.items.is_empty()) {
            let compares = vec![self.has_mark.clone()];
            let then = vec![Operation::List(Box::new(query.clone()))];
            let list = self.cluster.execute(Command { compares, then, otherwise: Vec::new() });
            let Some(OperationResult::Listed(page)) = list.await?.operations.pop() else {
                return Err(Stop::Restart);
            };
            self.next_page = page.next.map(|last| ListQuery { after: Some(last), ..query });
            self.left_out = self.cluster.left_out(&page.items).await?;
            self.items = page.items.into();
            self.items.retain(|(key, record)| {
                self.counts.admit(key, record, self.left_out.contains(key));
                is_user_key(key, record)
            });
        }
        Ok(self.items.front().map(|(key, _)| key.clone()))
    }

    /// The record of a key unless it counts as missing, and its revision, which is 0 if it is missing.
    fn take(&mut self, key: &Bytes) -> (Option<Record>, u64) {
        let is_first = self.items.front().is_some_and(|(first, _)| first == key);
        let record = is_first.then(|| self.items.pop_front()).flatten().map(|(_, record)| record);
        let revision = record.as_ref().map_or(0, |it| it.mod_revision);
        (record.filter(|_| !self.left_out.contains(key)), revision)
    }
}
