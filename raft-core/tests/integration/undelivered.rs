//! A leader steps down if a majority gets its heartbeats but not its appends, and for no other kind of
//! slowness. All time here is simulated, and n1 leads at first.

use std::time::Duration;

use raft_core::config::Config;
use raft_core::message::Body;
use raft_core::replica::Input;
use raft_core::transport::StallReport::{self, Closed, Resumed, Stalled};
use raft_core::types::{NodeId, Time};

use crate::support::story::Story;

fn start(size: u64) -> Story {
    let mut story = Story::new();
    story.cluster.config =
        Config { retained_bytes_min: 0, retained_bytes_max: 0, ..Config::new(NodeId(1)) };
    run(&mut story, &format!("cluster {size}; lead 1; run 1s"));
    story
}

fn run(story: &mut Story, commands: &str) -> String {
    story.run(&commands.replace(';', "\n"))
}

fn put(story: &mut Story, bytes: usize) {
    story.cluster.propose(NodeId(1), "x".repeat(bytes), Time::NEVER);
}

/// For how many whole seconds n1 goes on leading, up to a minute.
fn seconds_led(story: &mut Story) -> usize {
    let still_leads = |_: &u32| {
        story.run("run 1s");
        story.leads(1)
    };
    (0..60).take_while(still_leads).count()
}

/// Like [`seconds_led`], while the transport repeats these reports about `peers`, one a second.
fn seconds_led_with(story: &mut Story, peers: &[u64], reports: &[StallReport]) -> usize {
    let still_leads = |it: &&StallReport| {
        report(story, peers, **it);
        story.run("run 1s");
        story.leads(1)
    };
    reports.iter().cycle().take(60).take_while(still_leads).count()
}

fn report(story: &mut Story, peers: &[u64], report: StallReport) {
    for peer in peers {
        story.cluster.step(NodeId(1), Input::Stall(NodeId(*peer), report));
    }
}

/// A megabyte is in flight, for which the narrowest link needs 100 s.
fn start_blocked() -> Story {
    let mut story = start(3);
    run(&mut story, "hold 1->2 append; hold 1->3 append");
    put(&mut story, 1_000_000);
    story
}

#[test]
fn a_stall_ends_the_lead_whatever_is_in_flight_even_across_connections() {
    for reports in [&[Stalled][..], &[Stalled, Closed]] {
        let mut story = start_blocked();
        assert_eq!(seconds_led_with(&mut story, &[2, 3], reports), 4);
        story.run("run 1s");
        assert!(story.cluster.leader().is_some_and(|it| it != NodeId(1)));
    }
}

#[test]
fn a_stall_does_not_count_if_it_ends_is_not_confirmed_or_spares_a_follower() {
    let mut story = start_blocked();
    assert_eq!(seconds_led_with(&mut story, &[2, 3], &[Stalled, Stalled, Stalled, Resumed]), 60);
    assert_eq!(seconds_led_with(&mut start_blocked(), &[2], &[Stalled]), 60);
    let mut story = start_blocked();
    report(&mut story, &[2, 3], Stalled);
    assert_eq!(seconds_led(&mut story), 60);
}

#[test]
fn a_stall_does_not_count_while_the_followers_have_all_entries() {
    for commands in ["", "hold-sync 2; hold-sync 3; put 1 a"] {
        let mut story = start(3);
        run(&mut story, commands);
        assert_eq!(seconds_led_with(&mut story, &[2, 3], &[Stalled]), 60, "{commands}");
    }
}

#[test]
fn a_stall_counts_at_once_behind_an_append_that_has_arrived() {
    let mut story = start(3);
    run(&mut story, "hold 1->2 append; hold 1->3 append; put 1 a; run 10ms");
    let small_appends = std::mem::take(&mut story.cluster.in_transit);
    put(&mut story, 1_000_000);
    story.run("run 10ms");
    small_appends.into_iter().for_each(|it| story.cluster.receive(it.message));
    story.run("run 10ms");
    assert_eq!(seconds_led_with(&mut story, &[2, 3], &[Stalled]), 4);
}

#[test]
fn the_appends_of_a_stalled_connection_are_repeated_as_soon_as_it_is_closed() {
    let mut story = start_blocked();
    report(&mut story, &[2], Stalled);
    run(&mut story, "run 10ms; drop; free");
    report(&mut story, &[2], Closed);
    story.run("run 300ms");
    assert_eq!([2, 3].map(|id| story.applied(id).len()), [1, 0]);
}

#[test]
fn the_others_elect_one_of_them_although_the_leader_has_the_longest_log() {
    for size in [3, 4, 5] {
        let mut story = start(size);
        (2..=size).for_each(|id| drop(story.run(&format!("hold 1->{id} append"))));
        put(&mut story, 2000);
        assert_eq!(seconds_led(&mut story), 4);
        let transcript = story.run("run 1s");
        assert!(!transcript.contains("n1@2 no leader known"), "{transcript}");
        let leader = story.cluster.leader().expect("a leader").0;
        run(&mut story, &format!("put {leader} a; run 1s"));
        assert_eq!(story.applied(1), ["a"]);
    }
}

