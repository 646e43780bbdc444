//! Carries out the plan that takes revisions back. `kv_service::store::undo` has the rules.

#[cfg(test)]
#[path = "../../../tests/wire/undo.rs"]
mod wire;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_api::failure::{Denial, Failure, Outcome, Reason};
use kv_api::json::history::{UndoAction, UndoItem, UndoReport, UndoScope};
use kv_api::json::keys::KeyJson;
use kv_api::keys::{OperationResult, Record};
use kv_client::HttpRequest;
use kv_client::http::Method;
use kv_service::call::view::Changes;
use kv_service::reference::Reference;
use kv_service::request::{Answer, Request};
use kv_service::rights::Principal;
use kv_service::store::files::Layout;
use kv_service::store::undo::{Obstacle, Reversal, UntouchedKeys, batch_request};
use kv_service::upload::StreamedPut;
use raft_core::node::random_bits;
use serde::{Deserialize, Serialize};

use super::uploads::PART_BYTES;
use crate::node::{KvNode, RequestOrigin};

/// For each transaction, or part of a large value.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// For each node of the cluster to which keys have moved.
const OWNER_TIMEOUT: Duration = Duration::from_secs(6);

const NAMED_KEYS_MAX: u64 = 5;

/// The revision of the new owner of keys, and for each key its obstacle and whether it loses a time to live.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OwnerAnswer(
    pub u64,
    pub Vec<Option<Obstacle>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")] pub Vec<bool>,
);

/// One client's request for an undo.
pub struct Undo {
    pub node: Arc<KvNode>,
    pub origin: RequestOrigin,
    pub deadline: Instant,
    pub is_dry_run: bool,
}

impl Undo {
    /// A failure after the first write has an unknown outcome. A dry run returns such a refusal beside its report.
    pub async fn run(
        self,
        changes: Changes,
        scope: UndoScope,
    ) -> Result<(UndoReport, Option<Reason>), Failure> {
        let (mut plan, withheld) = changes.plan_undo(&scope)?;
        let (node, who) = (&self.node, self.origin.client.principal());
        changes.make_room(&mut plan, who, &node.quota.meter, node.value_bytes_max);
        let foresee = || changes.first_refusal(&plan, who, &node.quota.meter, node.value_bytes_max);
        let refusal = match self.is_dry_run.then(foresee).flatten() {
            Some((0, reason)) => {
                return Err(Failure::from(reason).with_outcome(Some(Outcome::NotApplied)));
            }
            Some((batch_count, reason)) => {
                plan.batches.truncate(batch_count);
                Some(reason)
            }
            None => None,
        };
        let mut untouched = UntouchedKeys::of(&plan);
        let mut report = UndoReport { hidden: withheld.has_hidden.into(), ..UndoReport::default() };
        report.items.extend(withheld.denied.iter().map(|key| item_of(key, UndoAction::Denied)));
        (report.unchanged, report.may_lack_ttl) = (plan.unchanged_count, plan.may_lack_ttl);
        report.exceeds_history = node.current_shares().history < plan.history_bytes;
        report.empty_revisions = Vec::from_iter(plan.empty_revisions);
        report.items.extend(plan.left.iter().map(|(key, obstacle)| left_item(key, *obstacle)));
        let store = &self.node.require_serving()?.store;
        let batches = changes.pin(store.pins(), plan.batches.into_iter());
        let failure = loop {
            let mut batch = match batches.with(Iterator::next) {
                Some(Some(batch)) => self.clear_with_owner(batch, &mut report).await,
                Some(None) => return Ok((report, refusal)),
                None => break Reason::Busy.into(),
            };
            let overtaken = untouched.take_overtaken(&mut batch, &store.view());
            report.items.extend(overtaken.iter().map(|(key, obstacle)| left_item(key, *obstacle)));
            let obstacles = match batch.first() {
                None => continue,
                Some(first) if self.is_dry_run => Ok(vec![self.probe(first).await; batch.len()]),
                Some(_) => self.write(&batch).await,
            };
            match obstacles {
                Ok(obstacles) => {
                    batch.iter().zip(obstacles).for_each(|(it, obstacle)| match obstacle {
                        Some(obstacle) => report.items.push(left_item(&it.key, obstacle)),
                        None => self.note(&mut report, it),
                    });
                }
                Err(failure) => break failure,
            }
        };
        let has_written = !self.is_dry_run && report.restored + report.removed != 0;
        Err(if has_written { failure.with_outcome(Some(Outcome::Unknown)) } else { failure })
    }

