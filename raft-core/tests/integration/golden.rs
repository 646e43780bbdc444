//! Runs all stories in `tests/stories` and compares the transcripts with the expected ones.
//!
//! A story is a text file that scripts a simulated cluster (`support/story.rs` lists the
//! commands). It starts with a title sentence, followed by blocks separated by empty lines. Each
//! block has commands, a line `---`, and the expected transcript (the events that the commands
//! cause). With the environment variable `UPDATE=1`, the test overwrites the expected transcripts
//! with the actual ones; review the changes with `git diff`.

use std::fmt::Write as _;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use crate::support::story::Story;

/// One block of a story.
struct Block<'a> {
    commands: &'a str,
    transcript: &'a str,
}

/// Runs every story, in the order of the file names.
#[test]
fn transcripts_of_all_stories_are_as_expected() {
    let files = story_files();
    assert!(60 <= files.len(), "only {} stories found", files.len());
    let should_update = std::env::var_os("UPDATE").is_some();
    let mut failures = String::new();
    for file in files {
        let expected = fs::read_to_string(&file).expect("a readable story");
        let name = file.file_name().expect("a file").to_string_lossy().into_owned();
        let actual = match catch_unwind(AssertUnwindSafe(|| replay(&expected))) {
            Ok(actual) => actual,
            Err(panic) => {
                let _ = writeln!(failures, "== {name} ==\n{}", panic_text(&*panic));
                continue;
            }
        };
        if should_update && actual != expected {
            fs::write(&file, actual).expect("a writable story");
        } else if actual != expected {
            let _ = writeln!(failures, "== {name} ==\n{}", diff(&expected, &actual));
        }
    }
    assert!(failures.is_empty(), "{failures}\n(UPDATE=1 replaces the expected transcripts)");
}

/// Every story has a title sentence, and at least one block whose transcript is not just `ok`,
/// which stands for an empty transcript.
#[test]
fn stories_have_a_title_and_an_outcome() {
    for file in story_files() {
        let text = fs::read_to_string(&file).expect("a readable story");
        let title = text.lines().next().unwrap_or_default();
        let has_title = title.starts_with("# ") && title.trim_end().ends_with(['.', ':']);
        let has_outcome = parse_blocks(&text).iter().any(|block| block.transcript.trim() != "ok");
        assert!(has_title && has_outcome, "{}: no title sentence, or no outcome", file.display());
    }
}

/// Tests the helper `diff`.
#[test]
fn diff_shows_the_old_and_the_new_line() {
    let text = diff("cluster 3\n---\nn1 a\n", "cluster 3\n---\nn1 b\n");
    assert!(text.contains("- n1 a") && text.contains("+ n1 b"), "{text}");
}

fn story_files() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("stories");
    let entries = fs::read_dir(folder).expect("the folder of stories");
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.expect("a folder entry").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    files.sort();
    files
}

/// Runs the story and returns its text with the actual transcripts.
fn replay(text: &str) -> String {
    let mut story = Story::new();
    story.requires_message_match = true;
    let mut parts = Vec::new();
    for block in parse_blocks(text) {
        let transcript = story.run(block.commands);
        let transcript = if transcript.is_empty() { "ok\n" } else { &transcript };
        parts.push(format!("{}\n---\n{transcript}", block.commands.trim_end()));
    }
    parts.join("\n")
}

fn parse_blocks(text: &str) -> Vec<Block<'_>> {
    let parts = text.split("\n\n").map(str::trim).filter(|part| !part.is_empty());
    parts
        .map(|part| match part.split_once("\n---") {
            Some((commands, transcript)) => {
                Block { commands, transcript: transcript.trim_start_matches('\n') }
            }
            None => Block { commands: part, transcript: "" },
        })
        .collect()
}

/// The changed lines, with three lines of context before them.
fn diff(expected: &str, actual: &str) -> String {
    let (old, new): (Vec<&str>, Vec<&str>) = (expected.lines().collect(), actual.lines().collect());
    let common_prefix_lines = old.iter().zip(&new).take_while(|(a, b)| a == b).count();
    let remaining_lines = old.len().min(new.len()) - common_prefix_lines;
    let common_suffix_lines = old
        .iter()
        .rev()
        .zip(new.iter().rev())
        .take(remaining_lines)
        .take_while(|(a, b)| a == b)
        .count();
    let mut text = String::new();
    for line in &old[common_prefix_lines.saturating_sub(3)..common_prefix_lines] {
        let _ = writeln!(text, "  {line}");
    }
    for line in &old[common_prefix_lines..old.len() - common_suffix_lines] {
        let _ = writeln!(text, "- {line}");
    }
    for line in &new[common_prefix_lines..new.len() - common_suffix_lines] {
        let _ = writeln!(text, "+ {line}");
    }
    text
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_string()))
        .unwrap_or_else(|| "a panic without a message".to_string())
}
