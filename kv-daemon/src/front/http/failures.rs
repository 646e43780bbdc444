//! Gives each failure its status code, its kind and its advice.

use super::reply::{NO_SPACE, Problem};
use crate::connection::body::BodyError;
use crate::node::access::{Denial, Outsider};
use bytes::Bytes;
use carp::ClusterName;
use kv_api::failure::{Failure, Reason, SEVERAL_CLUSTERS, Unready};
use kv_api::json::problem::ProblemFields;
use kv_api::keys::KEY_BYTES_MAX;
use kv_api::params::{BadParam, KeyError};
use kv_service::admin::{AdminError, Class, LeaderProblem, to_sentence};
use kv_service::sharding::scatter::several_clusters;
use std::collections::BTreeMap;
use std::time::Duration;
use warp::http::StatusCode;

impl From<Failure> for Box<Problem> {
    fn from(Failure { reason, outcome }: Failure) -> Box<Problem> {
        Box::new(Problem { outcome, ..*problem_of(reason) })
    }
}

impl From<Reason> for Box<Problem> {
    fn from(reason: Reason) -> Box<Problem> {
        problem_of(reason)
    }
}

/// Never 401: a client with a good token should try another node.
impl From<Unready> for Box<Problem> {
    fn from(why: Unready) -> Box<Problem> {
        match why {
            Unready::Tokens | Unready::TokensOfVoters | Unready::RightsOfCluster => {
                let (status, title) =
                    (StatusCode::SERVICE_UNAVAILABLE, "this node serves no clients");
                Problem::new(status, "no-tokens", title, to_sentence(&why.to_string()))
            }
            Unready::NotTheMember(_) => {
                let (status, title) =
                    (StatusCode::SERVICE_UNAVAILABLE, "this cluster is not the member");
                Problem::new(status, "map-missing", title, to_sentence(&why.to_string()))
            }
            Unready::Store(_)
            | Unready::Floor
            | Unready::Map(_)
            | Unready::MemberIds(_)
            | Unready::NewestMap(_)
            | Unready::RightsOfStore => problem_of(why.into()),
        }
    }
}

