//! All operations, in the order of the server's route table.

use carp::ShardMap;
use schemars::{JsonSchema, json_schema};
use serde_json::{Map, Value};

use super::params::*;
use super::transaction::{Transaction, TransactionResult};
use super::{Body, Operation, SchemaFn, body, events, json, optional};
use crate::json::ReceivedPage;
use crate::json::blocking_leases::BlockingLeases;
use crate::json::history::{HistoryPage, UndoReport, UsagePage};
use crate::json::keys::{DeletedKeys, DeletedRange, WrittenKey};
use crate::json::lease::*;
use crate::json::map_changes::*;
use crate::json::map_reports::*;
use crate::json::members::*;
use crate::json::rights::*;
use crate::json::shard_map::MovesProgress;
use crate::json::status::*;
use crate::json::top::TopReport;
use crate::json::upgrade::UpgradeStatus;

const BINARY: SchemaFn = |_| json_schema!({ "type": "string", "format": "binary" });
const BYTES: Option<Body> = body("application/octet-stream", BINARY);
const BACKUP_FILE: Option<Body> = body("application/vnd.kv.backup", BINARY);
const PLAIN: Option<Body> = body("text/plain", TEXT);
const WATCH_EVENTS: Option<Body> = body("text/event-stream", events::of_watch);
const RAFT_EVENTS: Option<Body> = body("text/event-stream", events::of_raft);
const NDJSON: Option<Body> = body("application/x-ndjson", TEXT);
const HTML: Option<Body> = body("text/html", TEXT);
const CSS: Option<Body> = body("text/css", TEXT);
const SVG: Option<Body> = body("image/svg+xml", TEXT);
const SCRIPT: Option<Body> = body("text/javascript", TEXT);

/// The shard map, or the view of it that the request asks for.
#[derive(JsonSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "only its schema is used")]
enum MapView {
    Whole(Box<ShardMap>),
    Changes(MapChanges),
    Ranges(MapRanges),
}

// Only the raw value is listed: a generated client would send `Accept` for one media type, and
// parse the answer as the other.
pub const GET_KEY: Operation =
    Operation::new("GET", "get_key", "Read a value; with `Accept: application/json`, its Record")
        .with(&[ONE_KEY, CONSISTENCY, KEY_READ, ROUTING])
        .returns(&[(200, BYTES), (206, BYTES), (304, None), (307, None)]);

pub const PUT_KEY: Operation = Operation::new("PUT", "put_key", "Write a value")
    .with(&[ONE_KEY, KEY_WRITE, EXPIRY, IDEMPOTENCY, ROUTING, WRITTEN_IN])
    .takes(optional(BYTES))
    .returns(&[(200, json::<WrittenKey>()), (201, json::<WrittenKey>()), (204, None), (307, None)]);

pub const DELETE_KEY: Operation = Operation::new("DELETE", "delete_key", "Delete a key")
    .with(&[ONE_KEY, KEY_WRITE, IDEMPOTENCY, ROUTING, WRITTEN_IN])
    .returns(&[(200, json::<DeletedKeys>()), (204, None), (307, None)]);

pub const LIST_KEYS: Operation = Operation::new("GET", "list_keys", "List keys in order")
    .with(&[RANGE, LIST, CONSISTENCY, OF_CLUSTER, ROUTING, CLUSTER_NAME])
    .returns(&[(200, json::<ReceivedPage>()), (200, NDJSON)]);

pub const DELETE_KEYS: Operation =
    Operation::new("DELETE", "delete_keys", "Delete a range of keys")
        .with(&[RANGE, RANGE_DELETE, OF_CLUSTER, IDEMPOTENCY, ROUTING])
        .returns(&[(200, json::<DeletedRange>())]);

pub const RUN_TRANSACTION: Operation =
    Operation::new("POST", "run_transaction", "Read and write several keys atomically")
        .with(&[IDEMPOTENCY, ROUTING, WRITTEN_IN])
        .takes(json::<Transaction>())
        .returns(&[(200, json::<TransactionResult>())]);

pub const LIST_LEASES: Operation = Operation::new("GET", "list_leases", "List the ids of leases")
    .with(&[LEASE_LIST, LEASES, OF_CLUSTER, ROUTING])
    .returns(&[(200, json::<LeasePage>())]);

pub const GRANT_LEASE: Operation = Operation::new("POST", "grant_lease", "Grant a lease")
    .with(&[LEASES, IDEMPOTENCY, ROUTING])
    .takes(json::<GrantRequest>())
    .returns(&[(201, json::<GrantedLease>())]);

