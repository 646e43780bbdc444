//! The lead moves away from a slow node, and stays where a move would not help. All time here is
//! simulated, and n1 leads at first.

use std::time::Duration;

use raft_core::message::Side;
use raft_core::replica::Replica;
use raft_core::transport::stream::{Outgoing, StreamKind};
use raft_core::types::{ClusterId, NodeId, Time};

use crate::support::app::App;
use crate::support::story::Story;

fn start(size: u64) -> Story {
    Story::from_commands(&format!("cluster {size}\nlead 1\navoid-slow-leaders\nrun 13s"))
}

fn start_ten_times_slower() -> Story {
    let mut story = Story::new();
    story.cluster.config.election_timeout_min *= 10;
    story.cluster.config.heartbeat_interval *= 20;
    story.run("cluster 3\nlead 1\navoid-slow-leaders");
    story
}

fn replica(story: &mut Story, id: u64) -> &mut Replica<App> {
    story.cluster.node(NodeId(id)).replica.as_mut().unwrap()
}

fn leader_after(story: &mut Story, commands: &str) -> u64 {
    story.run(&commands.replace(';', "\n"));
    story.cluster.wait_for_leader().0
}

#[track_caller]
fn assert_stays(story: &mut Story, commands: &str) {
    let transcript = story.run(&commands.replace(';', "\n"));
    assert!(!transcript.contains("transfers leadership"), "{commands}: {transcript}");
}

fn slow_nodes(story: &mut Story, at: u64) -> Vec<u64> {
    replica(story, at).slow_nodes().iter().map(|it| it.id.0).collect()
}

fn delay_link(story: &mut Story, a: u64, b: u64, ms: u64) {
    let (a, b, delay) = (NodeId(a), NodeId(b), Duration::from_millis(ms));
    story.cluster.delays.extend([((a, b), delay), ((b, a), delay)]);
}

#[test]
fn a_slow_leader_hands_over_once_and_every_voter_names_it_until_it_recovers() {
    for size in [3, 4, 5] {
        let mut story = start(size);
        assert_stays(&mut story, "delay 2 1ms; delay 3 1ms; delay 4 1ms; delay 1 50ms; run 5s");
        assert_ne!(leader_after(&mut story, "run 6s"), 1);
        assert_stays(&mut story, "run 30s");
        for id in 1..=size {
            let [slow] = replica(&mut story, id).slow_nodes() else { panic!("at {id}") };
            let times = [slow.round_trip, slow.usual_round_trip].map(|it| it.as_millis());
            assert_eq!((slow.id.0, times), (1, [100, 2]));
        }
        assert_stays(&mut story, "delay 1 1ms; run 10s");
        assert!(slow_nodes(&mut story, 2).is_empty());
    }
}

#[test]
fn the_lead_stays_unless_the_leader_alone_is_much_slower_for_long() {
    for commands in [
        "delay 1 50ms; delay 2 50ms",
        "delay 2 15ms; delay 1 50ms",
        "delay 1 7ms",
        "delay 2 50ms",
        "delay 1 100ms; run 4s; delay 1 0ms",
        "delay 1 50ms; run 4s; crash 3",
    ] {
        assert_stays(&mut start(3), &format!("{commands}; run 30s"));
    }
    assert_stays(&mut start(2), "delay 1 50ms; run 30s");
}

#[test]
fn only_a_majority_without_the_leader_moves_the_lead() {
    for (size, majority) in [(3, 2), (4, 3), (5, 3)] {
        let mut story = start(size);
        (2..=majority).for_each(|id| delay_link(&mut story, 1, id, 50));
        assert_stays(&mut story, "run 30s");
        delay_link(&mut story, 1, majority + 1, 50);
        assert!((2..=majority + 1).contains(&leader_after(&mut story, "run 11s")));
    }
}

fn kill_link(story: &mut Story, (from, to): (u64, u64), is_one_way: bool) {
    story.cluster.cut_links.insert((NodeId(from), NodeId(to)));
    story.cluster.cut_links.extend((!is_one_way).then_some((NodeId(to), NodeId(from))));
}

#[test]
fn a_slow_leader_with_a_dead_link_hands_over_once_to_the_voter_that_reaches_all() {
    for (link, is_one_way) in [((1, 3), false), ((1, 3), true), ((3, 1), true)] {
        let mut story = start(3);
        kill_link(&mut story, link, is_one_way);
        assert_stays(&mut story, "run 30s");
        assert!((1..=3).all(|id| slow_nodes(&mut story, id).is_empty()));
        assert_eq!(leader_after(&mut story, "delay 1 50ms; run 11s"), 2, "{link:?}");
        assert_stays(&mut story, "run 30s");
        assert_eq!(slow_nodes(&mut story, 2), [1]);
    }
}

