//! Runs the README and the transcripts, and compares the tables of flags, limits and levels with the
//! program. Checks the files in `deploy/` that need no process. The system tests run the other pages.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;
use std::time::Duration;

use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_api::keys;
use kv_api::text::bounded;
use kv_api::units::parse_duration;
use kv_daemon::config::HttpLimits;
use kv_service::store::command::TRANSACTION_BYTES_MAX;
use kv_service::store::level::LEVEL_MAX;
use kv_service::{call, retention, store};
use raft_core::membership::MEMBERS_MAX;

use crate::support::budget;
use crate::support::one_node::OneNode;
use crate::support::pages::{matches_pattern, page_paths, parse_blocks, parse_commands, run_page};
use crate::support::paths::workspace_root;
use crate::support::sandbox::Sandbox;
use crate::support::transcript::holds;

#[test]
fn every_block_has_a_language_and_every_console_block_has_a_reason() {
    for page in page_paths() {
        for block in parse_blocks(&fs::read_to_string(&page).unwrap()) {
            let location = format!("{}:{}", page.display(), block.line_number);
            assert!(!block.language.is_empty(), "{location}: this block has no language");
            if block.language == "console" {
                let reason = block.preceding_line.trim();
                assert!(
                    reason.starts_with("<!--"),
                    "{location}: the comment with the reason is missing"
                );
            }
        }
    }
}

#[test]
fn the_readme_is_correct() {
    // Its nodes have the default timeouts, as those of a user do.
    budget::run_alone();
    run_page(&workspace_root().join("README.md"));
}

#[test]
fn the_transcripts_are_correct() {
    for page in fs::read_dir(workspace_root().join("kv-daemon/tests/transcripts")).unwrap() {
        let page = page.unwrap().path();
        let blocks = parse_blocks(&fs::read_to_string(&page).unwrap());
        assert!(blocks.iter().all(|it| it.language.starts_with("http")), "{page:?} skips a block");
        run_page(&page);
    }
}

#[test]
fn the_table_of_flags_agrees_with_the_program() {
    let mut documented = BTreeMap::new();
    for row in table_rows("configuration.md", "Flags") {
        for flag in row[0].split('`').skip(1).step_by(2) {
            documented.insert(flag.to_owned(), row[1].trim_matches('`').to_owned());
        }
    }

    let settings: serde_json::Value =
        serde_json::from_str(&daemon_output("--print-config")).unwrap();
    for flag in ["--history-age", "--scrub-interval", "--compare-interval"] {
        let milliseconds = settings[format!("{}_ms", flag[2..].replace('-', "_"))].as_u64();
        let default = Duration::from_millis(milliseconds.unwrap());
        assert_eq!(parse_duration(&documented[flag]), Ok(default), "{flag}");
    }

    let help = daemon_output("--help");
    let (_, options) = help.split_once("\nOptions:\n").unwrap();
    // The help leaves out the spellings for old scripts.
    for hidden in ["--http-port", "--bind-address", "--bootstrap"] {
        assert!(documented.remove(hidden).is_some(), "{hidden}");
    }
    let (mut flag, mut default) = ("", String::new());
    for line in options.lines().filter(|line| line.starts_with(' ') && !line.trim().is_empty()) {
        // The text about a flag is indented further than the flag.
        if !line.starts_with("        ") {
            flag = line.split_whitespace().find(|word| word.starts_with("--")).unwrap();
            if !["--help", "--version"].contains(&flag) {
                default = documented.remove(flag).unwrap_or_else(|| panic!("{flag} has no row"));
            }
        } else if let Some(variable) = line.trim().strip_prefix("[env: KV_") {
            assert_eq!(variable, format!("{}=]", flag[2..].replace('-', "_").to_uppercase()));
        } else if let Some(value) = line.trim().strip_prefix("[default: ") {
            assert_eq!(value, format!("{default}]"), "{flag}");
        }
    }
    assert!(documented.is_empty(), "these flags do not exist: {documented:?}");
}

