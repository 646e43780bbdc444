//! Decides from the answers of the clusters who the members of the next term are, or why there can be none.

use std::collections::BTreeMap;

use carp::internal::{NewTerm, Participant, SlotCopy, begin_term};
use carp::{ClusterName, Epoch, Member, Ownership, ShardMap};
use kv_api::store_id::StoreId;

use super::steps::{Address, Heard, Wish};
use crate::shard_messages::{Contents, Holdings};
use crate::sharding::gate::check_access;
use crate::sharding::membership::{has_other_urls, version_of};
use crate::sharding::steps::{Absence, ClientAccess};
use crate::store::order_check::{HAS_HISTORY, excludes};

/// A cluster that has answered.
#[derive(Clone, Debug)]
pub(super) struct Cluster {
    pub holdings: Holdings,
    pub own: Option<Ownership>,
    access: Option<ClientAccess>,
}

/// Why nothing is known of an address.
#[derive(Clone, Debug)]
pub(super) enum Silence {
    OlderRelease,
    Absent(Absence),
}

pub(super) type Answers = BTreeMap<Address, Result<Cluster, Silence>>;

/// A member of the next term.
#[derive(Clone, Debug)]
pub(super) struct Seated {
    pub address: Address,
    pub member: Member,
    pub stays: bool,
    pub cluster: Cluster,
}

/// The members of the next term, those that stay first.
#[derive(Clone, Debug)]
pub(super) struct Roll {
    pub newest: ShardMap,
    pub members: Vec<Seated>,
    /// `None` if the store needs a new one.
    pub store_id: Option<StoreId>,
}

impl Cluster {
    pub fn of(heard: Heard) -> Result<Cluster, Silence> {
        let (holdings, access) = match heard {
            Heard::Holdings(holdings, access) => (*holdings, access),
            Heard::OlderRelease => return Err(Silence::OlderRelease),
            Heard::Absent(absence) => return Err(Silence::Absent(absence)),
        };
        let json = if let Contents::Sharded(json) = &holdings.contents { Some(json) } else { None };
        let own = json.map(|it| Ownership::from_json(it)).transpose();
        let own = own.map_err(|why| Silence::Absent(Absence::Stranger(why)))?;
        Ok(Cluster { holdings, own, access })
    }

    pub fn map(&self) -> Option<&ShardMap> {
        self.own.as_ref().map(Ownership::shard_map)
    }

    /// Data from before a store had its id has only the name of the map, and the placement of keys.
    pub fn may_share_store_with(&self, other: &Cluster) -> bool {
        let ids = self.holdings.store_id.zip(other.holdings.store_id);
        self.has_layout_of(other) && ids.is_none_or(|(ours, theirs)| ours == theirs)
    }

    fn has_layout_of(&self, other: &Cluster) -> bool {
        self.map().zip(other.map()).is_none_or(|(ours, theirs)| {
            (ours.name(), ours.seed(), ours.slot_bits())
                == (theirs.name(), theirs.seed(), theirs.slot_bits())
        })
    }

    /// Whether both this cluster and `newest` take it for the member `name`.
    fn is_member(&self, name: &ClusterName, newest: &ShardMap) -> bool {
        self.own.as_ref().is_some_and(|own| {
            self.holdings.is_member
                && own.cluster() == name
                && !excludes(newest, own, self.holdings.cluster_id)
                && !has_other_urls(newest, own, &[])
        })
    }
}

impl Silence {
    pub fn why(&self) -> String {
        match self {
            Silence::OlderRelease => "it runs an earlier release; upgrade its nodes".to_owned(),
            Silence::Absent(absence) => absence.why(),
        }
    }
}

