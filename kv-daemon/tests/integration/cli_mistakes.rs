//! What people type or hand to `kv` by habit is either taken, or refused with the way that works.

use std::fs;

use crate::support::daemon::Setup;
use crate::support::kv::{KvOutput, kv, kv_at as run, kv_command, kv_ok, kv_output, new_token};
use crate::support::one_node::OneNode;
use crate::support::sandbox::Sandbox;

#[track_caller]
fn assert_refused(output: &KvOutput, advice: &str) {
    assert!(output.code != Some(0) && output.stderr.contains(advice), "{}", output.stderr);
}

#[test]
fn times_to_live_and_leases_are_taken_as_other_tools_write_them_and_are_shown() {
    let node = OneNode::start("");
    let meta = |flags: &str| {
        assert_eq!(run(node.port(), &format!("put k v {flags}")).code, Some(0), "{flags}");
        run(node.port(), "get k --meta --format json").json()
    };
    for (ttl, seconds) in [("7d", 604_800), ("1h30m", 5400), ("60", 60)] {
        assert_eq!(meta(&format!("--ttl {ttl}"))["ttl_ms"], seconds * 1000);
    }
    let id: u64 = run(node.port(), "lease grant 600").text().trim().parse().unwrap();
    for written in [id.to_string(), format!("{id:016x}"), format!("{id:#x}")] {
        let shown = meta(&format!("--lease {written}"));
        assert!(
            shown["lease"] == id && shown["ttl_ms"] == 600_000 && shown["left_ms"].is_u64(),
            "{shown}"
        );
        assert_eq!(node.get(&format!("/leases/{written}")).status, 200);
    }
}

#[test]
fn a_file_of_another_kind_is_named() {
    let (node, sandbox) = (OneNode::start(""), Sandbox::new());
    let path = |name: &str| sandbox.path(name).display().to_string();
    assert_eq!(run(node.port(), &format!("backup {}", path("backup"))).code, Some(0));
    assert_refused(&run(node.port(), &format!("import {}", path("backup"))), "--restore FILE");
    let zstd = &b"\x28\xb5\x2f\xfd\0\0\0\0\0\0\0\0"[..];
    for (name, contents, expected) in [
        ("app.yaml", &b"# settings\napp:\n  port: 80\n"[..], "YAML"),
        ("settings", b"color: blue\n", "YAML"),
        ("app.conf", b"[server]\nport = 80\n", "TOML or INI"),
        ("keys", b"<?xml version=\"1.0\"?>\n<a/>\n", "XML"),
        ("a.properties", b"<?xml version=\"1.0\"?>\n<properties/>\n", "XML"),
        ("packed", zstd, "unpack it"),
    ] {
        fs::write(path(name), contents).unwrap();
        assert_refused(&run(node.port(), &format!("import {}", path(name))), expected);
    }
    assert_refused(&run(node.port(), &format!("backup verify {}", path("packed"))), "unpack it");
    let mut setup = Setup::new(sandbox.root(), "a", sandbox.reserve_port());
    setup.flags.push(format!("--restore={}", path("packed")));
    assert!(setup.run_until_exit().1.stderr().contains("unpack it"));
}

#[test]
fn each_attempt_to_restore_gets_the_steps() {
    for line in
        ["restore f", "backup restore f", "snapshot restore f", "serve --join a:1 --restore f"]
    {
        assert_refused(&kv(&Vec::from_iter(line.split(' '))), "--restore FILE beside --peers");
    }
}

#[test]
fn a_word_that_was_meant_as_a_command_does_not_become_a_file() {
    let (node, dir) = (OneNode::start(""), Sandbox::new());
    let run_in_dir = |line: &str| {
        let mut command = kv_command(&["-p", &node.port().to_string()]);
        kv_output(command.args(line.split(' ')).current_dir(dir.root()).output().unwrap())
    };
    for (line, advice) in [
        ("backup list", "backup --list DIR"),
        ("backup check", "backup verify FILE"),
        ("backup create", "backup FILE"),
        ("backup prune --keep 3", "backup DIR --keep N"),
        ("backup restore", "--restore FILE beside --peers"),
        ("man put", "put --help"),
    ] {
        let (output, word) = (run_in_dir(line), line.split(' ').nth(1).unwrap());
        assert_refused(&output, advice);
        assert_refused(&output, &format!("./{word}"));
        assert!(!dir.path(word).exists(), "{line}");
    }
    assert_eq!(run_in_dir("backup ./list").code, Some(0));
    assert_eq!(run_in_dir("backup verify list").code, Some(0));
}

#[test]
fn a_refused_lock_names_the_prefix_that_it_needs() {
    let sandbox = Sandbox::new();
    let file = sandbox.path("tokens").display().to_string();
    let [app, lock] = [("a", "other/"), ("b", "locks/{app/x}/")]
        .map(|(name, prefix)| new_token(&file, name, &["--role", "write", "--prefix", prefix]));
    let node = OneNode::start(&format!("--auth-file {file}"));
    let lock_with = |token| run(node.port(), &format!("--token {token} lock app/x -- true"));
    assert_refused(&lock_with(app), "`locks/{app/x}/`");
    assert_eq!(lock_with(lock).code, Some(0));
}

