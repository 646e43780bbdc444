//! When `kv import` stops or asks before its first write.

use crate::support::kv::{KvOutput, kv_ok, kv_with_stdin};
use crate::support::one_node::OneNode;

fn import(node: &OneNode, flags: &str, input: &str) -> KvOutput {
    let line = format!("-p {} import {flags}", node.port());
    kv_with_stdin(&Vec::from_iter(line.split(' ')), input.as_bytes())
}

#[track_caller]
fn assert_stops(node: &OneNode, flags: &str, input: &str, cause: &str) {
    let before = node.get("/kv").body;
    let output = import(node, flags, input);
    assert!(output.code != Some(0) && output.stderr.contains(cause), "{output:?}");
    assert_eq!(node.get("/kv").body, before);
}

/// Regression: an export that was cut at the end of a line deleted the keys of the other lines.
#[test]
fn only_a_whole_export_of_the_prefix_replaces_unasked() {
    let node = OneNode::start("");
    let run = |line: &str, input: &str| kv_ok(node.port(), line, input).text().to_owned();
    run("import -", "app/a\t1\napp/b\t2\napp/c\t3\napp2/x\t4\n");
    let (export, wider) = (run("export app/", ""), run("export app", ""));
    run("put app/new 5", "");
    let lines = Vec::from_iter(export.split_inclusive('\n'));
    for (input, cause) in [
        (lines[..2].concat(), "cut short"),
        (lines[0].to_owned() + &export, "cut short"),
        (lines[1..].concat(), "fewer records"),
        (lines[0].to_owned() + lines[2], "fewer records"),
        (lines[..2].concat().replace('{', "{\n"), "cut short"),
    ] {
        assert_stops(&node, "- --replace app/ --yes --from json", &input, cause);
        assert_stops(&node, "-", &input, cause);
    }
    let renamed = export.replace(r#""key":"app/a"#, r#""key":"b/a"#);
    for (flags, input, cause) in [
        ("- --replace app", &*export, "would delete 2 keys (`app/new`, `app2/x`)"),
        ("- --replace app", &wider, "`app2/x`"),
        ("- --replace app/", &wider, "1 key outside"),
        ("- --replace app/", &renamed, "not a whole export"),
        ("- --replace app/", &format!("{export}app/d\t1\n"), "not a whole export"),
        ("/dev/stdin --replace app/", "app/a\t1\n", "would delete 3 keys"),
        ("- --replace app/", "", "would delete 4 keys"),
    ] {
        assert_stops(&node, flags, input, cause);
    }

    run("import - --replace app/", &export);
    assert_eq!(run("list --keys", ""), "app/a\napp/b\napp/c\napp2/x\n");
    run("import - --replace app/ --yes", "app/a\t1\n");
    let single = run("export app/", "");
    run("import - --prefix app2/ --replace app2/app/", &single);
    run("import - --replace app/ --yes", "");
    assert_eq!(run("list --keys", ""), "app2/app/a\napp2/x\n");
}

/// Regression: only `--replace` noticed.
#[test]
fn an_export_from_a_backup_that_lacks_a_record_is_a_doubt() {
    let node = OneNode::start("");
    let input = r#"{"kv_export":"begin","prefix":"","partial":false}
{"key":"a","value":"1"}
{"kv_export":"end","lines":2}
"#;
    assert_stops(&node, "- --missing", input, "fewer records");
    assert_stops(&node, "- --missing", input, "--from lines imports the records that are there");
    kv_ok(node.port(), "import - --missing --from lines", input);
    assert_eq!(node.get("/kv/a").text(), "1");
}

/// Regression: a pipe was written as it arrived, and a doubt got only a warning.
#[test]
fn a_late_doubt_stops_an_import_until_the_format_is_named() {
    let node = OneNode::start("");
    let input = String::from_iter((0..1500).map(|it| format!("k{it}\t1\n"))) + "z\ta\\nb\n";
    assert_stops(&node, "- -q", &input, "line 1501: backslashes");
    assert_stops(&node, "-", &input, "name its format with --from\n");
    kv_ok(node.port(), "import - --from list", &input);
    assert_eq!(node.get("/kv/z").text(), "a\nb");

    // The format that the message names must not change how the input is read.
    let consul = r#"{"key":"c","flags":4,"value":"cmVk"}"#;
    assert_stops(&node, "-", consul, "--from json accepts");
    kv_ok(node.port(), "import - --from json", consul);
    assert_eq!(node.get("/kv/c").text(), "red");
}

#[test]
fn a_key_of_a_redis_dump_gets_its_time_to_live() {
    let node = OneNode::start("");
    let dump = r#"{"key":"login","ttl":600,"value":"x"}
{"key":"name","ttl":-1,"value":"y"}"#;
    let preview = kv_ok(node.port(), "import - --dry-run", dump);
    assert_eq!(preview.text(), "create\tlogin\tx\texpires in 600s\ncreate\tname\ty\n");
    kv_ok(node.port(), "import -", dump);
    assert_eq!(node.get("/kv/login").header("kv-ttl-ms"), "600000");
    assert_eq!(node.get("/kv/name").header("kv-ttl-ms"), "");
}
