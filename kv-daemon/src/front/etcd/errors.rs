//! Converts each failure to the status code and message that etcd clients expect.

use carp::ClusterName;
use kv_api::failure::{
    DAMAGED_VALUE, Failure, Outcome, Reason, SEVERAL_CLUSTERS, spanning_keys_message,
};
use kv_proto::status::{Code, Status};
use kv_service::admin::{AdminError, Class, Refusal};

use crate::connection::body::BodyError;
use crate::node::access::Denial;

/// The error for a failed request. A write that may have been applied gets one of etcd's "timed
/// out" errors, because etcd clients do not retry after a timeout. A retry could apply the write
/// twice.
pub fn status_from_failure(failure: impl Into<Failure>) -> Status {
    let Failure { reason, outcome } = failure.into();
    match (outcome, reason) {
        (Some(Outcome::Unknown), Reason::DamagedValue { .. }) => executed("a value is damaged"),
        (Some(Outcome::Unknown), Reason::LeaderLost) => Status::LEADER_LOST,
        (Some(Outcome::Unknown), _) => Status::TIMED_OUT,

        (_, reason) => status_from_reason(reason),
    }
}

/// The error for an answer whose values cannot be read.
pub fn status_of_loading(failure: Failure, is_write: bool) -> Status {
    if is_write {
        executed("its previous values cannot be read now")
    } else {
        status_from_failure(failure)
    }
}

/// The error for a write that was applied, but whose answer cannot be sent. No retry policy of gRPC or of a
/// proxy repeats a call after the code `Unknown`, while many do after `Unavailable`.
pub fn executed(why: &str) -> Status {
    Status::new(Code::Unknown, format!("the request was executed, but {why}"))
}

/// The error of a request that has changed nothing.
pub fn status_from_reason(reason: Reason) -> Status {
    match reason {
        Reason::Denied(denial) => status_from_denial(denial),
        Reason::Unready(why) => status_from_reason(why.nearest_reason()),
        Reason::DamagedValue { key } => {
            let key = key.map(|key| format!(": \"{}\"", key.escape_ascii()));
            Status::new(Code::Internal, format!("{DAMAGED_VALUE}{}", key.unwrap_or_default()))
        }
        Reason::NoLeader
        | Reason::LeaderLost
        | Reason::TooManyHops
        | Reason::TooStale { .. }
        | Reason::Forming
        | Reason::Restoring => Status::NO_LEADER,
        Reason::ShuttingDown | Reason::Removed { .. } | Reason::ExpectedByOtherCluster { .. } => {
            Status::STOPPED
        }
        Reason::Deadline => Status::TIMED_OUT,
        Reason::Busy => Status::TOO_MANY_REQUESTS,
        Reason::NoSpace | Reason::Quota => Status::NO_SPACE,
        Reason::TooLarge { .. } => Status::TOO_LARGE,
        Reason::Compacted { .. } => Status::COMPACTED,
        Reason::FutureRevision { .. } => Status::FUTURE_REVISION,
        Reason::NoLease { .. } => Status::LEASE_NOT_FOUND,
        Reason::LeaseExists { .. } => Status::LEASE_EXISTS,
        Reason::KeyNotFound => Status::KEY_NOT_FOUND,
        Reason::DuplicateKey { .. } => Status::DUPLICATE_KEY,
        Reason::RangeNeedsTag => several_clusters_error([].iter()),
        Reason::PartOfStore { advice } => {
            Status::new(Code::FailedPrecondition, format!("{SEVERAL_CLUSTERS}, {advice}"))
        }
        Reason::Invalid { why } => Status::invalid(why),
        Reason::TooManyKeys => Status::invalid(
            "a transaction, a delete or a lease may cover at most 100,000 keys (50,000 with \
             prev_kv)",
        ),
        Reason::SeveralClusters { owners } => several_clusters_error(owners.keys()),
        Reason::Moved(moved) => {
            let (owner, urls) = (moved.owner, moved.urls.join(" or "));
            Status::new(Code::FailedPrecondition, format!("the key belongs to {owner}: ask {urls}"))
        }
        Reason::Unreachable { cluster } | Reason::MapMissing { cluster } => {
            Status::new(Code::Unavailable, format!("the cluster {cluster} is not serving its keys"))
        }
        Reason::Moving | Reason::MapBehind { .. } => {
            Status::new(Code::Unavailable, "the shard map is changing; try again in a moment")
        }
        // These cannot happen: etcd requests pass on no idempotency keys, and never
        // set the shard map.
        Reason::IdempotencyKeyReused
        | Reason::TooManyIdempotencyKeys
        | Reason::MapRefused { .. } => unexpected_answer(),
    }
}

