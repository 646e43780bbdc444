//! Which Raft cluster the client expects at each address, and when it concludes that another
//! cluster has replaced it. No IO, no clock.
//!
//! - The first answer from an address says which cluster is there. Until then, the client expects
//!   the same cluster as at the other addresses of that cluster, its *peers*.
//! - A server of another cluster refuses the request, and the next server is asked.
//! - A cluster is *replaced* if another one answers at all of its addresses, or at one of them
//!   while no node of the old cluster answers for [`REPLACED_AFTER`].

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use kv_api::headers::ANOTHER_CLUSTER;
use kv_api::url::ServerUrl;

use crate::error::{Error, Problem};
use crate::health::SERVERS_MAX;

/// With a smaller value, one wiped node and a short outage of the others look like a restore.
const REPLACED_AFTER: Duration = Duration::from_secs(3);

/// Beyond this number, the half of the leases that was used longest ago is forgotten.
const LEASES_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct ClusterIds {
    addresses: HashMap<ServerUrl, Address>,
    clusters: HashMap<u64, Cluster>,
    /// For a lease id and the key that selects its cluster: who confirmed the lease last, and when.
    leases: BTreeMap<(u64, Vec<u8>), (u64, Instant)>,
    /// The number of replacements so far, and the report of the last one.
    pub last_replacement: Option<(u64, Error)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Address {
    Of(u64),
    Taken {
        from: u64,
        by: u64,
    },
    /// Several members of the shard map have answered, as behind a load balancer.
    Shared,
}

#[derive(Debug, Default)]
struct Cluster {
    /// Its name in the shard map.
    name: Option<String>,
    /// Set when another cluster answers in its place, until it answers itself.
    missed_since: Option<Instant>,
    /// Set once it is replaced.
    report: Option<Error>,
}

/// The cluster to which an address should belong, according to the settings and the shard map.
#[derive(Debug, Default)]
pub(super) struct Peers {
    pub name: Option<String>,
    pub servers: Vec<ServerUrl>,
}

impl ClusterIds {
    pub fn expected(&self, server: &ServerUrl, peers: impl Fn() -> Peers) -> Option<u64> {
        let cluster_at = |server: &ServerUrl| match self.addresses.get(server)? {
            Address::Of(id) | Address::Taken { from: id, .. } => Some(*id),
            Address::Shared => None,
        };
        if self.addresses.is_empty() || self.addresses.contains_key(server) {
            return cluster_at(server);
        }
        peers().servers.iter().find_map(cluster_at)
    }

    /// Records that cluster `id` has answered at `server`. Returns whether it may be used there.
    pub fn on_answer(
        &mut self,
        server: &ServerUrl,
        (id, name): (u64, Option<&str>),
        peers: impl Fn() -> Peers,
        now: Instant,
    ) -> bool {
        if SERVERS_MAX <= self.addresses.len().max(self.clusters.len()) {
            (self.addresses, self.clusters) = Default::default();
        }
        let before = self.addresses.get(server).copied();
        let mut address = before.filter(|it| *it == Address::Shared).unwrap_or(Address::Of(id));
        if let Some(from) = self.expected(server, &peers).filter(|it| *it != id) {
            let old = self.clusters.entry(from).or_default();
            let has_other_name = name.zip(old.name.as_deref()).is_some_and(|(new, old)| new != old);
            if !has_other_name || peers().name == old.name {
                old.missed_since.get_or_insert(now);
                let taken = Address::Taken { from, by: id };
                if self.addresses.insert(server.clone(), taken) != Some(taken) {
                    log::warn!(
                        "{}; looking for other nodes of that one",
                        describe(server, from, id)
                    );
                }
                return false;
            }
            if before == Some(Address::Of(from)) && peers().name.is_none() {
                address = Address::Shared;
            }
        }
        if before != Some(address) {
            self.addresses.insert(server.clone(), address);
        }
        let cluster = self.clusters.entry(id).or_default();
        *cluster =
            Cluster { name: name.map(str::to_owned).or(cluster.name.take()), ..Cluster::default() };
        true
    }

    /// Called when every server of a round has failed. Returns whether a cluster counts as replaced
    /// now. Its addresses are then free for any cluster.
    pub fn conclude(
        &mut self,
        round: &[ServerUrl],
        peers: impl Fn(&ServerUrl) -> Peers,
        now: Instant,
    ) -> bool {
        let is_taken = |server| matches!(self.addresses.get(server), Some(Address::Taken { .. }));
        let replacement = round.iter().find_map(|server| {
            let Address::Taken { from, by } = *self.addresses.get(server)? else { return None };
            let missed_since = self.clusters.get(&from)?.missed_since?;
            let is_asked = peers(server).servers.iter().all(|it| round.contains(it));
            let is_replaced =
                is_asked && round.iter().all(is_taken) || missed_since + REPLACED_AFTER <= now;
            is_replaced.then(|| (from, describe(server, from, by)))
        });
        let Some((old, title)) = replacement else { return false };
        let report = replacement_report(title);
        self.addresses.retain(
            |_, it| !matches!(it, Address::Of(id) | Address::Taken { from: id, .. } if *id == old),
        );
        self.clusters.entry(old).or_default().report = Some(report.clone());
        let count = self.last_replacement.as_ref().map_or(0, |(count, _)| *count);
        self.last_replacement = Some((count + 1, report));
        true
    }

    /// Fails if `server` is in use under the name of cluster `old`, but belongs to another one: the
    /// shard map has put a replacement at a new address.
    pub fn require_no_successor(&self, old: u64, server: &ServerUrl) -> Result<(), Error> {
        match self.addresses.get(server) {
            Some(&Address::Of(new))
                if new != old
                    && self.name_of(old).is_none_or(|it| Some(it) == self.name_of(new)) =>
            {
                Err(replacement_report(describe(server, old, new)))
            }
            _ => Ok(()),
        }
    }

    pub fn name_of(&self, cluster: u64) -> Option<&str> {
        self.clusters.get(&cluster)?.name.as_deref()
    }

    pub fn require_not_replaced(&self, cluster: u64) -> Result<(), Error> {
        self.clusters.get(&cluster).and_then(|it| it.report.clone()).map_or(Ok(()), Err)
    }

    pub fn on_lease_confirmed(&mut self, lease: u64, key: &[u8], cluster: u64, now: Instant) {
        if LEASES_MAX <= self.leases.len() {
            let mut times = Vec::from_iter(self.leases.values().map(|(_, at)| *at));
            let median = *times.select_nth_unstable(LEASES_MAX / 2).1;
            self.leases.retain(|_, (_, at)| median < *at);
        }
        self.leases.insert((lease, key.to_vec()), (cluster, now));
    }

    /// The cluster that has confirmed this lease for this key. Fails if the client knows the lease
    /// only from a cluster that was replaced.
    pub fn cluster_of_lease(&self, lease: u64, key: &[u8]) -> Result<Option<u64>, Error> {
        if let Some((cluster, _)) = self.leases.get(&(lease, key.to_vec())) {
            return self.require_not_replaced(*cluster).map(|()| Some(*cluster));
        }
        let same_id =
            self.leases.range((lease, Vec::new())..).take_while(|((id, _), _)| *id == lease);
        let checks = same_id.map(|(_, (cluster, _))| self.require_not_replaced(*cluster));
        checks.reduce(Result::or).transpose().map(|_| None)
    }
}

fn replacement_report(title: String) -> Error {
    let detail = "The cluster was restored, recovered or wiped. Leases, revisions and watch \
                  positions of the old one are void: read the keys again.";
    let (kind, detail) = (ANOTHER_CLUSTER.to_owned(), detail.to_owned());
    Error::InvalidRequest(Problem { status: 409, kind, title, detail })
}

fn describe(server: &ServerUrl, expected: u64, found: u64) -> String {
    format!("another cluster answers at {server}: {found:016x} instead of {expected:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_not_replaced_while_one_of_its_nodes_answers() {
        let (servers, mut ids) = ([1, 2].map(ServerUrl::local), ClusterIds::default());
        let peers = || Peers { name: None, servers: servers.to_vec() };
        let (start, later) = (Instant::now(), Instant::now() + REPLACED_AFTER);
        assert!(ids.on_answer(&servers[0], (7, None), peers, start));
        ids.on_lease_confirmed(1, b"", 7, start);
        assert!(!ids.on_answer(&servers[1], (8, None), peers, start));
        assert!(ids.on_answer(&servers[0], (7, None), peers, start));
        assert!(!ids.on_answer(&servers[1], (8, None), peers, later));
        assert!(!ids.conclude(&servers, |_| peers(), later));
        assert_eq!(ids.cluster_of_lease(1, b""), Ok(Some(7)));

        assert!(ids.conclude(&servers, |_| peers(), later + REPLACED_AFTER));
        assert_eq!(ids.expected(&servers[0], peers), None);
        assert!(ids.cluster_of_lease(1, b"any key").is_err());
        assert_eq!(ids.cluster_of_lease(2, b""), Ok(None));
    }

    #[test]
    fn members_of_a_shard_map_may_share_a_load_balancer() {
        let (balancer, mut ids) = (ServerUrl::local(1), ClusterIds::default());
        for cluster in [(7, Some("a")), (8, Some("b")), (7, Some("a"))] {
            assert!(ids.on_answer(&balancer, cluster, Peers::default, Instant::now()));
        }
        assert_eq!(ids.expected(&balancer, Peers::default), None);
    }
}
