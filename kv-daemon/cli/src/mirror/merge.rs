//! The rules by which a pair of mirrors makes two clusters equal without their histories. No IO.
//!
//! Both mirrors stop following changes, and begin a new round. The one from the secondary cluster
//! then compares all keys, and copies those to which its source has the better claim. After that,
//! the one from the primary cluster copies all that still differ. Both skip the keys that have
//! changed since the round began: those changes are in the histories.

use kv_client::{EventId, Record};

use super::mark::Mark;

/// What a mirror knows beyond the marks.
#[derive(Default)]
pub struct Hints {
    /// Changes that the mirror needs are no longer in a history.
    pub has_gap: bool,
    /// The target has copies that no mark describes.
    pub has_unmarked_copies: bool,
    /// How far the mirror has got while it ran alone.
    pub next: Option<EventId>,
}

/// The mark with which the mirror has to begin a round, or `None` if the current one goes on.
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
    if is_restored || hints.has_unmarked_copies {
        mark.unsure_until = u64::MAX;
    }
    Some(Mark { target: target.to_owned(), round, cut: 0, is_merged: false, ..mark })
}

/// Whether the mirror has to wait for the other one.
pub fn must_wait(own: &Mark, other: &Mark, is_primary: bool) -> bool {
    own.round != other.round || (is_primary && !other.is_merged)
}

/// Whether the state of a key in the source is to replace that in the target.
pub fn source_wins(
    own: &Mark,
    other: &Mark,
    is_primary: bool,
    source: Option<&Record>,
    target: Option<&Record>,
) -> bool {
    source.map(|it| &it.value) != target.map(|it| &it.value)
        && source.is_none_or(|it| it.mod_revision <= other.cut)
        && target.is_none_or(|it| it.mod_revision <= own.cut)
        && (is_primary || claim(target, other, own) < claim(source, own, other))
}

/// How likely the state of a key is news to the other cluster.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// The other cluster has had this value. If it has another one now, or none, that is newer.
    Shared,
    /// The other cluster has had the key. If it lacks the key now, it has certainly deleted it.
    MaybeChanged,
    /// The key was deleted, or it never got here.
    Absent,
    MaybeCreated,
    Changed,
}

/// `outgoing` belongs to the mirror from the record's cluster, and `incoming` to the one into it.
fn claim(record: Option<&Record>, outgoing: &Mark, incoming: &Mark) -> Claim {
    let Some(record) = record else { return Claim::Absent };
    let (revision, next) = (record.mod_revision, outgoing.next.max(incoming.seen));
    let is_shared = |revision: u64| {
        revision < next.revision
            || incoming.copies.iter().any(|(first, last)| (*first..=*last).contains(&revision))
    };
    // A watch does not say whether it has delivered the last change of a revision.
    let may_be_sent = revision == next.revision && next.number != 0;
    if is_shared(revision) {
        Claim::Shared
    } else if !may_be_sent && incoming.unsure_until < revision {
        Claim::Changed
    } else if is_shared(record.create_revision) {
        Claim::MaybeChanged
    } else {
        Claim::MaybeCreated
    }
}
