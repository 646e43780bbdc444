//! Kills a leader at each step of a slot move (which transfers a group of keys between clusters),
//! under load. The victim leads the source, the destination or the coordinator cluster. The move
//! must finish while that node is still down, and no request may fail.
//!
//! By default each step is tried with one of the three leaders. All 24 combinations run with
//! `KILLS=24 cargo test -p kv-daemon --test integration carp_kills -- --nocapture`, which prints
//! the step at which each kill really happened.
//!
//! The destination's leader logs each step before it takes it. The test pauses that process as soon
//! as it reads the log line. If the process is already at a later step, the test tries again with
//! the next move.

use std::fmt;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::time::{Duration, Instant};

use carp::{ShardMap, SlotState};
use serde_json::json;

use crate::support::array::{Array, NAMES, Shape, is_moving};
use crate::support::client_load::{self, ClientLoad};
use crate::support::cluster::Cluster;
use crate::support::http::{Request, send_once};
use crate::support::{TIMEOUT, number_from_env};

/// The steps of a move, as the log names them. The log shows `stage` for every piece (batch of
/// keys), but here it means only the piece after `freeze`, after which the destination has all
/// keys. `publish` is not logged: it stands for the time after the activation, in which the
/// coordinator publishes the new owner and the source drops its keys.
const STEPS: [&str; 8] =
    ["import", "export", "copy", "freeze", "stage", "release", "activate", "publish"];

/// How many moves are tried to hit one step. In the last attempt, the leader is killed even if the
/// move is at another step.
const ATTEMPTS_MAX: usize = 8;

/// The index of the coordinator, the cluster that orders all map changes. Slots move back and forth
/// between the other two clusters.
const COORDINATOR: usize = 0;

#[derive(Clone, Copy, Debug)]
enum Victim {
    Source,
    Destination,
    Coordinator,
}

const VICTIMS: [Victim; 3] = [Victim::Source, Victim::Destination, Victim::Coordinator];

#[test]
fn a_move_completes_if_any_leader_is_killed_at_any_step() {
    let shape = Shape { members: 3, spares: 0, nodes_per_cluster: 3, slot_bits: 9 };
    let mut array = Array::start_with(shape, |setup| {
        setup.log_filter = Some("info,kv_daemon::sharding::import=debug".to_owned());
    });
    let load = ClientLoad::start(&array, 4);
    let mut destination = 1;
    // Give one cluster a double weight first. Each later change then swaps the weights of clusters
    // 1 and 2.
    array.wait_moved(begin_move(&array, &map_with_double_weight(&array, destination)));
    let mut hits = 0;
    let kills = number_from_env("KILLS", STEPS.len());
    for kill in 0..kills {
        // 8 and 3 have no common divisor, so 24 kills cover all combinations.
        let (step, victim) = (STEPS[kill % STEPS.len()], VICTIMS[kill % VICTIMS.len()]);
        let report = (1..=ATTEMPTS_MAX).find_map(|attempt| {
            // Alternate between clusters 1 and 2.
            destination = 3 - destination;
            move_and_kill(&mut array, destination, step, victim, attempt == ATTEMPTS_MAX)
        });
        let report = report.expect("the last attempt always kills");
        println!("{victim:?} at {step}: {report}");
        hits += usize::from(report.step == step);
        load.wait_answers();
    }
    println!("{hits} of {kills} kills landed at the intended step");
    let versions = load.check(&array);
    array.wait_key_count(versions.iter().filter(|version| **version != 0).count() as u64);
}

/// Where a move was when a leader was killed.
struct KillReport {
    /// The last step that the destination had begun.
    step: &'static str,
    /// The states of the moving slots, as a follower of each cluster has applied them.
    source: String,
    destination: String,
    /// The time from the kill until all clusters had the final map.
    ended_after: Duration,
}

impl fmt::Display for KillReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KillReport { step, source, destination, ended_after } = self;
        write!(
            f,
            "landed at {step} (source {source}, destination {destination}); the move ended after \
             {ended_after:.1?}"
        )
    }
}

