//! Parses the commands of stories (the scripted cluster tests in `tests/stories`), and provides
//! short constructors for values that tests often use. The parsers panic on an invalid word,
//! because that is a mistake in the test.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_core::membership::{LearnerGoal, Member, Membership};
use raft_core::types::{Index, LogPosition, NodeId, Term};

use super::node::Hold;
use super::wire::MessagePattern;

/// A membership of these voters, outgoing voters (the old voters of a joint membership) and
/// learners. The learners are readers, which means that they are never promoted automatically.
pub fn membership_of(voters: &[u64], outgoing: &[u64], learners: &[u64]) -> Membership {
    let to_node_ids =
        |ids: &[u64]| -> BTreeSet<NodeId> { ids.iter().map(|id| NodeId(*id)).collect() };
    let members = [voters, outgoing, learners]
        .concat()
        .into_iter()
        .map(|id| (NodeId(id), member(id)))
        .collect();
    let learner_goals = learners.iter().map(|id| (NodeId(*id), LearnerGoal::Reader)).collect();
    Membership::new(members, to_node_ids(voters), to_node_ids(outgoing), learner_goals)
        .expect("a valid membership")
}

/// The name and address of a node.
pub fn member(id: u64) -> Member {
    Member { name: format!("node{id}"), address: format!("localhost:{}", 8000 + id) }
}

/// The log position with this index and term.
pub fn at(index: u64, term: u64) -> LogPosition {
    LogPosition::new(Index(index), Term(term))
}

/// Parses a membership such as `voters 1 2 3 outgoing 1 2 learners 4`.
pub fn parse_membership(words: &[&str]) -> Membership {
    let mut ids_by_role: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    let mut role = "voters";
    for word in words {
        match word.parse() {
            Ok(id) => ids_by_role.entry(role).or_default().push(id),
            Err(_) => role = word,
        }
    }
    let ids_of = |name: &str| ids_by_role.get(name).cloned().unwrap_or_default();
    membership_of(&ids_of("voters"), &ids_of("outgoing"), &ids_of("learners"))
}

/// The words of a line: `command`, followed by `args`.
pub fn command_and_args<'a>(command: &'a str, args: &[&'a str]) -> Vec<&'a str> {
    std::iter::once(command).chain(args.iter().copied()).collect()
}

/// Parses a message pattern such as `1->* append`. Skips options like `nth=2`.
pub fn parse_pattern(args: &[&str]) -> MessagePattern {
    let mut pattern = MessagePattern::default();
    for arg in args.iter().filter(|arg| !arg.contains('=')) {
        match arg.split_once("->") {
            Some((from, to)) => {
                pattern.from = (from != "*").then(|| parse_node_id(from));
                pattern.to = (to != "*").then(|| parse_node_id(to));
            }
            None => pattern.kind = Some(full_kind_name(arg).to_string()),
        }
    }
    pattern
}

/// Expands the short name of a message kind to its name in `Body::kind`.
pub fn full_kind_name(word: &str) -> &str {
    match word {
        "append" => "append-entries",
        "ack" => "append-reply",
        "vote" => "request-vote",
        "snapshot" => "install-snapshot",
        "campaign-now" => "timeout-now",
        other => other,
    }
}

/// Parses the kind of work that a `hold-` command delays on a node: the `sync` in `hold-sync`.
pub fn parse_hold(what: &str) -> Hold {
    match what {
        "sync" => Hold::Sync,
        "effects" => Hold::Effects,
        "chunks" => Hold::Chunks,
        "restore" => Hold::Restore,
        "snapshot" => Hold::Snapshot,
        _ => panic!("unknown kind of work to hold: {what}"),
    }
}

/// The value of the argument `name=value`, if there is one.
pub fn option_text<'a>(args: &[&'a str], name: &str) -> Option<&'a str> {
    args.iter().find_map(|arg| arg.strip_prefix(name)?.strip_prefix('='))
}

/// The value of the argument `name=value` as a number.
pub fn option_number(args: &[&str], name: &str) -> Option<u64> {
    option_text(args, name).map(parse_number)
}

/// A node id: `n(1)` is the node that is printed as `n1`.
pub fn n(id: u64) -> NodeId {
    NodeId(id)
}

pub fn parse_node_id(word: &str) -> NodeId {
    NodeId(parse_number(word))
}

pub fn parse_number(word: &str) -> u64 {
    word.parse().unwrap_or_else(|_| panic!("not a number: {word}"))
}

pub fn to_usize(number: u64) -> usize {
    usize::try_from(number).expect("a small number")
}

pub fn parse_duration(word: &str) -> Duration {
    match word.strip_suffix("ms") {
        Some(millis) => Duration::from_millis(parse_number(millis)),
        None => Duration::from_secs(parse_number(
            word.strip_suffix('s').expect("a time like 75ms or 2s"),
        )),
    }
}