#[test]
fn the_documented_limits_are_those_of_the_program() {
    let http = HttpLimits::default();
    let minutes = |duration: Duration| duration.as_secs() / 60;
    let mib = |limit: bounded::FileLimit| format!("| {} MiB", limit.bytes_max >> 20);
    let page = read_page("limits.md").replace(',', "");
    for (line_start, text) in [
        ("| a key |", format!("1 to {} bytes", keys::KEY_BYTES_MAX)),
        ("| a value |", format!("at most {} GiB", keys::VALUE_BYTES_MAX >> 30)),
        ("| an `Idem", format!("1 to {} bytes", keys::IDEMPOTENCY_KEY_BYTES_MAX)),
        ("| the answers", format!("| {} minutes", minutes(keys::ANSWERS_KEPT_FOR))),
        ("- Changes older", format!("({} minutes)", minutes(retention::HISTORY_AGE))),
        ("- Changes older", format!("both {} MiB", retention::SMALL_HISTORY_BYTES >> 20)),
        ("| a page of a list |", format!("at most {};", keys::LIST_ITEMS_MAX)),
        ("| a page of a list |", format!("reach {} MiB", store::LIST_BYTES_MAX >> 20)),
        ("| a transaction |", format!("| {} MiB", TRANSACTION_BYTES_MAX >> 20)),
        ("| headers |", format!("| {} KiB", http.header_bytes_max >> 10)),
        ("| headers |", format!("within {} s", http.header_timeout.as_secs())),
        ("| a body |", format!("longer than {} s", http.body_timeout.as_secs())),
        ("| forwarding |", format!("| {} hops", call::HOPS_MAX)),
        ("| connections |", format!("| {} ", http.connections_max)),
        ("| an idle connection |", format!("after {} s", http.idle_timeout.as_secs())),
        ("| a response that", format!("after {} s", http.write_timeout.as_secs())),
        ("| the members", format!("| {MEMBERS_MAX};")),
        ("| the clusters of", format!("| {}", carp::shard_map::MEMBERS_MAX)),
        ("| the name of a map", format!("1 to {} ", carp::shard_map::NAME_BYTES_MAX)),
        ("| the URLs of", format!("| {};", carp::shard_map::URLS_MAX)),
        ("| the URLs of", format!(" {} ", carp::shard_map::URL_BYTES_MAX)),
        ("| the weight of", format!("1 to {}", carp::slots::WEIGHT_MAX)),
        ("| the map as JSON", format!("| {} MiB", carp::json::JSON_BYTES_MAX >> 20)),
        ("| settings |", mib(bounded::SETTINGS)),
        ("| certificates and", mib(bounded::PEM)),
        ("| tokens | `--auth-file`", mib(bounded::TOKENS)),
        ("| a shard map |", mib(bounded::SHARD_MAP)),
        ("| the manifest", mib(bounded::MANIFEST)),
        ("| an encryption key", mib(bounded::ENCRYPTION_KEY)),
    ] {
        let line = page.lines().find(|line| line.starts_with(line_start));
        assert!(line.is_some_and(|it| it.contains(&text)), "{line_start} does not say {text}");
    }
}

#[test]
fn the_documented_levels_are_those_of_the_program() {
    let newest_release = &table_rows("upgrades.md", "Releases")[0];
    assert_eq!(newest_release[0], env!("CARGO_PKG_VERSION"));
    assert_eq!(newest_release[2], LEVEL_MAX.to_string());
    let levels = table_rows("upgrades.md", "Levels").into_iter().map(|row| row[0].clone());
    assert_eq!(
        Vec::from_iter(levels),
        Vec::from_iter((LEVEL_FLOOR..=LEVEL_MAX).map(|it| it.to_string()))
    );
}

#[test]
fn exported_variables_hold_until_the_end_of_the_page() {
    let sandbox = Sandbox::new();
    let page =
        "```sh\nexport A='x=1' B=2\nunset B\n```\n```sh\necho $A ${B-unset}  # x=1 unset\n```";
    fs::write(sandbox.path("page.md"), page).unwrap();
    run_page(&sandbox.path("page.md"));
}

/// Runs a command that succeeds at its second attempt.
fn run_late_command(preceding_line: &str) {
    let sandbox = Sandbox::new();
    let page = format!("{preceding_line}\n```sh\ntrue\nprintf x >> runs; cat runs  # xx\n```");
    fs::write(sandbox.path("page.md"), page).unwrap();
    run_page(&sandbox.path("page.md"));
}

#[test]
fn a_marked_command_is_repeated() {
    run_late_command("<!-- repeated by the tests: `printf` -->");
}

#[test]
#[should_panic(expected = "printed  x\n")]
fn any_other_command_runs_once() {
    run_late_command("<!-- repeated by the tests: `true` -->");
}

