//! The operators, who take steps at the same time. A step reserves what it works on, does its harm,
//! applies the manual's remedy, and waits until that has worked.
//!
//! Only one step at a time changes the members of a cluster or destroys a copy of its data, and only in
//! a cluster that has two more. So nothing excuses a loss, except where a step declares one.

mod manual;
mod mistakes;
mod restores;

use std::cmp::min_by_key;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use carp::ShardMap;
use kv_client::HttpRequest;
use sim_tests::rng::Rng;

pub use self::manual::add_cluster_command;
use crate::history::{Loss, Time};
use crate::site::{Disk, Node, Site, State};
use crate::{Options, Result};

/// What a step reserves around the node that it is given.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Scope {
    Nothing,
    Node,
    /// Also the membership of its cluster.
    Member,
    /// Also the other nodes.
    Cluster,
    /// No other step runs.
    Store,
}

struct Kind {
    name: &'static str,
    scope: Scope,
    /// What else it reserves.
    also: &'static [&'static str],
    /// Whether it can begin with this node, whose cluster has this many.
    fits: fn(&State, &Node, usize) -> bool,
    take: fn(&mut Step<'_>) -> Result,
}

/// The first steps in the list also run while a store has nodes of the last release.
const KINDS_DURING_UPGRADE: usize = 7;

#[rustfmt::skip]
const KINDS: [Kind; 35] = {
    use self::{manual::*, mistakes::*, restores::*};
    use Scope::{Cluster, Member, Nothing, Store};
    const fn kind(
        name: &'static str, scope: Scope, also: &'static [&'static str],
        take: fn(&mut Step<'_>) -> Result, fits: fn(&State, &Node, usize) -> bool,
    ) -> Kind {
        Kind { name, scope, also, fits, take }
    }
    const ANY: fn(&State, &Node, usize) -> bool = |_, _, _| true;
    const OF_THREE: fn(&State, &Node, usize) -> bool = |_, _, size| 3 <= size;
    const MAP: &[&str] = &["map"];
    [
        kind("upgrade", Scope::Node, &["upgrade"], upgrade, |_, node, _| node.is_old),
        kind("kill", Scope::Node, &[], kill, ANY),
        kind("pause", Scope::Node, &[], pause, ANY),
        kind("isolate", Scope::Node, &[], isolate, ANY),
        kind("cut-link", Scope::Node, &[], cut_link, ANY),
        kind("transfer-lead", Nothing, &[], transfer_lead, OF_THREE),
        kind("back-up", Nothing, &["backup"], back_up, ANY),
        kind("renew-certificates", Nothing, &["certificates"], renew_certificates, |it, _, _| it.tls.is_some()),
        kind("enable-rights", Store, &[], enable_rights, |it, _, _| it.tls.is_some() && it.tokens.is_none()),
        kind("change-rights", Nothing, &["rights"], change_rights, |it, _, _| it.tokens.is_some()),
        kind("add-member", Member, &[], add_member, |_, _, size| size < 5),
        kind("remove-member", Member, &[], remove_member, |_, _, size| 1 < size),
        kind("replace-member", Member, &[], replace_member, OF_THREE),
        kind("change-address", Member, MAP, change_address, ANY),
        kind("add-cluster", Nothing, MAP, add_cluster, |it, _, _| cluster_count(it) < 3),
        kind("change-weight", Nothing, MAP, change_weight, |it, _, _| 1 < cluster_count(it)),
        kind("remove-cluster", Member, MAP, remove_cluster, |_, node, _| node.cluster != 1),
        kind("restore", Store, &[], restore, ANY),
        kind("restore-cluster", Store, &[], restore_cluster, |it, _, _| 1 < cluster_count(it)),
        kind("restore-with-map", Store, &[], restore_with_map, |it, node, _| 1 < cluster_count(it) && node.cluster == 1),
        kind("old-backup", Store, &[], restore_old_backup, |it, _, _| 1 < cluster_count(it)),
        kind("boot-replaced", Store, &[], boot_replaced, |it, _, _| 1 < cluster_count(it)),
        kind("recover", Cluster, MAP, recover, |_, _, size| 1 < size),
        kind("kill-cluster", Cluster, &[], kill_cluster, ANY),
        kind("power-cut", Cluster, &[], cut_power, |_, node, _| node.disk == Disk::Loop),
        kind("fill-disk", Scope::Node, &[], fill_disk, ANY),
        kind("lose-disk", Member, &[], lose_disk, OF_THREE),
        kind("delete-file", Member, &[], delete_file, OF_THREE),
        kind("old-copy", Cluster, &[], put_back_old_copy, OF_THREE),
        kind("miss-volume", Cluster, &[], miss_volume, |_, node, _| node.disk == Disk::WithVolume),
        kind("old-volume", Cluster, &[], mount_old_volume, |_, node, _| node.disk == Disk::WithVolume),
        kind("forget-in-doubt", Store, &[], forget_in_doubt, |it, node, _| 2 < cluster_count(it) && node.cluster != 1),
        kind("start-twice", Member, MAP, start_twice, ANY),
        kind("wrong-address", Cluster, MAP, start_at_wrong_address, |it, _, _| 1 < it.in_service().len()),
        kind("forget-flag", Member, &[], forget_flag, OF_THREE),
    ]
};

pub fn names() -> Vec<&'static str> {
    KINDS.iter().map(|kind| kind.name).collect()
}

pub fn cluster_size(rng: &mut Rng) -> u64 {
    *rng.pick(&[1, 1, 2, 3, 3, 3, 4, 5])
}

pub fn disk(options: &Options, rng: &mut Rng) -> Disk {
    match *rng.pick(&[Disk::Plain, Disk::WithVolume, Disk::Loop]) {
        Disk::Loop if !options.has_loop_devices => Disk::Plain,
        disk => disk,
    }
}

pub struct Step<'a> {
    site: &'a Site,
    options: &'a Options,
    rng: Rng,
    node: Node,
    /// The nodes of its cluster when the step began.
    cluster: Vec<Node>,
}