    fn note(&self, report: &mut UndoReport, reversal: &Reversal) {
        let (action, count) = match reversal.before {
            Some(_) => (UndoAction::Restore, &mut report.restored),
            None => (UndoAction::Remove, &mut report.removed),
        };
        *count += 1;
        let item = || item_of(&reversal.key, action);
        report.first_changed.extend((*count <= NAMED_KEYS_MAX).then(item));
        report.expiring.extend(reversal.loses_ttl.then(item));
        report.items.extend(self.is_dry_run.then(item));
    }

    /// If the keys have moved away, keeps those for which their new owner vouches.
    async fn clear_with_owner(
        &self,
        mut batch: Vec<Reversal>,
        report: &mut UndoReport,
    ) -> Vec<Reversal> {
        if batch[0].departure().is_some() {
            let OwnerAnswer(revision, obstacles, lose_ttl) =
                self.ask_owner(&batch).await.unwrap_or_default();
            let (mut obstacles, mut lose_ttl) = (obstacles.into_iter(), lose_ttl.into_iter());
            batch.retain_mut(|it| {
                let obstacle = obstacles.next().unwrap_or(Some(Obstacle::Moved));
                let obstacle = it.hear_owner(revision, obstacle, lose_ttl.next() == Some(true));
                report.items.extend(obstacle.map(|why| left_item(&it.key, why)));
                obstacle.is_none()
            });
        }
        batch
    }

    async fn ask_owner(&self, batch: &[Reversal]) -> Option<OwnerAnswer> {
        self.node.require_original().ok()?;
        let ownership = self.node.raft()?.ownership()?;
        let (owner, _) = ownership.owner(ownership.shard_map().slot(&batch[0].key));
        let mut request = HttpRequest::new(Method::POST, "/carp/departed");
        request.body =
            serde_json::to_vec(&Vec::from_iter(batch.iter().map(Reversal::departure))).ok()?.into();
        let remote = &self.node.sharding.remote_clusters;
        // Only nodes may ask this. The client was checked after a barrier, and the owner checks its writes.
        let request = (&Principal::Trusted, &request);
        let reply = remote.send_to_any_node(&owner.id, &owner.urls, request, OWNER_TIMEOUT).await?;
        serde_json::from_slice(&reply.body).ok()
    }

    /// Why another cluster would refuse the lease of a batch.
    async fn probe(&self, first: &Reversal) -> Option<Obstacle> {
        let (request, origin) = (first.lease_probe()?, self.origin.clone());
        lease_obstacle(&self.node.serve_request(request, self.step_deadline(), origin).await.err()?)
    }

