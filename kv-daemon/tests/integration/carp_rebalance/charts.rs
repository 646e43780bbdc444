//! Draws the results of the measurement, in the style of the charts of `kv`.

use std::ops::Range;
use std::time::Duration;

use kv_cli::svg::{Anchor, Svg, WIDTH, grid_step, with_commas};

use super::writers::Sample;
use super::{Share, quantile};

const LEFT: f64 = 70.0;
const RIGHT: f64 = WIDTH - 20.0;

/// The number of points on each line of the timeline chart.
const POINTS: u32 = 60;

/// Draws one bar per map change, showing the fraction of keys that the change copied. A line marks
/// the ideal fraction.
pub fn shares(shares: &[Share], keys: usize) -> String {
    let text = format!(
        "{} keys. The line is the least that an even spread needs. A key that is written while it \
         moves may be copied twice.",
        with_commas(keys as u64)
    );
    let mut svg = svg_with_title(380.0, "The share of the keys that a change copies", &text);
    let highest = shares.iter().map(|it| it.copied.max(it.ideal)).fold(0.0, f64::max);
    let y_of = value_axis(&mut svg, 80.0..340.0, 100.0 * highest, " %");
    let width = (RIGHT - LEFT) / shares.len() as f64;
    for (at, share) in shares.iter().enumerate() {
        let middle = LEFT + width * (at as f64 + 0.5);
        let (copied, ideal) = (100.0 * share.copied, 100.0 * share.ideal);
        svg.rect("b", middle - 50.0, y_of(copied), 100.0, y_of(0.0) - y_of(copied));
        svg.line("ideal", (middle - 80.0, y_of(ideal)), (middle + 80.0, y_of(ideal)));
        let label = format!("{copied:.2} % (ideal: {ideal:.0} %)");
        svg.text("", Anchor::Middle, middle, y_of(copied.max(ideal)) - 8.0, label);
        svg.text("", Anchor::Middle, middle, y_of(0.0) + 20.0, share.change);
    }
    svg.finish()
}

/// Draws the write rate and latency from the start of the load until `end`. The time of the
/// rebalancing (`span`) is shaded.
pub fn timeline(samples: &[Sample], span: Range<Duration>, end: Duration, keys: usize) -> String {
    let text = format!(
        "{} keys. The slots moved in the shaded {:.1} s. None of the {} writes failed.",
        with_commas(keys as u64),
        (span.end - span.start).as_secs_f64(),
        with_commas(samples.len() as u64)
    );
    let mut svg = svg_with_title(520.0, "Writes while three clusters become four", &text);
    let x_of = |time: Duration| LEFT + (RIGHT - LEFT) * time.div_duration_f64(end);
    let (upper, lower) = (90.0..250.0, 310.0..470.0);
    for plot in [&upper, &lower] {
        let width = x_of(span.end) - x_of(span.start);
        svg.rect("shade", x_of(span.start), plot.start, width, plot.end - plot.start);
    }
    let step = end / POINTS;
    let series = |value_in: &dyn Fn(Range<Duration>) -> Option<f64>| -> Vec<(f64, f64)> {
        let starts = (0..POINTS).map(|at| step * at);
        starts.filter_map(|it| Some((x_of(it + step / 2), value_in(it..it + step)?))).collect()
    };
    let rates = series(&|time| {
        let answered = samples.iter().filter(|it| time.contains(&(it.start + it.latency)));
        Some(answered.count() as f64 / step.as_secs_f64())
    });
    let [moving, staying] = [true, false].map(|moves| {
        series(&|time| {
            let selected_samples =
                samples.iter().filter(|it| it.is_moving_key == moves && time.contains(&it.start));
            let mut latencies: Vec<Duration> = selected_samples.map(|it| it.latency).collect();
            latencies.sort();
            (!latencies.is_empty()).then(|| 1000.0 * quantile(&latencies, 0.99).as_secs_f64())
        })
    });
    svg.text("c", Anchor::Start, LEFT, upper.start - 10.0, "writes per second");
    svg.text("", Anchor::Start, LEFT, lower.start - 10.0, "latency (p99) of");
    svg.text("a", Anchor::Start, LEFT + 120.0, lower.start - 10.0, "keys that move");
    svg.text("b", Anchor::Start, LEFT + 250.0, lower.start - 10.0, "keys that stay");
    let time_axis = lower.end + 20.0;
    draw_lines(&mut svg, upper, "", &[("c", rates)]);
    draw_lines(&mut svg, lower, " ms", &[("b", staying), ("a", moving)]);
    for second in (0..=end.as_secs()).step_by(grid_step(end.as_secs_f64() / 12.0) as usize) {
        let x = x_of(Duration::from_secs(second));
        svg.text("soft", Anchor::Middle, x, time_axis, format!("{second} s"));
    }
    svg.finish()
}