#[test]
fn a_slow_leader_of_five_with_two_dead_links_hands_over() {
    let mut story = start(5);
    assert_stays(&mut story, "cut 1 4; cut 1 5; run 20s");
    assert!([2, 3].contains(&leader_after(&mut story, "delay 1 50ms; run 11s")));
}

#[test]
fn a_dead_link_moves_nothing_unless_another_voter_has_a_much_faster_majority() {
    for (size, commands) in [
        (3, "cut 1 3; delay 1 7ms"),
        (3, "cut 1 3; delay 2 50ms"),
        (3, "cut 1 3; delay 3 15ms; delay 1 50ms"),
        (3, "cut 3; delay 1 50ms"),
        (3, "cut 2 3; delay 1 50ms"),
        (5, "cut 4; cut 5; delay 1 50ms"),
    ] {
        assert_stays(&mut start(size), &format!("{commands}; run 30s"));
    }
}

#[test]
fn a_follower_that_dies_and_returns_does_not_confirm_one_bad_link() {
    for phase_ms in [0, 250, 500, 750] {
        let mut story = start(3);
        delay_link(&mut story, 1, 2, 50);
        assert_stays(&mut story, &format!("run 12s; run {phase_ms}ms; crash 3; run 10s"));
        assert_stays(&mut story, "restart 3; avoid-slow-leaders; run 15s");
        assert_stays(&mut story, "cut 3; run 10s; heal; run 5s");
    }
}

#[test]
fn followers_with_bad_seconds_of_their_own_accuse_nobody() {
    let mut story = start(3);
    for _ in 0..10 {
        assert_stays(&mut story, "delay 1 50ms; cut 2 3; run 400ms; heal; run 3s");
    }
}

#[test]
fn missing_answers_count() {
    let mut story = start(3);
    assert_ne!(leader_after(&mut story, &"cut 1; run 30ms; heal; run 70ms;".repeat(200)), 1);
    assert_eq!(slow_nodes(&mut story, 2), [1]);
}

#[test]
fn a_node_that_was_down_is_not_slow_and_one_that_is_cut_off_names_nobody() {
    let mut story = start(3);
    for commands in ["crash 3; run 20s", "restart 3; run 3s"] {
        assert_stays(&mut story, commands);
        assert!(slow_nodes(&mut story, 1).is_empty());
    }
    assert_stays(&mut story, "avoid-slow-leaders; delay 3 50ms; run 12s");
    assert_eq!(slow_nodes(&mut story, 3), [3]);
    assert_stays(&mut story, "cut 3; run 6s");
    assert!(slow_nodes(&mut story, 3).is_empty());
}

#[test]
fn a_longer_election_timeout_tolerates_more() {
    let mut story = start_ten_times_slower();
    assert_stays(&mut story, "delay 1 70ms; run 200s");
    assert_ne!(leader_after(&mut story, "delay 1 80ms; run 110s"), 1);
}

#[test]
fn the_successor_is_caught_up() {
    for fit in [2, 3] {
        let commands = format!("hold-sync {}; put 1 a; delay 1 50ms; run 11s", 5 - fit);
        assert_eq!(leader_after(&mut start(3), &commands), fit);
    }
}

#[test]
fn a_stopping_node_does_not_take_the_lead_of_a_slow_one() {
    let mut story = start(3);
    [2, 3].into_iter().for_each(|id| replica(&mut story, id).announce_stop());
    assert_stays(&mut story, "delay 1 50ms; run 20s");
    assert_eq!(leader_after(&mut story, "transfer 1 2; run 1s"), 1);
}

#[test]
fn a_leader_that_leaves_avoids_a_slow_successor() {
    for slow in [2, 3] {
        for phase_ms in [0, 25, 50] {
            let commands =
                format!("delay {slow} 50ms; run 12s; run {phase_ms}ms; transfer 1; run 1s");
            assert_eq!(leader_after(&mut start(3), &commands), 5 - slow);
        }
    }
}