    /// Returns for each key why it was left alone, if it was.
    async fn write(&self, batch: &[Reversal]) -> Result<Vec<Option<Obstacle>>, Failure> {
        let raft = self.node.require_serving()?;
        let answer = match batch {
            [only @ Reversal { key, before: Some(record), .. }]
                if record.is_reference()
                    && PART_BYTES < record.value_length()
                    && self.node.can_stream(key, record.value_length() as u64) =>
            {
                Box::pin(self.stream(batch_request([only.command(Bytes::new())]), record)).await
            }
            _ => {
                let records = Vec::from_iter(batch.iter().filter_map(|it| it.before.clone()));
                let mut values = raft.reader.load(records).await?.into_iter().map(|it| it.value);
                let request = batch_request(batch.iter().map(|it| {
                    it.command(it.before.as_ref().and_then(|_| values.next()).unwrap_or_default())
                }));
                self.node.serve_request(request, self.step_deadline(), self.origin.clone()).await
            }
        };
        let operations = match answer {
            Ok(Answer::Transaction(result)) => result.operations,
            Ok(_) => return Err(Reason::invalid("the answer is not that of a transaction").into()),
            Err(failure) => {
                let obstacle = batch[0].lease().and(lease_obstacle(&failure)).ok_or(failure)?;
                return Ok(vec![Some(obstacle); batch.len()]);
            }
        };
        let successes = operations.iter().filter_map(|result| match result {
            OperationResult::Transaction { succeeded, .. } => Some(*succeeded),
            _ => None,
        });
        Ok(successes.map(|succeeded| (!succeeded).then_some(Obstacle::Changed)).collect())
    }

    /// Serves `request`, whose value is empty, with the value of `record`, a part at a time.
    async fn stream(&self, request: Request, record: &Record) -> Result<Answer, Failure> {
        let (node, length) = (&self.node, record.value_length());
        let put = StreamedPut::begin(request, Some(length as u64), Layout::STANDARD, random_bits());
        let mut put = put.ok_or(Reason::invalid("the value cannot be written in parts"))?;
        let cleanup = node.begin_streamed_put(&put);
        for start in (0..length).step_by(PART_BYTES) {
            let range = start..length.min(start + PART_BYTES);
            let part = node.require_serving()?.reader.part(&record.value, range).await?;
            node.stage_part(&self.origin.client, put.stage(&part.into()), self.step_deadline())
                .await?;
        }
        let origin = self.origin.clone();
        let answer = node.serve_request(put.finish(), self.step_deadline(), origin).await?;
        cleanup.dismiss();
        put.answer(answer)
    }

    fn step_deadline(&self) -> Instant {
        self.deadline.min(Instant::now() + STEP_TIMEOUT)
    }
}

/// What the failure of a write with a lease says about that lease.
fn lease_obstacle(failure: &Failure) -> Option<Obstacle> {
    match failure.reason {
        Reason::NoLease { .. } => Some(Obstacle::LeaseEnded),
        Reason::Denied(Denial::Forbidden(_)) => Some(Obstacle::LeaseDenied),
        _ => None,
    }
}

fn left_item(key: &[u8], obstacle: Obstacle) -> UndoItem {
    let action = match obstacle {
        Obstacle::Changed | Obstacle::Moved | Obstacle::Expires => UndoAction::ChangedSince,
        Obstacle::LeaseEnded | Obstacle::HadTtl => UndoAction::LeaseEnded,
        Obstacle::LeaseDenied => UndoAction::Denied,
    };
    UndoItem {
        has_moved: obstacle == Obstacle::Moved,
        had_ttl: obstacle == Obstacle::HadTtl,
        expires: obstacle == Obstacle::Expires,
        has_foreign_lease: obstacle == Obstacle::LeaseDenied,
        ..item_of(key, action)
    }
}

fn item_of(key: &[u8], action: UndoAction) -> UndoItem {
    UndoItem {
        key: KeyJson::new(key),
        action,
        has_moved: false,
        had_ttl: false,
        expires: false,
        has_foreign_lease: false,
    }
}

#[cfg(test)]
mod tests {
    use kv_service::store::undo::DepartedKey;

    use super::*;

    #[test]
    fn a_node_of_0_5_0_asks_and_answers_without_times_to_live() {
        let key: DepartedKey =
            serde_json::from_str(r#"{"key":[1],"left_at":2,"lease":0}"#).unwrap();
        assert!(!key.asks_for_ttl);
        let text = r#"[7,[null,"Changed"]]"#;
        let answer: OwnerAnswer = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&answer).unwrap(), text);
    }
}
