//! The newest program on data below its floor. Every run checks all rules, among them I25; these
//! tests say which situations it has to meet.

#![cfg(feature = "kv")]

use sim_tests::internal::kv::Kv;
use sim_tests::observers::marks::CoverageMark::{self, *};
use sim_tests::plan::Plan;
use sim_tests::run::run;

const MACHINES: [&str; 3] = ["m1", "m2", "m3"];

/// The steps of the rise at which a process can crash.
const STEPS: [&str; 8] = [
    r#"{"rising":"waiting"}"#,
    r#"{"rising":"replaying"}"#,
    r#"{"rising":"asking"}"#,
    r#""preparing-level""#,
    r#"{"rising":"prepared"}"#,
    r#"{"rising":"appended"}"#,
    r#"{"rising":"synced"}"#,
    r#"{"rising":"risen"}"#,
];

#[test]
fn old_data_of_every_level_rises_whichever_step_is_interrupted() {
    for level in 0..10 {
        for (number, step) in (0..).zip(STEPS) {
            // Each node crashes when it reaches the step, or only the leader does.
            for victims in [&MACHINES[..], &["leader"]] {
                // A leader has started, and its own sync may be the one that commits the raise.
                if victims == ["leader"] && (step.contains("waiting") || step.contains("synced")) {
                    continue;
                }
                let mut lines = old_cluster(level, level * 8 + number, "");
                lines.extend(different_tails());
                lines.extend(kill_and_upgrade(["500ms", "700ms", "900ms"]));
                lines.extend(victims.iter().map(|it| crash_at_step(it, step, "600ms")));
                lines.extend(requests("get", "15s"));
                let crash =
                    if step.contains("rising") { CrashInRise } else { CrashInPreparingLevel };
                expect(&lines, &[crash, OldTailReplaced, OldDataRose]);
            }
        }
    }
}

/// The leases of the old cluster would end meanwhile, and clients ask all the time.
#[test]
fn old_data_waits_for_a_member_that_is_away() {
    for level in 0..10 {
        let mut lines = old_cluster(level, level, "");
        lines.extend(different_tails());
        lines.push(
            r#"{"at":"2.9s","client":3,"request":"lease","key":0,"size":56,"timeout":"1s"}"#
                .to_owned(),
        );
        lines.extend(kill_and_upgrade(["500ms", "1500ms", "9s"]));
        lines.extend(["put", "get-stale", "get"].iter().flat_map(|it| requests(it, "11s")));
        expect(&lines, &[StartHeldBack, RequestWaitedBelowFloor, RiseWaitedForMember, OldDataRose]);
    }
}