impl Step<'_> {
    /// Lets the clients and the other steps meet what this one has done.
    fn linger(&mut self) {
        let [low, high] = [200, 4000].map(Duration::from_millis);
        thread::sleep(self.rng.uniform_duration(low, high));
    }

    fn alone(&self) -> [Node; 1] {
        [self.node.clone()]
    }

    fn others(&self) -> Vec<Node> {
        self.cluster.iter().filter(|it| it.machine != self.node.machine).cloned().collect()
    }

    /// Waits until the node knows that the last moves have ended. No other step may begin new ones.
    fn shard_map(&self) -> Result<Option<ShardMap>> {
        self.site.await_ready(&self.alone())?;
        self.site.retry(|| {
            let map = match self.site.ask(&self.node, HttpRequest::get("/carp"))? {
                (404, _) => return Ok(None),
                (_, map) => ShardMap::from_json(map.to_string().as_bytes())?,
            };
            match map.slots_to_move() {
                0 => Ok(Some(map)),
                count => Err(format!("{count} slots still have to move").into()),
            }
        })
    }

    /// Kills these nodes, and has `work` replace their data. Excuses the loss of what was written to their keys
    /// after `since`, and of the last change of rights.
    fn lose(
        &self,
        cause: &'static str,
        since: Time,
        nodes: &[Node],
        work: impl FnOnce() -> Result,
    ) -> Result {
        let (site, map) = (self.site, self.shard_map()?);
        let names = Vec::from_iter(nodes.iter().map(|it| format!("cluster-{}", it.cluster)));
        let has_key = Box::new(move |key: &str| {
            map.as_ref()
                .is_none_or(|it| names.contains(&it.route(key.as_bytes()).member.id.to_string()))
        });
        let (begin, killed_at, end) = (site.now(), Time::MAX, Time::MAX);
        site.history().losses.push(Loss { cause, has_key, since, begin, killed_at, end });
        site.state().revoked_at = None;
        let note = |set: fn(&mut Loss, Time)| {
            let mut history = site.history();
            history
                .losses
                .iter_mut()
                .filter(|it| it.begin == begin)
                .for_each(|it| set(it, site.now()));
        };
        site.stop("KILL", nodes)?;
        note(|loss, now| loss.killed_at = now);
        work()?;
        note(|loss, now| loss.end = now);
        Ok(())
    }
}

enum Obstacle {
    NoNodeFits,
    Reserved,
}

pub struct Operators<'a> {
    site: &'a Site,
    options: &'a Options,
    /// The operator who holds this chooses the next step, and waits until it can begin.
    rng: Mutex<Rng>,
    running: Mutex<Vec<&'static str>>,
}

