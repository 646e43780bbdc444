//! One round: it sets up two stores, lets clients and operators work at the same time, and gives the
//! verdict once every remedy has been applied.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use kv_client::HttpRequest;
use sim_tests::rng::Rng;

use crate::shell::{quote, run_unrecorded};
use crate::site::{Disk, Node, Site};
use crate::steps::{self, Operators};
use crate::{Options, Result, clients};

/// How many steps can run at the same time.
const OPERATORS: u64 = 3;

/// Small files and short intervals, so that a round has snapshots, packs and comparisons.
const COMMON_FLAGS: &str = "--host=0.0.0.0 --segment-bytes=1MiB --snapshot-bytes=1MiB \
    --quota=64MiB --disk-quota=48MiB --history-age=10s --scrub-interval=10s --compare-interval=10s";

/// Exit codes that the manual explains, or that the operator's signals cause.
const ORDERLY_EXITS: [&str; 11] = ["0", "1", "2", "10", "11", "12", "13", "14", "15", "137", "143"];

pub fn run(options: &Options, length: Duration) -> Result {
    let (site, seed) = (Site::new()?, options.seed.unwrap_or(0));
    let operators = Operators::new(&site, options, seed);
    site.record("the setup", set_up(&site, options, Rng::stream(seed, "setup", 0)));
    let (end, has_ended) = (site.now() + length.as_nanos() as u64, AtomicBool::new(false));
    thread::scope(|scope| {
        for (number, (name, work)) in (0..).zip(clients::ALL) {
            let (site, has_ended) = (&site, &has_ended);
            scope.spawn(move || {
                let mut client = clients::Client::new(site, name, Rng::stream(seed, name, number));
                while !has_ended.load(Ordering::Relaxed) && site.failure().is_ok() {
                    match work(&mut client) {
                        Ok(true) => site.count(name.into()),
                        result => site.record(name, result.map(drop)),
                    }
                }
                if site.failure().is_ok() {
                    site.record(name, client.finish());
                }
            });
        }
        thread::scope(|scope| {
            (0..OPERATORS).for_each(|_| drop(scope.spawn(|| operators.work_until(end))));
        });
        has_ended.store(true, Ordering::Relaxed);
    });
    if site.failure().is_ok() {
        site.record("at the end", check_end(&site));
    }
    // A wrong answer says more than what followed from it.
    let result = check_exits().and(site.history().check()).and(site.failure());
    fs::write("counts.json", serde_json::to_string(&site.state().counts)?)?;
    let history = site.history();
    let count: usize = history.requests.values().map(Vec::len).sum();
    println!("{:6.1} {count} requests for {} keys", site.shell.seconds(), history.requests.len());
    for loss in &history.losses {
        let seconds = (loss.begin - loss.since) as f64 / 1e9;
        println!("       excused: the writes of {seconds:.1} s, because {}", loss.cause);
    }
    if let Err(why) = &result {
        fs::write("history.txt", history.text())?;
        fs::write("failure.txt", format!("{why}\n"))?;
        let _ = run_unrecorded("tar -czf disks.tar.gz --exclude filler --exclude '*.image' disks");
    }
    result
}

fn set_up(site: &Site, options: &Options, mut rng: Rng) -> Result {
    let programs =
        [("kv", &options.kv), ("daemon", &options.daemon), ("previous", &options.previous)];
    let mut variables = String::new();
    for (name, path) in programs {
        let path = path.clone().unwrap_or_default();
        variables += &format!("{name}={}\n", quote(&path.to_string_lossy()));
    }
    variables += &format!("flags={}\n", quote(COMMON_FLAGS));
    variables += "kv() { \"$kv\" --quiet \"$@\"; }";
    site.run(&format!("echo {} >variables && make_network", quote(&variables)))?;
    if rng.coin() {
        site.make_certificates()?;
        site.run("echo export KV_CA=certs/ca.pem >>variables")?;
    }
    let is_old = rng.below(4) == 0 && options.previous.is_some();
    let sizes = Vec::from_iter((0..=rng.below(3)).map(|_| steps::cluster_size(&mut rng)));
    let disks = Vec::from_iter(sizes.iter().map(|_| steps::disk(options, &mut rng)));
    let tls = if site.state().tls.is_some() { "with" } else { "without" };
    println!("       clusters of {sizes:?} nodes on {disks:?}, {tls} TLS");

    let like = |cluster, is_neighbour: bool, disk| {
        let (machine, id, host, is_in_service) = Default::default();
        let is_old = is_old && !is_neighbour;
        Node { machine, id, host, is_in_service, cluster, is_neighbour, disk, is_old }
    };
    let own = (1..).zip(disks).zip(sizes).map(|((it, disk), size)| (like(it, false, disk), size));
    let neighbours = [1, 2].map(|cluster| (like(cluster, true, Disk::Plain), 1));
    let clusters = thread::scope(|scope| {
        let form = |(like, size)| scope.spawn(move || site.new_cluster(&like, size));
        let threads = Vec::from_iter(own.chain(neighbours).map(form));
        threads.into_iter().map(|it| it.join().unwrap()).collect::<Result<Vec<_>>>()
    })?;
    let (own, neighbours) = clusters.split_at(clusters.len() - 2);
    site.kv(&neighbours[0], "for n in {1..20}; do kv put neighbour/$n $n || exit; done")?;
    site.kv(&neighbours[0], &steps::add_cluster_command(site, &neighbours[1]))?;
    for (index, nodes) in own.iter().enumerate() {
        if 0 < index {
            site.kv(&own[0], &steps::add_cluster_command(site, nodes))?;
            site.kv(&own[0], "kv carp moves --watch")?;
        }
        site.put_in_service(nodes, true);
    }
    Ok(())
}

/// Every node serves all keys again, and reports no problem. The second store has its own keys alone.
fn check_end(site: &Site) -> Result {
    let nodes = site.state().in_service();
    let neighbours = site.state().neighbours();
    site.await_ready(&nodes)?;
    for node in &nodes {
        clients::use_all(site, node)?;
        site.retry(|| {
            let problems = site.problems(node)?;
            let why = || format!("{} still reports {problems:?}", node.machine).into();
            problems.is_empty().then_some(()).ok_or_else(why)
        })?;
    }
    let list =
        site.retry(|| match site.ask(&neighbours[0], HttpRequest::get("/kv?scatter"))? {
            (200, list) => Ok(list),
            (_, problem) => Err(format!("the second store answers {problem}").into()),
        })?;
    let items = list["items"].as_array().cloned().unwrap_or_default();
    let is_own = |it: &serde_json::Value| {
        it["key"] == format!("neighbour/{}", it["value"].as_str().unwrap_or_default())
    };
    let is_whole = items.len() == 20 && items.iter().all(is_own);
    is_whole.then_some(()).ok_or_else(|| format!("the second store has {list}").into())
}

fn check_exits() -> Result {
    let exits = fs::read_to_string("exits").unwrap_or_default();
    let mut exits = exits.lines().filter_map(|line| line.split_once(' '));
    match exits.find(|(_, code)| !ORDERLY_EXITS.contains(code)) {
        Some((machine, code)) => Err(format!("{machine} has crashed with code {code}").into()),
        None => Ok(()),
    }
}
