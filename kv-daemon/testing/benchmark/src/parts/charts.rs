//! Draws SVG charts of a rebalancing (keys that move between clusters), in the style of the charts
//! that the `kv` command draws. The first argument of the `Svg` drawing methods is a CSS class; the
//! classes `a`, `b` and `c` are the colors of the data series.

use std::ops::Range;
use std::time::{Duration, Instant};

use kv_cli::svg::{Anchor, Svg, WIDTH, grid_step, with_commas};

use crate::load::{Sample, latencies_ms};

const PLOT_LEFT: f64 = 70.0;
const PLOT_RIGHT: f64 = WIDTH - 20.0;

/// The number of points on each line of the timeline chart.
const POINTS_PER_LINE: u32 = 60;

/// How much of the data one change of the shard map has moved.
pub struct CopiedShare {
    pub change_name: &'static str,
    /// The share of all keys that were copied.
    pub actual: f64,
    /// The smallest share that must move so that each cluster holds keys in proportion to its
    /// weight.
    pub ideal: f64,
}

/// Draws one bar for each change of the shard map, showing the fraction of keys that the change
/// copied. A line marks the ideal: the smallest fraction that must move to spread the keys evenly.
pub fn copied_shares_chart(shares: &[CopiedShare], key_count: u64) -> String {
    let subtitle = format!(
        "{} keys. The line is the least that an even spread needs. A key that is written while it \
         moves may be copied twice.",
        with_commas(key_count)
    );
    let mut svg = svg_with_title(380.0, "The share of the keys that a change copies", &subtitle);
    let highest = shares.iter().map(|it| it.actual.max(it.ideal)).fold(0.0, f64::max);
    let y_of = draw_value_axis(&mut svg, 80.0..340.0, 100.0 * highest, " %");
    let column_width = (PLOT_RIGHT - PLOT_LEFT) / shares.len() as f64;
    for (at, share) in shares.iter().enumerate() {
        let middle = PLOT_LEFT + column_width * (at as f64 + 0.5);
        let (copied, ideal) = (100.0 * share.actual, 100.0 * share.ideal);
        svg.rect("b", middle - 50.0, y_of(copied), 100.0, y_of(0.0) - y_of(copied));
        svg.line("ideal", (middle - 80.0, y_of(ideal)), (middle + 80.0, y_of(ideal)));
        let label = format!("{copied:.2} % (ideal: {ideal:.0} %)");
        svg.text("", Anchor::Middle, middle, y_of(copied.max(ideal)) - 8.0, label);
        svg.text("", Anchor::Middle, middle, y_of(0.0) + 20.0, share.change_name);
    }
    svg.finish()
}

/// Draws the write rate and latency during `whole_span`, with `moving_span` shaded.
pub fn timeline_chart(
    samples: &[Sample],
    is_moving_key: &dyn Fn(&[u8]) -> bool,
    moving_span: &Range<Instant>,
    whole_span: &Range<Instant>,
    key_count: u64,
) -> String {
    let offset = |time: Instant| time - whole_span.start;
    let (rebalancing, end) =
        (offset(moving_span.start)..offset(moving_span.end), offset(whole_span.end));
    let subtitle = format!(
        "{} keys. The slots moved in the shaded {:.1} s. Of {} writes, {} failed.",
        with_commas(key_count),
        (rebalancing.end - rebalancing.start).as_secs_f64(),
        with_commas(samples.len() as u64),
        samples.iter().filter(|it| it.error.is_some()).count()
    );
    let mut svg = svg_with_title(520.0, "Writes while three clusters become four", &subtitle);
    let x_of = |time: Duration| PLOT_LEFT + (PLOT_RIGHT - PLOT_LEFT) * time.div_duration_f64(end);
    let (rate_plot, latency_plot) = (90.0..250.0, 310.0..470.0);
    for plot in [&rate_plot, &latency_plot] {
        let width = x_of(rebalancing.end) - x_of(rebalancing.start);
        svg.rect("shade", x_of(rebalancing.start), plot.start, width, plot.end - plot.start);
    }
    let step = end / POINTS_PER_LINE;
    let series = |value_in: &dyn Fn(Range<Duration>) -> Option<f64>| -> Vec<(f64, f64)> {
        let starts = (0..POINTS_PER_LINE).map(|at| step * at);
        starts.filter_map(|it| Some((x_of(it + step / 2), value_in(it..it + step)?))).collect()
    };
    let rates = series(&|time| {
        let answered = samples
            .iter()
            .filter(|it| it.error.is_none() && time.contains(&offset(it.due + it.latency)));
        Some(answered.count() as f64 / step.as_secs_f64())
    });
    let [moving_key_latencies, staying_key_latencies] = [true, false].map(|is_moving| {
        series(&|time| {
            let selected_samples = samples
                .iter()
                .filter(|it| time.contains(&offset(it.due)) && is_moving_key(&it.key) == is_moving);
            latencies_ms(selected_samples).quantile(0.99)
        })
    });
    svg.text("c", Anchor::Start, PLOT_LEFT, rate_plot.start - 10.0, "writes per second");
    svg.text("", Anchor::Start, PLOT_LEFT, latency_plot.start - 10.0, "latency (p99) of");
    svg.text("a", Anchor::Start, PLOT_LEFT + 120.0, latency_plot.start - 10.0, "keys that move");
    svg.text("b", Anchor::Start, PLOT_LEFT + 250.0, latency_plot.start - 10.0, "keys that stay");
    let time_axis_y = latency_plot.end + 20.0;
    draw_lines(&mut svg, rate_plot, "", &[("c", rates)]);
    draw_lines(
        &mut svg,
        latency_plot,
        " ms",
        &[("b", staying_key_latencies), ("a", moving_key_latencies)],
    );
    for second in (0..=end.as_secs()).step_by(grid_step(end.as_secs_f64() / 12.0) as usize) {
        let x = x_of(Duration::from_secs(second));
        svg.text("soft", Anchor::Middle, x, time_axis_y, format!("{second} s"));
    }
    svg.finish()
}

