//! etcd's `Maintenance` service, for operators: status, alarms, checksums, backups, and compacting
//! the log.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::StreamExt;
use kv_api::keys::{LIST_ITEMS_MAX, ListQuery, ReadLevel, Record};
use kv_proto::alarm_request::AlarmAction;
use kv_proto::status::{Code, Status};
use kv_proto::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeInfo, HashKvRequest, HashKvResponse, HashRequest, HashResponse, SnapshotPart,
    StatusRequest, StorageStatusResponse,
};
use kv_service::store::Store;
use kv_service::store::pins::Pinned;

use super::call::{Call, SHORT_MESSAGE_BYTES_MAX};
use super::context::{Context, REQUEST_TIMEOUT};
use super::convert;
use super::errors::{status_from_admin, status_from_failure, status_from_reason};
use super::relay::ask_leader;
use crate::node::access::Role;
use crate::node::admin::backup::take_snapshot;
use crate::node::observe::etcd_version::EtcdVersion;
use crate::node::requests::value_reader::ValueReader;

/// The most bytes of a backup that one response carries in its `blob` field. The whole response
/// should fit into `SHORT_MESSAGE_BYTES_MAX`, because a larger response has to be encoded on a
/// background thread. The 100 bytes are for the response's header.
const BLOB_BYTES_MAX: usize = SHORT_MESSAGE_BYTES_MAX - 100;

const INSTEAD_OF_HASH: &str =
    "and a hash would cover only one: to compare the nodes of a cluster, use kv check consistency";

pub async fn status(
    context: Arc<Context>,
    _: StatusRequest,
) -> Result<StorageStatusResponse, Status> {
    let (raft, me) = (context.require_serving()?, context.shared.node.me.node_id);
    let (status, totals) = (raft.status(), raft.totals().map_err(status_from_reason)?);
    let no_leader_error = status.leader().is_none().then(|| Status::NO_LEADER.message.into_owned());
    let no_space_error =
        context.shared.node.is_full().then(|| format!("memberID:{} alarm:NOSPACE ", me.0));
    let (node, version) = (&context.shared.node, EtcdVersion::of(&context.shared.node));
    let quota_bytes: u64 = node.quota.meters().map(|(_, meter)| meter.limit()).sum();
    Ok(StorageStatusResponse {
        header: context.response_header(),
        version: version.server.to_owned(),
        // At least 1, because etcdctl divides by this value.
        db_size: (totals.used_bytes + totals.history_bytes).max(1) as i64,
        db_size_in_use: totals.used_bytes as i64,
        leader: status.leader().map_or(0, |id| id.0),
        raft_index: status.core.committed.0,
        raft_term: status.core.term.0,
        raft_applied_index: status.core.applied.0,
        errors: no_leader_error.into_iter().chain(no_space_error).collect(),
        is_learner: !status.core.membership.is_voter(me),
        storage_version: version.storage.unwrap_or_default().to_owned(),
        db_size_quota: version.storage.map_or(0, |_| quota_bytes as i64),
        downgrade_info: version.storage.map(|_| DowngradeInfo::default()),
    })
}

/// Lists or clears the only alarm, a full store or disk. It is the leader that refuses writes, so a
/// follower asks it.
pub async fn alarm(context: Arc<Context>, request: AlarmRequest) -> Result<AlarmResponse, Status> {
    let (node, action, alarm) = (&context.shared.node, request.action(), request.alarm());
    context.require_serving()?;
    if action == AlarmAction::Activate {
        return Err(Status::new(Code::Unimplemented, "only the node itself raises alarms"));
    }
    let request = AlarmRequest { action: action.into(), alarm: alarm.into(), ..request };
    // Without an answer of the leader in time, a follower lists its own alarm.
    let deadline = Instant::now() + node.deadlines_for_client().work;
    let mut alarms = match ask_leader(&context, &request, deadline).await {
        Ok(Some(AlarmResponse { alarms, .. })) => alarms,
        Err(status) if action == AlarmAction::Deactivate => return Err(status),
        _ => Vec::new(),
    };
    if alarm != AlarmType::Corrupt && node.is_full() {
        if alarms.is_empty() {
            alarms.push(AlarmMember {
                member_id: node.me.node_id.0,
                alarm: AlarmType::Nospace.into(),
            });
        }
        if action == AlarmAction::Deactivate {
            context.check_role(Role::Admin)?;
            node.quota.meter.forget_refusal();
            if node.is_full() {
                return Err(Status::NO_SPACE);
            }
        }
    }
    Ok(AlarmResponse { header: context.response_header(), alarms })
}