#[test]
fn the_leader_waits_before_it_campaigns_and_wins_if_nobody_else_can() {
    let mut story = start(3);
    run(&mut story, "cut 2 3; hold 1->2 append; hold 1->3 append; put 1 a; run 6s");
    assert_eq!(story.cluster.leader(), None);
    run(&mut story, "drop; free; run 1s");
    assert!(story.leads(1));
    assert_eq!(story.applied(2), ["a"]);
}

#[test]
fn small_appends_that_overtake_a_lost_one_are_no_progress() {
    let mut story = start(3);
    run(&mut story, "hold 1->2 append; hold 1->3 append");
    put(&mut story, 2000);
    for _ in 0..100 {
        put(&mut story, 1);
        story.cluster.run(Duration::from_millis(50));
        for sent in std::mem::take(&mut story.cluster.in_transit) {
            let Body::Append { entries, .. } = &sent.message.body else { panic!("it is not held") };
            if entries.iter().all(|it| it.size() < 1400) {
                story.cluster.receive(sent.message);
            }
        }
    }
    assert!(!story.leads(1));
}

#[test]
fn a_larger_append_gets_more_time() {
    let mut story = start(3);
    run(&mut story, "hold 1->2 append; hold 1->3 append");
    put(&mut story, 300_000);
    assert_eq!(seconds_led(&mut story), 4 + 30);
}

#[test]
fn the_time_begins_anew_when_a_probe_is_refused() {
    let mut story = start(3);
    run(&mut story, "cut 1; cut 2 3");
    put(&mut story, 300_000);
    run(&mut story, "run 1s; hold 1->2 append; hold 1->3 append; heal; cut 2 3; run 1s");
    for probe in std::mem::take(&mut story.cluster.in_transit) {
        story.cluster.receive(probe.message);
    }
    assert_eq!(seconds_led(&mut story), 4 + 30);
}

#[test]
fn a_small_append_that_is_lost_is_repeated_without_the_large_one_behind_it() {
    let mut story = start(3);
    run(&mut story, "hold 1->2 append; hold 1->3 append; put 1 a; run 10ms");
    put(&mut story, 300_000);
    run(&mut story, "run 10ms; drop; run 2s");
    for sent in std::mem::take(&mut story.cluster.in_transit) {
        let Body::Append { entries, .. } = &sent.message.body else { panic!("it is not held") };
        if entries.iter().all(|it| it.size() < 1400) {
            story.cluster.receive(sent.message);
        }
    }
    assert!(30 < seconds_led(&mut story));
}

#[test]
fn each_repeat_waits_twice_as_long_until_an_hour_has_passed() {
    let mut story = start(3);
    story.cluster.keeps_transcript = false;
    let waits = ["0s", "0s", "0s", "3600s"].map(|pause| {
        run(
            &mut story,
            &format!("run {pause}; cut 2 3; hold 1->2 append; hold 1->3 append; put 1 a"),
        );
        let seconds = seconds_led(&mut story);
        run(&mut story, "drop; free; run 3s");
        assert!(story.leads(1));
        seconds
    });
    assert_eq!(waits, [4, 8, 16, 4]);
}

#[test]
fn the_leader_stays_if_the_starved_voters_could_not_elect_another() {
    for (size, commands) in [
        (2, "hold 1->2 append"),
        (3, "hold 1->2 append"),
        (3, "hold 1->2 append; hold 1->3 append; put 1 a; run 1s; cut 3"),
        (5, "hold 1->2 append; hold 1->3 append; crash 4"),
    ] {
        let mut story = start(size);
        run(&mut story, &format!("{commands}; put 1 a"));
        assert_eq!(seconds_led(&mut story), 60, "{commands}");
    }
}

#[test]
fn the_leader_stays_while_the_disks_of_its_followers_hang() {
    let mut story = start(3);
    run(&mut story, "hold-sync 2; hold-sync 3; put 1 a");
    assert_eq!(seconds_led(&mut story), 60);
}

#[test]
fn the_time_in_which_a_follower_was_silent_does_not_count() {
    let mut story = start(3);
    run(&mut story, "cut 2; hold 1->2 append; hold 1->3 append; put 1 a; run 10s; heal");
    assert_eq!(seconds_led(&mut story), 4);
}

#[test]
fn a_follower_that_waits_for_a_snapshot_does_not_count() {
    let mut story = start(3);
    run(&mut story, "hold 1->2 append; hold-chunks 1; put 1 a; run 1s; snapshot 1; run 1s");
    assert_eq!(story.status(1).peers[0].replication_state, "snapshot");
    run(&mut story, "hold 1->3 append; put 1 b");
    assert_eq!(seconds_led(&mut story), 60);
}

#[test]
fn a_preferred_node_that_has_stepped_down_gets_the_lead_back_after_an_hour() {
    let mut story = start(3);
    story.cluster.keeps_transcript = false;
    story.cluster.node(NodeId(1)).replica.as_mut().unwrap().set_leader_priority(1);
    run(&mut story, "hold 1->2 append; hold 1->3 append; put 1 a; run 6s; drop; free; run 3590s");
    assert!(!story.leads(1));
    story.run("run 20s");
    assert!(story.leads(1));
}