#[test]
fn the_choice_of_an_operator_holds_for_ten_minutes_without_priorities() {
    let mut story = start(3);
    // The request to hold the lead is late.
    let commands = "delay 2 50ms; run 12s; hold 1->2 values; transfer 1 2; run 2s; free";
    assert_eq!(leader_after(&mut story, commands), 2);
    assert_stays(&mut story, "run 595s");
    assert_ne!(leader_after(&mut story, "run 15s"), 2);
}

#[test]
fn the_lead_goes_to_an_equal_priority_and_never_to_a_lower_one() {
    let mut story = start(3);
    replica(&mut story, 1).set_leader_priority(1);
    assert_stays(&mut story, "delay 1 50ms; run 30s");
    assert_eq!(slow_nodes(&mut story, 1), [1]);
    replica(&mut story, 2).set_leader_priority(1);
    assert_eq!(leader_after(&mut story, "run 3s"), 2);
    assert_stays(&mut story, "run 30s");
}

/// Regression: two slow moments stopped all moves, and each slow second renewed that stop.
#[test]
fn a_leader_that_stays_slow_hands_over_after_others_were_slow_in_turn() {
    let mut story = start(3);
    assert_eq!(leader_after(&mut story, "delay 1 50ms; run 10s; delay 1 0ms"), 3);
    let leader = leader_after(&mut story, "delay 3 50ms; run 12s; delay 3 0ms; run 60s");
    assert_ne!(leader_after(&mut story, &format!("delay {leader} 50ms; run 11s")), leader);
}

#[test]
fn slowness_that_follows_the_lead_moves_it_eight_times_and_then_every_eleven_minutes() {
    let (mut story, mut leader, mut moved_at) = (start(3), 1, Vec::new());
    story.cluster.keeps_transcript = false;
    for second in 0..1400 {
        let next =
            leader_after(&mut story, &format!("delay {leader} 50ms; run 1s; delay {leader} 0ms"));
        moved_at.extend((next != leader).then_some(second));
        leader = next;
    }
    assert_eq!(moved_at.len(), 9, "{moved_at:?}");
    assert_eq!((moved_at[7] / 60, (moved_at[8] - moved_at[7]) / 10), (11, 64), "{moved_at:?}");
}

#[test]
fn silence_does_not_erase_what_was_measured_before() {
    let mut story = start(3);
    assert_stays(&mut story, "delay 3 50ms; run 12s; cut 3; run 10s");
    assert!(slow_nodes(&mut story, 1).is_empty());
    assert_stays(&mut story, "heal; run 3s");
    assert_eq!(slow_nodes(&mut story, 1), [3]);
}

/// Its links lose a quarter of the messages.
fn lossy(id: u64, seconds: usize) -> String {
    format!("cut {id}; run 25ms; heal; run 75ms;").repeat(seconds * 10)
}

#[test]
fn a_preferred_node_gets_the_lead_only_once_it_is_well() {
    for ailment in [lossy(2, 10), "delay 2 50ms; run 10s".to_owned()] {
        let mut story = start(3);
        assert_stays(&mut story, &ailment);
        replica(&mut story, 2).set_leader_priority(1);
        assert_stays(&mut story, &format!("{ailment}; {ailment}"));
        assert_eq!(leader_after(&mut story, "delay 2 0ms; run 15s"), 2);
    }
}

#[test]
fn a_preferred_node_gets_the_lead_if_it_is_distant_or_has_paused_once() {
    for (before, after) in
        [("delay 2 50ms", ""), ("", "cut 2; run 2s; heal"), ("", "cut 2; run 9s; heal")]
    {
        let commands = format!("cluster 3; lead 1; {before}; avoid-slow-leaders; run 13s; {after}");
        let mut story = Story::from_commands(&commands.replace(';', "\n"));
        replica(&mut story, 2).set_leader_priority(1);
        assert_eq!(leader_after(&mut story, "run 9s"), 2, "{commands}");
    }
}

#[test]
fn a_preferred_node_that_has_been_slower_for_an_hour_counts_as_distant() {
    let mut story = start(3);
    story.cluster.keeps_transcript = false;
    story.run("delay 2 50ms\nrun 5s");
    replica(&mut story, 2).set_leader_priority(1);
    assert_eq!(leader_after(&mut story, "run 3590s"), 1);
    assert_eq!(leader_after(&mut story, "run 20s"), 2);
}

#[test]
fn a_leader_that_is_slow_itself_blames_no_preferred_node() {
    let mut story = start(3);
    assert_stays(&mut story, "delay 1 50ms; delay 2 50ms; run 13s");
    replica(&mut story, 2).set_leader_priority(1);
    assert_eq!(leader_after(&mut story, "run 8s"), 2);
}

