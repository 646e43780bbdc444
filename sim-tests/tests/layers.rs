//! Checks that the source code follows the layers in `docs/architecture.md`: which modules a module
//! may use, and which names must not appear in a part of the code.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The layers of one crate. A module is allowed to use only its own layer and lower ones. A
/// submodule that is not listed belongs to the layer of its parent.
struct Layers {
    source_dir: &'static str,
    /// Each module with the number of its layer; 0 is the lowest.
    modules: &'static [(&'static str, u8)],
    /// Modules of one layer that must not use each other.
    independent_pairs: &'static [(&'static str, &'static str)],
}

const LAYERS: [Layers; 4] = [
    Layers {
        source_dir: "raft-core/src",
        modules: &[
            ("types", 0),
            ("buffer", 0),
            ("membership", 0),
            ("yielding", 0),
            ("bootstrap", 1),
            ("deadlines", 1),
            ("level", 1),
            ("message", 1),
            ("side_message", 1),
            ("write", 1),
            ("config", 1),
            ("codec", 1),
            ("integrity", 1),
            ("legacy", 1),
            ("session", 1),
            ("state_machine", 1),
            ("space", 1),
            ("typed", 1),
            ("values", 1),
            ("consensus", 2),
            ("storage", 2),
            ("repair", 3),
            ("replica", 3),
            ("cluster", 3),
            ("log_writer", 3),
            ("value_job", 3),
            ("proposals", 3),
            ("streams", 4),
            ("transport", 4),
            ("node", 4),
            ("internal", 5),
            ("prelude", 5),
            ("lib", 5),
        ],
        independent_pairs: &[("consensus", "storage")],
    },
    Layers {
        source_dir: "kv-daemon/src",
        modules: &[
            ("config", 0),
            ("flag_files", 0),
            ("lifecycle", 0),
            ("spawn", 0),
            ("telemetry", 1),
            ("connection", 2),
            ("transport", 3),
            ("sharding", 3),
            ("node", 4),
            ("node::admin", 5),
            ("node::observe", 6),
            ("node::tasks", 7),
            ("front", 8),
            ("offline", 9),
            ("run", 10),
            ("program", 11),
            ("lib", 12),
            ("main", 12),
            ("bin", 12),
        ],
        independent_pairs: &[("transport", "sharding")],
    },
    Layers {
        source_dir: "kv-daemon/service/src",
        modules: &[
            ("shard_messages", 0),
            ("key", 0),
            ("legacy_map", 0),
            ("shared_limit", 0),
            ("reader", 1),
            ("reference", 2),
            ("etcd_flags", 1),
            ("version", 1),
            // The shared store also holds what a leader keeps beside it: timers, claims and its own writes.
            ("store", 2),
            ("request", 2),
            ("rights", 2),
            ("retention", 2),
            ("revision_times", 2),
            ("upkeep", 2),
            ("call::contention", 2),
            ("call::own_writes", 2),
            ("destination", 2),
            ("codec", 3),
            ("frame", 3),
            ("admin::token_gate", 3),
            ("sharding::own_urls", 3),
            ("lock", 3),
            ("quota", 3),
            ("backup", 3),
            ("call", 4),
            ("upload", 4),
            ("sharding::verdict", 4),
            ("watch", 5),
            ("admin", 5),
            ("sharding", 5),
            ("lib", 6),
            ("tests", 6),
        ],
        independent_pairs: &[],
    },
    Layers {
        source_dir: "sim-tests/src",
        modules: &[
            ("rng", 0),
            ("rules", 1),
            ("plan", 2),
            ("disk", 3),
            ("wrong_files", 3),
            ("app", 4),
            ("observers", 5),
            ("checkers", 6),
            ("world", 7),
            ("run", 8),
            ("typed", 9),
            ("internal", 9),
            ("kv", 9),
            ("lib", 10),
            ("main", 10),
            ("bin", 10),
        ],
        independent_pairs: &[],
    },
];

