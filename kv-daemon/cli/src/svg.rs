//! Writes charts as SVG. All charts share one style; the colors follow the light or dark theme of
//! the reader, and the background is transparent.

use std::fmt::{Display, Write as _};

/// The width of all charts.
pub const WIDTH: f64 = 860.0;

/// The number of colors for the members (clusters) of a shard map. Their CSS classes are `owner-0`
/// to `owner-7`.
pub(crate) const MEMBER_COLOR_COUNT: usize = 8;

/// A chart under construction. Lengths are in pixels, from the upper left corner.
pub struct Svg {
    width: f64,
    height: f64,
    title: String,
    body: String,
}

/// How a text is aligned relative to its position.
#[derive(Clone, Copy)]
pub enum Anchor {
    /// The text begins at the position.
    Start,
    /// The text is centered on the position.
    Middle,
    /// The text ends at the position.
    End,
}

/// The CSS classes: `a`, `b`, `c` for data series; `axis`, `grid`, `ideal` for lines; `soft`,
/// `strong` for texts; `shade` and `owner-0` to `owner-7` for areas. The main series are orange and
/// blue, because color-blind readers can tell these apart.
const STYLE: &str = "\
text{font:13px system-ui,-apple-system,'Segoe UI',sans-serif;fill:#24292f}\
.strong{font-size:17px;font-weight:600}.soft{font-size:12px;fill:#57606a}\
.end{text-anchor:end}.middle{text-anchor:middle}\
.a{fill:#e07b39}.b{fill:#2f6fb5}.c{fill:#7d8590}\
path.a,path.b,path.c{fill:none;stroke-width:2.5;stroke-linejoin:round}\
path.a{stroke:#e07b39}path.b{stroke:#2f6fb5}path.c{stroke:#7d8590}\
text.a,text.b,text.c{font-weight:600}\
.axis{stroke:#8c959f;stroke-width:1}.grid{stroke:#8c959f;stroke-opacity:.25;stroke-width:1}\
.ideal{stroke:#24292f;stroke-width:1.5;stroke-dasharray:5 3}\
.shade{fill:#8c959f;fill-opacity:.18}\
[class^=owner]{fill:currentColor}\
.owner-0{color:#2f6fb5}.owner-1{color:#e07b39}.owner-2{color:#4a9f5b}.owner-3{color:#b84a62}\
.owner-4{color:#7e5bb5}.owner-5{color:#b9972f}.owner-6{color:#3ba3a8}.owner-7{color:#7d8590}\
@media(prefers-color-scheme:dark){text{fill:#e6edf3}.soft{fill:#9198a1}\
.ideal{stroke:#e6edf3}.a{fill:#f0935a}.b{fill:#5a9be0}path.a{stroke:#f0935a}path.b{stroke:#5a9be0}}";

impl Svg {
    /// An empty chart; `title` is its description for screen readers.
    pub fn new(width: f64, height: f64, title: &str) -> Svg {
        Svg { width, height, title: title.to_owned(), body: String::new() }
    }

    /// A filled rectangle with slightly rounded corners.
    pub fn rect(&mut self, class: &str, x: f64, y: f64, width: f64, height: f64) {
        let radius = 2.0f64.min(width / 4.0);
        self.add_element(format_args!(
            r#"<rect class="{class}" x="{}" y="{}" width="{}" height="{}" rx="{}"/>"#,
            Rounded(x),
            Rounded(y),
            Rounded(width),
            Rounded(height.max(0.0)),
            Rounded(radius)
        ));
    }