pub const GET_LEASE: Operation = Operation::new("GET", "get_lease", "Show a lease")
    .with(&[LEASE_ID, LEASES, OF_CLUSTER, ROUTING])
    .returns(&[(200, json::<LeaseJson>())]);

pub const RENEW_LEASE: Operation = Operation::new("POST", "renew_lease", "Renew a lease")
    .path_suffix("/keepalive")
    .with(&[LEASE_ID, LEASES, OF_CLUSTER, IDEMPOTENCY, ROUTING])
    .returns(&[(200, json::<LeaseJson>())]);

pub const REVOKE_LEASE: Operation =
    Operation::new("DELETE", "revoke_lease", "End a lease, and delete its keys")
        .with(&[LEASE_ID, LEASES, OF_CLUSTER, IDEMPOTENCY, ROUTING])
        .returns(&[(200, json::<DeletedKeys>())]);

pub const WATCH: Operation = Operation::new("GET", "watch", "Stream the changes of keys")
    .with(&[RANGE, CHANGES, OF_CLUSTER])
    .returns(&[(200, WATCH_EVENTS)]);

pub const GET_HISTORY: Operation =
    Operation::new("GET", "get_history", "List what recent revisions have changed")
        .with(&[RANGE, HISTORY, OF_CLUSTER])
        .returns(&[(200, json::<HistoryPage>())]);

pub const UNDO_REVISION: Operation = Operation::new("POST", "undo_revision", "Take revisions back")
    .with(&[RANGE, UNDO, OF_CLUSTER])
    .returns(&[(200, json::<UndoReport>())]);

pub const GET_USAGE: Operation =
    Operation::new("GET", "get_usage", "Show the sizes of a folder and of its subfolders")
        .with(&[USAGE, OF_CLUSTER])
        .returns(&[(200, json::<UsagePage>())]);

pub const GET_INDEX: Operation =
    Operation::new("GET", "get_index", "List all paths").returns(&[(200, PLAIN)]);

pub const GET_UI: Operation =
    Operation::new("GET", "get_ui", "Get the web page").returns(&[(200, HTML)]);

pub const GET_UI_FILE: Operation =
    Operation::new("GET", "get_ui_file", "Get a file of the web page")
        .with(&[&[path("file", TEXT, "the name of the file")]])
        .returns(&[(200, CSS), (200, SVG), (200, SCRIPT), (307, None)]);

pub const STREAM_EVENTS: Operation =
    Operation::new("GET", "stream_events", "Stream elections, log entries and the status")
        .returns(&[(200, RAFT_EVENTS)]);

pub const GET_HEALTH: Operation =
    Operation::new("GET", "get_health", "Show the health of the node")
        .with(&[HEALTH, OF_CLUSTER])
        .returns(&[(200, json::<HealthReport>()), (503, json::<HealthReport>())]);

pub const CHECK_LIVE: Operation =
    Operation::new("GET", "check_live", "Check that the process works")
        .with(&[LIVENESS])
        .returns(&[(200, PLAIN), (503, PLAIN)]);

pub const CHECK_READY: Operation =
    Operation::new("GET", "check_ready", "Check that the node can serve")
        .with(&[READINESS])
        .returns(&[(200, PLAIN), (503, PLAIN)]);

pub const GET_STATUS: Operation =
    Operation::new("GET", "get_status", "Show the state of the cluster")
        .with(&[OF_CLUSTER])
        .returns(&[(200, json::<ClusterReport>())]);

pub const LIST_MEMBERS: Operation = Operation::new("GET", "list_members", "List the members")
    .returns(&[(200, json::<Vec<MemberStatus>>())]);

pub const ADD_MEMBER: Operation =
    Operation::new("POST", "add_member", "Add a running node that has no cluster yet")
        .with(&[WAIT_FOR_ROLE, ROUTING])
        .takes(json::<AddMemberRequest>())
        .returns(&[(200, json::<MemberStatus>()), (202, json::<MemberStatus>()), (204, None)]);

pub const GET_MEMBER: Operation = Operation::new("GET", "get_member", "Show a member")
    .with(&[MEMBER_ID])
    .returns(&[(200, json::<MemberStatus>()), (204, None)]);