/// Names that must not appear in code that has to be deterministic.
const NONDETERMINISTIC_NAMES: &[&str] = &[
    "std::fs",
    "std::net",
    "std::thread",
    "Instant",
    "SystemTime",
    "HashMap",
    "HashSet",
    "RandomState",
];

/// Pairs of a source path and the names that must not appear in the code at that path.
const FORBIDDEN_NAMES: [(&str, &[&str]); 31] = [
    ("raft-core/src/integrity", NONDETERMINISTIC_NAMES),
    ("raft-core/src/repair", NONDETERMINISTIC_NAMES),
    ("raft-core/src/cluster", NONDETERMINISTIC_NAMES),
    ("raft-core/src/types", NONDETERMINISTIC_NAMES),
    ("raft-core/src/membership", NONDETERMINISTIC_NAMES),
    ("raft-core/src/buffer", NONDETERMINISTIC_NAMES),
    ("raft-core/src/message", NONDETERMINISTIC_NAMES),
    ("raft-core/src/side_message", NONDETERMINISTIC_NAMES),
    ("raft-core/src/write", NONDETERMINISTIC_NAMES),
    ("raft-core/src/config", NONDETERMINISTIC_NAMES),
    ("raft-core/src/codec", NONDETERMINISTIC_NAMES),
    ("raft-core/src/state_machine", NONDETERMINISTIC_NAMES),
    ("raft-core/src/typed", NONDETERMINISTIC_NAMES),
    ("raft-core/src/space", NONDETERMINISTIC_NAMES),
    ("raft-core/src/values", NONDETERMINISTIC_NAMES),
    ("raft-core/src/value_job", NONDETERMINISTIC_NAMES),
    ("raft-core/src/level", NONDETERMINISTIC_NAMES),
    // `bootstrap` may use `std::net`, which it needs to parse addresses.
    ("raft-core/src/bootstrap", &["std::fs", "std::thread", "Instant", "SystemTime", "HashMap"]),
    ("raft-core/src/consensus", NONDETERMINISTIC_NAMES),
    ("raft-core/src/storage", &["std::net", "std::thread", "SystemTime", "HashMap", "HashSet"]),
    ("raft-core/src/replica", NONDETERMINISTIC_NAMES),
    ("raft-core/src/log_writer", NONDETERMINISTIC_NAMES),
    ("raft-core/src/proposals", NONDETERMINISTIC_NAMES),
    ("raft-core/src", &["tokio", "warp"]),
    ("kv-daemon/service/src", NONDETERMINISTIC_NAMES),
    ("kv-daemon/service/src", &["tokio", "warp"]),
    ("kv-daemon/api/src", &["std::fs", "std::thread", "Instant", "SystemTime", "tokio"]),
    ("kv-daemon/api/src/watch", NONDETERMINISTIC_NAMES),
    ("kv-daemon/client/src", &["warp", "kv_daemon", "raft_core"]),
    ("kv-daemon/cli/src", &["warp", "kv_daemon", "raft_core"]),
    (
        "carp/src",
        &[
            "std::fs",
            "std::net",
            "std::io",
            "std::time",
            "std::thread",
            "std::process",
            "std::env",
            "Instant",
            "SystemTime",
            "HashMap",
            "HashSet",
            "raft_core",
            "kv_daemon",
            "tokio",
            "warp",
        ],
    ),
];

#[test]
fn modules_use_their_own_layer_and_lower_ones() {
    for layers in &LAYERS {
        let source_dir = workspace_root().join(layers.source_dir);
        for file in rust_files(&source_dir) {
            let module = module_of(&source_dir, &file);
            let (name, layer) =
                layers.layer_of(&module).unwrap_or_else(|| panic!("{module} belongs to no layer"));
            for used_module in used_modules(&names_in_file(&file)) {
                let Some((used_name, used_layer)) = layers.layer_of(&used_module) else { continue };
                let must_be_independent = layers.independent_pairs.contains(&(name, used_name))
                    || layers.independent_pairs.contains(&(used_name, name));
                assert!(
                    used_layer <= layer && !must_be_independent,
                    "{}: {name} (layer {layer}) must not use {used_module} (layer {used_layer})",
                    file.display()
                );
            }
        }
    }
}