/// The error for a failed administrative call.
pub fn status_from_admin(error: AdminError) -> Status {
    match error {
        AdminError::Failed(failure) => status_from_failure(failure),
        AdminError::Refused(Refusal::SnapshotInProgress, _) => {
            Status::new(Code::Unavailable, "a snapshot is in progress; wait for it to finish")
        }
        AdminError::Refused(Refusal::InUse, _) => {
            Status::new(Code::FailedPrecondition, "etcdserver: Peer URLs already exists")
        }
        AdminError::Refused(refusal, detail) => match refusal.describe().0 {
            Class::NotFound => Status::MEMBER_NOT_FOUND,
            Class::Unavailable(Outcome::Unknown) => Status::TIMED_OUT,
            Class::Unavailable(_) | Class::TimedOut => Status::new(Code::Unavailable, detail),
            Class::Internal => Status::new(Code::Internal, detail),
            Class::Invalid | Class::Conflict | Class::InProgress => {
                Status::new(Code::FailedPrecondition, detail)
            }
        },
        AdminError::AtLeader(problem) => match problem.status {
            404 => Status::MEMBER_NOT_FOUND,
            500.. => Status::new(Code::Unavailable, problem.detail),
            _ => Status::new(Code::FailedPrecondition, problem.detail),
        },
    }
}

/// The error for a request whose keys are spread over these clusters.
pub fn several_clusters_error<'a>(clusters: impl Iterator<Item = &'a ClusterName>) -> Status {
    Status::new(Code::FailedPrecondition, spanning_keys_message(clusters))
}

/// The error for an answer whose type does not match the request. This node does not panic in that
/// case, because the answer might come from another node.
pub fn unexpected_answer() -> Status {
    Status::new(Code::Internal, "this is a bug in raft-kv; report it")
}

pub fn canceled() -> Status {
    Status::new(Code::Canceled, "the client has canceled the call")
}

pub fn status_from_denial(refusal: Denial) -> Status {
    use Denial::*;
    let text = match refusal {
        NoToken => return Status::NO_TOKEN,
        UnknownToken => return Status::INVALID_TOKEN,
        Forbidden(_) => return Status::PERMISSION_DENIED,
        Awaited => return Status::new(Code::Unavailable, refusal.to_string()),
        Invalid(why) => return Status::invalid(why),
        LastRoot => return Status::invalid("etcdserver: invalid auth management"),
        OverQuota { .. } => return Status::new(Code::ResourceExhausted, refusal.to_string()),
        NoSuchToken | NoQuota | NotPossible(_) => {
            return Status::new(Code::FailedPrecondition, refusal.to_string());
        }
        NoUser(_) => "user name not found",
        UserExists(_) => "user name already exists",
        NoRole(_) => "role name not found",
        RoleExists(_) => "role name already exists",
        RoleNotGranted => "role is not granted to the user",
        RangeNotGranted => "permission is not granted to the role",
        NoRoot { has_root_user: false } => "root user does not exist",
        NoRoot { has_root_user: true } => "root user does not have root role",
    };
    Status::new(Code::FailedPrecondition, format!("etcdserver: {text}"))
}

impl From<BodyError> for Status {
    fn from(error: BodyError) -> Status {
        match error {
            BodyError::TooLarge { .. } => Status::TOO_LARGE,
            BodyError::Busy => Status::TOO_MANY_REQUESTS,
            BodyError::TooSlow => {
                Status::new(Code::DeadlineExceeded, "the request arrived too slowly")
            }
            BodyError::Broken => Status::invalid("the request is incomplete"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_may_have_been_applied_is_reported_as_timed_out() {
        for reason in [Reason::ShuttingDown, Reason::LeaderLost, Reason::NoSpace] {
            let message_for =
                |outcome| status_from_failure(Failure { reason: reason.clone(), outcome }).message;
            assert!(message_for(Some(Outcome::Unknown)).contains("timed out"));
            assert!(!message_for(Some(Outcome::NotApplied)).contains("timed out"));
        }
    }
}