pub const PROMOTE_MEMBER: Operation =
    Operation::new("POST", "promote_member", "Make a read replica a voter")
        .path_suffix("/promote")
        .with(&[MEMBER_ID, WAIT_FOR_ROLE, ROUTING])
        .returns(&[(200, json::<MemberStatus>()), (202, json::<MemberStatus>()), (204, None)]);

pub const UPDATE_MEMBER: Operation =
    Operation::new("PATCH", "update_member", "Change the address or the role of a member")
        .with(&[MEMBER_ID, WAIT_FOR_ROLE, ROUTING])
        .takes(json::<UpdateMemberRequest>())
        .returns(&[(200, json::<MemberStatus>()), (202, json::<MemberStatus>()), (204, None)]);

pub const REMOVE_MEMBER: Operation = Operation::new("DELETE", "remove_member", "Remove a member")
    .with(&[MEMBER_ID, &[query("existing", FLAG, "404 if there is no such member")], ROUTING])
    .returns(&[(202, None), (204, None)]);

pub const JOIN_CLUSTER: Operation =
    Operation::new("POST", "join_cluster", "Let this empty node join another cluster")
        .takes(json::<JoinRequest>())
        .returns(&[(202, json::<Joining>())]);

pub const GET_LEADER: Operation =
    Operation::new("GET", "get_leader", "Show the leader").returns(&[(200, json::<Leader>())]);

pub const TRANSFER_LEADER: Operation =
    Operation::new("POST", "transfer_leader", "Transfer leadership")
        .with(&[ROUTING])
        .takes(optional(json::<TransferLeaderRequest>()))
        .returns(&[(200, json::<TransferredLeader>())]);

pub const GET_UPGRADE: Operation =
    Operation::new("GET", "get_upgrade", "Show the levels of all members")
        .returns(&[(200, json::<UpgradeStatus>())]);

pub const FINISH_UPGRADE: Operation =
    Operation::new("POST", "finish_upgrade", "Raise the level of the cluster")
        .with(&[ROUTING])
        .returns(&[(200, json::<UpgradeStatus>())]);

pub const GET_DIGEST: Operation =
    Operation::new("GET", "get_digest", "Fetch the node's digest, once")
        .with(&[&[required(query("index", NUMBER, "the index that POST has returned"))]])
        .returns(&[(200, json::<Digest>())]);

pub const REQUEST_DIGESTS: Operation =
    Operation::new("POST", "request_digests", "Make all nodes prepare a digest")
        .with(&[ROUTING])
        .returns(&[(200, json::<AppendedEntry>())]);

pub const TAKE_SNAPSHOT: Operation = Operation::new("POST", "take_snapshot", "Take a snapshot")
    .returns(&[(200, json::<Snapshot>())]);

// Generators drop a response unless they know one of its media types.
pub const GET_BACKUP: Operation = Operation::new("GET", "get_backup", "Download a backup")
    .with(&[BACKUP, OF_CLUSTER])
    .returns(&[(200, BACKUP_FILE), (200, BYTES)]);

pub const PAUSE_WRITES: Operation =
    Operation::new("POST", "pause_writes", "Hold writes for a moment")
        .with(&[ROUTING, OF_CLUSTER])
        .returns(&[(200, json::<AppendedEntry>())]);

pub const RESUME_WRITES: Operation = Operation::new("DELETE", "resume_writes", "End a pause")
    .with(&[&[path("index", NUMBER, "the index of the pause")], ROUTING, OF_CLUSTER])
    .returns(&[(200, json::<AppendedEntry>())]);

pub const GET_MAP: Operation = Operation::new("GET", "get_map", "Show the shard map")
    .with(&[MAP_READ, CLUSTER_NAME])
    .returns(&[(200, json::<MapView>()), (304, None)]);

pub const PUT_MAP: Operation = Operation::new("PUT", "put_map", "Install a shard map")
    .with(&[
        &[
            query("dry_run", FLAG, "only check the map"),
            query(
                "accept_data_loss",
                FLAG,
                "end the wait of an empty cluster for others that do not answer",
            ),
        ],
        CLUSTER_NAME,
    ])
    .takes(json::<ShardMap>())
    .returns(&[(200, json::<MapChanged>())]);

pub const GET_MAP_TABLE: Operation =
    Operation::new("GET", "get_map_table", "Show the shard map as a CARP table")
        .returns(&[(200, PLAIN)]);

pub const GET_KEY_OWNER: Operation =
    Operation::new("GET", "get_key_owner", "Show the owner of a key")
        .with(&[&[required(query("key", TEXT, "the key"))]])
        .returns(&[(200, json::<SlotOwner>())]);

