//! Takes revisions back as a node does, while keys are written, slots move and clusters fail. The store without
//! shards has all changes of each key, wherever they were made.

use bytes::Bytes;
use kv_api::json::history::UndoScope;
use kv_api::key_range::KeyRange;
use kv_api::keys::{Event, EventId, Record};
use kv_api::transaction::{Command, is_permanent};
use kv_service::request::{Answer, Condition, Request};
use kv_service::store::Store as State;
use kv_service::store::command::{CommandEncoding, CommandRules, Reply};
use kv_service::store::revisions::summarize;
use kv_service::store::undo::{Obstacle, Reversal, UndoPlan, UntouchedKeys};

use super::Store;
use super::client::{EXPIRING, put};
use super::cluster::Cluster;
use super::executor::Checked;
use crate::observers::marks::CoverageMark;

/// From this level on, an undo leaves a key alone that expires.
const SPARING_LEVEL: u32 = 11;

impl Store {
    pub(super) async fn undo(&self) -> Checked {
        let is_known = self.loss_count.get() == 0 && self.doubtful_keys.borrow().is_empty();
        let Some(via) = self.any_entry().filter(|_| is_known) else { return Ok(()) };
        let (world, state) = (&self.world, via.store.view());
        let (recent, _) = summarize(&state, |_| true, None, 1 + world.below(40) as usize);
        let Some(oldest) = recent.last().map(|it| it.revision) else { return Ok(()) };
        let some = recent.iter().map(|it| it.revision).filter(|_| world.below(3) == 0);
        let scope = match world.below(4) {
            0 => UndoScope::After(oldest),
            _ => UndoScope::Revisions(some.chain([oldest]).collect()),
        };
        let range = KeyRange::with_prefix(b"key-");
        let Ok(plan) = UndoPlan::new(&state, &scope, &range, |_| true) else { return Ok(()) };
        check_expiring_keys(&state, &scope, &plan)?;
        let mut reversals = plan.batches.concat();
        reversals.retain(|it| !is_expiring(&it.before));
        reversals.retain_mut(|it| self.passes_at_owner(it));
        reversals.iter().try_for_each(|it| self.check_reversal(&state, &scope, it))?;

        let Some(reversal) = world.pick(&reversals) else { return Ok(()) };
        let (key, mut batch) = (reversal.key.clone(), vec![reversal]);
        let mut is_overtaken = self.overtake(&via, &key).await?;
        // A move or a compaction may hide a write, so the key is left alone then too.
        let is_certain = || {
            via.store.view().get_at(&key, state.revision()).is_ok() && via.store.get(&key).is_ok()
        };
        let overtaken = UntouchedKeys::of(&plan).take_overtaken(&mut batch, &via.store.view());
        let Some(reversal) = batch.pop() else {
            ensure!(is_overtaken || !is_certain(), "an undo leaves {overtaken:?} alone");
            return Ok(());
        };
        is_overtaken |= self.overtake(&via, &key).await?;
        let command = reversal.command(value_of(&reversal.before).unwrap_or_default());
        if let Ok(Answer::Transaction(result)) = via.serve(command.clone().into_request(), 0).await
        {
            let is_right =
                if result.succeeded { !is_overtaken } else { is_overtaken || !is_certain() };
            ensure!(is_right, "{reversal:?} has the result {result:?}");
            if result.succeeded {
                self.oracle
                    .must(Command { compares: Vec::new(), ..command }.into_request())
                    .await?;
            } else if is_overtaken {
                world.hit(CoverageMark::UndoOvertaken);
            }
        }
        Ok(())
    }

    /// Sometimes writes the key, and perhaps deletes it again. Returns whether it has written.
    async fn overtake(&self, via: &Cluster, key: &Bytes) -> Checked<bool> {
        let write = put(key.clone(), self.world.below(1 << 30).to_string().into());
        let has_written = self.world.below(4) == 0 && self.compare(via, write).await?.is_some();
        if has_written && self.world.below(2) == 0 {
            self.compare(
                via,
                Request::Delete { key: key.clone(), condition: Condition::default() },
            )
            .await?;
        }
        Ok(has_written)
    }

