//! The one list of what is wrong with a node, or soon will be. `/health`, `kv doctor`, the metric, the
//! page and the log all show it. `docs/problems.md` has a row for each code.

use std::fmt;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kv_api::failure::Denial;
use kv_api::json::status::NodeProblem;
use kv_service::quota::report::command_to_delete;
use kv_service::rights::{Principal, Role};
use kv_service::store::prefix_usage::PrefixQuota;

use super::{damage, disk, quotas, slowness, status};
use crate::config::memory::resident_bytes;
use crate::connection::pool::{Holder, Pool};
use crate::node::access::client::Client;
use crate::node::admin::members::status::member_statuses;
use crate::node::{KvNode, RunningRaft};
use crate::telemetry::prometheus::MetricsWriter;

/// From this share of a quota or of the disk on, there is a warning.
pub const WARN_PERCENT: u64 = 80;

/// A task that has failed for this long keeps failing.
const FAILING_TIME: Duration = Duration::from_secs(3);

/// Work that is due is tried more often than this. What has failed only on request is forgotten.
const FAILURE_LIFETIME: Duration = Duration::from_secs(35);

/// After this long, requests have reached their default timeout.
const COMMIT_WAIT_MAX: Duration = Duration::from_secs(5);

/// Which other field of `/health` shows a problem, if it is the first of its kind.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// `status`. The node is not ready.
    FailsCheck,
    /// `warning`.
    Warns,
    None,
}

macro_rules! codes {
    ($($code:ident, $name:literal, $effect:ident, $advice:literal;)*) => {
        /// In the order of the list.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code { $($code),* }

        const CODES: &[(Code, &str, Effect, &str)] = &[$((Code::$code, $name, Effect::$effect, $advice)),*];
    };
}

codes! {
    NotServing, "not-serving", FailsCheck, "until it serves, send clients to a node that does";
    NoTokens, "no-tokens", FailsCheck, "start it with the --auth-file of the other members";
    Storage, "storage", FailsCheck, "delete keys or free some space if the disk is full, and otherwise check the disk";
    NoLeader, "no-leader", FailsCheck, "a majority of the voters must run, and reach each other";
    Behind, "behind", FailsCheck, "wait, or look for a slow disk, a slow network or a wrong MTU if it lasts";
    SplitCluster, "split-cluster", Warns, "until then, send all clients to the cluster that serves";
    ReplicasDiffer, "replicas-differ", Warns, "test the memory of that machine, and keep its old directory";
    Damage, "damage", Warns, "check the disk, and that all its volumes are mounted; if it does not heal, start the other members, or else delete or write the keys";
    Memory, "memory", Warns, "delete keys, use fewer connections, or add memory; --quota should be at most half of it";
    Quota, "quota", Warns, "a full cluster refuses writes that need more space: delete the keys or revoke the leases that kv du shows, or raise the quota on all nodes";
    PrefixQuota, "prefix-quota", Warns, "at 100 %, writes that grow the prefix are refused: delete keys there, or raise its quota; see kv quota list";
    Disk, "disk", Warns, "when the disk runs out, it accepts only deletes: delete keys or other files, or enlarge the disk";
    LogFull, "log-full", Warns, "remove the cause that the entry task-failing names";
    Uncommitted, "uncommitted", Warns, "writes wait or fail: check the disks of the voters, and the bandwidth and the MTU between them";
    Limit, "limit", Warns, "users that hold much of it are refused: stop or mend the program that holds most; only administrators and the log are told whose it is";
    TaskFailing, "task-failing", Warns, "remove that cause";
    Certificate, "certificate", Warns, "replace the file, which the node then loads by itself, or correct the clock";
    UnusableFile, "unusable-file", Warns, "correct the file, because a restart would fail";
    Rights, "rights", Warns, "until then, clients or other nodes are refused";
    ShardMap, "shard-map", Warns, "kv carp check compares the maps of all clusters";
    MoveStuck, "move-stuck", Warns, "remove that cause, or cancel the move with kv carp cancel";
    SettingsDiffer, "settings-differ", Warns, "what clients get depends on the node: give all the same flags, and set the quotas if the machines differ";
    OtherCluster, "other-cluster", Warns, "clients that have the same addresses may reach either cluster";
    MemberDown, "member-down", None, "otherwise bring it back";
    SlowLeader, "slow-leader", None, "every write waits for it: check its network and its processor; if it keeps the lead, its log says why";
    SlowFollower, "slow-follower", None, "unless it is far away on purpose, check its network and its processor";
    SlowDisk, "slow-disk", None, "every write waits for one: use an SSD";
    LeaderChanges, "leader-changes", None, "look for a slow network or disk, or raise --election-timeout";
    RestoreFlag, "restore-flag", None, "once the cluster has the right data, remove the flag: if all nodes lost their disks, they would serve that old backup";
}

