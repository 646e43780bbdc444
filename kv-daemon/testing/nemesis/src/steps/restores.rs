//! Restores and recoveries, with the mistakes around them. Only these steps may lose writes.

use std::{fs, thread};

use kv_client::HttpRequest;
use kv_client::http::Method;

use super::Step;
use super::manual::await_in_map;
use crate::Result;
use crate::clients::LEASES;
use crate::history::Time;
use crate::site::{CLIENT_TIMEOUT, Node, Site, hosts, join};

const BACKUP: &str = "disks/backups/nightly";

#[derive(Clone, Copy, PartialEq)]
enum Procedure {
    /// All nodes get `--restore` beside `--peers`, and are restarted without it in the end.
    Peers,
    /// The first node of a cluster gets `--restore`, and the others `--join`.
    Join,
}

impl Procedure {
    fn choose(step: &mut Step<'_>) -> Procedure {
        if step.rng.below(4) == 0 { Procedure::Join } else { Procedure::Peers }
    }

    fn gives_file(self, site: &Site, node: &Node) -> bool {
        self == Procedure::Peers || site.state().cluster_of(node)[0].machine == node.machine
    }

    /// Starts whole clusters on empty disks. All nodes get `flags`.
    fn start(self, site: &Site, nodes: &[Node], flags: &str) -> Result {
        site.run(&join(nodes, " && ", |it| format!("wipe {}", it.machine)))?;
        for node in nodes {
            let part = format!("{BACKUP}.cluster-{}", node.cluster);
            let restore = match fs::exists(&part)? {
                true => format!(" --restore={part}"),
                false => format!(" --restore={BACKUP}"),
            };
            let own = match self {
                _ if !self.gives_file(site, node) => site.flags(node),
                Procedure::Join => site.flags_without(node, "--join") + &restore,
                Procedure::Peers => site.flags(node).replace("--join", "--peers") + &restore,
            };
            site.start_with(node, &format!("{own} {flags}"))?;
        }
        Ok(())
    }

    /// Waits until each node serves, and has all others of its cluster as voters.
    fn finish(self, site: &Site, nodes: &[Node]) -> Result {
        if self == Procedure::Join {
            let mut firsts = nodes.iter().filter(|it| self.gives_file(site, it));
            return firsts.try_for_each(|node| complete_cluster(site, node));
        }
        site.await_ready(nodes)?;
        nodes.iter().try_for_each(|node| site.retry(|| site.require_whole(node)))?;
        site.restart(nodes)
    }
}

/// Restores the whole store, on the same machines.
pub fn restore(step: &mut Step<'_>) -> Result {
    let (site, procedure, since) = (step.site, Procedure::choose(step), take_backup(step.site)?);
    step.linger();
    let has_map = step.shard_map()?.is_some();
    let nodes = site.state().in_service();
    step.lose("the store was restored from a backup", since, &nodes, || {
        procedure.start(site, &nodes, "")?;
        if has_map {
            attach(site, &nodes, "")?;
        }
        procedure.finish(site, &nodes)
    })
}

/// A cluster is restored from a backup, all of whose slots have left it since. So no key may be lost.
pub fn restore_cluster(step: &mut Step<'_>) -> Result {
    restore_drained(step, "")
}

/// The same for the coordinator, whose usual flags name a file with the current map.
pub fn restore_with_map(step: &mut Step<'_>) -> Result {
    restore_drained(step, "--cluster-name=cluster-1 --carp=map.json")
}

fn restore_drained(step: &mut Step<'_>, flags: &str) -> Result {
    let (site, procedure) = (step.site, Procedure::choose(step));
    await_in_map(site, &step.cluster)?;
    let since = take_backup(site)?;
    drain(step)?;
    site.kv(&step.cluster, "kv carp show --format json >map.json")?;
    step.lose("a cluster was restored from a backup", since, &step.cluster, || {
        procedure.start(site, &step.cluster, flags)?;
        attach(site, &step.cluster, "")?;
        procedure.finish(site, &step.cluster)?;
        (1..=LEASES).try_for_each(|id| revoke_moved_lease(site, &step.node, id))
    })?;
    refill(step)
}

