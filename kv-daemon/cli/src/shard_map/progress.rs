//! Turns successive reports about slots (groups of keys) that move between clusters into a progress
//! bar with the rate and the time left. This module reads no clock and prints nothing.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use carp::ClusterName;
use kv_api::json::shard_map::MovesProgress;

use crate::output::format_bytes;

/// The transfer rate is averaged over roughly this period.
const RATE_WINDOW: Duration = Duration::from_secs(10);

/// The length of the bar in characters. The whole line fits into 80 columns.
const BAR_LENGTH: usize = 20;

/// Collects progress reports. All times are measured from when the command began to poll.
#[derive(Default)]
pub struct ProgressMeter {
    /// The reports of the last [`RATE_WINDOW`], plus the last report before that window.
    samples: VecDeque<Sample>,
    /// The baseline for estimating the time left: the first report of the current plan or, after a
    /// pause, the last report during that pause.
    baseline: Sample,
    slots_planned: usize,
    is_paused: bool,
    /// The last counter of imported bytes that each cluster has reported.
    imported_bytes_by_cluster: BTreeMap<ClusterName, u64>,
    last_progress_at: Duration,
}

#[derive(Clone, Copy, Default)]
struct Sample {
    time: Duration,
    slots_left: usize,
    /// The bytes copied since the first report.
    copied_bytes: u64,
}

impl ProgressMeter {
    /// Records a report that arrived at `time`.
    pub fn add_report(&mut self, time: Duration, progress: &MovesProgress) {
        let last = self.samples.back().copied();
        // Add up how much each cluster's counter has grown. The sum of the counters would be
        // misleading, because it drops whenever a cluster is missing from a report.
        let mut copied_bytes = last.map_or(0, |last| last.copied_bytes);
        for report in progress.reports() {
            let known_bytes = self
                .imported_bytes_by_cluster
                .entry(report.id.clone())
                .or_insert(report.imported_bytes);
            copied_bytes += report.imported_bytes.saturating_sub(*known_bytes);
            *known_bytes = report.imported_bytes.max(*known_bytes);
        }
        let sample = Sample { time, slots_left: progress.slots_left, copied_bytes };
        if last.is_none_or(|last| {
            (last.slots_left, last.copied_bytes) != (sample.slots_left, copied_bytes)
        }) {
            self.last_progress_at = time;
        }
        // If more slots are left than before, a new plan has begun.
        if progress.paused || last.is_none_or(|last| last.slots_left < sample.slots_left) {
            self.baseline = sample;
        }
        (self.slots_planned, self.is_paused) = (progress.slots_planned, progress.paused);
        self.samples.push_back(sample);
        while self.samples.get(1).is_some_and(|second| second.time + RATE_WINDOW <= time) {
            self.samples.pop_front();
        }
    }

    /// The time at which a slot or a byte last moved.
    pub fn last_progress_at(&self) -> Duration {
        self.last_progress_at
    }

    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// The progress bar.
    pub fn progress_line(&self) -> String {
        let (first, last) = match (self.samples.front(), self.samples.back()) {
            (Some(first), Some(last)) if last.slots_left != 0 => (first, last),
            _ => return "waiting until every cluster has the shard map".to_owned(),
        };
        let slots_planned = self.slots_planned.max(last.slots_left);
        let slots_done = slots_planned - last.slots_left;
        let bar = "#".repeat(BAR_LENGTH * slots_done / slots_planned);
        let line = format!("[{bar:.<BAR_LENGTH$}] {slots_done} of {slots_planned} slots");
        if self.is_paused {
            return format!("{line}, paused");
        }
        if first.time == last.time {
            return line;
        }
        let bytes_per_s = (last.copied_bytes - first.copied_bytes) as f64
            / (last.time - first.time).as_secs_f64();
        let line = format!("{line}, {}/s", format_bytes(bytes_per_s));
        // Slots arrive in groups. With a low speed limit, it can happen that no slot arrives within
        // `RATE_WINDOW`. In that case, use the progress since `baseline` to estimate the time left.
        let earlier = [first, &self.baseline].into_iter().find(|earlier| {
            self.baseline.time <= earlier.time && last.slots_left < earlier.slots_left
        });
        let Some(earlier) = earlier else { return line };
        let time_per_slot =
            (last.time - earlier.time) / (earlier.slots_left - last.slots_left) as u32;
        format!("{line}, {} left", format_duration(time_per_slot * last.slots_left as u32))
    }

    /// The first part of the success message: how much was moved, and how long it took. It is empty
    /// if no slot was seen to move.
    pub fn summary(&self, elapsed: Duration) -> String {
        match (self.baseline.slots_left, self.samples.back()) {
            (1.., Some(last)) => format!(
                "{} {} moved ({} copied in {}); ",
                self.slots_planned,
                if self.slots_planned == 1 { "slot has" } else { "slots have" },
                format_bytes(last.copied_bytes as f64),
                format_duration(elapsed)
            ),
            _ => String::new(),
        }
    }
}

fn format_duration(time: Duration) -> String {
    match time.as_secs_f64().ceil() as u64 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Adds a report with a plan of 1000 slots. `imported_mib` is how much the destination has
    /// imported; `None` means that the destination does not answer.
    fn add_report(
        meter: &mut ProgressMeter,
        seconds: u64,
        slots_left: usize,
        imported_mib: Option<u64>,
        is_paused: bool,
    ) {
        let cluster = imported_mib.map_or(json!({ "id": "b", "error": "down" }), |mib| {
            json!({
                "id": "b", "epoch": 2, "slots_serving": 0, "keys": 0, "imported_keys": 0,
                "imported_bytes": mib << 20, "import": null, "problem": null,
            })
        });
        let progress = json!({
            "epoch": 2, "paused": is_paused, "limit_bytes_per_s": 0, "slots_planned": 1000,
            "slots_left": slots_left, "moves": [], "clusters": [cluster],
        });
        meter.add_report(Duration::from_secs(seconds), &serde_json::from_value(progress).unwrap());
    }

    #[test]
    fn the_rate_and_the_time_left_come_from_successive_reports() {
        let mut meter = ProgressMeter::default();
        add_report(&mut meter, 0, 1000, Some(500), false);
        assert_eq!(meter.progress_line(), "[....................] 0 of 1000 slots");
        add_report(&mut meter, 1, 1000, None, false);
        assert_eq!(meter.last_progress_at(), Duration::ZERO);
        add_report(&mut meter, 2, 750, Some(508), false);
        assert_eq!(
            meter.progress_line(),
            "[#####...............] 250 of 1000 slots, 4.0 MiB/s, 6 s left"
        );
        add_report(&mut meter, 8, 0, Some(532), false);
        let summary = meter.summary(Duration::from_secs(8));
        assert_eq!(summary, "1000 slots have moved (32.0 MiB copied in 8 s); ");
    }

    #[test]
    fn a_pause_does_not_count_for_the_time_left() {
        let mut meter = ProgressMeter::default();
        add_report(&mut meter, 0, 1000, Some(0), false);
        add_report(&mut meter, 600, 1000, Some(0), true);
        assert_eq!(meter.progress_line(), "[....................] 0 of 1000 slots, paused");
        add_report(&mut meter, 605, 500, Some(10), false);
        assert!(meter.progress_line().ends_with(", 5 s left"), "{}", meter.progress_line());
    }
}