#[test]
fn a_part_of_a_list_does_not_pass_for_the_whole() {
    let node = OneNode::start("");
    let port = node.port();
    let lease = kv_ok(port, "lease grant 1h", "").text().trim().to_owned();
    let lines = String::from_iter((0..1500).map(|number| format!("k{number:04}\t{number}\n")));
    kv_ok(port, "import -", &lines);
    assert_eq!(kv_ok(port, "-q list --limit 3", "").stderr, "");

    kv_ok(port, &format!("import - --lease {lease}"), &lines);
    kv_ok(port, "put k1200-permanent 1", "");
    let shown = kv_ok(port, &format!("lease show {lease}"), "");
    let keys = Vec::from_iter((0..1500).map(|number| format!("k{number:04}")));
    assert_eq!((&shown.json()["keys"], &*shown.stderr), (&keys.into(), ""));
    assert!(kv_ok(port, "-q export --format csv", "").stderr.contains("left out 1500 keys"));
}

#[test]
fn a_list_of_keys_has_the_sizes_of_their_values() {
    let node = OneNode::start("");
    let sizes = [0, 4, 5000, 9 << 20, 1];
    for (number, size) in sizes.into_iter().enumerate() {
        node.put(&format!("/kv/{number}"), &vec![0xff; size]);
    }
    for flags in ["--format json", "--format json --protocol grpc"] {
        let listed = kv_ok(node.port(), &format!("list --keys {flags}"), "").json();
        let items = listed["items"].as_array().unwrap();
        assert_eq!(
            Vec::from_iter(items.iter().map(|it| it["bytes"].as_u64().unwrap() as usize)),
            sizes
        );
        assert!(items.iter().all(|it| it["version"] == 1 && it.get("value_b64").is_none()));
    }
}

#[test]
fn a_properties_file_is_read_by_its_own_rules() {
    let (node, sandbox) = (OneNode::start(""), Sandbox::new());
    let text = "mail.subject=Order #1 shipped\ndb.url=jdbc\\:h2\\:mem\ncity = Z\\u00fcrich\n";
    let path = sandbox.path("application.properties");
    fs::write(&path, text).unwrap();
    kv_ok(node.port(), &format!("import {}", path.display()), "");
    let expected = "city\tZürich\ndb.url\tjdbc:h2:mem\nmail.subject\tOrder #1 shipped\n";
    assert_eq!(kv_ok(node.port(), "list", "").text(), expected);
    // A pipe has no name to tell.
    let arguments = ["-p", &node.port().to_string(), "import", "-"];
    let piped = crate::support::kv::kv_with_stdin(&arguments, text.as_bytes());
    assert!(piped.code == Some(1) && piped.stderr.contains("--from properties"), "{piped:?}");
}

#[test]
fn flags_and_patterns_of_other_tools_get_the_hint_that_fits() {
    let node = OneNode::start("");
    for (line, hint) in [
        ("get app/ --prefix", "use kv list PREFIX"),
        ("list app/ --prefix", "without this flag"),
        ("get a --json", "use --format json"),
        ("get a --rev=7", "use --at REV"),
        ("get a --rev 7", "use --at 7"),
        ("delete -r app/", "use kv delete PREFIX --prefix"),
        (
            "delete app/*",
            "no wildcard, so for all keys with a prefix, use kv delete PREFIX --prefix",
        ),
        ("delete app/* --prefix", "no wildcard"),
        ("get app/", "use kv list PREFIX"),
        ("list app/*", "no wildcard"),
    ] {
        let output = run(node.port(), line);
        let hint = hint.replace("kv ", &format!("kv -p {} ", node.port()));
        assert!(output.stderr.contains(&hint), "{line}: {}", output.stderr);
    }
}

#[test]
fn the_help_has_headings_and_a_command_s_own_options_first() {
    let position =
        |help: &str, text: &str| help.find(text).unwrap_or_else(|| panic!("{text}: {help}"));
    let assert_order = |help: KvOutput, texts: &[&str], hidden: &str| {
        assert!(texts.iter().map(|it| position(help.text(), it)).is_sorted(), "{}", help.text());
        assert!(!help.text().contains(hidden), "{}", help.text());
    };
    assert_order(
        kv(&["--help"]),
        &["\nKeys:\n  put ", "\nClusters:\n", "--server"],
        "join-cluster",
    );
    let put = ["--file", "--if-rev", "--keep-ttl", "Options of every command:", "--server"];
    assert_order(kv(&["put", "--help"]), &put, "Possible values:");
    let server = ["\nThis node:\n", "--data-dir <", "\nSecurity:\n", "\nTuning:\n"];
    assert_order(kv(&["serve", "-h"]), &server, "--bind-address");
}