/// A cluster has gained all its slots since its backup. It is attached only if the operator accepts the
/// loss of their keys.
pub fn restore_old_backup(step: &mut Step<'_>) -> Result {
    let (site, procedure) = (step.site, Procedure::choose(step));
    let nodes = &step.cluster;
    await_in_map(site, nodes)?;
    drain(step)?;
    take_backup(site)?;
    refill(step)?;
    step.lose("a cluster has gained its slots after its backup", 0, nodes, || {
        procedure.start(site, nodes, "")?;
        let refused = attach_command(site, nodes);
        site.kv(nodes, &format!("[[ $({refused} 2>&1) == *'has the keys of'* ]]"))?;
        attach(site, nodes, "--accept-data-loss")?;
        procedure.finish(site, nodes)?;
        (1..=LEASES).try_for_each(|id| revoke_moved_lease(site, &step.node, id))
    })
}

/// A cluster is taken for lost, restored on other machines and attached. Then its own machines boot again.
pub fn boot_replaced(step: &mut Step<'_>) -> Result {
    let (site, procedure) = (step.site, Procedure::choose(step));
    let (old, name) = (&step.cluster, format!("cluster-{}", step.node.cluster));
    let map = step.shard_map()?.ok_or("several clusters have no map")?;
    let mut keys = (0..10_000).map(|it| format!("late/{}/{it}", step.node.machine));
    let key = keys.find(|it| map.route(it.as_bytes()).member.id.as_str() == name);
    let key = key.ok_or("the cluster has no slots")?;
    let since = take_backup(site)?;
    site.kv(old, &format!("kv put {key} late"))?;
    site.await_ready(old)?;
    let flags = Vec::from_iter(old.iter().map(|it| site.flags(it)));
    let boot = || old.iter().zip(&flags).try_for_each(|(it, flags)| site.start_with(it, flags));
    step.lose("a cluster was replaced by its backup", since, old, || replace(step, procedure))?;

    // The manual keeps clients away, because a cluster serves if the others are too slow to answer.
    thread::sleep(2 * CLIENT_TIMEOUT);
    boot()?;
    let count = count_served_until_replaced(site, old, &key)?;
    if 0 < count {
        println!("       excused: {count} requests, which {name} served before it had the proof");
    }
    site.retry(|| site.run(&join(old, " && ", |it| format!("ls {}/REPLACED-*", it.dir()))))?;

    // Now it has to know by itself.
    site.stop("KILL", old)?;
    let others = hosts(&site.state().nodes);
    site.run(&join(old, " && ", |it| format!("cut_links {} {others}", it.host)))?;
    boot()?;
    if 0 < count_served_until_replaced(site, old, &key)? {
        return Err("after a restart, the replaced cluster has served keys again".into());
    }
    site.stop("TERM", old)?;
    site.run(&format!("kv debug keys {} | grep -c {key}", step.node.dir()))
}

fn replace(step: &Step<'_>, procedure: Procedure) -> Result {
    let site = step.site;
    site.state().nodes.retain(|it| !it.is_beside(&step.node));
    let new = step.cluster.iter().map(|it| site.new_node(it)).collect::<Result<Vec<_>>>()?;
    procedure.start(site, &new, "")?;
    attach(site, &new, "")?;
    procedure.finish(site, &new)?;
    site.put_in_service(&new, true);
    await_in_map(site, &new)
}

/// Waits until these clusters say that they are not the members, and attaches them with one command.
fn attach(site: &Site, nodes: &[Node], flags: &str) -> Result {
    for cluster in clusters_in(nodes) {
        site.await_problem(&cluster, "shard-map", "kv carp attach")?;
    }
    site.kv(nodes, &format!("{} {flags}", attach_command(site, nodes))).map(drop)
}

fn attach_command(site: &Site, nodes: &[Node]) -> String {
    let spec = |it: &Vec<Node>| format!("cluster-{}={}", it[0].cluster, site.urls(it));
    format!("kv carp attach {}", join(&clusters_in(nodes), " ", spec))
}

