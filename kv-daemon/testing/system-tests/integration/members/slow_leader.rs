//! A slow node on real processes. The simulator has the cases in which the lead stays.

use std::time::Duration;

use kv_benchmark::delay::{Relay, Slowdown};

use crate::support::cluster::Cluster;
use crate::support::http::Request;
use crate::support::kv::{kv_at, kv_ok};
use crate::support::{wait_for, wait_until};

#[test]
fn a_slow_leader_loses_the_lead_and_is_named() {
    // The time until a verdict grows with the election timeout.
    let mut cluster = Cluster::prepare(3, &["--election-timeout=600ms"]);
    let ports = cluster.ports();
    let relays = [0, 1, 2]
        .map(|i| Relay::start(cluster.node_setup_mut(i).address(), Duration::ZERO).unwrap());
    for (i, relay) in relays.iter().enumerate() {
        let peers = cluster.others(i).into_iter().map(|it| relays[it].address.to_string());
        let setup = cluster.node_setup_mut(i);
        setup.peers = peers.collect();
        setup.flags.push(format!("--advertise={}", relay.address));
    }
    cluster.start_all();
    // A new cluster rises by itself only if its first moments go well.
    wait_until("the level has risen", || kv_at(ports[0], "upgrade finish").code == Some(0));
    let slow = cluster.wait_leader();
    let (healthy, name) = (cluster.others(slow)[0], cluster.name(slow).to_owned());

    relays[slow].slow_down(Slowdown { delay: Duration::from_millis(200), opener: None });
    wait_until("another node leads", || {
        kv_ok(ports[healthy], "--timeout 60s put color blue", "");
        cluster.health(healthy).and_then(|it| it.leader).is_some_and(|it| it != name)
    });

    let message = format!("{name} answers in");
    cluster.daemon(healthy).wait_problem("slow-follower", &message);
    let doctor = wait_for("kv doctor has the problem", || {
        let doctor = kv_at(ports[healthy], "doctor --format json").json();
        doctor["problems"].to_string().contains("slow-follower").then_some(doctor)
    });
    assert!(doctor["problems"].to_string().contains(&message), "{doctor}");
    wait_until("it is ready, and its metric says how slow it is", || {
        let metrics = cluster.call(slow, &Request::get("/metrics"));
        let sample = "kv_node_slow_seconds{part=\"answers\"} ";
        metrics.text().lines().filter_map(|it| it.strip_prefix(sample)).any(|it| it != "0")
            && cluster.call(slow, &Request::get("/readyz")).status == 200
    });
}
