//! What the manual describes: upgrades, rights, members, clusters and backups.

use std::collections::BTreeSet;
use std::{fs, slice};

use kv_client::HttpRequest;

use super::{Step, cluster_size, disk};
use crate::Result;
use crate::site::{Node, Site, State};

pub fn upgrade(step: &mut Step<'_>) -> Result {
    let (site, node) = (step.site, Node { is_old: false, ..step.node.clone() });
    site.update(&step.alone(), |it| it.is_old = false);
    site.restart(&[node])?;
    if site.state().nodes.iter().all(|it| !it.is_old) {
        site.kv_in_store("kv upgrade finish")?;
    }
    Ok(())
}

/// It may fail while other steps run.
pub fn transfer_lead(step: &mut Step<'_>) -> Result {
    let urls = step.site.urls(&step.cluster);
    let _ = step.site.run(&format!("kv -s {urls} leader transfer {}", step.node.id));
    Ok(())
}

/// It may fail while other steps run, but what it reports as done is whole.
pub fn back_up(step: &mut Step<'_>) -> Result {
    let file = "disks/backups/hourly";
    match step.site.try_kv_in_store(&format!("mkdir -p disks/backups && kv backup {file}")) {
        Ok(_) => step.site.run(&format!("kv backup verify {file}")),
        // After a restore, a recovery or the removal of a cluster, the old files are in the way.
        Err(_) => step.site.run(&format!(
            "[[ ! -e {file}.new ]] || {{ kv backup verify {file}.new && rm {file}*; }}"
        )),
    }
}

pub fn renew_certificates(step: &mut Step<'_>) -> Result {
    step.site.make_certificates()
}

pub fn enable_rights(step: &mut Step<'_>) -> Result {
    let site = step.site;
    if site.ask(&step.node, HttpRequest::get("/auth"))?.0 == 404 {
        return Ok(());
    }
    // Exit code 8 means that a cluster has not got the change yet.
    site.kv_in_store("kv auth enable >root.token || test -s root.token")?;
    site.run("echo export KV_TOKEN=$(<root.token) >>variables")?;
    site.kv_in_store("kv role grant team read keys/")?;
    site.kv_in_store("kv user show team || kv user add team --role team")?;
    let team = site.kv_in_store("kv user token team")?;
    let root = fs::read_to_string("root.token")?;
    site.state().tokens = Some((root.trim().into(), team.trim().into()));
    Ok(())
}

pub fn change_rights(step: &mut Step<'_>) -> Result {
    let site = step.site;
    site.state().revoked_at = None;
    site.kv_in_store("kv role grant team read keys/")?;
    step.linger();
    // After an attempt with an unknown outcome, only another change shows that all clusters have it.
    let begin = site.now();
    site.kv_in_store("kv role grant team read keys/ && kv role revoke team keys/")?;
    let mut state = site.state();
    state.revoked_at = (!site.history().has_loss_after(begin)).then(|| site.now());
    Ok(())
}

/// A sole voter promotes only two learners together.
pub fn add_member(step: &mut Step<'_>) -> Result {
    let (site, count) = (step.site, if step.cluster.len() == 1 { 2 } else { 1 });
    let new = (0..count).map(|_| site.new_node(&step.node)).collect::<Result<Vec<_>>>()?;
    site.start(&new)?;
    new.iter().try_for_each(|node| site.retry(|| site.require_whole(node)))?;
    site.put_in_service(&new, true);
    Ok(())
}

pub fn remove_member(step: &mut Step<'_>) -> Result {
    let (site, node) = (step.site, &step.node);
    let mut others = site.state().cluster_of(node);
    others.retain(|it| it.machine != node.machine);
    site.kv(&others, &format!("kv member remove {}", node.id))?;
    site.state().nodes.retain(|it| it.machine != node.machine);
    site.retry(|| site.require_whole(&others[0]))?;
    await_in_map(site, &others)?;
    site.stop("TERM", slice::from_ref(node))
}

