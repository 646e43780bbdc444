//! Writes charts as SVG. All charts share one style; the colors follow the light or dark theme of
//! the reader, and the background is transparent.

use std::fmt::{Display, Write as _};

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
    Start,
    Middle,
    End,
}

/// The CSS classes: `a`, `b`, `c` for data series; `axis`, `grid`, `ideal` for lines; `soft`,
/// `strong` for texts; `owner-0` to `owner-7` for areas. The main series are orange and blue,
/// because color-blind readers can tell these apart.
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
.owner-0{fill:#2f6fb5}.owner-1{fill:#e07b39}.owner-2{fill:#4a9f5b}.owner-3{fill:#b84a62}\
.owner-4{fill:#7e5bb5}.owner-5{fill:#b9972f}.owner-6{fill:#3ba3a8}.owner-7{fill:#7d8590}\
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
        self.put(format_args!(
            r#"<rect class="{class}" x="{}" y="{}" width="{}" height="{}" rx="{}"/>"#,
            Rounded(x),
            Rounded(y),
            Rounded(width),
            Rounded(height.max(0.0)),
            Rounded(radius)
        ));
    }

    /// Filled squares, given by their upper left corners, with an opacity from 0 to 1.
    pub fn squares(&mut self, class: &str, opacity: f64, side: f64, corners: &[(f64, f64)]) {
        let side = Rounded(side);
        let square = |(x, y): &(f64, f64)| {
            format!("M{} {}h{side}v{side}h-{side}z", Rounded(*x), Rounded(*y))
        };
        let path: String = corners.iter().map(square).collect();
        let opacity = Rounded(opacity);
        self.put(format_args!(r#"<path class="{class}" opacity="{opacity}" d="{path}"/>"#));
    }

    pub fn dot(&mut self, class: &str, x: f64, y: f64) {
        let (x, y) = (Rounded(x), Rounded(y));
        self.put(format_args!(r#"<circle class="{class}" cx="{x}" cy="{y}" r="3.5"/>"#));
    }

    pub fn line(&mut self, class: &str, from: (f64, f64), to: (f64, f64)) {
        self.put(format_args!(
            r#"<line class="{class}" x1="{}" y1="{}" x2="{}" y2="{}"/>"#,
            Rounded(from.0),
            Rounded(from.1),
            Rounded(to.0),
            Rounded(to.1)
        ));
    }

    /// A line through all points.
    pub fn path(&mut self, class: &str, points: &[(f64, f64)]) {
        let step = |(number, (x, y)): (usize, &(f64, f64))| {
            format!("{}{} {}", if number == 0 { 'M' } else { 'L' }, Rounded(*x), Rounded(*y))
        };
        let path: String = points.iter().enumerate().map(step).collect();
        self.put(format_args!(r#"<path class="{class}" d="{path}"/>"#));
    }

    /// A text with its baseline at `y`.
    pub fn text(&mut self, class: &str, anchor: Anchor, x: f64, y: f64, text: impl Display) {
        let class = match anchor {
            Anchor::Start => class.to_owned(),
            Anchor::Middle => format!("{class} middle"),
            Anchor::End => format!("{class} end"),
        };
        let text = escaped(&text.to_string());
        let (x, y) = (Rounded(x), Rounded(y));
        self.put(format_args!(r#"<text class="{}" x="{x}" y="{y}">{text}</text>"#, class.trim()));
    }

    pub fn finish(self) -> String {
        let (width, height) = (Rounded(self.width), Rounded(self.height));
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" \
             width=\"{width}\" height=\"{height}\" role=\"img\">\n<title>{}</title>\n\
             <style>{STYLE}</style>\n{}</svg>\n",
            escaped(&self.title),
            self.body
        )
    }

    fn put(&mut self, element: std::fmt::Arguments<'_>) {
        writeln!(self.body, "{element}").expect("writing to a String cannot fail");
    }
}

/// A length with at most one decimal place, which keeps the files small.
struct Rounded(f64);

impl Display for Rounded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let tenths = (self.0 * 10.0).round() / 10.0;
        write!(f, "{tenths}")
    }
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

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