    /// Filled squares, given by their upper left corners, with an opacity from 0 to 1.
    pub(crate) fn squares(&mut self, class: &str, opacity: f64, side: f64, corners: &[(f64, f64)]) {
        let side = Rounded(side);
        let square = |(x, y): &(f64, f64)| {
            format!("M{} {}h{side}v{side}h-{side}z", Rounded(*x), Rounded(*y))
        };
        let path: String = corners.iter().map(square).collect();
        let opacity = Rounded(opacity);
        self.add_element(format_args!(r#"<path class="{class}" opacity="{opacity}" d="{path}"/>"#));
    }

    /// Draws cells of a grid. `cells` holds (column, row) pairs, sorted by row and then by column.
    /// Neighboring cells of a row are drawn as one horizontal stripe, which takes only a few bytes
    /// of SVG. `stripe_thickness` is the stripe's share of the cell height, from 0 to 1.
    pub fn cells(
        &mut self,
        class: &str,
        corner: (f64, f64),
        side: f64,
        stripe_thickness: f64,
        cells: &[(usize, usize)],
    ) {
        let (mut path, mut pen_position) = (String::new(), None);
        for run in cells.chunk_by(|left, right| (left.0 + 1, left.1) == *right) {
            let (column, row) = run[0];
            path += &match pen_position.replace((column + run.len(), row)) {
                Some((pen_column, pen_row)) if pen_row == row => {
                    format!("m{} 0", column - pen_column)
                }
                _ => format!("M{column} {row}.5"),
            };
            path += &format!("h{}", run.len());
        }
        let (x, y) = (Rounded(corner.0), Rounded(corner.1));
        let transform = format!(r#"transform="translate({x} {y}) scale({side})""#);
        let stroke = format!(r#"stroke="currentColor" stroke-width="{stripe_thickness}""#);
        self.add_element(format_args!(
            r#"<path class="{class}" {transform} {stroke} d="{path}"/>"#
        ));
    }

    /// A curved band from left to right, given by the upper corners of its ends.
    pub(crate) fn band(
        &mut self,
        class: &str,
        opacity: f64,
        from: (f64, f64),
        to: (f64, f64),
        height: f64,
    ) {
        let [left, middle, right] = [from.0, (from.0 + to.0) / 2.0, to.0].map(Rounded);
        let [top_left_y, top_right_y, bottom_right_y, bottom_left_y] =
            [from.1, to.1, to.1 + height, from.1 + height].map(Rounded);
        let upper_edge = format!(
            "M{left} {top_left_y}C{middle} {top_left_y} {middle} {top_right_y} {right} {top_right_y}"
        );
        let lower_edge = format!(
            "V{bottom_right_y}C{middle} {bottom_right_y} {middle} {bottom_left_y} {left} {bottom_left_y}z"
        );
        self.add_element(format_args!(
            r#"<path class="{class}" opacity="{opacity}" d="{upper_edge}{lower_edge}"/>"#
        ));
    }

    /// A small filled circle.
    pub fn dot(&mut self, class: &str, x: f64, y: f64) {
        let (x, y) = (Rounded(x), Rounded(y));
        self.add_element(format_args!(r#"<circle class="{class}" cx="{x}" cy="{y}" r="3.5"/>"#));
    }

    /// A straight line.
    pub fn line(&mut self, class: &str, from: (f64, f64), to: (f64, f64)) {
        self.add_element(format_args!(
            r#"<line class="{class}" x1="{}" y1="{}" x2="{}" y2="{}"/>"#,
            Rounded(from.0),
            Rounded(from.1),
            Rounded(to.0),
            Rounded(to.1)
        ));
    }

    /// A line through all points.
    pub fn path(&mut self, class: &str, points: &[(f64, f64)]) {
        let path_command = |(index, (x, y)): (usize, &(f64, f64))| {
            format!("{}{} {}", if index == 0 { 'M' } else { 'L' }, Rounded(*x), Rounded(*y))
        };
        let path: String = points.iter().enumerate().map(path_command).collect();
        self.add_element(format_args!(r#"<path class="{class}" d="{path}"/>"#));
    }

    /// A text with its baseline at `y`.
    pub fn text(&mut self, class: &str, anchor: Anchor, x: f64, y: f64, text: impl Display) {
        let class = match anchor {
            Anchor::Start => class.to_owned(),
            Anchor::Middle => format!("{class} middle"),
            Anchor::End => format!("{class} end"),
        };
        let text = escape_xml(&text.to_string());
        let (x, y) = (Rounded(x), Rounded(y));
        self.add_element(format_args!(
            r#"<text class="{}" x="{x}" y="{y}">{text}</text>"#,
            class.trim()
        ));
    }

    /// The text of the SVG file.
    pub fn finish(self) -> String {
        let (width, height) = (Rounded(self.width), Rounded(self.height));
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" \
             width=\"{width}\" height=\"{height}\" role=\"img\">\n<title>{}</title>\n\
             <style>{STYLE}</style>\n{}</svg>\n",
            escape_xml(&self.title),
            self.body
        )
    }

    fn add_element(&mut self, element: std::fmt::Arguments<'_>) {
        writeln!(self.body, "{element}").expect("writing to a String cannot fail");
    }
}

/// Rounds `step_min` up to a good distance between grid lines: 1, 2 or 5 times a power of ten. The
/// result is at least 1.
pub fn grid_step(step_min: f64) -> f64 {
    let power = 10f64.powf(step_min.max(1.0).log10().floor());
    let factor = [1.0, 2.0, 5.0, 10.0].into_iter().find(|factor| step_min <= factor * power);
    factor.unwrap_or(10.0) * power
}

/// The number with a comma between groups of three digits.
pub fn with_commas(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.char_indices() {
        if 0 < index && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// A length with at most one decimal place, which keeps the files small.
struct Rounded(f64);

impl Display for Rounded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let rounded = (self.0 * 10.0).round() / 10.0;
        write!(f, "{rounded}")
    }
}

fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grid_steps_are_round_and_digits_are_grouped() {
        let steps = [0.3, 1.0, 1.5, 30.0, 51_000.0].map(grid_step);
        assert_eq!(steps, [1.0, 1.0, 2.0, 50.0, 100_000.0]);
        assert_eq!([0, 999, 1000, 1_234_567].map(with_commas), ["0", "999", "1,000", "1,234,567"]);
    }

    #[test]
    fn neighboring_cells_are_drawn_as_one_stripe() {
        let mut svg = Svg::new(10.0, 10.0, "");
        svg.cells("owner-0", (0.0, 0.0), 5.0, 1.0, &[(1, 0), (2, 0), (5, 0), (0, 1)]);
        assert!(svg.finish().contains(r#"d="M1 0.5h2m2 0h1M0 1.5h1""#));
    }

    #[test]
    fn texts_are_escaped() {
        let mut svg = Svg::new(10.0, 10.0, "a & b");
        svg.text("", Anchor::End, 1.25, 2.0, "<script>");
        let file = svg.finish();
        assert!(file.contains("<title>a &amp; b</title>"));
        assert!(
            file.contains(r#"<text class="end" x="1.3" y="2">&lt;script&gt;</text>"#),
            "{file}"
        );
    }
}
