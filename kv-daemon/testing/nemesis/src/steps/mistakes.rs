//! Accidents and mistakes, each with the manual's remedy.

use std::time::{Duration, Instant};
use std::{slice, thread};

use kv_client::HttpRequest;
use kv_client::http::Method;

use super::Step;
use super::manual::await_in_map;
use crate::Result;
use crate::site::{CLIENT_TIMEOUT, Disk, Node, Site, hosts, join};

/// After this long, the operator restarts a node whose repair has not ended.
const REPAIR_TIME: Duration = Duration::from_secs(30);

pub fn kill(step: &mut Step<'_>) -> Result {
    step.cluster = step.alone().into();
    kill_cluster(step)
}

pub fn kill_cluster(step: &mut Step<'_>) -> Result {
    let signal = *step.rng.pick(&["KILL", "KILL", "TERM"]);
    step.site.stop(signal, &step.cluster)?;
    step.linger();
    step.site.restart(&step.cluster)
}

pub fn cut_power(step: &mut Step<'_>) -> Result {
    step.site.stop("KILL", &step.cluster)?;
    step.site.run(&join(&step.cluster, " && ", |it| format!("drop_page_cache {}", it.machine)))?;
    step.site.restart(&step.cluster)
}

pub fn pause(step: &mut Step<'_>) -> Result {
    step.site.run(&format!("signal STOP {}", step.node.host))?;
    step.linger();
    step.site.run(&format!("signal CONT {}", step.node.host))?;
    step.site.await_ready(&step.alone())
}

/// Only clients still reach the node.
pub fn isolate(step: &mut Step<'_>) -> Result {
    let (site, host) = (step.site, step.node.host);
    let mut others = site.state().nodes.clone();
    others.retain(|it| it.host != host);
    site.run(&format!("cut_links {host} {}", hosts(&others)))?;
    step.linger();
    // While the members change, it may be the only voter, or reach a new one.
    if !site.state().claims.contains(&format!("cluster-{}", step.node.cluster)) {
        site.retry(|| {
            let cluster = site.state().cluster_of(&step.node);
            let is_unchanged = hosts(&cluster) == hosts(&step.cluster);
            match is_unchanged && 1 < cluster.len() && site.problems(&step.node)?.is_empty() {
                true => Err("it reaches no other node, but reports that all is well".into()),
                false => Ok(()),
            }
        })?;
    }
    site.run(&format!("mend_links {host} {}", hosts(&others)))?;
    site.await_ready(&step.alone())
}

pub fn cut_link(step: &mut Step<'_>) -> Result {
    let mut others = step.site.state().nodes.clone();
    others.retain(|it| it.host != step.node.host && (it.is_beside(&step.node) || step.rng.coin()));
    let other = if others.is_empty() { 254 } else { step.rng.pick(&others).host };
    step.site.run(&format!("cut_links {} {other}", step.node.host))?;
    step.linger();
    step.site.run(&format!("mend_links {} {other}", step.node.host))
}

pub fn fill_disk(step: &mut Step<'_>) -> Result {
    let is_volume = step.node.disk == Disk::WithVolume && step.rng.coin();
    let disk = format!("disks/{}{}", step.node.machine, if is_volume { ".volume" } else { "" });
    step.site.run(&format!("fill {disk}"))?;
    step.linger();
    step.linger();
    step.site.run(&format!("rm {disk}/filler"))?;
    step.site.await_ready(&step.alone())
}

pub fn lose_disk(step: &mut Step<'_>) -> Result {
    step.site.stop("KILL", &step.alone())?;
    step.site.run(&format!("wipe {}", step.node.machine))?;
    repair(step.site, &step.node)
}

pub fn delete_file(step: &mut Step<'_>) -> Result {
    let pattern = step.rng.pick(&["*/wal/*", "*/snap/*", "*/values/*.pack", "*/META", "*/LOCK"]);
    if step.rng.coin() {
        step.site.stop("KILL", &step.alone())?;
    }
    let (machine, place) = (&step.node.machine, step.rng.below(1000));
    step.site.run(&format!("delete_file {machine} {place} '{pattern}'"))?;
    step.linger();
    repair(step.site, &step.node)
}

/// The manual promises to notice it only while the other nodes run, so this reserves them.
pub fn put_back_old_copy(step: &mut Step<'_>) -> Result {
    let (site, machine, dir) = (step.site, step.node.machine.clone(), step.node.dir());
    site.stop("TERM", &step.alone())?;
    site.run(&format!("cp -a {dir} disks/{machine}.old"))?;
    site.restart(&step.alone())?;
    step.linger();
    site.stop("KILL", &step.alone())?;
    site.run(&format!("put_back {machine} disks/{machine}.old"))?;
    repair(site, &step.node)
}

/// Starts a node that has lost data, and again if it exits or its repair does not end.
fn repair(site: &Site, node: &Node) -> Result {
    let mut started_at: Option<Instant> = None;
    site.retry(|| {
        if node.exit_code().is_some() || started_at.is_none_or(|at| REPAIR_TIME < at.elapsed()) {
            site.stop("TERM", slice::from_ref(node))?;
            site.start(slice::from_ref(node))?;
            started_at = Some(Instant::now());
        }
        site.require_whole(node)?;
        // A value that is missing here has one copy less.
        match site.problems(node)?.iter().find(|it| it["code"] == "damage") {
            Some(problem) => Err(format!("{} still reports {problem}", node.machine).into()),
            None => Ok(()),
        }
    })
}

