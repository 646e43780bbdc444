//! Processes that are paused (SIGSTOP) and continue later. A paused leader does not notice that
//! another node has become the leader, and must not return old values.

use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::support::cluster::{Cluster, SHORT_ELECTION_TIMEOUT};
use crate::support::http::{Connection, Request, Response};
use crate::support::load::Load;

/// The request timeout of the clients. The timeout is short, so that the clients soon switch away
/// from a paused node.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts eight `GET` requests for the same path, each on its own connection and thread.
fn start_reads(port: u16, path: &str) -> [JoinHandle<Response>; 8] {
    [(); 8].map(|()| {
        let path = path.to_owned();
        // This works even if the node is paused, because the kernel accepts the connection.
        let mut connection = Connection::to_port(port);
        thread::spawn(move || connection.call(&Request::get(&path)).expect("the node answers"))
    })
}

/// Pitfall 56 in `docs/raft.md`: a leader receives reads while it is paused, and answers them when
/// its process is resumed. The leader must not answer from its old state.
#[test]
fn pitfall_56_a_leader_that_was_paused_serves_no_stale_reads() {
    let mut cluster = Cluster::start(3, SHORT_ELECTION_TIMEOUT);
    let load = Load::start_with_timeout(&cluster.ports(), SHORT_TIMEOUT);
    let mut successful_reads = 0;
    for round in 0..3 {
        let old_leader = cluster.wait_leader();
        let path = format!("/kv/frozen/{round}");
        let others = cluster.others(old_leader);
        cluster.put(old_leader, &path, b"old");
        cluster.pause(old_leader);

        // These reads are sent before the write, and wait in the sockets of the paused node.
        let port = cluster.ports()[old_leader];
        let reads_before_write = start_reads(port, &path);
        let new_leader = cluster.wait_leader();
        assert_ne!(new_leader, old_leader, "the others must elect another leader");
        cluster.put(others[0], &path, b"new");

        // These reads are sent after the write was acknowledged, so they must return its value.
        let reads_after_write = start_reads(port, &path);
        cluster.resume(old_leader);
        for answer in reads_after_write {
            let answer = answer.join().unwrap();
            if answer.status == 200 {
                successful_reads += 1;
                assert_eq!(
                    answer.text(),
                    "new",
                    "round {round}: a stale read from a paused leader"
                );
            }
        }
        for answer in reads_before_write {
            // These reads overlap the write, so they may return `old` or `new`.
            let answer = answer.join().unwrap();
            assert!(matches!(answer.status, 200 | 503 | 504), "{answer:?}");
        }
        cluster.wait_leader();
        cluster.wait_caught_up(old_leader);
        assert_eq!(cluster.get(old_leader, &path), b"new");
    }
    assert!(0 < successful_reads, "no read was answered with a value, so nothing was checked");
    load.stop_and_check();
}

/// Regression: requests that a follower had forwarded to a paused leader used to wait for their
/// whole timeout, even after a new leader was elected.
#[test]
fn requests_for_a_paused_leader_end_when_another_node_leads() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.settle();
    let follower = cluster.others(leader)[0];
    cluster.put(follower, "/kv/color", b"blue");
    cluster.pause(leader);
    let reads = start_reads(cluster.ports()[follower], "/kv/color?timeout=10m");
    let write = cluster.call(follower, &Request::put("/kv/color?timeout=10m", b"blue"));
    for read in reads {
        assert_eq!(read.join().unwrap().text(), "blue");
    }
    cluster.resume(leader);
    assert_eq!(write.json()["outcome"], "unknown", "{}", write.text());
    assert_eq!((write.status, write.problem_kind().as_str()), (503, "leader-lost"));
}
