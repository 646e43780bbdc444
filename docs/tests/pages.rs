//! Checks the documentation against the repository: link targets exist, and so do the files and
//! functions named in `docs/tour.md`. `kv-daemon/testing/support/src/pages.rs` runs the commands in
//! the pages.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The pages outside of `docs/`.
const OTHER_PAGES: [&str; 6] = [
    "README.md",
    "CHANGELOG.md",
    "raft-core/README.md",
    "raft-core/CHANGELOG.md",
    "sim-tests/MUTANTS.md",
    "sim-tests/COVERAGE.md",
];

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Every file below `folder` with this extension.
fn files_below(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(folder).expect("the folder exists") {
        let path = entry.expect("the directory entry is readable").path();
        if path.is_dir() {
            paths.extend(files_below(&path, extension));
        } else if path.extension().is_some_and(|it| it == extension) {
            paths.push(path);
        }
    }
    paths.sort();
    paths
}

/// The page without its fenced blocks.
fn without_fenced_blocks(page: &str) -> String {
    let mut in_fenced_block = false;
    let mut text = String::new();
    for line in page.lines() {
        if line.trim_start().starts_with("```") {
            in_fenced_block = !in_fenced_block;
        } else if !in_fenced_block {
            text += line;
            text.push('\n');
        }
    }
    text
}

/// Returns each code span (text in backticks), together with a flag. The flag is `true` if the span
/// directly follows another span, with no words in between. In "`x.rs` `y` and `z`", only `y` has
/// the flag set.
fn code_spans(prose: &str) -> Vec<(bool, &str)> {
    let parts: Vec<&str> = prose.split('`').collect();
    let spans = parts.iter().enumerate().filter(|(at, _)| at % 2 == 1);
    spans.map(|(at, span)| (1 < at && parts[at - 1].trim().is_empty(), *span)).collect()
}

/// The targets of `[text](target)`.
fn link_targets(prose: &str) -> Vec<&str> {
    let targets = prose.split("](").skip(1);
    targets.filter_map(|rest| rest.split_once(')').map(|(target, _)| target)).collect()
}

/// The anchor that GitHub gives to a heading.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let allowed_chars =
        text.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    allowed_chars.map(|c| if c == ' ' { '-' } else { c }).collect()
}

fn anchors(page: &str) -> BTreeSet<String> {
    let text = without_fenced_blocks(page);
    text.lines().filter(|line| line.starts_with('#')).map(anchor).collect()
}

/// CI builds with the version in `Cargo.toml`, so no other may be promised.
#[test]
fn every_file_promises_the_same_version_of_rust() {
    for (file, prefix) in [
        ("README.md", "Rust "),
        ("docs/README.zh.md", "Rust "),
        ("docs/contributing.md", "Rust "),
        ("carp/README.md", "Rust "),
        ("raft-core/README.md", "Rust "),
        ("kv-daemon/client/README.md", "Rust "),
        ("kv-daemon/proto/README.md", "Rust "),
        ("kv-daemon/service/README.md", "Rust "),
        (".ci/run", ".ci/toolchain "),
        (".ci/release", ".ci/toolchain "),
        ("kv-daemon/deploy/Dockerfile", "rust:"),
        ("kv-daemon/operator/Dockerfile", "rust:"),
        ("kv-daemon/operator/Cargo.toml", "rust-version = \""),
        ("sim-tests/fuzz/Cargo.toml", "rust-version = \""),
    ] {
        let text = fs::read_to_string(repository_root().join(file)).unwrap();
        let promise = format!("{prefix}{}", env!("CARGO_PKG_RUST_VERSION"));
        assert!(text.contains(&promise), "{file} does not say {promise}");
    }
}