/// `World` owns all parts of the simulation. The parts must not depend on their owner, so only
/// `world/mod.rs` and the event handlers may use that type.
#[test]
fn only_event_handlers_use_the_world_type() {
    let world_dir = workspace_root().join("sim-tests/src/world");
    for file in rust_files(&world_dir) {
        let is_allowed =
            file.ends_with("world/mod.rs") || file.starts_with(world_dir.join("events"));
        assert!(
            is_allowed || !has_word(&names_in_file(&file), "World"),
            "{}: must not use World",
            file.display()
        );
    }
}

/// A front (a client API, such as HTTP or etcd) translates client requests to `kv-service`
/// requests and calls of `admin`. A front never contacts another node itself.
#[test]
fn fronts_use_neither_each_other_nor_other_nodes() {
    let fronts_dir = workspace_root().join("kv-daemon/src/front");
    for file in rust_files(&fronts_dir) {
        let own_front =
            module_of(&fronts_dir, &file).split("::").next().unwrap_or_default().to_owned();
        for used_module in used_modules(&names_in_file(&file)) {
            // `web` holds only the files of the web page, which the HTTP API serves.
            let allowed = [&own_front, "cluster_id", "large_values", "shared", "web"];
            let is_other_front =
                used_module.strip_prefix("front::").is_some_and(|it| !allowed.contains(&it));
            assert!(
                !is_other_front && !used_module.starts_with("transport::"),
                "{}: must not use {used_module}",
                file.display()
            );
        }
    }
}

/// The simulator runs everything in one thread, so it needs neither a runtime nor a web server.
#[test]
fn the_simulator_is_built_without_tokio_and_warp() {
    let tree = cargo_tree(&["--package", "sim-tests", "--edges", "normal"]);
    assert!(tree.contains("raft-kv-core "), "{tree}");
    for name in ["tokio ", "warp ", "hyper "] {
        assert!(!tree.lines().any(|line| line.starts_with(name)), "sim-tests depends on {name}");
    }
}

/// A program with a client compiles neither the store nor Raft.
#[test]
fn the_client_is_built_without_the_service_and_raft() {
    let tree = cargo_tree(&["--package", "kv-client", "--edges", "normal"]);
    assert!(tree.contains("kv-api "), "{tree}");
    for name in ["kv-service ", "raft-kv-core "] {
        assert!(!tree.lines().any(|line| line.starts_with(name)), "kv-client depends on {name}");
    }
}

/// The crates that are no interface hide nothing, and each library hides one module.
#[test]
fn only_the_libraries_have_a_hidden_module() {
    let hidden_modules = |dir: &str| {
        let texts = rust_files(&workspace_root().join(dir)).into_iter().map(fs::read_to_string);
        let code: String =
            texts.map(Result::unwrap).collect::<String>().split_whitespace().collect();
        code.matches("#[doc(hidden)]pubmod").count()
    };
    for dir in ["carp", "raft-core", "sim-tests", "kv-daemon/client"] {
        assert_eq!(hidden_modules(&format!("{dir}/src")), 1, "{dir}");
    }
    for dir in ["api/src", "cli/src", "proto/src", "service/src", "src"] {
        assert_eq!(hidden_modules(&format!("kv-daemon/{dir}")), 0, "{dir}");
    }
}

