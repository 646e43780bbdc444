//! Whole runs of the simulator, with some fixed seeds and with the plans of earlier bugs. Also
//! tests that the same plan always gives the same run.

#![cfg(feature = "kv")]

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use sim_tests::internal::kv::Kv;
use sim_tests::observers::marks::CoverageMark;
use sim_tests::plan::{Plan, generate, generate_for_service};
use sim_tests::run;

/// Runs up to 100 seeds: as many as fit into `SIM_SECONDS` (by default 8).
#[test]
fn fixed_seeds_pass() {
    let seconds = std::env::var("SIM_SECONDS").ok().and_then(|it| it.parse().ok());
    let time_max = Duration::from_secs(seconds.unwrap_or(8));
    #[expect(clippy::disallowed_methods, reason = "limits the number of seeds, not what they do")]
    let started_at = Instant::now();
    for seed in 0..100 {
        // Run at least five seeds, even on a slow machine.
        if 5 <= seed && time_max <= started_at.elapsed() {
            break;
        }
        let summary = run::run::<Kv>(generate_for_service(seed));
        assert_eq!(summary.failure, None, "seed {seed}: cargo sim {seed} --trace");
    }
}

/// Each file in `tests/plans` begins with a comment that explains its failure.
#[test]
fn plans_that_once_failed_pass() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/plans");
    let mut files: Vec<_> =
        fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty(), "{} has no plans", folder.display());
    for file in files {
        let text = fs::read_to_string(&file).unwrap();
        let name = file.display();
        assert!(
            text.starts_with("# "),
            "{name} must begin with a comment that explains the failure"
        );
        let plan: Plan = text.parse().unwrap_or_else(|why| panic!("{name}: {why}"));
        let summary = run::run::<Kv>(plan);
        assert_eq!(summary.failure, None, "{name} fails again");
    }
}

/// Slots (groups of keys) must move between clusters even if a leader crashes during the move. Each
/// run adds a fourth cluster, and later drains (empties) and removes it, while clients write.
///
/// There is one run for each step of a move and each role that a cluster can have in a move. For
/// example, in one run the leader of the source cluster crashes at the step `frozen`.
#[test]
fn three_clusters_become_four_and_three_again_whichever_leader_crashes() {
    let steps = "begun exporting copying frozen ready released activated dropping";
    let crash = r#"{"crash":{"down":"500ms","after_disk_ops":0,"loss":"some"}}"#;
    for step in steps.split(' ') {
        for role in ["source", "destination", "coordinator"] {
            let text = format!(
                r#"{{"clusters":4,"fault_phase":"15s"}}
                {{"moves":{{"slot_bits":4,"last_joins_later":true,"piece_bytes":64}}}}
                {{"at":"3s","fault":"during-move","step":"{step}","role":"{role}","lasts":"4s",
                "effect":{crash}}}
                {{"at":"4s","fault":"shard-map","change":{{"add":"cluster4"}}}}
                {{"at":"9s","fault":"shard-map","change":{{"drain":"cluster4"}}}}
                {{"at":"10s","fault":"shard-map","change":{{"remove":"cluster4"}}}}"#
            );
            // A plan has one JSON object per line, so join the object that spans two lines.
            let mut plan: Plan = text.replace(",\n", ",").parse().unwrap();
            // Reuse the client operations of a generated plan. Leave out those that must be sent to
            // a certain machine (`via`), because this plan may not have that machine.
            plan.ops = generate(1).ops;
            plan.ops.retain(|op| op.at < plan.fault_phase && op.what.via.is_none());
            let summary = run::run::<Kv>(plan);
            assert_eq!(summary.failure, None, "{role} at {step}");
            // A mark records that a certain situation has occurred during the run.
            let marks = [
                CoverageMark::FaultDuringMove,
                CoverageMark::SlotsMoved,
                CoverageMark::ClusterRemoved,
                CoverageMark::MovesEnded,
            ];
            for mark in marks {
                assert!(
                    summary.marks.contains(mark),
                    "{role} at {step}: never: {}",
                    mark.description()
                );
            }
        }
    }
}

#[test]
fn a_seed_gives_the_same_summary_twice() {
    let seed_with_moves = (0..).find(|seed| 1 < generate(*seed).clusters);
    for seed in (0..4).chain(seed_with_moves) {
        let first = run::run::<Kv>(generate_for_service(seed));
        let second = run::run::<Kv>(generate_for_service(seed));
        assert_eq!(first, second, "seed {seed}");
    }
}

/// A plan that is written as text and read again gives the same run.
#[test]
fn a_plan_from_its_text_gives_the_same_run() {
    let plan = generate(3);
    let parsed_plan = plan.to_string().parse().unwrap();
    assert_eq!(run::run::<Kv>(plan).hash, run::run::<Kv>(parsed_plan).hash);
}

#[test]
fn another_process_gives_the_same_hash() {
    for seed in [1, 6] {
        let in_process_summary = run::run::<Kv>(generate_for_service(seed));
        let child_output =
            Command::new(env!("CARGO_BIN_EXE_sim")).arg(seed.to_string()).output().unwrap();
        let stdout = String::from_utf8(child_output.stdout).unwrap();
        let hash = format!("{:032x}", in_process_summary.hash);
        assert!(
            stdout.lines().any(|line| line.contains(&hash)),
            "seed {seed}: {hash} here, {stdout}"
        );
    }
}

#[test]
fn tracing_changes_nothing() {
    assert_eq!(
        run::run::<Kv>(generate_for_service(9)),
        run::run_with_silent_tracing::<Kv>(generate_for_service(9))
    );
}

#[test]
fn printing_the_transcript_changes_nothing() {
    let untraced_summary = run::run::<Kv>(generate_for_service(6));
    let child_output =
        Command::new(env!("CARGO_BIN_EXE_sim")).args(["6", "--trace"]).output().unwrap();
    let stdout = String::from_utf8(child_output.stdout).unwrap();
    assert!(1_000 < stdout.lines().count(), "the transcript is missing or too short");
    assert!(stdout.trim_end().ends_with(&format!("{:032x}", untraced_summary.hash)), "{stdout}");
}