fn problem_of(reason: Reason) -> Box<Problem> {
    const SECOND: Duration = Duration::from_secs(1);
    match reason {
        Reason::Denied(denial) => denial.into(),
        Reason::Unready(why) => problem_of(why.nearest_reason()),
        Reason::DamagedValue { key } => {
            let key = key.map_or(String::new(), |key| format!(" \"{}\"", key.escape_ascii()));
            Problem::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "value-damaged",
                "a value is damaged, and no member has sent a good copy",
                format!(
                    "Try again when all members are up, or delete or write the key{key}. The node's log \
                     names the file."
                ),
            )
        }
        Reason::NoLeader => unavailable(
            "no-leader",
            "no leader was found in time",
            "A majority of the nodes must be running and connected; GET /health says what is wrong, \
             and what to do.",
        ),
        Reason::LeaderLost => unavailable(
            "leader-lost",
            "the leader was lost before the write was confirmed",
            "Read the key to see whether it was written.",
        ),
        Reason::Busy => Problem::new(
            StatusCode::TOO_MANY_REQUESTS,
            "busy",
            "too many requests at the same time",
            "Try again in a moment, and send fewer requests at a time.",
        )
        .with_retry_after(DEFAULT_RETRY_AFTER),
        Reason::Deadline => Problem::new(
            StatusCode::GATEWAY_TIMEOUT,
            "deadline",
            "the request timed out",
            "Allow more time with ?timeout=, or check GET /health for the cause.",
        ),
        Reason::NoSpace => Problem::new(
            StatusCode::INSUFFICIENT_STORAGE,
            NO_SPACE,
            "the leader or too many followers have no room on disk, or cannot write snapshots",
            "Delete keys, large ones or many at once, or free some space. If a disk lacks inodes or \
             is over a quota instead, GET /health on its node says so. Reads still work.",
        )
        .with_retry_after(5 * SECOND),
        Reason::Quota => Problem::new(
            StatusCode::INSUFFICIENT_STORAGE,
            "quota",
            "the store has reached its quota",
            "Delete keys or leases (kv du and kv lease list show them), or raise --quota or --disk-quota on all \
             nodes. The room of other teams' quotas counts as taken. Reads, deletes and smaller values still work.",
        )
        .with_retry_after(5 * SECOND),
        Reason::TooLarge { bytes_max } => too_large(bytes_max),
        Reason::TooStale { last_contact } => {
            let detail = match last_contact {
                Some(ago) => format!("This node last knew that it was up to date {} ms ago.", ago.as_millis()),
                None => "This node has not caught up with a leader yet.".to_owned(),
            };
            unavailable("too-stale", "this node's state is older than max_stale allows", detail)
        }
        Reason::Compacted { oldest } => Problem::new(
            StatusCode::GONE,
            "compacted",
            "the revision is too old",
            match oldest {
                0 => "The history of a cluster is gone, or the clusters have changed; read the current state and continue from there.".to_owned(),
                _ => format!("The history begins at revision {oldest}; read the current state and continue from there."),
            },
        )
        .with_fields(ProblemFields { oldest_revision: Some(oldest), ..Default::default() }),
        Reason::FutureRevision { current } => Problem::new(
            StatusCode::BAD_REQUEST,
            "future-revision",
            "the store has not reached this revision",
            format!("It is at revision {current}."),
        ),
        Reason::NoLease { id } => Problem::new(
            StatusCode::NOT_FOUND,
            "no-lease",
            "there is no such lease",
            format!("Lease {id} has ended or was never granted."),
        ),
        Reason::LeaseExists { id } => Problem::new(
            StatusCode::CONFLICT,
            "lease-exists",
            "a lease with this id already exists",
            format!("Choose an id other than {id}, or omit the id."),
        ),
        Reason::IdempotencyKeyReused => Problem::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "idempotency-key",
            "another write had the same Idempotency-Key",
            "Use a new key for each write; reuse a key only to retry the same write.",
        ),
        Reason::TooManyIdempotencyKeys => Problem::new(
            StatusCode::TOO_MANY_REQUESTS,
            "idempotency-keys-full",
            "too many answers are kept for retries",
            "Each is kept for ten minutes. Write without Idempotency-Key, or less often. An administrator \
             sees with kv doctor who holds most.",
        )
        .with_retry_after(10 * SECOND),
        Reason::TooManyHops => unavailable(
            "too-many-hops",
            "the request was forwarded too many times",
            "The nodes do not agree on the leader yet; try again in a moment.",
        ),
        Reason::ShuttingDown => {
            unavailable("shutting-down", "this node is stopping", "Ask another node.").with_retry_after(SECOND)
        }
        Reason::Forming => unavailable(
            "forming",
            "this node belongs to no cluster yet",
            "GET /health lists the nodes that it is waiting for.",
        )
        .with_retry_after(SECOND),
        Reason::Restoring => unavailable(
            "restoring",
            "this node is still reading its log or a snapshot",
            "Ask another node, or try again in a moment. If this lasts, its files may be damaged: \
             GET /health says what is missing, and when to use kv recover.",
        )
        .with_retry_after(SECOND),
        Reason::ExpectedByOtherCluster { cluster } => unavailable(
            "expected-elsewhere",
            "this node does not have the data of its cluster",
            format!("Cluster {cluster} expects it as a member; GET /health says what to do."),
        ),
        Reason::Removed { others } => unavailable(
            "removed",
            "this node was removed from its cluster",
            format!("Ask another node: {}.", others.join(" or ")),
        ),
        Reason::Moved(moved) => {
            let detail = format!("Slot {} belongs to {}.", moved.slot, moved.owner);
            let title = "the key belongs to another cluster";
            Problem::new(StatusCode::MISDIRECTED_REQUEST, "moved", title, detail)
                .with_fields((*moved).into())
        }
        Reason::SeveralClusters { owners } => {
            let escape_keys = |keys: &Vec<Bytes>| -> Vec<String> {
                keys.iter().map(|key| key.escape_ascii().to_string()).collect()
            };
            let owners: BTreeMap<ClusterName, Vec<String>> =
                owners.iter().map(|(owner, keys)| (owner.clone(), escape_keys(keys))).collect();
            Problem::new(
                StatusCode::CONFLICT,
                "keys-apart",
                "the keys belong to several clusters",
                "Give keys that belong together the same {tag}, or send one request per key.",
            )
            .with_fields(ProblemFields { owners: Some(owners), ..Default::default() })
        }
        Reason::Moving => unavailable(
            "moving",
            "the key is moving to another cluster",
            "The last step of the move is taking longer than usual; see GET /carp/moves.",
        ),
        Reason::Unreachable { cluster } => {
            let detail = format!("No node of {cluster} answers; see its GET /health.");
            unavailable("unreachable", "another cluster cannot be reached", detail)
                .with_fields(ProblemFields { cluster: Some(cluster), ..Default::default() })
        }
        Reason::MapBehind { epoch } => unavailable(
            "map-behind",
            "another cluster has a newer shard map",
            format!("Epoch {epoch} has not reached this cluster yet; see POST /carp/check."),
        ),
        Reason::MapMissing { cluster } => unavailable(
            "map-missing",
            "a cluster has no shard map",
            format!("{cluster} answers, but it has no shard map that is known to be current; GET /health there says why. If it was restored, run kv carp attach {cluster}=URL."),
        )
        .with_fields(ProblemFields { cluster: Some(cluster), ..Default::default() }),
        Reason::MapRefused { why } => {
            let title = "the shard map was refused; the old one stays in force";
            Problem::new(StatusCode::CONFLICT, "map-refused", title, why)
        }
        Reason::RangeNeedsTag => problem_of(several_clusters(
            "and a transaction runs in one: give its range a prefix with a {tag}, or use GET /kv and \
             DELETE /kv, as kv list and kv delete --prefix do",
        )),
        Reason::PartOfStore { advice } => Problem::new(
            StatusCode::BAD_REQUEST,
            "several-clusters",
            "the answer would cover only one of several clusters", format!("{SEVERAL_CLUSTERS}, {advice}."),
        ),
        Reason::Invalid { why } => Problem::invalid(format!("{why}.")),
        Reason::KeyNotFound => Problem::invalid("The transaction updates a key that does not exist."),
        Reason::DuplicateKey { key } => Problem::invalid(format!(
            "A transaction may put each key at most once, but `{}` is put twice.",
            key.escape_ascii()
        )),
        Reason::TooManyKeys => Problem::new(
            StatusCode::BAD_REQUEST,
            "too-many-keys",
            "too many keys for one operation",
            "The ranges of a transaction, or a lease, may cover at most 100,000 keys. Delete a \
             larger range in parts, with `start` and `end`, or with `kv delete --prefix`.",
        ),
    }
}

