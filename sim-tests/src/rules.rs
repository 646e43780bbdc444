//! The rules that every simulated run has to obey, and the report of a violation.
//!
//! The rules use these terms. The *plan* of a run lists its faults and client requests. A *slot* is
//! a group of keys that moves between clusters as a unit. *Purged* is the last index that was
//! removed from the beginning of the log. A *start* is a launch of a node's process. A *wrong file*
//! has valid checksums but must not be used, for example because it belongs to another cluster.

/// Defines an enum whose variants have descriptions. The doc comment of a variant is its
/// description. Reports print it as part of a line, so it begins with a lowercase letter.
macro_rules! described_enum {
    (
        $(#[$about:meta])+ pub enum $type:ident;
        $($(#[doc = $doc:literal])+ $name:ident,)*
    ) => {
        $(#[$about])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $type {
            $($(#[doc = $doc])+ $name,)*
        }

        impl $type {
            /// All variants.
            pub const ALL: &'static [$type] = &[$($type::$name,)*];

            /// The description of this variant.
            pub fn description(self) -> &'static str {
                match self {
                    $($type::$name => concat!($($doc),+).trim_ascii(),)*
                }
            }
        }
    };
}
pub(crate) use described_enum;

described_enum! {
    /// A rule. "I" stands for invariant.
    pub enum Rule;

    /// at most one leader in a term
    I1,
    /// a leader only appends to its log
    I2,
    /// entries with the same index and term are equal on all nodes, and so are all before them
    I3,
    /// every leader and every state machine holds all committed entries
    I4,
    /// state machines at the same index have the same state and gave the same replies
    I5,
    /// a committed entry is durable on a quorum
    I6,
    /// terms, votes, commit index and applied index never go back; for terms and votes this
    /// includes restarts
    I7,
    /// purged <= snapshot <= applied <= committed <= last; snapshot <= durable <= last
    I8,
    /// votes, acknowledgements and leadership take effect only after what they depend on is synced;
    /// a snapshot is marked only when its values are durable
    I9,
    /// one membership change at a time, after a commit in the leader's own term; quorums of
    /// consecutive memberships overlap; nodes report only committed members and removals
    I10,
    /// only entries of the leader's own term are committed by counting replicas
    I11,
    /// a linearizable read sees every write that was acknowledged before it began; a follower gets
    /// a read index only after a quorum has answered the leader
    I12,
    /// a reference state machine that never crashes or restores agrees with all nodes
    I13,
    /// a start finds all synced data, and waits for its peers to confirm it. A second reading of
    /// the disk gives the same data, which one start in six checks. A start refuses a wrong file or
    /// a directory that is too new, and leaves it unchanged. A restored state equals the one that
    /// made the snapshot. Every value that is still in use can be read, unless it has rotted here
    /// or on the sender of the snapshot
    I14,
    /// a lease ends only if it was not renewed for its whole time, or if a client ends it
    I15,
    /// no read returns a value that nobody wrote; a damaged value is not served, and is repaired
    /// after the faults
    I16,
    /// a message of an older or an absurdly high term changes nothing but a counter; late answers
    /// to an earlier election or process are ignored; late messages of a leader do not count as
    /// contact; a message of another cluster is not processed
    I17,
    /// a slot has one owner, and moves only by the steps of the protocol, with all its data and
    /// within the speed limit; other slots are not affected; after the faults every move ends
    I18,
    /// queues, data in flight, the log in memory and files have bounded size; a snapshot that is
    /// due begins soon; at the end no upload is left, and packs hold at most about twice what is
    /// live
    I19,
    /// nothing panics, and a process exits only for a planned fault. No state machine refuses an
    /// entry or a snapshot, or reaches a level that its disk has not prepared. `apply` reads no
    /// file, and a read must say first that it will
    I20,
    /// nodes that are meant for one cluster never form two
    I21,
    /// snapshots are sent without waste: no chunk is sent again while its last copy is on the way,
    /// and the leader keeps the log that the receiver needs next; if a disk has no space for
    /// snapshots, the log is still synced
    I22,
    /// a former leader answers its open proposals once it applies an entry of a later term, because
    /// they can no longer commit
    I23,
    /// a watch returns every change of its keys once and in order, whichever nodes serve it;
    /// a read far back in the history agrees with those changes
    I24,
    /// below its floor, the newest program serves no request and proposes no maintenance. It opens no
    /// old log beside a program below the floor, and stands for no election while an older release
    /// answers. Old data rises only with all members, to the highest level that they support, and
    /// keeps its shard map
    I25,
    /// some order of all requests explains all answers
    Linearizable,
    /// once the faults are over, a quorum serves again and all requests end, then every change of
    /// the membership ends and all members catch up; between faults, a cluster recovers within a
    /// bounded time, and a quorum elects a leader even while the voters change
    Liveness,
    /// only one process at a time opens a data directory
    Lock,
    /// every state passes the application's own checks
    Application,
    /// the simulation always has a next event, and ends
    World,
}

/// A broken rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The rule. When the simulator shrinks a failing plan to a minimal example, it accepts a
    /// smaller plan only if that plan breaks the same rule.
    pub rule: Rule,
    /// The observation that contradicts the rule.
    pub details: String,
}

/// The result of checking one rule.
pub type CheckResult = Result<(), Violation>;

/// Returns a violation of `rule` if `holds` is false. The closure describes the violation.
pub(crate) fn ensure(holds: bool, rule: Rule, describe: impl FnOnce() -> String) -> CheckResult {
    /// A separate cold function, so that the formatting code does not slow down checks that pass.
    #[cold]
    #[inline(never)]
    fn violation(rule: Rule, describe: impl FnOnce() -> String) -> CheckResult {
        Err(Violation { rule, details: describe() })
    }
    if holds { Ok(()) } else { violation(rule, describe) }
}

/// The rule that a check has found broken.
#[cfg(test)]
pub(crate) fn broken_rule(result: CheckResult) -> Rule {
    result.expect_err("a rule is broken").rule
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_docs_list_the_same_rules() {
        let page = include_str!("../../docs/simulation.md");
        let (_, table) =
            page.split_once("| rule | what has to hold | where |\n|---|---|---|\n").unwrap();
        let mut rows = table.lines().take_while(|line| line.starts_with('|'));
        for rule in Rule::ALL {
            let row = rows.next().unwrap_or_default();
            assert!(
                row.starts_with(&format!("| {rule:?} | {} | ", rule.description())),
                "{rule:?}: {row}"
            );
        }
        assert_eq!(rows.next(), None);
    }
}