pub const GET_SLOT: Operation = Operation::new("GET", "get_slot", "Show the owner of a slot")
    .with(&[&[path("n", NUMBER, "the number of the slot")]])
    .returns(&[(200, json::<SlotOwner>())]);

pub const GET_STATS: Operation = Operation::new("GET", "get_stats", "Show what this cluster holds")
    .with(&[&[query("top", NUMBER, "how many of the largest slots to list")], OF_CLUSTER])
    .returns(&[(200, json::<ClusterStats>())]);

pub const PLAN_CHANGE: Operation =
    Operation::new("POST", "plan_change", "Show what a change would move")
        .takes(json::<PlanRequest>())
        .returns(&[(200, json::<Plan>())]);

pub const CHECK_LEASES: Operation =
    Operation::new("POST", "check_leases", "List the leases that would block the moves of a map")
        .takes(json::<ShardMap>())
        .returns(&[(200, json::<BlockingLeases>())]);

pub const ADD_CLUSTER: Operation = Operation::new("POST", "add_cluster", "Add an empty cluster")
    .takes(json::<AddClusterRequest>())
    .returns(&[(200, json::<MapChanged>())]);

pub const UPDATE_CLUSTER: Operation =
    Operation::new("PATCH", "update_cluster", "Drain a cluster, or set its weight")
        .with(&[CLUSTER_ID])
        .takes(json::<UpdateClusterRequest>())
        .returns(&[(200, json::<MapChanged>())]);

pub const REMOVE_CLUSTER: Operation =
    Operation::new("DELETE", "remove_cluster", "Remove a drained cluster")
        .with(&[
            CLUSTER_ID,
            &[query(
                "accept_data_loss",
                FLAG,
                "give up the keys of a lost cluster, or of several: `a,b`",
            )],
        ])
        .returns(&[(200, json::<MapChanged>())]);

pub const GET_MOVES: Operation = Operation::new("GET", "get_moves", "Show the progress of moves")
    .returns(&[(200, json::<MovesProgress>())]);

pub const MOVE_TAG: Operation =
    Operation::new("POST", "move_tag", "Move the keys of one tag to a cluster")
        .takes(json::<MoveTagRequest>())
        .returns(&[(200, json::<MapChanged>())]);

pub const PAUSE_MOVES: Operation = Operation::new("POST", "pause_moves", "Pause the moves")
    .returns(&[(200, json::<MapChanged>())]);

pub const RESUME_MOVES: Operation = Operation::new("POST", "resume_moves", "Resume the moves")
    .returns(&[(200, json::<MapChanged>())]);

pub const CANCEL_MOVES: Operation =
    Operation::new("POST", "cancel_moves", "Cancel the remaining moves")
        .returns(&[(200, json::<MapChanged>())]);

pub const ATTACH_CLUSTER: Operation =
    Operation::new("POST", "attach_cluster", "Put restored clusters in place of lost ones")
        .takes(json::<AttachRequest>())
        .returns(&[(200, json::<MapAttached>())]);

pub const ADOPT_MAP: Operation =
    Operation::new("POST", "adopt_map", "Give up this cluster's map for one that contradicts it")
        .takes(json::<AdoptMapRequest>())
        .returns(&[(200, json::<MapTaken>())]);

pub const LIMIT_MOVES: Operation = Operation::new("PUT", "limit_moves", "Limit the rate of moves")
    .takes(json::<LimitRequest>())
    .returns(&[(200, json::<MapChanged>())]);

pub const CHECK_MAP: Operation =
    Operation::new("POST", "check_map", "Compare the maps of all clusters")
        .returns(&[(200, json::<MapCheck>())]);

pub const ASK_CLUSTER: Operation = Operation::new("POST", "ask_cluster", "Between clusters only")
    .with(&[&[required(header("KV-Time-Left-Ms", NUMBER, "how long the sender waits"))], ROUTING])
    .takes(BYTES)
    .returns(&[(200, BYTES)]);

pub const CHECK_DEPARTED_KEYS: Operation =
    Operation::new("POST", "check_departed_keys", "Between clusters only")
        .takes(BYTES)
        .returns(&[(200, BYTES)]);

const RIGHTS_CHANGED: &[(u16, Option<Body>)] =
    &[(200, json::<RightsChanged>()), (202, json::<RightsChanged>())];