#[test]
fn each_step_of_ci_is_explained_and_tags_and_nights_run_all() {
    let read = |file: &str| fs::read_to_string(repository_root().join(file)).unwrap();
    let (script, page) = (read(".ci/run"), read("docs/contributing.md"));
    for list in ["\nshort=(", "\nleft_to_all=("] {
        let steps = script.split_once(list).unwrap().1.split_once(')').unwrap().0;
        for step in steps.split_whitespace() {
            assert!(page.contains(&format!("`{step}`")), "{step}");
        }
    }
    assert!(read(".github/workflows/ci.yml").contains("- run: .ci/run ${{ inputs.steps }}\n"));
    for workflow in ["release", "seeds"] {
        let call = "uses: ./.github/workflows/ci.yml\n    with:\n      steps: all\n";
        assert!(read(&format!(".github/workflows/{workflow}.yml")).contains(call), "{workflow}");
    }
}

/// Without the flag, cargo takes the newest dependencies, which nothing has checked.
#[test]
fn install_commands_use_the_lock_file() {
    let others = OTHER_PAGES.map(|page| repository_root().join(page));
    for page in files_below(&repository_root().join("docs"), "md").into_iter().chain(others) {
        for arguments in fs::read_to_string(&page).unwrap().split("cargo install ").skip(1) {
            assert!(arguments.starts_with("--locked"), "{}", page.display());
        }
    }
}

#[test]
fn every_link_target_exists() {
    let mut pages = files_below(&repository_root().join("docs"), "md");
    pages.extend(OTHER_PAGES.map(|name| repository_root().join(name)));
    let mut link_count = 0;
    for page in pages {
        let text = fs::read_to_string(&page).expect("the page is readable");
        for link in link_targets(&without_fenced_blocks(&text)) {
            if link.contains("://") {
                continue;
            }
            link_count += 1;
            let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => page.clone(),
                file => page.parent().expect("pages are in folders").join(file),
            };
            assert!(target.exists(), "{}: {link} does not exist", page.display());
            if !fragment.is_empty() {
                let target_anchors =
                    anchors(&fs::read_to_string(&target).expect("the page is readable"));
                assert!(
                    target_anchors.contains(fragment),
                    "{}: {link}: no such heading",
                    page.display()
                );
            }
        }
    }
    assert!(20 < link_count, "only {link_count} links were found");
}

/// Each alert in `alerts.yaml` has a `runbook` link to an existing section of the docs.
#[test]
fn every_alert_links_to_an_existing_runbook_section() {
    let path = repository_root().join("kv-daemon/deploy/alerts.yaml");
    let alerts = fs::read_to_string(path).expect("alerts.yaml is readable");
    let values_of =
        |key: &'static str| alerts.lines().filter_map(move |it| it.trim().strip_prefix(key));
    for runbook in values_of("runbook: ") {
        let (page, heading) = runbook.split_once('#').expect("a runbook is PAGE#HEADING");
        let page = fs::read_to_string(repository_root().join(page)).expect("the page is readable");
        assert!(anchors(&page).contains(heading), "{runbook}: no such heading");
    }
    assert_eq!(values_of("runbook: ").count(), values_of("- alert: ").count());
}

/// `docs/lib.rs` includes every page of `docs/`, so that the Rust blocks in the pages are compiled.
#[test]
fn every_page_is_in_the_crate() {
    let docs = repository_root().join("docs");
    let lib_source = fs::read_to_string(docs.join("lib.rs")).expect("lib.rs is readable");
    for page in files_below(&docs, "md") {
        let name = page.strip_prefix(&docs).expect("the page is in docs/").display().to_string();
        assert!(lib_source.contains(&format!("include_str!(\"{name}\")")), "lib.rs lacks {name}");
    }
}

/// Both READMEs list the pages of `docs/`, and the decisions have a list of their own.
#[test]
fn every_page_is_listed() {
    let lists = [
        ("README.md", "docs", "docs/"),
        ("docs/README.zh.md", "docs", ""),
        ("docs/decisions/README.md", "docs/decisions", ""),
    ];
    for (list, folder, link_prefix) in lists {
        let text = fs::read_to_string(repository_root().join(list)).expect("the page is readable");
        let folder = repository_root().join(folder);
        for page in files_below(&folder, "md") {
            let name = page.strip_prefix(&folder).expect("it is below").display().to_string();
            if !name.contains('/') && !name.starts_with("README") {
                assert!(text.contains(&format!("]({link_prefix}{name})")), "{list} lacks {name}");
            }
        }
    }
}