/// The default delay after which a client should retry.
const DEFAULT_RETRY_AFTER: Duration = Duration::from_millis(500);

/// 503: the same request may succeed soon.
fn unavailable(kind: &'static str, title: &'static str, detail: impl Into<String>) -> Box<Problem> {
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, kind, title, detail)
        .with_retry_after(DEFAULT_RETRY_AFTER)
}

fn too_large(bytes_max: u64) -> Box<Problem> {
    let limit = kv_api::units::format_size(bytes_max);
    Problem::new(
        StatusCode::PAYLOAD_TOO_LARGE,
        "too-large",
        "the body is larger than allowed",
        format!("The limit is {limit}. For values, --max-value-size sets it."),
    )
}

impl From<AdminError> for Box<Problem> {
    fn from(error: AdminError) -> Box<Problem> {
        let ((class, kind, title), detail) = match error {
            AdminError::Refused(refusal, detail) => (refusal.describe(), detail),
            AdminError::Failed(failure) => return failure.into(),
            AdminError::AtLeader(LeaderProblem { status, detail, retry_after, json }) => {
                let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
                let problem = Problem::new(status, "internal", "the leader has refused", detail);
                return Box::new(Problem { retry_after, leader_body: json, ..*problem });
            }
        };
        let soon = Some(Duration::from_secs(1));
        let (status, retry_after, outcome) = match class {
            Class::Invalid => (StatusCode::BAD_REQUEST, None, None),
            Class::NotFound => (StatusCode::NOT_FOUND, None, None),
            Class::Conflict => (StatusCode::CONFLICT, None, None),
            Class::InProgress => (StatusCode::CONFLICT, soon, None),
            Class::Unavailable(outcome) => (StatusCode::SERVICE_UNAVAILABLE, soon, Some(outcome)),
            Class::TimedOut => (StatusCode::GATEWAY_TIMEOUT, None, None),
            Class::Internal => (StatusCode::INTERNAL_SERVER_ERROR, None, None),
        };
        Box::new(Problem { retry_after, outcome, ..*Problem::new(status, kind, title, detail) })
    }
}

