//! A follower is disconnected from the network for some seconds. Packets are lost without an error,
//! and TCP waits longer and longer before it retransmits. When the network is back, the follower
//! must catch up. `peers_silence.rs` tests that the nodes open new connections instead of waiting
//! for the retransmission.
//!
//! `CUT_SECONDS=28 cargo test -p system-tests partition -- --nocapture` prints how long the
//! follower needs to catch up.
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::host_cluster::{HostCluster, PORT};
use crate::support::http::{Connection, Request};
use crate::support::{SetOnDrop, number_from_env, wait_for};

#[test]
fn a_follower_that_was_disconnected_catches_up() {
    let Some(cluster) = HostCluster::start(3) else { return };
    let leader = cluster.wait_leader();
    let others = cluster.others(leader);
    let (disconnected_follower, other_follower) = (others[0], others[1]);

    let (last_written, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    // Writes the numbers 1, 2, 3 ..., and waits for each acknowledgement.
    let write_numbers = || {
        let mut connection = Connection::open(PORT, Duration::from_secs(30)).expect("a connection");
        while !is_done.load(Ordering::SeqCst) {
            let next = last_written.load(Ordering::SeqCst) + 1;
            let answer = connection
                .call(&Request::put("/kv/count?timeout=25s", next.to_string().as_bytes()));
            assert!(answer.expect("the leader responds").status < 300);
            last_written.store(next, Ordering::SeqCst);
            thread::sleep(Duration::from_millis(2));
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| cluster.hosts.run_on(leader, write_numbers));
        let _stop_writer = SetOnDrop(&is_done);
        let value_on_node = |i: usize| {
            let read = cluster.ask(i, &Request::get("/kv/count?consistency=stale"))?;
            (read.status == 200).then(|| read.text().parse::<u64>().expect("a number"))
        };
        wait_for("the follower has a first value", || value_on_node(disconnected_follower));
        cluster.hosts.disconnect(disconnected_follower);
        let outage_s = number_from_env("CUT_SECONDS", 7);
        thread::sleep(Duration::from_secs(outage_s as u64));
        let written_so_far = last_written.load(Ordering::SeqCst);
        let value = wait_for("the follower answers", || value_on_node(disconnected_follower));
        assert!(value < written_so_far, "writes have reached the disconnected follower");
        cluster.hosts.reconnect(disconnected_follower);
        let healed_at = Instant::now();
        wait_for("the follower has what it missed", || {
            value_on_node(disconnected_follower).filter(|value| written_so_far <= *value)
        });
        // For comparison: TCP's next retransmission would come 5 s after the end of a 7 s outage,
        // and 23 s after the end of a 28 s outage.
        println!("cut off for {outage_s} s, back after {:?}", healed_at.elapsed());

        // The follower is part of the majority again: writes succeed without the other follower.
        cluster.kill(other_follower);
        let written_so_far = last_written.load(Ordering::SeqCst);
        wait_for("writes succeed", || {
            (written_so_far + 2 <= last_written.load(Ordering::SeqCst)).then_some(())
        });
    });
}
