//! Parameters and headers, in the groups that operations have them in.

use schemars::{SchemaGenerator, json_schema};

use super::{Location, Param, SchemaFn};
use crate::keys::{IDEMPOTENCY_KEY_BYTES_MAX, KEY_BYTES_MAX};

pub const TEXT: SchemaFn = SchemaGenerator::subschema_for::<String>;
pub const NUMBER: SchemaFn = SchemaGenerator::subschema_for::<u64>;
pub const FLAG: SchemaFn = SchemaGenerator::subschema_for::<bool>;
pub const KEY: SchemaFn =
    |_| json_schema!({ "type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX });
const WRITE_ID: SchemaFn =
    |_| json_schema!({ "type": "string", "minLength": 1, "maxLength": IDEMPOTENCY_KEY_BYTES_MAX });
const DURATION: SchemaFn =
    |_| json_schema!({ "type": "string", "pattern": r"^[0-9]+(\.[0-9]+)?(ns|us|ms|s|m|h)$" });
const READ_LEVEL: SchemaFn =
    |_| json_schema!({ "type": "string", "enum": ["linearizable", "stale"] });
const MAP_FORMAT: SchemaFn = |_| json_schema!({ "type": "string", "enum": ["ranges"] });

pub const COMMON: &[Param] = &[
    query("timeout", DURATION, "how long the request may take, at most 10m"),
    query("pretty", FLAG, "indent JSON"),
    header("KV-Cluster-Id", TEXT, "the id of the cluster that is meant; `any` asks for it"),
    header(
        "KV-Shard-Map",
        TEXT,
        "the name of the client's shard map, or NAME@ID with its KV-Store-Id",
    ),
    header(
        "X-Requested-With",
        TEXT,
        "`fetch` marks a script of the same site; a 401 then opens no login dialog",
    ),
    response_header("KV-Cluster-Id", TEXT, "the id of the cluster, if the request had this header"),
    response_header("KV-Revision", NUMBER, "the revision of the store"),
    response_header("KV-Served-By", TEXT, "the name of the node"),
    response_header("Carp-Epoch", NUMBER, "the epoch of the shard map, if there is one"),
];

pub const ROUTING: &[Param] = &[
    header("Carp-Epoch", NUMBER, "the epoch of the client's map; keys of other clusters get 421"),
    header("KV-Forwarded", NUMBER, "how often the request was forwarded"),
];

pub const ONE_KEY: &[Param] = &[
    path("key", KEY, "the key"),
    header("If-Match", TEXT, "only at this revision, in quotes; `*`: only if the key exists"),
    header(
        "If-None-Match",
        TEXT,
        "not at this revision, in quotes; `*`: only if it does not exist",
    ),
    response_header("ETag", TEXT, "the revision of the key, in quotes"),
];

pub const CONSISTENCY: &[Param] = &[
    query("consistency", READ_LEVEL, "linearizable by default"),
    query("stale", FLAG, "the same as `consistency=stale`"),
    query("consistent", FLAG, "the same as `consistency=linearizable`"),
    query("max_stale", DURATION, "fail a stale read if the node was last up to date longer ago"),
    query("rev", NUMBER, "read the store as it was at this revision"),
    response_header("KV-Consistency", READ_LEVEL, "how the read was served"),
    response_header("KV-Last-Contact-Ms", NUMBER, "a stale read's time since leader contact"),
];

pub const KEY_READ: &[Param] = &[
    query("wait", DURATION, "how long to wait for a change; requires `index`"),
    query("index", NUMBER, "wait for a change newer than this revision; requires `wait`"),
    query("redirect", FLAG, "redirect to the cluster that owns the key, if that is another one"),
    response_header("Location", TEXT, "with 307: the same request at that cluster"),
    header("Range", TEXT, "only these bytes of the raw value, such as `bytes=0-99`"),
    header("If-Range", TEXT, "the whole value instead, unless it has this revision, in quotes"),
    response_header("Accept-Ranges", TEXT, "`bytes`, for a large value or a part of a value"),
    response_header(
        "Content-Range",
        TEXT,
        "with 206: the bytes that are sent, and the whole length",
    ),
    response_header("KV-Create-Revision", NUMBER, "the revision at which the key was created"),
    response_header("KV-Version", NUMBER, "the number of writes since the key was created"),
    response_header("KV-Lease", NUMBER, "the lease of the key"),
    response_header("KV-TTL-Ms", NUMBER, "the time to live of the key"),
];

pub const KEY_WRITE: &[Param] = &[
    query("cas", NUMBER, "only if the key is at this revision; 0: only if it does not exist"),
    query("prev", FLAG, "return the previous record"),
    query("redirect", FLAG, "on a follower, redirect to the leader instead of forwarding"),
    header("Prefer", TEXT, "`return=minimal` for 204 without a body, or `redirect`"),
    response_header("Preference-Applied", TEXT, "with 204: `return=minimal`"),
    response_header("Location", TEXT, "with 307: the same request at the leader"),
];

pub const IDEMPOTENCY: &[Param] =
    &[header("Idempotency-Key", WRITE_ID, "a unique id; retries with it are applied only once")];

pub const EXPIRY: &[Param] = &[
    query("ttl", DURATION, "delete the key if it is not written again within this time"),
    query("lease", NUMBER, "delete the key when this lease ends"),
    query("keep_ttl", FLAG, "only if the key exists; it keeps its lease or time to live"),
];

pub const RANGE: &[Param] = &[
    query("prefix", TEXT, "only keys with this prefix"),
    query("start", TEXT, "only keys at or after this one"),
    query("end", TEXT, "only keys before this one"),
];

const SCATTER: Param = query("scatter", FLAG, "cover all clusters, which is the default");

pub const LIST: &[Param] = &[
    query("separator", TEXT, "group keys into folders at this character, after the prefix"),
    query("reverse", FLAG, "list the keys in descending order"),
    query("limit", NUMBER, "the maximum number of items per page, from 1 to 10000"),
    query("cursor", TEXT, "the field `next` of the previous page"),
    query("keys", FLAG, "return only the keys, without values"),
    query("count", FLAG, "return only the number of keys"),
    query("sizes", FLAG, "like `keys`, with the size of each value"),
    query("ttl", FLAG, "include the time to live of each key that expires"),
    query("position", TEXT, "read the keys as they were at the `position` of an earlier page"),
    SCATTER,
    header(
        "KV-Own-Part",
        NUMBER,
        "1 for only the keys of the cluster that is asked; like `cluster`",
    ),
    response_header(
        "KV-Position",
        TEXT,
        "the state that the list shows, as in the field `position`",
    ),
];

pub const HISTORY: &[Param] = &[
    query("key", KEY, "only this key"),
    query("before", NUMBER, "only revisions below this one"),
    query("limit", NUMBER, "the maximum number of revisions, from 1 to 10000"),
];

pub const UNDO: &[Param] = &[
    query("rev", NUMBER, "the revision to take back; separate several by commas"),
    query(
        "to",
        NUMBER,
        "instead of `rev`: take a key or a range back to how it was at this revision",
    ),
    query("key", KEY, "only this key"),
    query("dry_run", FLAG, "change nothing, and list what would be done"),
];

pub const USAGE: &[Param] = &[
    query("prefix", TEXT, "the folder"),
    query("start", TEXT, "only keys at or after this one"),
    query("end", TEXT, "only keys before this one"),
    query("separator", TEXT, "the character at which subfolders end; `/` by default"),
    query("limit", NUMBER, "the maximum number of items per page, from 1 to 10000"),
    query("cursor", TEXT, "the field `next` of the previous page"),
    query("stale", FLAG, "use this node's own data, even without a leader"),
];

pub const RANGE_DELETE: &[Param] = &[query("all", FLAG, "delete all keys"), SCATTER];

pub const CHANGES: &[Param] = &[
    query("key", KEY, "only this key"),
    query(
        "from",
        NUMBER,
        "start at this revision, inclusive; refused for keys in several clusters",
    ),
    query("position", TEXT, "start after the `position` of a list, or the id of an event"),
    query("prev", FLAG, "include the previous record with each change"),
    query("ttl", FLAG, "include the time to live of each key that expires"),
    header(
        "Carp-Epoch",
        NUMBER,
        "the epoch of the client's map; a key or tag of another cluster gets 421",
    ),
    header("Last-Event-ID", TEXT, "continue after this event"),
    response_header("KV-Cut-Off", NUMBER, "1 if the node has no leader; ask another node"),
];

pub const LEASES: &[Param] =
    &[query("key", TEXT, "with sharding: any key of the cluster that holds the lease")];

pub const LEASE_LIST: &[Param] = &[
    query("after", NUMBER, "continue after this id"),
    query(
        "user",
        TEXT,
        "only the leases that this user has asked for: the caller, or for an administrator anybody",
    ),
];

pub const LEASE_ID: &[Param] = &[path("id", NUMBER, "the id of the lease")];

pub const HEALTH: &[Param] = &[
    query("serializable", FLAG, "ask for no leader"),
    query("exclude", TEXT, "with `NOSPACE`, a full disk is healthy"),
];

pub const LIVENESS: &[Param] = &[
    query("verbose", FLAG, "list the check"),
    query("exclude", TEXT, "for probes that were written for etcd; has no effect"),
];

pub const READINESS: &[Param] = &[
    query("verbose", FLAG, "list all checks"),
    query("exclude", TEXT, "the checks to skip, separated by commas"),
    query("noleader", FLAG, "skip the check `leader`"),
    query("sync", FLAG, "also perform a linearizable read"),
];

pub const MEMBER_ID: &[Param] = &[path("id", TEXT, "the name or the node id of the member")];

pub const NAME: &[Param] = &[path("name", TEXT, "the name of the user or the role")];

pub const QUOTAS_OF_FOLDER: &[Param] =
    &[query("prefix", TEXT, "only the quotas that cover any key with this prefix")];

pub const QUOTA_PREFIX: &[Param] = &[required(query("prefix", KEY, "the beginning of the keys"))];

pub const QUOTA_LIMIT: &[Param] =
    &[required(query("limit", TEXT, "bytes, or a size such as 200MiB"))];

pub const TOKEN_ID: &[Param] = &[path("id", TEXT, "the id of the token")];

pub const WAIT_FOR_ROLE: &[Param] = &[query("wait", FLAG, "wait until the member has its role")];

pub const CLUSTER_ID: &[Param] = &[path("id", TEXT, "the name of the cluster")];

pub const WRITTEN_IN: &[Param] = &[response_header(
    "KV-Written-In",
    TEXT,
    "the cluster to which the revision belongs, if there is a shard map",
)];

pub const CLUSTER_NAME: &[Param] =
    &[response_header("Carp-Cluster", TEXT, "the name of the cluster that answers")];

pub const OF_CLUSTER: &[Param] =
    &[query("cluster", TEXT, "only for this cluster of the shard map")];

pub const BACKUP: &[Param] = &[
    header("KV-Backup-Set", TEXT, "a number that all files of one set share"),
    response_header("KV-Paused-At", NUMBER, "the index of the pause during which it was taken"),
    response_header("ETag", TEXT, "the revision of the backup, in quotes"),
];

pub const MAP_READ: &[Param] = &[
    response_header("KV-Store-Id", TEXT, "the id of the store"),
    query("format", MAP_FORMAT, "list the slots of each cluster in a readable form"),
    query("since", NUMBER, "only the changes since this epoch, if the node knows them"),
    query("wait", NUMBER, "wait for an epoch above this one, until `timeout`"),
    header("If-None-Match", TEXT, "only if the map does not have this epoch, in quotes"),
    response_header("ETag", TEXT, "the epoch, in quotes"),
];

pub const fn path(name: &'static str, schema: SchemaFn, description: &'static str) -> Param {
    Param { name, location: Location::Path, is_required: true, schema, description }
}

pub const fn query(name: &'static str, schema: SchemaFn, description: &'static str) -> Param {
    Param { name, location: Location::Query, is_required: false, schema, description }
}

pub const fn header(name: &'static str, schema: SchemaFn, description: &'static str) -> Param {
    Param { name, location: Location::Header, is_required: false, schema, description }
}

pub const fn response_header(
    name: &'static str,
    schema: SchemaFn,
    description: &'static str,
) -> Param {
    Param { name, location: Location::ResponseHeader, is_required: false, schema, description }
}

pub const fn required(param: Param) -> Param {
    Param { is_required: true, ..param }
}