/// Moves slots to `destination`, and kills the victim at `step`. If that step is missed, nobody is
/// killed and the result is `None`, unless `must_kill` is set.
fn move_and_kill(
    array: &mut Array,
    destination: usize,
    step: &'static str,
    victim: Victim,
    must_kill: bool,
) -> Option<KillReport> {
    let source = 3 - destination;
    let leaders: Vec<usize> = array.clusters.iter_mut().map(Cluster::wait_leader).collect();
    let map = map_with_double_weight(array, destination);
    assert!(map.moves().iter().all(|it| it.from.as_str() == NAMES[source]), "{:?}", map.moves());
    assert!((0..client_load::KEYS).any(|key| is_moving(&map, &client_load::key(key))));
    let mut log = StepLog::open(&mut array.clusters[destination]);
    let set_map_task = array.runtime.spawn({
        let (client, map) = (array.client.clone(), map.clone());
        async move { client.set_shard_map(&map).await }
    });

    let importing_node = log.wait_for(if step == "publish" { "activate" } else { step });
    if step == "publish" {
        let port = array.clusters[destination].ports()[importing_node];
        while move_states(port).contains("ready") {}
    }
    array.clusters[destination].pause(importing_node);
    let reached_step = match log.last_step() {
        "activate" if step == "publish" => step,
        last => last,
    };
    let (cluster, node) = match victim {
        Victim::Source => (source, leaders[source]),
        Victim::Destination => (destination, importing_node),
        Victim::Coordinator => (COORDINATOR, leaders[COORDINATOR]),
    };
    let should_kill = reached_step == step || must_kill;
    if should_kill {
        array.clusters[cluster].kill(node);
    }
    let killed_at = Instant::now();
    let states_at_follower = |cluster: usize, leader: usize| {
        move_states(array.clusters[cluster].ports()[(leader + 1) % 3])
    };
    let source_states = states_at_follower(source, leaders[source]);
    let destination_states = states_at_follower(destination, importing_node);
    if !should_kill || cluster != destination {
        array.clusters[destination].resume(importing_node);
    }

    // The answer may be lost with the killed node, but the destination has the map already.
    let _ = array.runtime.block_on(set_map_task).unwrap();
    array.wait_moved(map.epoch().0);
    let ended_after = killed_at.elapsed();
    let after = array.shard_map();
    assert!(map.slots().all().all(|slot| after.owner(slot) == map.target(slot)));
    array.clusters[cluster].start_node(node);
    should_kill.then_some(KillReport {
        step: reached_step,
        source: source_states,
        destination: destination_states,
        ended_after,
    })
}

/// The next map, in which the cluster at index `heavy` has twice the weight of each other cluster.
fn map_with_double_weight(array: &Array, heavy: usize) -> ShardMap {
    let map = array.shard_map();
    let members = map.members().iter().enumerate().map(|(i, member)| {
        json!({ "id": member.id, "urls": member.urls, "weight": if i == heavy { 2 } else { 1 } })
    });
    let (epoch, members) = (map.epoch().0 + 1, Vec::from_iter(members));
    let text = json!({ "carp": 2, "name": map.name(), "epoch": epoch, "members": members });
    map.update_from_json(text.to_string().as_bytes()).unwrap()
}

fn begin_move(array: &Array, map: &ShardMap) -> u64 {
    array.runtime.block_on(array.client.set_shard_map(map)).unwrap().epoch
}

/// The move-related slot states that occur at this node, or `at rest` if there are none.
fn move_states(port: u16) -> String {
    let metrics = send_once(port, &Request::get("/metrics")).unwrap();
    let is_resting = |state: &SlotState| matches!(state, SlotState::Serving | SlotState::Elsewhere);
    let names = SlotState::ALL.into_iter().filter(|it| !is_resting(it)).map(SlotState::name);
    let found: Vec<&str> = names
        .filter(|name| 0 < metrics.metric(&format!("kv_carp_slots{{state=\"{name}\"}}")))
        .collect();
    if found.is_empty() { "at rest".to_owned() } else { found.join(" and ") }
}

/// Reads the steps that the nodes of a cluster log from now on.
struct StepLog {
    /// For each node, its log file and the text read so far of an incomplete last line.
    files: Vec<(File, String)>,
    /// The steps so far, each with the node that has logged it.
    steps: Vec<(usize, &'static str)>,
}

impl StepLog {
    fn open(cluster: &mut Cluster) -> StepLog {
        let open = |node| {
            let mut file = File::open(cluster.setup(node).data.with_extension("stderr")).unwrap();
            file.seek(SeekFrom::End(0)).unwrap();
            (file, String::new())
        };
        StepLog { files: (0..3).map(open).collect(), steps: Vec::new() }
    }

    /// Waits until a node logs this step, and returns that node.
    fn wait_for(&mut self, wanted: &str) -> usize {
        let begin = Instant::now();
        loop {
            self.read();
            if let Some((node, _)) = self.steps.iter().find(|(_, step)| *step == wanted) {
                return *node;
            }
            assert!(begin.elapsed() < TIMEOUT, "{wanted} is not among {:?}", self.steps);
            // A step takes about a millisecond.
            std::thread::sleep(Duration::from_micros(100));
        }
    }

    fn last_step(&mut self) -> &'static str {
        self.read();
        self.steps.last().expect("a step was waited for").1
    }

    fn read(&mut self) {
        for (node, (file, text)) in self.files.iter_mut().enumerate() {
            file.read_to_string(text).unwrap();
            let lines: String = text.drain(..text.rfind('\n').map_or(0, |at| at + 1)).collect();
            for line in lines.lines().filter(|line| line.contains("move ")) {
                let step = STEPS.into_iter().find(|step| line.ends_with(&format!(": {step}")));
                // Only the piece after the freeze makes the destination ready.
                let is_frozen = self.steps.iter().any(|(_, step)| *step == "freeze");
                let step = match step {
                    Some("stage") if !is_frozen => Some("copy"),
                    Some("copy") if is_frozen => Some("freeze"),
                    step => step,
                };
                self.steps.extend(step.map(|step| (node, step)));
            }
        }
    }
}