impl From<BodyError> for Box<Problem> {
    fn from(error: BodyError) -> Box<Problem> {
        match error {
            BodyError::TooLarge { bytes_max } => too_large(bytes_max),
            BodyError::TooSlow => Problem::new(
                StatusCode::REQUEST_TIMEOUT,
                "too-slow",
                "the body arrived too slowly",
                "Send it again over a faster connection.",
            ),
            BodyError::Busy => Problem::new(
                StatusCode::TOO_MANY_REQUESTS,
                "busy",
                "too many large uploads at the same time",
                "Try again in a moment, with fewer uploads at a time.",
            )
            .with_retry_after(Duration::from_secs(1)),
            BodyError::Broken => {
                Problem::invalid("The body is incomplete, or has an invalid chunk.")
            }
        }
    }
}

impl From<Denial> for Box<Problem> {
    fn from(refusal: Denial) -> Box<Problem> {
        use Denial::*;
        let (status, kind, title) = match refusal {
            NoToken | UnknownToken => {
                (StatusCode::UNAUTHORIZED, "no-access", "a valid token is needed")
            }
            Forbidden(_) => (StatusCode::FORBIDDEN, "denied", "this token does not allow that"),
            Awaited => {
                return unavailable(
                    "no-rights",
                    "this cluster serves no clients yet",
                    refusal.to_string(),
                );
            }
            Invalid(why) => return Problem::invalid(why),
            OverQuota { .. } => {
                let (title, detail) = ("a prefix has reached its quota", refusal.to_string());
                return Problem::new(StatusCode::INSUFFICIENT_STORAGE, "quota", title, detail)
                    .with_retry_after(Duration::from_secs(5));
            }
            NoUser(_) | NoRole(_) | NoQuota | NoSuchToken | RoleNotGranted | RangeNotGranted => {
                (StatusCode::NOT_FOUND, "not-in-rights", "the rights have no such entry")
            }
            UserExists(_) | RoleExists(_) | NoRoot { .. } | LastRoot | NotPossible(_) => {
                (StatusCode::CONFLICT, "rights-refused", "the rights do not allow this change")
            }
        };
        Problem::new(status, kind, title, refusal.to_string())
    }
}

impl From<Outsider> for Box<Problem> {
    fn from(outsider: Outsider) -> Box<Problem> {
        Problem::new(StatusCode::FORBIDDEN, "denied", "this node is closed", outsider.to_string())
    }
}

impl From<BadParam> for Box<Problem> {
    fn from(BadParam(message): BadParam) -> Box<Problem> {
        Problem::invalid(format!("{message}."))
    }
}

