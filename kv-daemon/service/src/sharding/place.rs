//! Whether another cluster has taken the place of this one in its store. That happens when a cluster seems lost, its
//! backup is restored and attached, and its machines come back. Writes that it took then would never reach the store.
//!
//! Silence is no proof, or no cluster could restart while another is down. A newer map that has this cluster
//! elsewhere is one, but its URLs may be a mistake, or work only from outside. So until a rival answers there, the
//! cluster only waits: for a map that leads here, or for another cluster to reach it with that map.
//!
//! A higher epoch proves nothing either: a coordinator may have made maps that nobody saw before it was replaced. So a
//! cluster spreads no map while another one answers where the others have it. And a replacement serves only once all
//! have it at its own URLs, so that the old cluster cannot displace it in the same way.

use carp::{Epoch, Member, Ownership, ShardMap};

use super::own_urls::Target;
use super::steps::Finding;
use crate::store::Store;

/// What a node knows about the place of its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Place {
    /// Nothing shows that it is taken.
    #[default]
    Uncontested,
    /// The node has restarted, and has not asked the other clusters yet. Or their map leads nowhere.
    Unasked,
    /// Another cluster has it, or see [`is_forgotten`]. Only a map after this epoch can give it back.
    Taken(Epoch),
}

impl Place {
    /// After a look at this cluster's URLs in the map of `epoch`. `was_member` is false for a copy that the store has
    /// never used, which goes on serving its own keys. `is_new` is the result of [`has_new_place`].
    #[must_use]
    pub fn after(self, epoch: Epoch, targets: &[Target], was_member: bool, is_new: bool) -> Place {
        let is_reached = targets.iter().any(|it| it.leads_here());
        let has_rival = targets.contains(&Target::Rival);
        match self {
            // Its own map still leads here.
            Place::Taken(since) if epoch <= since => self,
            _ if was_member && has_rival && !is_reached => Place::Taken(epoch),
            // A load balancer may lead here now and then.
            Place::Taken(_) if !is_reached || has_rival => self,
            _ if was_member && is_new && !is_reached => Place::Unasked,
            _ => Place::Uncontested,
        }
    }

    /// The epoch of the map that has shown it to be taken.
    pub fn taken_at(self) -> Option<Epoch> {
        if let Place::Taken(epoch) = self { Some(epoch) } else { None }
    }
}

/// Whether `newer` lists this cluster anew, or only at URLs that its own map does not have.
pub fn has_new_place(own: &Ownership, newer: &ShardMap) -> bool {
    let Some(new) = newer.member(own.cluster()) else { return false };
    own.shard_map()
        .member(own.cluster())
        .is_none_or(|old| !new.urls.is_empty() && new.urls.iter().all(|it| !old.urls.contains(it)))
}

/// This cluster's entry in the newest map of the other clusters, if that has other URLs than `ours`. They have either
/// missed a change of its URLs, or got a replacement; see [`is_occupied`].
pub fn other_place<'a>(
    store: &Store,
    ours: &ShardMap,
    findings: impl IntoIterator<Item = &'a Finding>,
) -> Option<Member> {
    other_place_of(ours.member(store.ownership()?.cluster())?, store, findings)
}

/// The same for any member of our map.
pub(super) fn other_place_of<'a>(
    member: &Member,
    store: &Store,
    findings: impl IntoIterator<Item = &'a Finding>,
) -> Option<Member> {
    // Without an id, the map may be that of another store.
    let id = store.store_id?;
    let reports =
        findings.into_iter().filter(|it| it.store_id == Some(id)).filter_map(Finding::with_map);
    let newest = reports.filter(|it| it.cluster != member.id).max_by_key(|it| it.epoch)?;
    newest.shard_map()?.member(&member.id).filter(|it| it.urls != member.urls).cloned()
}

/// Whether the store has forgotten this cluster, in a map that it cannot take because of maps that the store never saw.
/// A map from before it was added does not list it either, but knows no later owner of its slots.
pub fn is_forgotten(store: &Store, found: &Finding) -> bool {
    let is_of_our_store = store.store_id.is_some() && found.store_id == store.store_id;
    let theirs = found.with_map().filter(|_| is_of_our_store).and_then(|it| it.shard_map());
    let Some((own, theirs)) = store.ownership().zip(theirs) else { return false };
    let has_later_owner = |slot| {
        let (owner, since) = own.owner(slot);
        owner.id == *own.cluster() && Some(since) < theirs.slot_epoch(slot)
    };
    theirs.member(own.cluster()).is_none()
        && own.shard_map().slot_bits().all_slots().any(has_later_owner)
        && own.shard_map().clone().replace(theirs).is_err()
}

/// Whether URLs lead to another cluster, and not to this one.
pub fn is_occupied(targets: &[Target]) -> bool {
    !targets.iter().any(|it| it.leads_here())
        && targets.iter().any(|it| matches!(it, Target::Rival | Target::Stranger))
}

/// Where the search for the newest map begins. The one that was `found` last time counts even if the others have
/// fallen silent since: this cluster does not store a map that leads nowhere.
pub fn later_map(own: &Ownership, found: Option<&ShardMap>) -> ShardMap {
    found.filter(|it| own.shard_map().epoch() <= it.epoch()).unwrap_or(own.shard_map()).clone()
}

#[cfg(test)]
mod tests {
    use super::Place::*;
    use super::Target::*;
    use super::*;

    #[test]
    fn a_member_loses_its_place_only_to_a_rival_that_answers() {
        for before in [Unasked, Uncontested] {
            assert_eq!(before.after(Epoch(5), &[Nothing, Rival], true, false), Taken(Epoch(5)));
            assert_eq!(before.after(Epoch(5), &[Rival], false, false), Uncontested);
            for targets in [&[Nothing][..], &[Stranger], &[Node, Rival], &[]] {
                assert_eq!(
                    before.after(Epoch(5), targets, true, false),
                    Uncontested,
                    "{targets:?}"
                );
            }
        }
    }

    #[test]
    fn a_member_waits_while_new_urls_lead_nowhere() {
        assert_eq!(Uncontested.after(Epoch(5), &[Nothing], true, true), Unasked);
        assert_eq!(Unasked.after(Epoch(5), &[Alias], true, true), Uncontested);
        assert_eq!(Unasked.after(Epoch(5), &[Nothing], false, true), Uncontested);
    }

    #[test]
    fn a_place_comes_back_only_with_a_later_map_that_leads_here_alone() {
        let taken = Taken(Epoch(5));
        for (epoch, targets) in
            [(4, &[Node][..]), (5, &[Alias]), (6, &[Nothing]), (6, &[Node, Rival])]
        {
            assert_eq!(
                taken.after(Epoch(epoch), targets, true, false),
                taken,
                "{epoch} {targets:?}"
            );
        }
        assert_eq!(taken.after(Epoch(6), &[Node], true, false), Uncontested);
    }
}