#[test]
fn a_leader_that_leaves_avoids_a_lossy_successor_even_if_that_is_ahead() {
    for (ill, well) in [(2, 3), (3, 2)] {
        let commands = format!(
            "{}; hold-sync {well}; put 1 a; run 10ms; transfer 1; free-sync {well}; run 1s",
            lossy(ill, 5)
        );
        assert_eq!(leader_after(&mut start(3), &commands), well);
    }
}

#[test]
fn a_leader_that_leaves_prefers_a_slow_successor_to_one_that_stays_behind() {
    let commands = "delay 2 50ms; hold-sync 3; put 1 a; run 12s; transfer 1; run 390ms";
    assert_eq!(leader_after(&mut start(3), commands), 2);
}

#[test]
fn a_leader_that_turns_slow_later_hands_over() {
    let mut story = start(3);
    assert_eq!(leader_after(&mut story, "delay 1 50ms; run 10s; delay 1 0ms; run 15s"), 3);
    assert_ne!(leader_after(&mut story, "delay 3 50ms; run 11s"), 3);
}

#[test]
fn the_wait_doubles_from_leader_to_leader() {
    let (mut story, mut leader, mut moved_at) = (start(3), 1, Vec::new());
    for _ in 0..7 {
        let slow = format!("delay {leader} 50ms; run 1s");
        (0..200).find(|_| leader_after(&mut story, &slow) != leader).expect("a move");
        moved_at.push(story.cluster.now);
        // It stays slow for a while, so the lead is not to blame.
        leader = leader_after(&mut story, &format!("run 13s; delay {leader} 0ms"));
    }
    let waits = moved_at.windows(2).map(|it| (it[1].since(it[0]).as_secs() + 2) / 10 * 10);
    assert_eq!(Vec::from_iter(waits), [20, 20, 20, 40, 80, 160]);
}

#[test]
fn a_handover_that_fails_is_repeated_ever_more_rarely() {
    let transcript = start(3).run("hold campaign-now\ndelay 1 50ms\nrun 120s");
    // The last ones after 10, 20 and 40 more seconds.
    assert_eq!(transcript.matches("transfers leadership").count(), 8);
}

#[test]
fn probes_travel_like_heartbeats_and_reveal_a_lost_connection() {
    let mut story = start(3);
    story.run("tick 300ms\ndeliver 1->2");
    for is_reply in [false, true] {
        let mut messages = story.cluster.in_transit.iter().map(|it| &it.message);
        let message = messages
            .find(|it| {
                it.body.side().is_some_and(Side::is_probe_or_echo) && it.body.is_reply() == is_reply
            })
            .unwrap();
        assert_eq!(StreamKind::of(&message.body), Some(StreamKind::Control));
        let mut outgoing = Outgoing::new(ClusterId(1), 1 << 10, Duration::from_secs(1));
        outgoing.push(Time(0), message.clone());
        assert_eq!(outgoing.answer_deadline() == Time::NEVER, is_reply);
    }
}

#[test]
fn a_removed_node_sends_no_probes() {
    let mut story = start(4);
    story.run("cut 4\nremove 1 4\nrun 2s\nheal\nrun 3s\ntick 300ms");
    assert!(story.status(4).is_removed);
    assert!(story.cluster.in_transit.iter().all(|it| it.message.from != NodeId(4)));
}

#[test]
fn a_leader_stays_until_it_has_sent_its_snapshot() {
    let mut story = start(3);
    assert_stays(
        &mut story,
        "cut 3; put 1 a; run 1s; snapshot 1; hold-chunks 1; heal; delay 1 50ms; run 20s",
    );
    assert_ne!(leader_after(&mut story, "free-chunks 1; run 5s"), 1);
}

#[test]
fn a_leader_that_leaves_prefers_a_slow_successor_to_a_dead_one() {
    let commands = "delay 2 50ms; run 12s; crash 3; run 500ms; transfer 1; run 390ms";
    assert_eq!(leader_after(&mut start(3), commands), 2);
}

#[test]
fn probes_alone_make_the_chosen_leader_hold() {
    let mut story = start(3);
    story.run("delay 2 50ms\nrun 12s\nhold 1->2 values\ntransfer 1 2\nrun 6s");
    story
        .cluster
        .in_transit
        .retain(|it| it.message.body.side().is_some_and(Side::is_probe_or_echo));
    assert_stays(&mut story, "free; run 20s");
    assert!(story.leads(2));
}