/// One more feature of a library makes cargo compile all crates above that library again.
#[test]
fn the_tests_reuse_the_crates_that_cargo_run_has_built() {
    let with_tests = cargo_tree(&["--workspace"]);
    for selection in [
        &["--edges=no-dev"][..],
        &[],
        &["--workspace", "--edges=no-dev"],
        &["--package=kv-daemon"],
        &["--package=system-tests"],
        &["--package=kv-benchmark"],
        &["--package=kv-nemesis"],
    ] {
        for line in cargo_tree(selection).lines() {
            assert!(with_tests.lines().any(|it| it == line), "the tests add a feature to {line}");
        }
    }
}

#[test]
fn forbidden_names_do_not_appear() {
    for (source_path, forbidden_names) in FORBIDDEN_NAMES {
        let path = workspace_root().join(source_path);
        let files = if path.is_dir() { rust_files(&path) } else { vec![path.with_extension("rs")] };
        assert!(!files.is_empty(), "{source_path} does not exist");
        for file in files {
            let names = names_in_file(&file);
            for word in forbidden_names {
                assert!(!has_word(&names, word), "{}: must not use {word}", file.display());
            }
        }
    }
}

#[test]
fn only_the_real_disk_opens_files() {
    for file in rust_files(&workspace_root().join("raft-core/src")) {
        let real_disk = ["storage/disk.rs", "disk/open_file.rs", "disk/volume.rs"];
        // Backups and certificates are the program's files, outside of any data directory.
        let of_program = ["node/backup.rs", "tcp/tls.rs"];
        let may_open = real_disk.iter().chain(&of_program).any(|it| file.ends_with(it));
        assert!(
            may_open || !has_word(&names_in_file(&file), "std::fs"),
            "{}: std::fs",
            file.display()
        );
    }
}

#[test]
fn only_codecs_use_bincode() {
    for source_dir in ["raft-core/src", "kv-daemon/src", "kv-daemon/service/src"] {
        for file in rust_files(&workspace_root().join(source_dir)) {
            let is_codec = file.ends_with("codec.rs")
                || file.parent().is_some_and(|dir| dir.ends_with("codec"));
            let uses_bincode = names_in_file(&file).contains("bincode::");
            assert!(is_codec || !uses_bincode, "{}: only codecs may use bincode", file.display());
        }
    }
}

/// A test that decides or reports its own skip would pass in CI without running.
#[test]
fn only_the_test_support_skips_tests() {
    for dir in ["carp", "docs", "kv-daemon", "raft-core", "sim-tests"] {
        for file in rust_files(&workspace_root().join(dir)) {
            let code = fs::read_to_string(&file).unwrap().to_lowercase();
            let code: String = code.split_whitespace().collect();
            let skips = ["(\"no_skips\")", "println!(\"skip"].iter().any(|it| code.contains(it));
            assert!(
                !skips || file.ends_with("testing/support/src/skip.rs"),
                "{}: call `skip` of kv-test-support",
                file.display()
            );
        }
    }
}

#[test]
fn a_name_is_found_only_as_a_whole_word() {
    assert!(has_word("std::time::Instant", "Instant"));
    assert!(!has_word("Instantly", "Instant"));
    assert!(!has_word("warped", "warp"));
}

#[test]
fn names_are_found_in_nested_imports() {
    let code = "use std::{fs, time::{Duration, Instant}};\nfn f() { g(io::Error) }";
    let names = "use\nstd::fs\nstd::time::Duration\nstd::time::Instant\nfn\nf\ng\nio::Error\n";
    assert_eq!(names_in(code), names);
    assert_eq!(
        used_modules(&names_in("use crate::storage::wal::Wal;\nuse crate::{types, codec::x};")),
        ["storage::wal", "types", "codec::x"]
    );
}

/// One package builds both programs, but the server takes nothing from the command line.
#[test]
fn only_entry_points_and_offline_commands_use_kv_cli() {
    let source_dir = workspace_root().join("kv-daemon/src");
    for file in rust_files(&source_dir) {
        let allowed = ["main.rs", "bin", "program.rs", "offline"];
        let is_allowed = allowed.iter().any(|it| file.starts_with(source_dir.join(it)));
        assert!(
            is_allowed || !has_word(&names_in_file(&file), "kv_cli"),
            "{}: must not use kv_cli",
            file.display()
        );
    }
}