pub struct Problem {
    pub code: Code,
    pub message: String,
    /// Whether it comes from a check of `/readyz`.
    pub fails_check: bool,
    /// Who causes it, which other users must not learn.
    for_admins: Option<String>,
}

/// Only reads the current state, and waits for nothing.
pub fn list(node: &KvNode) -> Vec<Problem> {
    list_naming(node, Vec::new())
}

/// What a client may learn. On the metrics port everybody is trusted, so nobody learns a name.
pub fn list_for(node: &KvNode, client: &Client) -> Vec<Problem> {
    match client.principal() {
        Principal::Trusted => list(node),
        _ if node.check_role(client, Role::Admin).is_ok() => list_for_admins(node),
        _ => list_naming(node, node.local_prefix_quotas(client).unwrap_or_default()),
    }
}

/// Names no prefixes but those in `visible`.
fn list_naming(node: &KvNode, visible: Vec<PrefixQuota>) -> Vec<Problem> {
    let mut list = Vec::new();
    for status::Check { name, code, problem } in status::checks(node) {
        // The other checks of a node that is starting follow from the first.
        let problem = problem.filter(|_| node.raft().is_some() || name == "node");
        list.extend(problem.map(|message| Problem {
            code,
            message,
            fails_check: true,
            for_admins: None,
        }));
    }
    let mut add = |code, messages: &mut dyn Iterator<Item = String>| {
        list.extend(messages.map(|message| Problem::with_holder(code, message, None)));
    };
    let differences = node.integrity().differences.clone();
    add(Code::ReplicasDiffer, &mut differences.into_iter().map(|it| node.without_secret_keys(it)));
    add(Code::Damage, &mut damage::unhealed(node).into_iter());
    add(Code::Memory, &mut memory(node).into_iter());
    add(Code::TaskFailing, &mut failing_tasks(node).into_iter());
    if let Some(raft) = node.raft() {
        if let Some((message, is_mutual)) = node.rivalry(raft) {
            let code = if is_mutual { Code::SplitCluster } else { Code::OtherCluster };
            add(code, &mut std::iter::once(message));
        }
        add(Code::Rights, &mut missing_certificates(node).into_iter());
        add(Code::Disk, &mut disk::warning(raft).into_iter());
        add(Code::LogFull, &mut disk::full_log(raft).into_iter());
        add(Code::Uncommitted, &mut uncommitted(raft).into_iter());
        add(Code::MemberDown, &mut members_down(node, raft).into_iter());
        for (code, message) in slowness::answers(raft) {
            add(code, &mut std::iter::once(message));
        }
        add(Code::SlowDisk, &mut slowness::disk(node).into_iter());
        add(Code::LeaderChanges, &mut leader_changes(node).into_iter());
    }
    let now = node.raft().map(|it| it.handle.now()).unwrap_or_default();
    add(
        Code::ShardMap,
        &mut node.sharding.serving.with(|it| it.problem(now, FAILING_TIME)).into_iter(),
    );
    let known = node.surroundings();
    add(Code::ShardMap, &mut known.store_problems.iter().cloned());
    add(Code::RestoreFlag, &mut known.use_of_restore.map(str::to_owned).into_iter());
    add(Code::Certificate, &mut known.certificates.iter().cloned());
    add(Code::UnusableFile, &mut known.unusable_files.values().cloned());
    add(Code::MoveStuck, &mut known.stuck_move.iter().cloned());
    add(Code::SettingsDiffer, &mut known.different_settings.iter().cloned());
    list.extend(node.pools.reached().iter().map(|it| reached_limit(it)));
    list.extend(quotas::limits_of_store(node));
    let messages = quotas::full_prefixes(quotas::all(node), visible).into_iter();
    list.extend(messages.map(|it| Problem::with_holder(Code::PrefixQuota, it, None)));
    list.sort_by_key(|it| it.code);
    list.dedup_by(|a, b| a.message == b.message);
    list
}

/// Like [`list`], but the messages also name users and prefixes.
pub fn list_for_admins(node: &KvNode) -> Vec<Problem> {
    let mut list = list_naming(node, quotas::all(node));
    for Problem { message, for_admins, .. } in &mut list {
        message.extend(for_admins.take().map(|it| format!("; {it}")));
    }
    list
}

pub fn add_families(text: &mut MetricsWriter, node: &KvNode) {
    let name = "kv_prefixes_nearly_full";
    text.start_family(name, "gauge", "The prefixes that use 80 % of their quotas or more.");
    text.sample(name, &[], quotas::nearly_full(quotas::all(node)).len());
    let list = list(node);
    text.start_family("kv_problems", "gauge", "The entries of each code in the list of /health.");
    for (code, name, ..) in CODES {
        text.sample(
            "kv_problems",
            &[("code", name)],
            list.iter().filter(|it| it.code == *code).count(),
        );
    }
}

