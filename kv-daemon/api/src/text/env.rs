//! Parses env files: lines of `NAME=VALUE`, with quotes and comments. Nothing is expanded.

use std::borrow::Cow;

use super::{at_line, is_blank};

/// One assignment.
pub struct Variable<'a> {
    /// The line on which it begins.
    pub line: usize,
    /// The name, as it is written.
    pub name: &'a str,
    /// The value, without quotes and comment.
    pub value: String,
    /// Why the author may have meant another value.
    pub doubt: Option<&'static str>,
}

/// Parses a [decoded](super::decode) text. With `has_escapes`, `\n` and the like count in double
/// quotes, as in dotenv files. Otherwise only `\"` does.
pub fn parse(text: &str, has_escapes: bool) -> Result<Vec<Variable<'_>>, String> {
    let (mut variables, mut lines) = (Vec::new(), text.lines().zip(1..));
    while let Some((text, line)) = lines.next() {
        let later_lines = lines.by_ref().map(|it| it.0.into());
        variables.extend(parse_line(text, line, has_escapes, later_lines)?);
    }
    Ok(variables)
}

/// Parses one line, and takes those of the later ones that its quotes include. `None` for a comment.
pub fn parse_line<'a>(
    text: &'a str,
    line: usize,
    has_escapes: bool,
    later_lines: impl Iterator<Item = Cow<'a, str>>,
) -> Result<Option<Variable<'a>>, String> {
    if is_comment(text) {
        return Ok(None);
    }
    let (name, rest) = split_assignment(text).ok_or_else(|| match text.contains('=') {
        true => at_line(line, "a name may have only letters, digits and _ . - / :"),
        false => format!("line {line} has no `=`; write NAME=VALUE, or # before a comment"),
    })?;
    let start = rest.trim_start_matches(is_blank);
    let (value, doubt) = match start.chars().next() {
        Some(quote @ ('"' | '\'')) => {
            let lines = [start[1..].into()].into_iter().chain(later_lines);
            parse_quoted(quote, has_escapes, lines).map_err(|why| at_line(line, why))?
        }
        _ => parse_unquoted(rest),
    };
    Ok(Some(Variable { line, name, value, doubt }))
}

/// The name that a line assigns to, and all that follows the `=`.
pub fn split_assignment(line: &str) -> Option<(&str, &str)> {
    let (name, rest) = line.split_once('=')?;
    let name = name.trim_matches(is_blank);
    let name = match name.split_once(is_blank) {
        Some(("export" | "set" | "SET", name)) => name.trim_start_matches(is_blank),
        _ => name,
    };
    let is_valid = name.chars().all(|c| c.is_alphanumeric() || "_.-/:".contains(c));
    (is_valid && !name.is_empty()).then_some((name, rest))
}

fn is_comment(text: &str) -> bool {
    let text = text.trim_start_matches(is_blank);
    text.is_empty() || text.starts_with(['#', ';']) || text.starts_with("//")
}

type ValueAndDoubt = (String, Option<&'static str>);

const NOT_EXPANDED: &str =
    "`$` is not expanded; put the value in single quotes if that is intended";

fn parse_unquoted(text: &str) -> ValueAndDoubt {
    let comment = text.match_indices('#').find(|(at, _)| text[..*at].ends_with(is_blank));
    let value = text[..comment.map_or(text.len(), |it| it.0)].trim_matches(is_blank);
    let doubt = if value.split('$').skip(1).any(begins_expansion) {
        Some(NOT_EXPANDED)
    } else if value.starts_with(['“', '”', '„', '‘', '’', '`']) {
        Some("these quotes are part of the value; only \" and ' enclose one")
    } else if value.contains(" ;") || value.contains(" //") {
        Some("the rest of the line is part of the value; only # begins a comment there")
    } else if value.split(is_blank).skip(1).any(|word| split_assignment(word).is_some()) {
        Some(
            "the rest of the line is one value; put it in quotes, or each NAME=VALUE on its own line",
        )
    } else if value.ends_with('\\') {
        Some("a backslash does not continue a line; put the value in quotes")
    } else {
        None
    };
    (value.to_owned(), doubt)
}

/// Takes lines up to the closing quote. The first one begins after the opening quote.
fn parse_quoted<'a>(
    quote: char,
    has_escapes: bool,
    lines: impl Iterator<Item = Cow<'a, str>>,
) -> Result<ValueAndDoubt, &'static str> {
    let (mut value, mut doubt) = (String::new(), None);
    for line in lines {
        let mut chars = line.chars();
        while let Some(c) = chars.next() {
            match c {
                // How a shell quotes an apostrophe.
                '\'' if c == quote && chars.as_str().starts_with("\\''") => {
                    value.extend(chars.nth(2))
                }
                '\\' if !has_escapes && !chars.as_str().starts_with('"') => value.push(c),
                _ if c == quote
                    && is_comment(chars.as_str())
                    && !chars.as_str().starts_with([';', '/']) =>
                {
                    return Ok((value, doubt));
                }
                _ if c == quote => return Err("text follows the closing quote of this value"),
                _ if quote == '\'' => value.push(c),
                '\\' => match chars.next() {
                    Some('n') => value.push('\n'),
                    Some('r') => value.push('\r'),
                    Some('t') => value.push('\t'),
                    Some(c @ ('"' | '\\' | '$')) => value.push(c),
                    other => {
                        doubt = Some("a backslash begins no known escape; use single quotes");
                        value.extend([c].into_iter().chain(other));
                    }
                },
                '$' if begins_expansion(chars.as_str()) => {
                    doubt = Some(NOT_EXPANDED);
                    value.push(c);
                }
                _ => value.push(c),
            }
        }
        value.push('\n');
    }
    Err("the quote is never closed")
}

fn begins_expansion(after_dollar: &str) -> bool {
    after_dollar.starts_with(|c: char| c.is_ascii_alphabetic() || "{(_".contains(c))
}
