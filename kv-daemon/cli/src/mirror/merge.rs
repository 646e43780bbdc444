//! The rules by which a pair of mirrors makes two clusters equal without their histories. No IO.
//!
//! Both mirrors stop following changes, and begin a new round. The one from the secondary cluster
//! then compares all keys, and copies those to which its source has the better claim. After that,
//! the one from the primary cluster copies all that still differ. Both skip the keys that have
//! changed since the round began: those changes are in the histories. Both also skip the keys for
//! which the marks do not show the better claim. The user decides those.

use kv_client::{EventId, Record};

use super::mark::Mark;

/// What a mirror knows beyond the marks.
#[derive(Default)]
pub struct Hints {
    /// Changes that the mirror needs are no longer in a history.
    pub has_gap: bool,
    /// The target has copies that no mark describes.
    pub has_unmarked_copies: bool,
    /// The target is another cluster now, which may come from a backup without marks.
    pub is_target_replaced: bool,
    /// How far the mirror has got while it ran alone.
    pub next: Option<EventId>,
}

/// The mark with which the mirror has to begin a round, or `None` if the current one goes on. If the
/// mark `is_restored`, the caller adds the revisions that may come from the backup to `unsure_until`.
pub fn new_round(
    own: Option<&Mark>,
    other: Option<&Mark>,
    target: &str,
    hints: &Hints,
) -> Option<Mark> {
    let is_restored = own.is_some_and(|own| own.target != target);
    let own_round = own.filter(|_| !is_restored).map_or(0, |own| own.round);
    let round = match other {
        Some(other) if own_round < other.round => {
            other.round.saturating_add(other.is_merged.into())
        }
        _ if own_round == 0 || hints.has_gap => own_round.saturating_add(1),
        _ => return None,
    };
    let first = || Mark { next: hints.next.unwrap_or_default(), ..Mark::default() };
    let mut mark = own.cloned().unwrap_or_else(first);
    if is_restored {
        mark.former_target = Some(mark.target.clone());
    }
    mark.is_restored |= is_restored || hints.is_target_replaced;
    if hints.has_unmarked_copies {
        mark.unsure_until = u64::MAX;
    }
    Some(Mark { target: target.to_owned(), round, cut: 0, is_merged: false, ..mark })
}

/// Whether the mirror has to wait for the other one.
pub fn must_wait(own: &Mark, other: &Mark, is_primary: bool) -> bool {
    own.round != other.round || (is_primary && !other.is_merged)
}

#[derive(PartialEq, Eq)]
pub enum Decision {
    /// The state of the key in the source replaces that in the target.
    Copy,
    /// There is nothing to do, or the other mirror does it.
    Skip,
    Undecided,
}

pub fn decide(
    own: &Mark,
    other: &Mark,
    is_primary: bool,
    source: Option<&Record>,
    target: Option<&Record>,
) -> Decision {
    if source.map(|it| &it.value) == target.map(|it| &it.value)
        || source.is_some_and(|it| other.cut < it.mod_revision)
        || target.is_some_and(|it| own.cut < it.mod_revision)
    {
        return Decision::Skip;
    }
    if is_primary {
        let is_undecided = source.is_none_or(|it| other.undecided.target.contains(it.mod_revision))
            && target.is_none_or(|it| other.undecided.source.contains(it.mod_revision));
        return if is_undecided { Decision::Undecided } else { Decision::Copy };
    }
    use Claim::*;
    match (claim(source, own, other), claim(target, other, own)) {
        (Unsure, Unsure | Absent) | (Absent, Unsure) => Decision::Undecided,
        // One of the two may be from before the restore, and the other one newer.
        (Unsure | Changed, Unsure | Changed) if own.is_restored || other.is_restored => {
            Decision::Undecided
        }
        (source, target) if target < source => Decision::Copy,
        _ => Decision::Skip,
    }
}

/// Whether the state of a key is news to the other cluster.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// The other cluster has had this value. If it has another one now, or none, that is newer.
    Shared,
    /// The key was deleted, or it never got here.
    Absent,
    /// One of `Shared` and `Changed`.
    Unsure,
    /// The other cluster has not had this value, so its own is not newer.
    Changed,
}

/// `outgoing` belongs to the mirror from the record's cluster, and `incoming` to the one into it.
fn claim(record: Option<&Record>, outgoing: &Mark, incoming: &Mark) -> Claim {
    let Some(record) = record else { return Claim::Absent };
    let (revision, next) = (record.mod_revision, outgoing.next.max(incoming.seen));
    if outgoing.undecided.source.contains(revision) || incoming.undecided.target.contains(revision)
    {
        return Claim::Unsure;
    }
    let is_shared = |revision: u64| {
        revision < next.revision
            || incoming.copies.iter().any(|(first, last)| (*first..=*last).contains(&revision))
    };
    // A watch does not say whether it has delivered the last change of a revision.
    let may_be_sent = revision == next.revision && next.number != 0;
    // The key may be in the backup, so the restored cluster may have deleted it.
    let may_be_deleted = outgoing.is_restored && record.create_revision <= next.revision;
    let has_all_changes_of_other = outgoing.cut <= incoming.next.revision;
    if is_shared(revision) {
        Claim::Shared
    } else if has_all_changes_of_other
        || !(may_be_sent || may_be_deleted || revision <= incoming.unsure_until)
    {
        Claim::Changed
    } else {
        Claim::Unsure
    }
}