pub const GET_AUTH: Operation =
    Operation::new("GET", "get_auth", "Show whether rights are on, and what the caller may do")
        .returns(&[(200, json::<AuthStatus>())]);

pub const ENABLE_AUTH: Operation =
    Operation::new("POST", "enable_auth", "Turn rights on, and make a token for the user root")
        .returns(RIGHTS_CHANGED);

pub const DISABLE_AUTH: Operation =
    Operation::new("POST", "disable_auth", "Turn rights off").returns(RIGHTS_CHANGED);

pub const LIST_USERS: Operation =
    Operation::new("GET", "list_users", "List the users").returns(&[(200, json::<Vec<User>>())]);

pub const ADD_USER: Operation = Operation::new("POST", "add_user", "Add a user")
    .takes(json::<NewUser>())
    .returns(RIGHTS_CHANGED);

pub const GET_USER: Operation = Operation::new("GET", "get_user", "Show a user")
    .with(&[NAME])
    .returns(&[(200, json::<User>())]);

pub const UPDATE_USER: Operation =
    Operation::new("PATCH", "update_user", "Change the roles or the password of a user")
        .with(&[NAME])
        .takes(json::<UserUpdate>())
        .returns(RIGHTS_CHANGED);

pub const DELETE_USER: Operation =
    Operation::new("DELETE", "delete_user", "Delete a user and its tokens")
        .with(&[NAME])
        .returns(RIGHTS_CHANGED);

pub const ADD_TOKEN: Operation = Operation::new("POST", "add_token", "Make a token for a user")
    .takes(json::<NewToken>())
    .returns(RIGHTS_CHANGED);

pub const REVOKE_TOKEN: Operation = Operation::new("DELETE", "revoke_token", "Revoke a token")
    .with(&[TOKEN_ID])
    .returns(RIGHTS_CHANGED);

pub const LIST_ROLES: Operation =
    Operation::new("GET", "list_roles", "List the roles").returns(&[(200, json::<Vec<Role>>())]);

pub const ADD_ROLE: Operation =
    Operation::new("POST", "add_role", "Add a role").takes(json::<Role>()).returns(RIGHTS_CHANGED);

pub const GET_ROLE: Operation = Operation::new("GET", "get_role", "Show a role")
    .with(&[NAME])
    .returns(&[(200, json::<Role>())]);

pub const UPDATE_ROLE: Operation =
    Operation::new("PATCH", "update_role", "Grant keys to a role, or revoke them")
        .with(&[NAME])
        .takes(json::<RoleUpdate>())
        .returns(RIGHTS_CHANGED);

pub const DELETE_ROLE: Operation =
    Operation::new("DELETE", "delete_role", "Delete a role").with(&[NAME]).returns(RIGHTS_CHANGED);

pub const LIST_QUOTAS: Operation =
    Operation::new("GET", "list_quotas", "List the quotas for prefixes")
        .with(&[QUOTAS_OF_FOLDER, OF_CLUSTER])
        .returns(&[(200, json::<Vec<PrefixQuota>>())]);

pub const SET_QUOTA: Operation = Operation::new("PUT", "set_quota", "Set the quota of a prefix")
    .with(&[QUOTA_PREFIX, QUOTA_LIMIT])
    .returns(RIGHTS_CHANGED);

pub const REMOVE_QUOTA: Operation =
    Operation::new("DELETE", "remove_quota", "Remove the quota of a prefix")
        .with(&[QUOTA_PREFIX])
        .returns(RIGHTS_CHANGED);

pub const GET_OPENAPI: Operation = Operation::new("GET", "get_openapi", "Get this document")
    .returns(&[(200, json::<Map<String, Value>>())]);

pub const GET_TOP: Operation =
    Operation::new("GET", "get_top", "Show the heaviest clients of the last minute")
        .with(&[OF_CLUSTER])
        .returns(&[(200, json::<TopReport>())]);

pub const GET_CONFIG: Operation =
    Operation::new("GET", "get_config", "Show the settings of the node")
        .with(&[OF_CLUSTER])
        .returns(&[(200, json::<NodeConfig>())]);

pub const GET_METRICS: Operation =
    Operation::new("GET", "get_metrics", "Get the metrics for Prometheus").returns(&[(200, PLAIN)]);

pub const GET_VERSION: Operation =
    Operation::new("GET", "get_version", "Show the version of the program")
        .returns(&[(200, json::<VersionReport>())]);