#[test]
fn an_unconfirmed_shard_map_survives_the_rise() {
    for (seed, step) in (0..).zip(STEPS.into_iter().chain([r#"{"rising":"confirming"}"#])) {
        let mut lines = old_cluster(0, seed, r#","has_unconfirmed_map":true"#);
        lines.extend(kill_and_upgrade(["500ms", "700ms", "900ms"]));
        lines.extend(MACHINES.map(|it| crash_at_step(it, step, "600ms")));
        let crash = if step.contains("rising") { CrashInRise } else { CrashInPreparingLevel };
        expect(&lines, &[crash, OldDataRose]);
    }
}

#[test]
fn a_new_cluster_reaches_the_floor_without_a_founder_that_has_died() {
    for start in ["formed", "forming"] {
        let settings =
            format!(r#"{{"fault_phase":"10s","start":"{start}","levels":{{"has_floor":true}}}}"#);
        let crash = crash_at_step("m3", r#"{"rising":"prepared"}"#, "60s").replace("6s", "0s");
        let lines = [vec![settings, crash], requests("put", "8s")].concat();
        assert!(2 <= expect(&lines, &[CrashInRise, RoseWithoutFounder]), "too few writes succeed");
    }
}

/// The other two go on serving, whichever node leads.
#[test]
fn a_new_node_does_not_lead_beside_the_last_release_below_the_floor() {
    for seed in 0..6 {
        let mut lines = old_cluster(9, seed, "");
        lines[0] = lines[0].replace(r#""rises_at_once":true"#, r#""rises_at_once":false"#);
        lines.push(r#"{"at":"2.5s","fault":"finish-upgrade","target":"leader"}"#.to_owned());
        lines.extend(MACHINES.map(|it| install("3s", it, r#"{"older":10}"#)));
        lines.push(install("6s", "m1", r#""newest""#));
        for at in ["8s", "11s", "14s"] {
            lines.push(crash(at, "leader", "100ms"));
        }
        lines.extend(requests("put", "17s"));
        assert!(2 <= expect(&lines, &[StoodAsideForOlderRelease]), "too few writes succeed");
    }
}

#[test]
fn a_new_node_does_not_start_beside_a_release_below_the_floor() {
    let mut lines = old_cluster(9, 0, "");
    lines.push(install("4s", "m1", r#""newest""#));
    lines.extend(requests("put", "10s"));
    assert!(2 <= expect(&lines, &[StartHeldBack]), "too few writes succeed");
}

/// Runs the plan, which must break no rule and hit these marks. Returns how many writes succeeded.
fn expect(lines: &[String], marks: &[CoverageMark]) -> u64 {
    let text = lines.join("\n");
    let plan: Plan = text.parse().unwrap_or_else(|why| panic!("{why}:\n{text}"));
    let summary = run::<Kv>(plan);
    assert_eq!(summary.failure, None, "\n{text}");
    for mark in marks {
        assert!(summary.marks.contains(*mark), "never: {}\n{text}", mark.description());
    }
    summary.counts.writes_acknowledged
}

/// The settings of three nodes whose programs rise to `level`. No operator finishes their upgrade.
fn old_cluster(level: u32, seed: u32, more: &str) -> Vec<String> {
    let programs = vec![format!(r#"{{"older":{level}}}"#); 3].join(",");
    let levels = format!(r#""programs":[{programs}],"rises_at_once":true,"has_floor":true{more}"#);
    vec![format!(r#"{{"seed":{seed},"fault_phase":"20s","levels":{{{levels}}}}}"#)]
}

/// The first leader is cut off with a write that nobody else gets, and the others go on without it.
fn different_tails() -> Vec<String> {
    let cut = r#"{"at":"3s","fault":"cut","links":{"around":"leader"},"lasts":"3.2s"}"#;
    let writes = ["2.5s", "3.01s", "5.5s"].iter().flat_map(|at| requests("put", at));
    writes.chain([cut.to_owned()]).collect()
}

fn kill_and_upgrade(downtimes: [&str; 3]) -> Vec<String> {
    let crashes = MACHINES.iter().zip(downtimes).map(|(it, down)| crash("6s", it, down));
    crashes.chain(MACHINES.map(|it| install("6.1s", it, r#""newest""#))).collect()
}

/// One request to each machine.
fn requests(kind: &str, at: &str) -> Vec<String> {
    let request = |(it, via)| {
        format!(
            r#"{{"at":"{at}","client":{it},"request":"{kind}","key":{it},"size":9,"timeout":"1s","via":"{via}"}}"#
        )
    };
    MACHINES.iter().enumerate().map(request).collect()
}

fn crash(at: &str, target: &str, down: &str) -> String {
    format!(r#"{{"at":"{at}","fault":"crash","target":"{target}",{}}}"#, power_loss(down))
}

fn crash_at_step(target: &str, step: &str, down: &str) -> String {
    let effect = format!(r#""lasts":"13s","effect":{{"crash":{{{}}}}}"#, power_loss(down));
    format!(r#"{{"at":"6s","fault":"triggered","target":"{target}","moment":{step},{effect}}}"#)
}

fn power_loss(down: &str) -> String {
    format!(r#""down":"{down}","after_disk_ops":1,"loss":"some""#)
}

fn install(at: &str, target: &str, program: &str) -> String {
    format!(
        r#"{{"at":"{at}","fault":"program","target":"{target}","program":{program},"down":"100ms"}}"#
    )
}