/// Draws a histogram of how long writes were paused while their slots moved. Each
/// bucket is (upper bound in seconds, number of moves).
pub fn write_pauses_chart(buckets: &[(f64, u64)]) -> String {
    let move_count: u64 = buckets.iter().map(|(_, count)| count).sum();
    let subtitle = format!(
        "{move_count} moves of up to 256 slots, by the time from the freeze at the source to the \
         activation at the destination"
    );
    let mut svg =
        svg_with_title(380.0, "How long writes to moving slots had to wait at most", &subtitle);
    let is_shown = |(bound, count): &&(f64, u64)| *count != 0 || (0.001..=1.0).contains(bound);
    let shown_buckets: Vec<&(f64, u64)> = buckets.iter().filter(is_shown).collect();
    let highest = shown_buckets.iter().map(|(_, count)| *count).max().unwrap_or(1);
    let y_of = draw_value_axis(&mut svg, 80.0..340.0, highest as f64, "");
    let column_width = (PLOT_RIGHT - PLOT_LEFT) / shown_buckets.len() as f64;
    for (at, (bound, count)) in shown_buckets.into_iter().enumerate() {
        let (left, top) = (PLOT_LEFT + column_width * at as f64, y_of(*count as f64));
        svg.rect("b", left + 0.1 * column_width, top, 0.8 * column_width, y_of(0.0) - top);
        let label = match bound.is_finite() {
            true => format!("\u{2264} {} ms", 1000.0 * bound),
            false => "longer".to_owned(),
        };
        svg.text("soft", Anchor::Middle, left + column_width / 2.0, y_of(0.0) + 20.0, label);
    }
    svg.finish()
}

fn svg_with_title(height: f64, title: &str, subtitle: &str) -> Svg {
    let mut svg = Svg::new(WIDTH, height, title);
    svg.text("strong", Anchor::Start, PLOT_LEFT, 26.0, title);
    svg.text("soft", Anchor::Start, PLOT_LEFT, 48.0, subtitle);
    svg
}

/// Draws lines with a common axis. Each line is a CSS class and a list of (x coordinate, value)
/// points.
fn draw_lines(svg: &mut Svg, plot: Range<f64>, unit: &str, lines: &[(&str, Vec<(f64, f64)>)]) {
    let values = lines.iter().flat_map(|(_, points)| points).map(|(_, value)| *value);
    let y_of = draw_value_axis(svg, plot, values.fold(1.0, f64::max), unit);
    for (class, points) in lines {
        svg.path(class, &Vec::from_iter(points.iter().map(|(x, value)| (*x, y_of(*value)))));
    }
}

/// Draws the grid for values from 0 to `highest` between the top and the bottom of a plot. Returns
/// a function that maps a value to its y coordinate.
fn draw_value_axis(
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
            (PLOT_LEFT, y_of(value)),
            (PLOT_RIGHT, y_of(value)),
        );
        let label = format!("{}{unit}", with_commas(value as u64));
        svg.text("soft", Anchor::End, PLOT_LEFT - 8.0, y_of(value) + 4.0, label);
    }
    y_of
}