fn reached_limit(pool: &Pool) -> Problem {
    let who = pool.largest_holder().map(|(held, holder)| {
        let who = match holder {
            Holder::Nameless => "clients without a name, whose addresses kv top shows".to_owned(),
            Holder::Nodes => "other nodes".to_owned(),
            Holder::TokenOfFile(name) => format!("the token {name} of --auth-file"),
            Holder::User(name) => match command_to_delete(&name) {
                Some(command) => format!("user {name} (to shut it out: {command})"),
                None => format!("user {name}"),
            },
        };
        format!("the largest part, {} %, is held by {who}", 100 * held / pool.limit.common.max(1))
    });
    Problem::with_holder(
        Code::Limit,
        format!("the node has reached its limit on {}", pool.name),
        who,
    )
}

fn missing_certificates(node: &KvNode) -> Option<String> {
    (node.rights.needs_certificates.load(Ordering::Relaxed) && node.has_unverified_peers())
        .then(|| Denial::needs_certificates().to_string().trim_end_matches('.').to_owned())
}

fn memory(node: &KvNode) -> Option<String> {
    if node.is_out_of_memory() {
        return Some(
            "the process has nearly used up its memory, and refuses writes that need more"
                .to_owned(),
        );
    }
    let shares = node.current_shares();
    shares.warning().or_else(|| {
        let used = resident_bytes().filter(|bytes| shares.limit / 10 * 9 < *bytes)?;
        Some(format!("the process uses {} of {} MiB of memory", used >> 20, shares.limit >> 20))
    })
}

fn failing_tasks(node: &KvNode) -> Vec<String> {
    let failing = node.raft().map(|it| it.handle.damage_report().failing).unwrap_or_default();
    let known = &mut *node.surroundings();
    known.failures.retain(|task, _| failing.contains_key(task));
    let mut messages = Vec::new();
    for (task, (count, why)) in failing {
        let now = Instant::now();
        let (first_at, last_count, last_at) =
            known.failures.entry(task).or_insert((now, count, now));
        if std::mem::replace(last_count, count) != count {
            *last_at = now;
        }
        if FAILING_TIME <= now - *first_at && now - *last_at < FAILURE_LIFETIME {
            messages.push(format!("the node cannot {task}: {why}"));
        }
    }
    let panicked = known.panicked_tasks.iter();
    messages.extend(
        panicked.map(|task| format!("the node cannot {task} until a restart, because of a bug")),
    );
    messages
}

/// The leader cannot tell whose link or disk is the cause, so the message names nobody.
fn uncommitted(raft: &RunningRaft) -> Option<String> {
    let waited = raft.handle.now().since(raft.lag().uncommitted_since?);
    (COMMIT_WAIT_MAX <= waited).then(|| {
        format!(
            "a majority answers this leader, but has not stored its entries for {} s",
            waited.as_secs()
        )
    })
}

/// Only the leader hears from all members.
fn members_down(node: &KvNode, raft: &RunningRaft) -> Vec<String> {
    let status = raft.handle.status();
    let members = if status.is_leader() { member_statuses(node, raft) } else { Vec::new() };
    let risk = match status::failure_tolerance(&status.core.membership, &members) {
        Some(0) => "; the cluster would not survive another failure",
        _ => "",
    };
    let describe = |it: &kv_api::json::status::MemberStatus| {
        Some(format!(
            "{} has a problem with {id}: {}{risk}; if {id} is lost for good, run kv member remove {id}",
            node.me.name,
            it.problem.as_ref()?,
            id = it.id,
        ))
    };
    members.iter().filter_map(describe).collect()
}

fn leader_changes(node: &KvNode) -> Option<String> {
    let count = node.surroundings().leader_changes.excessive_count()?;
    Some(format!("the node has seen {count} leader changes in the last hour"))
}

impl Code {
    pub fn name(self) -> &'static str {
        CODES[self as usize].1
    }

    pub fn effect(self) -> Effect {
        CODES[self as usize].2
    }

    fn advice(self) -> &'static str {
        CODES[self as usize].3
    }
}

impl Problem {
    pub fn with_holder(code: Code, message: String, for_admins: Option<String>) -> Problem {
        Problem { code, message, fails_check: false, for_admins }
    }

    pub fn to_json(&self) -> NodeProblem {
        NodeProblem::new(self.code.name(), &self.message, self.code.advice())
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_json().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_docs_have_a_row_for_each_code_and_no_other() {
        let rows = include_str!("../../../../docs/problems.md")
            .lines()
            .filter_map(|it| it.strip_prefix("| `"));
        let documented = Vec::from_iter(rows.filter_map(|it| it.split('`').next()));
        assert_eq!(documented, Vec::from_iter(CODES.iter().map(|it| it.1)));
    }
}
