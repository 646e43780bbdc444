//! Turns measurements into Markdown, and puts that between the markers of `performance.md`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use kv_cli::svg::with_commas;

use crate::Result;

/// Stands in a cell for which there is no value.
pub const NO_VALUE: &str = "n/a";

/// Values of one quantity. It is displayed as the median, and the range if there are several.
#[derive(Clone, Debug, Default)]
pub struct Series(Vec<f64>);

impl Series {
    /// The lowest value that `share` (0 to 1) of the values do not exceed.
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let rank = (share * self.0.len() as f64).ceil() as usize;
        self.0.get(rank.saturating_sub(1)).copied()
    }

    pub fn quantile_cell(&self, share: f64) -> String {
        self.quantile(share).map_or(NO_VALUE.to_owned(), number)
    }
}

impl FromIterator<f64> for Series {
    /// Leaves out what is not a number, such as a time per request without any request.
    fn from_iter<I: IntoIterator<Item = f64>>(values: I) -> Series {
        let mut values: Vec<f64> = values.into_iter().filter(|it| it.is_finite()).collect();
        values.sort_by(f64::total_cmp);
        Series(values)
    }
}

impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.quantile_cell(0.5))?;
        match self.0[..] {
            [lowest, .., highest] => write!(f, " ({} to {})", number(lowest), number(highest)),
            _ => Ok(()),
        }
    }
}

/// Three significant digits, but at most three decimals.
pub fn number(value: f64) -> String {
    let rounded: f64 = format!("{value:.2e}").parse().unwrap_or(value);
    match rounded.abs() {
        0.0 => "0".to_owned(),
        ..1.0 => format!("{rounded:.3}"),
        ..10.0 => format!("{rounded:.2}"),
        ..100.0 => format!("{rounded:.1}"),
        size => format!("{}{}", if rounded < 0.0 { "-" } else { "" }, with_commas(size as u64)),
    }
}

/// Like [`number`], for a value that is NaN if it is unknown.
pub fn cell(value: f64) -> String {
    Series::from_iter([value]).to_string()
}

/// A count with its noun: "1 round", "10,000 keys".
pub fn count(count: impl TryInto<u64>, noun: &str) -> String {
    let count = count.try_into().unwrap_or(u64::MAX);
    format!("{} {noun}{}", with_commas(count), if count == 1 { "" } else { "s" })
}

pub fn table(header: &[&str], rows: &[Vec<String>]) -> String {
    let mut text = format!("| {} |\n|{}", header.join(" | "), "---|".repeat(header.len()));
    for row in rows {
        assert_eq!(row.len(), header.len(), "a row has one cell for each column");
        text += &format!("\n| {} |", row.join(" | "));
    }
    text
}

/// The failed requests of a part, by who has failed and why. It is displayed as a sentence.
#[derive(Debug, Default)]
pub struct Failures(BTreeMap<String, u64>);

impl Failures {
    pub fn add(&mut self, who: &str, why: &str, count: u64) {
        *self.0.entry(format!("{who}: {why}")).or_default() += count;
    }
}

impl fmt::Display for Failures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("No request failed.");
        }
        let kinds = self.0.iter().map(|(kind, count)| format!("{count} (`{kind}`)"));
        write!(f, "**Failed requests:** {}.", Vec::from_iter(kinds).join(", "))
    }
}

/// `performance.md`, and the sections that will replace those in the file.
pub struct Page {
    path: PathBuf,
    text: String,
    new_sections: Vec<(String, String)>,
}

impl Page {
    pub fn open(dir: &Path) -> Result<Page> {
        let path = dir.join("performance.md");
        Ok(Page { text: read(&path)?, path, new_sections: Vec::new() })
    }

    pub fn section(&self, name: &str) -> Result<&str> {
        Ok(self.text[section_range(&self.text, name)?].trim())
    }

    pub fn replace(&mut self, name: &str, section: &str) -> Result {
        self.section(name)?;
        self.new_sections.push((name.to_owned(), format!("\n\n{section}\n\n")));
        Ok(())
    }

    /// Reads the file again, because somebody may have edited it during the run.
    pub fn save(self) -> Result {
        let mut text = read(&self.path)?;
        for (name, section) in &self.new_sections {
            text.replace_range(section_range(&text, name)?, section);
        }
        Ok(fs::write(&self.path, text)?)
    }
}

fn read(path: &Path) -> Result<String> {
    let explain = |error| format!("--update: cannot read {}: {error}", path.display());
    Ok(fs::read_to_string(path).map_err(explain)?)
}

fn section_range(text: &str, name: &str) -> Result<Range<usize>> {
    let (begin, end) = (format!("<!-- begin {name} -->"), format!("<!-- end {name} -->"));
    let start = text.find(&begin).map(|at| at + begin.len());
    let range = start.and_then(|start| Some(start..start + text[start..].find(&end)?));
    Ok(range.ok_or(format!("performance.md needs the lines {begin} and {end}"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_is_shown_as_its_median_and_range_with_three_digits() {
        let shown = |values: &[f64]| Series::from_iter(values.iter().copied()).to_string();
        assert_eq!(shown(&[56_049.0, 0.0213, f64::NAN, 9.996]), "10.0 (0.021 to 56,000)");
        assert_eq!(shown(&[-1234.0]), "-1,230");
        assert_eq!(shown(&[f64::INFINITY]), NO_VALUE);
        let hundred = Series::from_iter((1..=100).rev().map(f64::from));
        assert_eq!([0.5, 0.99, 1.0].map(|it| hundred.quantile(it)), [50.0, 99.0, 100.0].map(Some));
    }

    #[test]
    fn failures_are_counted_by_kind() {
        let mut failures = Failures::default();
        assert_eq!(failures.to_string(), "No request failed.");
        failures.add("etcd", "timeout", 2);
        failures.add("etcd", "timeout", 1);
        assert_eq!(failures.to_string(), "**Failed requests:** 3 (`etcd: timeout`).");
    }

    #[test]
    fn only_the_text_between_markers_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("performance.md");
        fs::write(&path, "a\n<!-- begin x -->old<!-- end x -->\n<!-- begin y -->").unwrap();
        let mut page = Page::open(dir.path()).unwrap();
        assert!(page.replace("y", "new").is_err(), "it has no end");
        page.replace("x", "new").unwrap();
        fs::write(&path, "edited\n<!-- begin x -->old<!-- end x -->\nb").unwrap();
        page.save().unwrap();
        let expected = "edited\n<!-- begin x -->\n\nnew\n\n<!-- end x -->\nb";
        assert_eq!(fs::read_to_string(&path).unwrap(), expected);
    }
}