#[test]
fn three_dots_match_any_text() {
    assert!(matches_pattern("world", "world"));
    assert!(matches_pattern("{\"key\":\"a\",...}", "{\"key\":\"a\",\"revision\":7}"));
    assert!(matches_pattern("...", ""));
    assert!(matches_pattern("a...c", "abc"));
    assert!(!matches_pattern("world", "word"));
    assert!(!matches_pattern("a...c", "abd"));
    assert!(!matches_pattern("a...", "ba"));
}

#[test]
fn blocks_have_a_language_and_a_line_number() {
    let page = "x\n<!-- why -->\n```console\ncargo test\n```\n```sh server\nrun\n```\n";
    let parsed_blocks = parse_blocks(page);
    assert_eq!(parsed_blocks[0].language, "console");
    assert_eq!(
        (parsed_blocks[0].line_number, parsed_blocks[0].preceding_line.as_str()),
        (3, "<!-- why -->")
    );
    assert_eq!(
        (parsed_blocks[1].language.as_str(), parsed_blocks[1].body.as_str()),
        ("sh server", "run\n")
    );
}

#[test]
fn commands_are_separated_from_their_expected_output() {
    let body = "# a remark\ncurl \\\n  x   # world\n\necho '#1'\ncurl -d '{\n}'   # {}\n";
    let expected =
        [("curl \\\n  x", Some("world")), ("echo '#1'", None), ("curl -d '{\n}'", Some("{}"))];
    let expected =
        expected.map(|(command, output)| (command.to_owned(), output.map(str::to_owned)));
    assert_eq!(parse_commands(body), expected);
}

#[test]
fn each_kind_of_check_can_fail() {
    let response = OneNode::start("").get("/kv/a");
    for (right, wrong) in [
        ("404", "200"),
        ("404 no-key", "404 no-route"),
        ("kv-revision: 1", "kv-revision: 11"),
        (r#""{...""#, r#""{""#),
        (".revision = 1", r#"{"revision":1}"#),
        (r#".type = "urn:...""#, r#".type = "urn:""#),
        ("no .outcome", "no .revision"),
        ("no .x.*.y", ".outcome = null"),
    ] {
        assert!(holds(right, &response) && !holds(wrong, &response), "{right}, {wrong}");
    }
}

fn read_page(name: &str) -> String {
    fs::read_to_string(workspace_root().join("docs").join(name)).unwrap()
}

/// The cells of the first table after a heading, without the header row.
fn table_rows(page_name: &str, heading: &str) -> Vec<Vec<String>> {
    let page = read_page(page_name);
    let (_, section) = page.split_once(&format!("\n## {heading}\n")).unwrap();
    let table = section.lines().skip_while(|line| !line.starts_with('|'));
    let rows = table.take_while(|line| line.starts_with('|')).skip(2);
    rows.map(|row| row.split('|').skip(1).map(|cell| cell.trim().to_owned()).collect()).collect()
}

fn daemon_output(flag: &str) -> String {
    let mut daemon = Command::new(env!("CARGO_BIN_EXE_kv-daemon"));
    let output = daemon.env_clear().arg(flag).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The compiler decides which musl is linked, so an older one would bring back that library's bugs.
#[test]
fn the_images_have_the_compiler_of_the_archives_and_their_notices() {
    let release = read_deploy_file("../../.ci/release");
    let version = release.split(".ci/toolchain ").nth(1).unwrap().split(' ').next().unwrap();
    for (file, package) in
        [("Dockerfile", "kv-daemon"), ("../operator/Dockerfile", "kv-daemon/operator")]
    {
        let dockerfile = read_deploy_file(file);
        for line in [
            format!("\nFROM rust:{version}-alpine AS build\n"),
            format!("\nRUN kv-daemon/deploy/notices {package} >copyright\n"),
            "\nCOPY --from=build /src/copyright /usr/share/doc/".to_owned(),
        ] {
            assert!(dockerfile.contains(&line), "{file} lacks {line}");
        }
        assert!(read_deploy_file(&format!("{file}.dockerignore")).contains("\n!LICENSE\n"));
    }
}

#[test]
fn the_dashboard_is_valid_json() {
    let dashboard: serde_json::Value =
        serde_json::from_str(&read_deploy_file("grafana-dashboard.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let ids: BTreeSet<u64> = panels.iter().map(|panel| panel["id"].as_u64().unwrap()).collect();
    assert_eq!(ids.len(), panels.len(), "two panels have the same id");
}

fn read_deploy_file(name: &str) -> String {
    fs::read_to_string(workspace_root().join("kv-daemon/deploy").join(name)).unwrap()
}