impl From<KeyError> for Box<Problem> {
    fn from(error: KeyError) -> Box<Problem> {
        match error {
            KeyError::Empty => {
                Problem::invalid("The key is empty; use /kv/KEY for one key, or /kv to list keys.")
            }
            KeyError::BadEscape => Problem::invalid(
                "The key has a % without two hex digits after it; write %25 for %.",
            ),
            KeyError::TooLong => Problem::new(
                StatusCode::URI_TOO_LONG,
                "key-too-long",
                "the key is too long",
                format!("A key must be 1 to {KEY_BYTES_MAX} bytes long."),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue, RETRY_AFTER};

    use kv_api::failure::Outcome;

    use super::*;
    use crate::front::http::reply::{PROBLEM_JSON, ProblemContext};

    /// Checks the status and kind of each reason, because clients rely on them. Also checks that
    /// the problem has the same `outcome` as the failure.
    #[test]
    fn each_reason_has_its_status() {
        let (cluster, why) = (ClusterName::new("b").unwrap(), "x".to_owned());
        let (slot, epoch, urls) = (carp::Slot(7), carp::Epoch(2), Vec::new());
        let moved = carp::Moved { slot, owner: cluster.clone(), slot_epoch: 1, epoch, urls };
        let rows = [
            (Reason::NoLeader, 503, "no-leader"),
            (Reason::LeaderLost, 503, "leader-lost"),
            (Reason::Busy, 429, "busy"),
            (Reason::Deadline, 504, "deadline"),
            (Reason::NoSpace, 507, "no-space"),
            (Reason::Quota, 507, "quota"),
            (Reason::TooLarge { bytes_max: 7 }, 413, "too-large"),
            (Reason::TooStale { last_contact: None }, 503, "too-stale"),
            (Reason::Compacted { oldest: 7 }, 410, "compacted"),
            (Reason::FutureRevision { current: 7 }, 400, "future-revision"),
            (Reason::NoLease { id: 7 }, 404, "no-lease"),
            (Reason::LeaseExists { id: 7 }, 409, "lease-exists"),
            (Reason::IdempotencyKeyReused, 422, "idempotency-key"),
            (Reason::TooManyIdempotencyKeys, 429, "idempotency-keys-full"),
            (Reason::TooManyHops, 503, "too-many-hops"),
            (Reason::ShuttingDown, 503, "shutting-down"),
            (Reason::Forming, 503, "forming"),
            (Reason::Restoring, 503, "restoring"),
            (Reason::Invalid { why: why.clone() }, 400, "invalid"),
            (Reason::DamagedValue { key: None }, 500, "value-damaged"),
            (Reason::TooManyKeys, 400, "too-many-keys"),
            (Reason::Moved(Box::new(moved)), 421, "moved"),
            (Reason::SeveralClusters { owners: BTreeMap::new() }, 409, "keys-apart"),
            (Reason::Moving, 503, "moving"),
            (Reason::Unreachable { cluster: cluster.clone() }, 503, "unreachable"),
            (Reason::MapBehind { epoch: 2 }, 503, "map-behind"),
            (Reason::MapMissing { cluster }, 503, "map-missing"),
            (Reason::MapRefused { why }, 409, "map-refused"),
            (Reason::ExpectedByOtherCluster { cluster: String::new() }, 503, "expected-elsewhere"),
            (Reason::Removed { others: Vec::new() }, 503, "removed"),
            (Reason::KeyNotFound, 400, "invalid"),
            (Reason::DuplicateKey { key: "a".into() }, 400, "invalid"),
            (Reason::RangeNeedsTag, 400, "several-clusters"),
            (Reason::Unready(Unready::Floor), 503, "restoring"),
            (Reason::Unready(Unready::Tokens), 503, "no-leader"),
        ];
        // Check that `rows` has every variant of `Reason`. To get their names, parse an unknown
        // variant: serde's error message then lists all variants, each in backticks.
        let error = serde_json::from_str::<Reason>("\"?\"").unwrap_err().to_string();
        let (_, names) = error.split_once("expected one of ").expect("the names of all reasons");
        for name in names.split('`').skip(1).step_by(2) {
            let is_listed = rows.iter().any(|(reason, ..)| format!("{reason:?}").starts_with(name));
            assert!(is_listed, "{name} is missing");
        }
        for (reason, status, kind) in rows {
            for outcome in [None, Some(Outcome::NotApplied), Some(Outcome::Unknown)] {
                let failure = Failure { reason: reason.clone(), outcome };
                let problem = Box::<Problem>::from(failure);
                assert_eq!((problem.status.as_u16(), problem.kind), (status, kind));
                assert_eq!(problem.outcome, outcome);
            }
        }
    }

    #[test]
    fn busy_and_unavailable_say_when_to_try_again() {
        for reason in [Reason::NoLeader, Reason::Busy, Reason::ShuttingDown, Reason::Forming] {
            let problem = Box::<Problem>::from(Failure { reason, outcome: None });
            let response = problem.into_response(&ProblemContext::default(), false);
            assert_eq!(response.headers()[RETRY_AFTER], "1");
        }
    }

    #[test]
    fn an_error_of_the_leader_keeps_its_content_type_and_retry_after() {
        let (retry_after, json) = (Some(Duration::from_millis(1500)), Some("{}".into()));
        let problem = LeaderProblem { status: 409, detail: String::new(), retry_after, json };
        let problem = Box::<Problem>::from(AdminError::AtLeader(problem));
        let response = problem.into_response(&ProblemContext::default(), false);
        assert_eq!(response.status(), 409);
        assert_eq!(response.headers()[CONTENT_TYPE], PROBLEM_JSON);
        assert_eq!(response.headers()[RETRY_AFTER], "2");
    }

    #[test]
    fn a_405_says_what_is_allowed() {
        let problem =
            Problem::wrong_method("PATCH", HeaderValue::from_static("GET, HEAD, OPTIONS"));
        let response = problem.into_response(&ProblemContext::default(), false);
        assert_eq!(response.status(), 405);
        assert_eq!(response.headers()[ALLOW], "GET, HEAD, OPTIONS");
        assert_eq!(response.headers()[CONTENT_TYPE], "application/problem+json");
    }
}