impl<'a> Operators<'a> {
    pub fn new(site: &'a Site, options: &'a Options, seed: u64) -> Operators<'a> {
        let (rng, running) = (Rng::stream(seed, "steps", 0).into(), Mutex::default());
        Operators { site, options, rng, running }
    }

    pub fn work_until(&self, end: Time) {
        while let Some((kind, mut step, claims)) = self.next_step(end) {
            let Node { machine, cluster, .. } = &step.node;
            let title = format!("{} at {machine} of cluster-{cluster}", kind.name);
            println!("{:6.1} {title}", self.site.shell.seconds());
            self.site.shell.comment(&title);
            self.count(kind.name);
            self.site.record(&title, (kind.take)(&mut step));
            let mut running = self.running.lock().unwrap();
            let index = running.iter().position(|name| *name == kind.name);
            running.remove(index.expect("`count` has added it"));
            drop(running);
            self.site.state().claims.retain(|claim| !claims.contains(claim));
            thread::sleep(Duration::from_millis(step.rng.below(1500)));
        }
    }

    fn next_step(&self, end: Time) -> Option<(&'static Kind, Step<'a>, Vec<String>)> {
        let (site, only, mut rng) = (self.site, &self.options.only, self.rng.lock().unwrap());
        while site.now() < end && site.failure().is_ok() {
            let state = site.state();
            let is_upgrading =
                state.claims.contains("upgrade") || state.nodes.iter().any(|node| node.is_old);
            // The rarer of two, because a round has time for only half of all steps.
            let kinds = if is_upgrading { &KINDS[..KINDS_DURING_UPGRADE] } else { &KINDS };
            let kind = match is_upgrading && rng.coin() {
                true => &KINDS[0],
                false => {
                    min_by_key(rng.pick(kinds), rng.pick(kinds), |it| state.counts.get(it.name))
                }
            };
            drop(state);
            let (seed, is_wanted) = (rng.bits(), only.iter().any(|it| it == kind.name));
            // A step that reserves much would never begin if it did not wait for that.
            let attempts = if Scope::Member <= kind.scope { 40 * kind.scope as u32 } else { 1 };
            for _ in (0..attempts).filter(|_| only.is_empty() || is_wanted) {
                match self.reserve(kind, seed) {
                    Ok((step, claims)) => return Some((kind, step, claims)),
                    Err(Obstacle::NoNodeFits) => break,
                    Err(Obstacle::Reserved) => thread::sleep(Duration::from_millis(50)),
                }
            }
            thread::sleep(Duration::from_millis(1));
        }
        None
    }

    fn reserve(&self, kind: &Kind, seed: u64) -> Result<(Step<'a>, Vec<String>), Obstacle> {
        let (mut state, mut rng) = (self.site.state(), Rng::new(seed));
        let mut nodes = state.in_service();
        nodes.retain(|node| (kind.fits)(&state, node, state.cluster_of(node).len()));
        if nodes.is_empty() {
            return Err(Obstacle::NoNodeFits);
        }
        let node = rng.pick(&nodes).clone();
        let cluster = state.cluster_of(&node);
        let claims = kind.claims(&node, &cluster, seed);
        let conflicts =
            |it: &String| kind.scope == Scope::Store || it == "store" || claims.contains(it);
        if state.claims.iter().any(conflicts) {
            return Err(Obstacle::Reserved);
        }
        state.claims.extend(claims.iter().cloned());
        Ok((Step { site: self.site, options: self.options, rng, node, cluster }, claims))
    }

    fn count(&self, name: &'static str) {
        let mut running = self.running.lock().unwrap();
        let pairs = running.iter().map(|it| format!("{} + {}", name.min(it), name.max(it)));
        pairs.chain([name.into()]).for_each(|name| self.site.count(name));
        running.push(name);
    }
}

impl Kind {
    fn claims(&self, node: &Node, cluster: &[Node], seed: u64) -> Vec<String> {
        let by_scope = [
            (Scope::Nothing, vec![format!("step {seed}")]),
            (Scope::Node, vec![node.machine.clone()]),
            (Scope::Member, vec![format!("cluster-{}", node.cluster)]),
            (Scope::Cluster, cluster.iter().map(|it| it.machine.clone()).collect()),
            (Scope::Store, vec!["store".into()]),
        ];
        let within = by_scope.into_iter().filter(|(scope, _)| *scope <= self.scope);
        let also = self.also.iter().map(|it| it.to_string());
        within.flat_map(|(_, claims)| claims).chain(also).collect()
    }
}