/// A line for each crate, with its version and its features.
fn cargo_tree(selection: &[&str]) -> String {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(["tree", "--locked", "--color=never", "--prefix=none", "--format={p} {f}"]);
    let tree = cargo.args(selection).current_dir(workspace_root()).output().expect("cargo runs");
    assert!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
    String::from_utf8_lossy(&tree.stdout).replace(" (*)", "")
}

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

impl Layers {
    /// The longest listed module name that is a prefix of `module`, and its layer.
    fn layer_of(&self, module: &str) -> Option<(&'static str, u8)> {
        let is_prefix = |name: &str| {
            module.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
        };
        let candidates = self.modules.iter().filter(|(name, _)| is_prefix(name));
        candidates.max_by_key(|(name, _)| name.len()).copied()
    }
}

/// The module path of a file, such as `sharding::map_sync` for `sharding/map_sync.rs`.
fn module_of(source_dir: &Path, file: &Path) -> String {
    let relative_path = file.strip_prefix(source_dir).unwrap().with_extension("");
    let names =
        relative_path.iter().map(|name| name.to_string_lossy()).filter(|name| name != "mod");
    names.collect::<Vec<_>>().join("::")
}

fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut folders = vec![dir.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.ends_with("target") {
                // A crate outside the workspace is built here.
            } else if path.is_dir() {
                folders.push(path);
            } else if path.ends_with("tests.rs") {
                // Unit tests may use any name.
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                files.push(path);
            }
        }
    }
    files.sort();
    files
}

/// The names in a file's code, one per line. Comments and unit tests are left out, because they may
/// use any name.
fn names_in_file(file: &Path) -> String {
    let text = fs::read_to_string(file).unwrap();
    let text = text.split("\nmod tests {").next().unwrap_or_default();
    let lines = text.lines().map(|line| line.split("//").next().unwrap_or_default());
    names_in(&lines.collect::<Vec<_>>().join("\n"))
}

/// All names in the code with their paths, one per line. Imports in braces are expanded:
/// `a::{b, c::d}` becomes `a::b` and `a::c::d`.
fn names_in(code: &str) -> String {
    let (mut names, mut name) = (String::new(), String::new());
    // For each open brace: the path before it (`a::` in `a::{b}`), or an empty string if the brace
    // does not start an import list.
    let mut prefixes: Vec<String> = Vec::new();
    for c in code.chars() {
        if c.is_alphanumeric() || "_:".contains(c) {
            name.push(c);
            continue;
        }
        let path = prefixes.last().cloned().unwrap_or_default() + &name;
        let begins_list = c == '{' && name.ends_with("::");
        if !begins_list && !name.is_empty() {
            names += &path;
            names.push('\n');
        }
        match c {
            '{' => prefixes.push(if begins_list { path } else { String::new() }),
            '}' => drop(prefixes.pop()),
            _ => {}
        }
        name.clear();
    }
    names
}

/// Whether `word` is in the code as a whole word.
fn has_word(code: &str, word: &str) -> bool {
    let is_word_byte =
        |byte: Option<u8>| byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    code.match_indices(word).any(|(at, _)| {
        let before = at.checked_sub(1).map(|at| code.as_bytes()[at]);
        let after = code.as_bytes().get(at + word.len()).copied();
        !is_word_byte(before) && !is_word_byte(after)
    })
}

/// For each `crate::` path in `names`, the two segments that follow `crate::`. For example,
/// `crate::storage::wal::Wal` gives `storage::wal`.
fn used_modules(names: &str) -> Vec<String> {
    let paths = names.lines().filter_map(|name| name.strip_prefix("crate::"));
    paths.map(|path| path.split("::").take(2).collect::<Vec<_>>().join("::")).collect()
}