/// In `docs/tour.md`, a code span that ends in `.rs` must name a file. A lowercase code span right
/// after it must name a function in that file. Any other lowercase code span must name a function
/// in some file, except for the few words listed below.
#[test]
fn the_files_and_functions_in_the_tour_exist() {
    let sources: Vec<(String, String)> = [
        "kv-daemon/src",
        "kv-daemon/service/src",
        "raft-core/src",
        "kv-daemon/testing/system-tests",
    ]
    .iter()
    .flat_map(|folder| files_below(&repository_root().join(folder), "rs"))
    .map(|path| {
        let text = fs::read_to_string(&path).expect("the source file is readable");
        let path =
            path.strip_prefix(repository_root()).expect("not below the root").display().to_string();
        (path, text)
    })
    .collect();
    let defines_function = |text: &str, name: &str| {
        text.contains(&format!("fn {name}(")) || text.contains(&format!("fn {name}<"))
    };
    let is_snake_case = |span: &str| span.bytes().all(|b| b.is_ascii_lowercase() || b == b'_');
    let page =
        fs::read_to_string(repository_root().join("docs/tour.md")).expect("tour.md is readable");
    let prose = without_fenced_blocks(&page);
    let mut last_named_file: Option<&(String, String)> = None;
    let (mut file_count, mut function_count) = (0, 0);
    for (follows_previous_span, span) in code_spans(&prose) {
        if span.ends_with(".rs") {
            // To name a test file, a span must contain `tests/`. So a short name such as `run.rs`
            // always means a file under `src/`.
            let matches_span = |path: &str| {
                let in_tests = path.contains("tests/");
                format!("/{path}").ends_with(&format!("/{span}"))
                    && in_tests == span.contains("tests/")
            };
            let mut matching_files = sources.iter().filter(|(path, _)| matches_span(path));
            last_named_file = matching_files.next();
            assert!(last_named_file.is_some(), "{span} does not exist");
            assert!(matching_files.next().is_none(), "{span} matches several files");
            file_count += 1;
        } else if is_snake_case(span) && !["busy", "info", "n", "unknown"].contains(&span) {
            let is_defined = match last_named_file.filter(|_| follows_previous_span) {
                Some((_, text)) => defines_function(text, span),
                None => sources.iter().any(|(_, text)| defines_function(text, span)),
            };
            assert!(
                is_defined,
                "no function `{span}`, named after {:?}",
                last_named_file.map(|file| &file.0)
            );
            function_count += 1;
        }
    }
    assert!(20 < file_count && 20 < function_count, "{file_count}, {function_count}");
}

#[test]
fn every_promise_names_a_test_that_exists() {
    let sources: String = ["kv-daemon/tests", "kv-daemon/testing/system-tests", "raft-core/tests"]
        .iter()
        .flat_map(|folder| files_below(&repository_root().join(folder), "rs"))
        .map(|path| fs::read_to_string(path).unwrap())
        .collect();
    let page = fs::read_to_string(repository_root().join("docs/guarantees.md")).unwrap();
    let (_, table) = page.split_once("| test |\n|---|---|---|\n").expect("the table of promises");
    for row in table.lines().take_while(|line| line.starts_with('|')) {
        let (_, name) = code_spans(row).pop().expect("the row names a test");
        assert!(sources.contains(&format!("#[test]\nfn {name}(")), "there is no test {name}");
    }
}

#[test]
fn spans_links_and_anchors_are_found() {
    assert_eq!(code_spans("a `x.rs` `y` and `z`"), [(false, "x.rs"), (true, "y"), (false, "z")]);
    assert_eq!(link_targets("see [a](b.md#c) and [d](#e)"), ["b.md#c", "#e"]);
    assert_eq!(anchor("## `PUT /kv/{key}`"), "put-kvkey");
    assert_eq!(without_fenced_blocks("a\n```sh\nb\n```\nc\n"), "a\nc\n");
}