/// Draws a histogram of how long writes were paused by slot moves. Each bucket is (upper bound in
/// seconds, count).
pub fn pauses(buckets: &[(f64, u64)]) -> String {
    let moves: u64 = buckets.iter().map(|(_, count)| count).sum();
    let text = format!(
        "{moves} moves of up to 256 slots, by the time from the freeze at the source to the \
         activation at the destination"
    );
    let mut svg =
        svg_with_title(380.0, "How long writes to moving slots had to wait at most", &text);
    let is_shown = |(bound, count): &&(f64, u64)| *count != 0 || (0.001..=1.0).contains(bound);
    let shown: Vec<&(f64, u64)> = buckets.iter().filter(is_shown).collect();
    let highest = shown.iter().map(|(_, count)| *count).max().unwrap_or(1);
    let y_of = value_axis(&mut svg, 80.0..340.0, highest as f64, "");
    let width = (RIGHT - LEFT) / shown.len() as f64;
    for (at, (bound, count)) in shown.into_iter().enumerate() {
        let (left, top) = (LEFT + width * at as f64, y_of(*count as f64));
        svg.rect("b", left + 0.1 * width, top, 0.8 * width, y_of(0.0) - top);
        let label = match bound.is_finite() {
            true => format!("\u{2264} {} ms", 1000.0 * bound),
            false => "longer".to_owned(),
        };
        svg.text("soft", Anchor::Middle, left + width / 2.0, y_of(0.0) + 20.0, label);
    }
    svg.finish()
}

fn svg_with_title(height: f64, title: &str, text: &str) -> Svg {
    let mut svg = Svg::new(WIDTH, height, title);
    svg.text("strong", Anchor::Start, LEFT, 26.0, title);
    svg.text("soft", Anchor::Start, LEFT, 48.0, text);
    svg
}

/// Draws lines with a common axis. Each line is a CSS class and a list of (x coordinate, value)
/// points.
fn draw_lines(svg: &mut Svg, plot: Range<f64>, unit: &str, lines: &[(&str, Vec<(f64, f64)>)]) {
    let values = lines.iter().flat_map(|(_, points)| points).map(|(_, value)| *value);
    let y_of = value_axis(svg, plot, values.fold(1.0, f64::max), unit);
    for (class, points) in lines {
        svg.path(class, &Vec::from_iter(points.iter().map(|(x, value)| (*x, y_of(*value)))));
    }
}

/// Draws the grid for values from 0 to `highest` between the top and the bottom of a plot. Returns
/// a function that maps a value to its y coordinate.
fn value_axis(
    svg: &mut Svg,
    plot: Range<f64>,
    highest: f64,
    unit: &str,
) -> impl Fn(f64) -> f64 + use<> {
    let axis_max = 1.1 * highest;
    let y_of = move |value: f64| plot.end - (plot.end - plot.start) * value / axis_max;
    let step = grid_step(axis_max / 5.0);
    for line in 0..=(axis_max / step) as u32 {
        let value = f64::from(line) * step;
        svg.line(
            if line == 0 { "axis" } else { "grid" },
            (LEFT, y_of(value)),
            (RIGHT, y_of(value)),
        );
        let label = format!("{}{unit}", with_commas(value as u64));
        svg.text("soft", Anchor::End, LEFT - 8.0, y_of(value) + 4.0, label);
    }
    y_of
}