/// The clusters whose maps count: this one, the named ones, and the members of the same store.
pub(super) fn witnesses<'a>(wish: &Wish, answers: &'a Answers) -> Vec<(&'a Address, &'a Cluster)> {
    let is_named = |address: &Address| {
        *address == Address::Own || wish.clusters.iter().any(|it| Address::from(it) == *address)
    };
    let all = answers.iter().filter_map(|(address, it)| Some((address, it.as_ref().ok()?)));
    let (mut named, others): (Vec<_>, Vec<_>) = all.partition(|(address, _)| is_named(address));
    for other in others.into_iter().filter(|(_, it)| it.holdings.is_member) {
        if named.iter().all(|(_, it)| it.may_share_store_with(other.1)) {
            named.push(other);
        }
    }
    named
}

impl Roll {
    /// `answers` has this cluster, the named ones, and all members of their maps.
    pub fn of(wish: &Wish, answers: &Answers) -> Result<Roll, String> {
        Roll::check_own(wish, answers)?;
        let witnesses = witnesses(wish, answers);
        let maps = witnesses.iter().filter_map(|(_, it)| it.map());
        let newest = maps.max_by_key(|it| version_of(it)).ok_or(
            "none of these clusters has a shard map: send the command to a member of the store",
        )?;
        let named = wish.clusters.iter().map(|it| &it.id).chain(&wish.forgotten);
        for (index, name) in named.clone().enumerate() {
            if newest.member(name).is_none() {
                let all = Vec::from_iter(newest.members().iter().map(|it| it.id.as_str()));
                return Err(format!(
                    "cluster {name} is no member of the newest map, which has {}",
                    all.join(", ")
                ));
            }
            if named.clone().skip(index + 1).any(|it| it == name) {
                return Err(format!(
                    "cluster {name} is both attached and forgotten, or named twice"
                ));
            }
        }
        if !wish.makes_new_store {
            check_callers(&witnesses, newest, answers)?;
        }
        let (mut members, mut missing) = (Vec::new(), Vec::new());
        for listed in newest.members() {
            match Roll::seat(wish, listed, newest, answers, &witnesses)? {
                Some(seated) => members.push(seated),
                None if wish.forgotten.contains(&listed.id) => {}
                None => missing.push(explain_absence(listed, answers)),
            }
        }
        if !missing.is_empty() {
            return Err(format!(
                "every member has to answer, or be named, but {}. Start it. If it has moved, or if you have restored it, \
                 add NAME=URL. If it is lost for good, give up its keys with --forget NAME --accept-data-loss",
                missing.join(", and ")
            ));
        }
        members.sort_by_key(|it| !it.stays);
        let trusted = members.iter().filter(|it| it.stays || !wish.makes_new_store);
        let store_id = trusted.filter_map(|it| it.cluster.holdings.store_id).next().map(StoreId);
        let roll = Roll { newest: newest.clone(), members, store_id };
        roll.check(wish, answers).map(|()| roll)
    }

    /// These mistakes would otherwise make members seem lost.
    fn check_own(wish: &Wish, answers: &Answers) -> Result<(), String> {
        let own = answers[&Address::Own].as_ref().map_err(Silence::why)?;
        let mut named = wish
            .clusters
            .iter()
            .filter_map(|it| Some((&it.id, answers[&it.into()].as_ref().ok()?)));
        if !wish.makes_new_store {
            let foreign = named.find(|(_, it)| !it.may_share_store_with(own));
            return foreign.map_or(Ok(()), |(name, _)| {
                Err(format!("the URLs of {name} lead to a cluster of another store"))
            });
        }
        // An interrupted command may have attached this cluster, but then with all members of its map.
        let named_ids = Vec::from_iter(named.map(|(_, it)| Some(it.holdings.cluster_id)));
        let is_named = |map: &ShardMap| {
            map.members().iter().all(|it| named_ids.contains(&map.cluster_id(&it.id)))
        };
        match own.holdings.is_member && !own.map().is_some_and(is_named) {
            true => Err(
                "this cluster serves in a store; send --new-store to one of the restored clusters"
                    .to_owned(),
            ),
            false => Ok(()),
        }
    }