pub fn replace_member(step: &mut Step<'_>) -> Result {
    if step.rng.coin() && 3 < step.cluster.len() {
        step.site.stop("KILL", &step.alone())?;
    }
    add_member(step)?;
    remove_member(step)
}

pub fn change_address(step: &mut Step<'_>) -> Result {
    let (site, host) = (step.site, step.site.new_host()?);
    site.stop("TERM", &step.alone())?;
    site.update(&step.alone(), |it| it.host = host);
    step.node.host = host;
    site.start(&step.alone())?;
    site.await_ready(&step.alone())?;
    await_in_map(site, &step.alone())
}

/// Waits until every cluster knows where these nodes are, if there is a map.
pub fn await_in_map(site: &Site, nodes: &[Node]) -> Result {
    site.retry(|| {
        let (mut asked, in_service) = (BTreeSet::new(), site.state().in_service());
        for node in &in_service {
            if let Ok((status @ (200 | 404), map)) = site.ask(node, HttpRequest::get("/carp")) {
                let map = map.to_string();
                if status == 404 || nodes.iter().all(|it| map.contains(&it.address())) {
                    asked.insert(node.cluster);
                }
            }
        }
        match in_service.iter().find(|it| !asked.contains(&it.cluster)) {
            Some(it) => Err(format!("the map of cluster-{} lacks {nodes:?}", it.cluster).into()),
            None => Ok(()),
        }
    })
}

pub fn cluster_count(state: &State) -> usize {
    BTreeSet::from_iter(state.in_service().iter().map(|it| it.cluster)).len()
}

pub fn add_cluster_command(site: &Site, nodes: &[Node]) -> String {
    let (name, urls) = (format!("cluster-{}", nodes[0].cluster), site.urls(nodes));
    let add = format!("kv carp add {name} --url {urls} --no-wait");
    format!("{{ [[ $(kv carp show) == *{name}* ]] || {add}; }} && kv carp limit off")
}

pub fn add_cluster(step: &mut Step<'_>) -> Result {
    let site = step.site;
    let last = site.state().nodes.iter().filter(|it| !it.is_neighbour).map(|it| it.cluster).max();
    let (cluster, disk) = (last.unwrap_or(0) + 1, disk(step.options, &mut step.rng));
    let like = Node { cluster, disk, ..step.node.clone() };
    let nodes = site.new_cluster(&like, cluster_size(&mut step.rng))?;
    site.kv_in_store(&add_cluster_command(site, &nodes))?;
    // Until a node has the map, it is a store of its own.
    for node in &nodes {
        site.retry(|| match site.ask(node, HttpRequest::get("/carp"))? {
            (200, _) => Ok(()),
            (_, body) => Err(format!("{} has no map: {body}", node.machine).into()),
        })?;
    }
    site.put_in_service(&nodes, true);
    site.kv_in_store("kv carp moves --watch").map(drop)
}

pub fn change_weight(step: &mut Step<'_>) -> Result {
    let (cluster, weight) = (step.node.cluster, 1 + step.rng.below(4));
    step.site.kv_in_store(&format!("kv carp weight cluster-{cluster} {weight} --no-wait"))?;
    step.site.kv_in_store("kv carp moves --watch").map(drop)
}

/// Its nodes go on running, to redirect their clients.
pub fn remove_cluster(step: &mut Step<'_>) -> Result {
    let (site, name) = (step.site, format!("cluster-{}", step.node.cluster));
    site.kv_in_store(&format!("kv carp drain {name} --no-wait"))?;
    site.kv_in_store("kv carp moves --watch")?;
    site.put_in_service(&step.cluster, false);
    let remove =
        format!("map=$(kv carp show) && {{ [[ $map != *{name}* ]] || kv carp remove {name}; }}");
    site.kv_in_store(&remove).map(drop)
}