fn clusters_in(nodes: &[Node]) -> Vec<Vec<Node>> {
    let mut nodes = nodes.to_vec();
    nodes.sort_by_key(|it| it.cluster);
    nodes.chunk_by(Node::is_beside).map(<[Node]>::to_vec).collect()
}

/// Writes and reads at each node, until it answers 503 to both and says how to get its keys out.
fn count_served_until_replaced(site: &Site, nodes: &[Node], key: &str) -> Result<usize> {
    let requests = [
        HttpRequest::new(Method::PUT, format!("/kv/{key}")),
        HttpRequest::get(format!("/kv/{key}?consistency=stale")),
    ];
    let mut count = 0;
    for node in nodes {
        site.retry(|| {
            let statuses = requests.clone().map(|it| site.ask(node, it).map_or(0, |it| it.0));
            count += statuses.iter().filter(|it| matches!(it, 200..300 | 404)).count();
            match statuses {
                [503, 503] => site.require_problem(node, "shard-map", "kv debug keys"),
                _ => Err(format!("{} is replaced, but answers {statuses:?}", node.machine).into()),
            }
        })?;
    }
    Ok(count)
}

/// The backup has all that was acknowledged before the time returned.
fn take_backup(site: &Site) -> Result<Time> {
    let since = site.now();
    site.kv_in_store(&format!("rm -f {BACKUP}*; mkdir -p disks/backups && kv backup {BACKUP}"))?;
    Ok(since)
}

fn drain(step: &Step<'_>) -> Result {
    move_slots(step.site, &format!("drain cluster-{}", step.node.cluster))
}

fn refill(step: &Step<'_>) -> Result {
    move_slots(step.site, &format!("weight cluster-{} 1", step.node.cluster))
}

fn move_slots(site: &Site, change: &str) -> Result {
    site.kv_in_store(&format!("kv carp {change} --no-wait"))?;
    site.kv_in_store("kv carp moves --watch").map(drop)
}

/// A restore loses the grants since its backup. Their ids may be granted again, which would block the move back.
fn revoke_moved_lease(site: &Site, via: &Node, id: u64) -> Result {
    let request = HttpRequest::new(Method::DELETE, format!("/leases/{id}?key=leases/{id}"));
    site.retry(|| match site.ask(via, request.clone())? {
        // With 409, it has not moved with the key.
        (200 | 404 | 409, _) => Ok(()),
        (_, problem) => Err(format!("the lease {id} is not revoked: {problem}").into()),
    })
}

/// All disks of a cluster but one are lost.
pub fn recover(step: &mut Step<'_>) -> Result {
    let (site, node, since) = (step.site, &step.node, step.site.now());
    // From here on, the survivor has all that was acknowledged before `since`.
    site.await_ready(&step.alone())?;
    thread::sleep(CLIENT_TIMEOUT);
    let has_map = step.shard_map()?.is_some();
    step.lose("kv recover made a cluster of the last disk", since, &step.cluster, || {
        let (machine, dir, others) = (&node.machine, node.dir(), step.others());
        site.run(&join(&others, " && ", |it| format!("wipe {}", it.machine)))?;
        site.run(&format!(
            "kv recover {dir} --yes --to disks/recovered && put_back {machine} disks/recovered"
        ))?;
        site.start_with(node, &site.flags_without(node, "--join"))?;
        site.start(&others)?;
        if has_map {
            attach(site, &step.cluster, "")?;
        }
        complete_cluster(site, node)
    })
}

/// Waits until the nodes that have joined a new cluster vote. A single one does so only with a third.
fn complete_cluster(site: &Site, first: &Node) -> Result {
    let is_pair = site.state().cluster_of(first).len() == 2;
    let third = Vec::from_iter(is_pair.then(|| site.new_node(first)).transpose()?);
    site.start(&third)?;
    site.await_whole(first)?;
    site.put_in_service(&third, true);
    Ok(())
}