    /// The cluster that is to be the member `listed`.
    fn seat(
        wish: &Wish,
        listed: &Member,
        newest: &ShardMap,
        answers: &Answers,
        witnesses: &[(&Address, &Cluster)],
    ) -> Result<Option<Seated>, String> {
        let name = &listed.id;
        let given = wish.clusters.iter().find(|it| it.id == *name);
        let present = Vec::from_iter(witnesses.iter().filter(|(_, it)| it.is_member(name, newest)));
        let is_older = matches!(answers.get(&listed.into()), Some(Err(Silence::OlderRelease)));
        if is_older && !wish.makes_new_store {
            return Err(explain_absence(listed, answers));
        }
        let chosen = match given {
            Some(given) => witnesses.iter().find(|(address, _)| **address == given.into()),
            None if wish.forgotten.contains(name) => None,
            None => present.first().copied(),
        };
        let chosen_id = chosen.map(|(_, it)| it.holdings.cluster_id);
        if present.iter().any(|(_, it)| Some(it.holdings.cluster_id) != chosen_id) {
            return Err(match chosen {
                None => format!(
                    "cluster {name} still answers; drain and remove it instead, which keeps its keys"
                ),
                Some(_) => format!(
                    "the member {name} still answers; to replace it, stop it first. To run a copy beside it, restore \
                     every cluster, and add --new-store"
                ),
            });
        }
        let Some(&(address, cluster)) = chosen else { return Ok(None) };
        let stays = cluster.is_member(name, newest);
        if !stays && !present.is_empty() {
            return Err(format!(
                "two processes run on copies of one directory of {name}; stop one of them"
            ));
        }
        let member = given.unwrap_or(listed).clone();
        Ok(Some(Seated { address: address.clone(), member, stays, cluster: cluster.clone() }))
    }

    fn check(&self, wish: &Wish, answers: &Answers) -> Result<(), String> {
        let id_of = |it: &Seated| it.cluster.holdings.cluster_id;
        let own = answers[&Address::Own].as_ref().map_err(Silence::why)?;
        if !self.members.iter().any(|it| id_of(it) == own.holdings.cluster_id) {
            return Err("this cluster would be no member: name it too, or send the command to one that will be".to_owned());
        }
        for (index, seated @ Seated { member: Member { id, .. }, cluster, stays, .. }) in
            self.members.iter().enumerate()
        {
            let earlier = &self.members[..index];
            if let Some(other) = earlier.iter().find(|it| id_of(it) == id_of(seated)) {
                return Err(format!(
                    "the URLs of {} and {id} lead to the same cluster",
                    other.member.id
                ));
            }
            if let Some(name) = cluster.holdings.name.as_ref().filter(|it| *it != id) {
                return Err(format!("the URLs of {id} lead to a cluster with the name {name}"));
            }
            // Those that an interrupted command has attached have the id of the new store already.
            let is_foreign = |other: &&Seated| match wish.makes_new_store && other.stays != *stays {
                true => !cluster.has_layout_of(&other.cluster),
                false => !cluster.may_share_store_with(&other.cluster),
            };
            if let Some(other) = earlier.iter().find(is_foreign) {
                return Err(format!(
                    "the clusters {} and {id} have the data of different stores",
                    other.member.id
                ));
            }
            match cluster.holdings.contents {
                Contents::OwnKeys => {
                    return Err(format!("cluster {id} cannot be attached: {HAS_HISTORY}"));
                }
                // Any store that has ever been restored looks like this, and would drop most of its keys.
                Contents::Backup | Contents::BackupAlone if cluster.holdings.name.is_none() => {
                    return Err(format!(
                        "the cluster at the URLs of {id} has no shard map. If it is to be that member, restart it with \
                         --cluster-name {id}"
                    ));
                }
                Contents::BackupAlone if !wish.accepts_data_loss => {
                    return Err(format!(
                        "cluster {id} was restored with --restore-alone, so nobody knows which slots it has: restore it without \
                         that flag, or add --accept-data-loss"
                    ));
                }
                _ => {}
            }
            if wish.makes_new_store && !stays && cluster.holdings.is_member {
                return Err(format!(
                    "cluster {id} serves in another store; --new-store takes only restored clusters"
                ));
            }
        }
        let has_newcomers = self.members.iter().any(|it| !it.stays);
        let clusters = self.members.iter().filter(|_| has_newcomers);
        if wish.makes_new_store {
            self.check_new_store()?;
        }
        check_access(clusters.map(|it| (&it.member.id, it.cluster.access)))
    }