/// The volumes of a cluster go away while it runs, or are late after a reboot.
pub fn miss_volume(step: &mut Step<'_>) -> Result {
    let (site, nodes, is_late) = (step.site, step.cluster.clone(), step.rng.coin());
    let for_all = |verb: &str| join(&nodes, " && ", |it| format!("{verb} {}", it.machine));
    let take_snapshots = || {
        let request = HttpRequest::new(Method::POST, "/cluster/snapshot");
        nodes.iter().for_each(|node| drop(site.ask(node, request.clone())));
    };
    // After two snapshots, the older values are nowhere but on the volumes.
    take_snapshots();
    step.linger();
    take_snapshots();
    if is_late {
        site.stop("TERM", &nodes)?;
    }
    site.run(&for_all("unmount_volume"))?;
    if is_late {
        site.start(&nodes)?;
    }
    for mount in [for_all("mount_volume"), "true".into()] {
        step.linger();
        take_snapshots();
        site.run(&mount)?;
    }
    site.restart(&nodes)
}

/// The volumes of a cluster are copied, and after a later crash the copies are mounted.
pub fn mount_old_volume(step: &mut Step<'_>) -> Result {
    let (site, nodes) = (step.site, step.cluster.clone());
    let for_all =
        |verb: &str| site.run(&join(&nodes, " && ", |it| format!("{verb} {}", it.machine)));
    // Only a volume that has its number can be told from a copy.
    site.retry(|| for_all("has_stamp"))?;
    site.stop("TERM", &nodes)?;
    for_all("copy_volume")?;
    site.restart(&nodes)?;
    step.linger();
    site.stop("KILL", &nodes)?;
    for_all("mount_copy")?;
    site.start(&nodes)?;
    for node in &nodes {
        site.retry(|| Ok(node.exit_code().ok_or("a node runs on an old copy of its volume")?))?;
    }
    for_all("drop_copy")?;
    site.restart(&nodes)
}

/// All other clusters are away, and the operator takes only the coordinator for lost.
pub fn forget_in_doubt(step: &mut Step<'_>) -> Result {
    let (site, mut others) = (step.site, step.site.state().in_service());
    others.retain(|it| it.cluster != step.node.cluster);
    site.stop("TERM", &others)?;
    let forget = "kv carp forget cluster-1 --accept-data-loss --no-wait";
    site.kv(&step.cluster, &format!("[[ $({forget} 2>&1) == *'member has to answer'* ]]"))?;
    site.restart(&others)
}

/// A second process starts on a node's directory, which is refused. Then the operator takes a paused node
/// for dead, and starts its successor on a copy at the same path.
pub fn start_twice(step: &mut Step<'_>) -> Result {
    let (site, first) = (step.site, step.node.clone());
    let second = [Node { host: site.new_host()?, ..first.clone() }];
    site.start(&second)?;
    site.retry(|| Ok(second[0].exit_code().ok_or("two processes run on one directory")?))?;
    if step.cluster.len() < 3 {
        return Ok(());
    }
    let (machine, dir, host) = (&first.machine, first.dir(), first.host);
    site.run(&format!("signal STOP {host} && sleep 0.3 && cp -a {dir} disks/{machine}.old"))?;
    site.run(&format!("put_back {machine} disks/{machine}.old"))?;
    site.start(&second)?;
    step.linger();
    site.run(&format!("signal CONT {host}"))?;
    site.await_complaint(&first)?;
    site.stop("KILL", &[first])?;
    site.update(&second, |it| it.host = second[0].host);
    repair(site, &second[0])?;
    await_in_map(site, &second)
}

/// A node of the second store starts at the address of one that has stopped.
pub fn start_at_wrong_address(step: &mut Step<'_>) -> Result {
    let site = step.site;
    let neighbours = site.state().neighbours();
    let is_alone = site.state().in_service().len() == step.cluster.len();
    // Clients without a shard map cannot tell one store from another.
    let stopped = if is_alone { step.alone().into() } else { step.cluster.clone() };
    // The second store's map gets newer.
    let weight = 1 + step.rng.below(4);
    site.kv(&neighbours, &format!("kv carp weight cluster-2 {weight}"))?;
    site.put_in_service(&stopped, false);
    site.stop("TERM", &stopped)?;
    site.stop("TERM", &neighbours[1..])?;
    thread::sleep(2 * CLIENT_TIMEOUT);
    let stranger = [Node { host: step.node.host, ..neighbours[1].clone() }];
    site.start(&stranger)?;
    step.linger();
    step.linger();
    site.stop("TERM", &stranger)?;
    site.restart(&neighbours[1..])?;
    site.restart(&stopped)?;
    site.put_in_service(&stopped, true);
    Ok(())
}

pub fn forget_flag(step: &mut Step<'_>) -> Result {
    let flag = *step.rng.pick(&["--data-dir", "--join", "--id", "--advertise", "--tls", "--peer"]);
    let (site, node) = (step.site, step.node.clone());
    site.stop("TERM", &step.alone())?;
    site.start_with(&node, &site.flags_without(&node, flag))?;
    step.linger();
    site.stop("TERM", &step.alone())?;
    site.start(&step.alone())?;
    if flag == "--data-dir" {
        // The empty node may have taken the member's place.
        site.kv(&step.others(), &format!("kv member add {} {}", node.id, node.address()))?;
        site.run(&format!("rm -rf disks/{}/default", node.machine))?;
    }
    site.retry(|| site.require_whole(&node))
}