pub async fn hash(context: Arc<Context>, _: HashRequest) -> Result<HashResponse, Status> {
    let task_context = Arc::clone(&context);
    let compute = async move {
        let store =
            task_context.whole_store(ReadLevel::Stale { max_stale: None }, INSTEAD_OF_HASH).await?;
        let header = task_context.response_header_at(store.revision());
        Ok(HashResponse { header, hash: store.digest() as u32 })
    };
    context.run_in_background(compute).await
}

pub async fn hash_kv(
    context: Arc<Context>,
    request: HashKvRequest,
) -> Result<HashKvResponse, Status> {
    let store = context.whole_store(ReadLevel::Stale { max_stale: None }, INSTEAD_OF_HASH).await?;
    let revision = convert::if_positive(request.revision).unwrap_or(store.revision());
    if store.revision() < revision {
        return Err(Status::FUTURE_REVISION);
    }
    let header = context.response_header_at(store.revision());
    let compact_revision = match store.oldest_revision() {
        0 => -1,
        oldest => oldest as i64,
    };
    let view = context.require_serving()?.pins().view(store, |view| view);
    let reader = context.require_serving()?.reader.clone();
    let hash = context.run_in_background(checksum(view, revision, reader)).await?;
    Ok(HashKvResponse { header, hash, compact_revision })
}

/// The CRC-32 of all keys and records at a revision.
async fn checksum(view: Pinned<Store>, revision: u64, reader: ValueReader) -> Result<u32, Status> {
    let mut crc = crc32fast::Hasher::new();
    let mut query = ListQuery { limit: LIST_ITEMS_MAX, ..ListQuery::default() };
    loop {
        let page = view.get().and_then(|store| store.list_at(&query, revision).ok());
        let page =
            reader.load(page.ok_or(Status::COMPACTED)?).await.map_err(status_from_failure)?;
        for (key, Record { value, create_revision, mod_revision, version, .. }) in page.items {
            for number in [key.len() as u64, create_revision, mod_revision, version] {
                crc.update(&number.to_le_bytes());
            }
            crc.update(&key);
            crc.update(&value);
        }
        query.after = page.next;
        if query.after.is_none() {
            return Ok(crc.finalize());
        }
        tokio::task::yield_now().await;
    }
}

/// Sends a backup of the store, which etcd calls a snapshot. It is the same file as `GET /backup`
/// returns.
pub async fn snapshot(mut call: Call<'_>) -> Result<(), Status> {
    let (context, deadline) = (&call.context, Instant::now() + REQUEST_TIMEOUT);
    let backup = context.shared.backup(&context.client, (None, false), deadline).await;
    let (revision, _, pieces) = backup.map_err(status_from_failure)?;
    let (header, mut pieces) = (call.context.response_header_at(revision), pin!(pieces));
    // The size of the file is unknown, so `remaining_bytes` counts what is encoded already. One piece is
    // encoded ahead, and so it is 0 only at the end.
    let mut current = Bytes::new();
    loop {
        let next = pieces.next().await.transpose();
        let next = next.map_err(|why| Status::new(Code::ResourceExhausted, why.to_string()))?;
        if next.as_ref().is_some_and(Bytes::is_empty) {
            continue;
        }
        while !current.is_empty() {
            let blob = current.split_to(current.len().min(BLOB_BYTES_MAX));
            let remaining_bytes = (current.len() + next.as_ref().map_or(0, Bytes::len)) as u64;
            call.send(SnapshotPart { header, remaining_bytes, blob }).await?;
        }
        let Some(next) = next else { return Ok(()) };
        current = next;
    }
}

/// Takes a Raft snapshot, after which old log files are deleted.
pub async fn defragment(
    context: Arc<Context>,
    _: DefragmentRequest,
) -> Result<DefragmentResponse, Status> {
    take_snapshot(context.admin()?).await.map_err(status_from_admin)?;
    Ok(DefragmentResponse { header: context.response_header() })
}