    /// A cluster may stay only if an interrupted command has attached it, with these very clusters.
    fn check_new_store(&self) -> Result<(), String> {
        let is_listed = |it: &Seated| {
            self.newest.cluster_id(&it.member.id) == Some(it.cluster.holdings.cluster_id)
        };
        let is_same =
            self.members.len() == self.newest.members().len() && self.members.iter().all(is_listed);
        match self.members.first().filter(|it| it.stays && !is_same) {
            Some(it) => Err(format!(
                "cluster {} serves in another store; --new-store takes only restored clusters",
                it.member.id
            )),
            None => Ok(()),
        }
    }

    /// The highest epoch that a member has seen or promised.
    pub fn highest_epoch(&self) -> Epoch {
        let of = |it: &Cluster| it.map().map(ShardMap::epoch).max(Some(it.holdings.promised));
        self.members.iter().filter_map(|it| of(&it.cluster)).fold(self.newest.epoch(), Epoch::max)
    }

    /// The map of the term, unless it loses slots without the operator's consent.
    pub fn map_of(&self, wish: &Wish, epochs: (Epoch, u32)) -> Result<NewTerm, String> {
        let participant = |Seated { member, stays, cluster, .. }: &Seated| Participant {
            name: member.id.clone(),
            cluster_id: cluster.holdings.cluster_id,
            urls: member.urls.clone(),
            stays: *stays,
            copy: match (&cluster.own, &cluster.holdings.contents) {
                (Some(own), _) => SlotCopy::Of(own.clone().into()),
                (None, Contents::Backup | Contents::BackupAlone) => SlotCopy::Unsharded,
                (None, _) => SlotCopy::Nothing,
            },
        };
        let participants = Vec::from_iter(self.members.iter().map(participant));
        let term = begin_term(&self.newest, &participants, epochs).map_err(|it| it.to_string())?;
        if term.is_disputed {
            return Err("two members serve the same slots; see kv carp check, and choose a map with kv carp adopt".to_owned());
        }
        let Some(slot) = term.lost_slots.first().filter(|_| !wish.accepts_data_loss) else {
            return Ok(term);
        };
        Err(format!(
            "none of these clusters has the keys of {} slots, such as slot {slot} of {}. Restore a later backup, or files \
             of one set. To go on without those keys, add --accept-data-loss",
            term.lost_slots.len(),
            self.newest.owner(*slot).expect("the map has the slot").id
        ))
    }
}

/// A cluster that has just called a newcomer runs. If `newest` lacks it, it may have a newer map, and slots.
fn check_callers(
    witnesses: &[(&Address, &Cluster)],
    newest: &ShardMap,
    answers: &Answers,
) -> Result<(), String> {
    let newcomers = witnesses.iter().filter(|(_, it)| !it.holdings.is_member);
    let callers = newcomers.flat_map(|(_, it)| it.holdings.callers.iter().flatten());
    for (name, urls) in callers.filter(|(name, _)| newest.member(name).is_none()) {
        if let Some(Err(silence)) = answers.get(&Address::At(name.clone(), urls.clone())) {
            return Err(format!(
                "cluster {name} has just called as a member, but {}. Let it answer. If it has stopped for good, try \
                 again in ten seconds",
                silence.why()
            ));
        }
    }
    Ok(())
}

fn explain_absence(listed: &Member, answers: &Answers) -> String {
    let name = &listed.id;
    match answers.get(&listed.into()) {
        Some(Err(silence)) => format!("{name} does not answer: {}", silence.why()),
        Some(Ok(_)) => format!("the cluster at the URLs of {name} is not that member"),
        None => format!("{name} is not named"),
    }
}