    /// A node with an outdated map may ask any cluster.
    fn passes_at_owner(&self, reversal: &mut Reversal) -> bool {
        let Some(key) = reversal.departure() else { return true };
        let owner = self.any_member().store.view();
        let obstacle =
            reversal.hear_owner(owner.revision(), key.obstacle(&owner), key.loses_ttl(&owner));
        match obstacle {
            None => self.world.hit(CoverageMark::UndoOfDepartedKey),
            Some(Obstacle::Changed) => self.world.hit(CoverageMark::UndoStoppedByNewOwner),
            Some(_) => {}
        }
        obstacle.is_none()
    }

    /// The changes that are taken back are the last ones of their key, in any cluster, and the key does not expire.
    fn check_reversal(&self, state: &State, scope: &UndoScope, reversal: &Reversal) -> Checked {
        let undone = undone_events(state, scope, &reversal.key);
        let all = events_of(&self.oracle.store.view(), &reversal.key);
        let values = |events: &[Event]| {
            Vec::from_iter(events.iter().map(|it| [&it.previous, &it.record].map(value_of)))
        };
        ensure!(
            values(&all).ends_with(&values(&undone)),
            "{scope:?} overwrites a later change: {undone:?} of {all:?}"
        );
        ensure!(
            undone.first().map(|it| &it.previous) == Some(&reversal.before),
            "{scope:?} restores {reversal:?}"
        );
        let is_sparing = SPARING_LEVEL <= state.level()
            && self.members().iter().all(|it| SPARING_LEVEL <= it.store.view().level());
        ensure!(
            !is_sparing || !expires(&self.oracle.store.view(), &reversal.key),
            "{scope:?} changes a key that expires: {reversal:?}"
        );
        Ok(())
    }
}

/// No key becomes permanent without a warning, and no permanent key is left alone for a time to live.
fn check_expiring_keys(state: &State, scope: &UndoScope, plan: &UndoPlan) -> Checked {
    for it in plan.batches.iter().flatten() {
        ensure!(plan.may_lack_ttl || !is_expiring(&it.before), "{it:?} becomes permanent");
    }
    for (key, _) in plan.left.iter().filter(|it| it.1 == Obstacle::HadTtl) {
        let undone = undone_events(state, scope, key);
        ensure!(is_expiring(&undone[0].previous), "{key:?} had no time to live: {undone:?}");
    }
    for (key, _) in plan.left.iter().filter(|it| it.1 == Obstacle::Expires) {
        ensure!(SPARING_LEVEL <= state.level() && expires(state, key), "{key:?} is spared");
    }
    Ok(())
}

fn expires(state: &State, key: &Bytes) -> bool {
    let question = Command { compares: is_permanent(key).into(), ..Command::default() };
    !matches!(state.clone().apply(&question.encode()), Reply::Transaction(it) if it.succeeded)
}

fn is_expiring(record: &Option<Record>) -> bool {
    record.as_ref().is_some_and(|it| it.value.starts_with(EXPIRING.as_bytes()))
}

fn undone_events(state: &State, scope: &UndoScope, key: &[u8]) -> Vec<Event> {
    let mut undone = events_of(state, key);
    undone.retain(|it| match scope {
        UndoScope::Revisions(revisions) => revisions.contains(&it.id.revision),
        UndoScope::After(revision) => *revision < it.id.revision,
    });
    undone
}

fn events_of(state: &State, key: &[u8]) -> Vec<Event> {
    let from = EventId { revision: state.oldest_revision(), number: 0 };
    state.changes(&KeyRange::of_key(key), from, usize::MAX, usize::MAX).expect("they are kept").0
}

fn value_of(record: &Option<Record>) -> Option<Bytes> {
    record.as_ref().map(|it| it.value.clone())
}
