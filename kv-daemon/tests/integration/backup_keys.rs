//! `kv export --backup`, `kv backup --list`, and what `kv import` makes of such an export.

use std::fs;
use std::io::Read;
use std::process::Stdio;

use kv_api::json::parse_item;
use kv_service::backup::{BackupEncoder, BackupInfo};
use kv_service::store::Store;
use raft_core::types::{Index, LogPosition, Term};

use crate::support::fake_server::{FakeServer, Reaction, get_succeeded, lasting_refusal};
use crate::support::kv::{KvOutput, kv_at, kv_command, kv_ok, kv_output, kv_with_stdin};
use crate::support::one_node::OneNode;
use crate::support::rights::Caller;
use crate::support::sandbox::Sandbox;

/// 2026-01-01 13:00 UTC.
const TIME: u64 = 1_767_272_400;

/// Runs `kv` in the sandbox, in the zone of Berlin. In `line`, `_` is a space within an argument.
fn offline(dir: &Sandbox, line: &str) -> KvOutput {
    let mut command = kv_command(&[]);
    command.args(line.split(' ').map(|it| it.replace('_', " ")));
    kv_output(
        command.current_dir(dir.root()).env("TZ", "CET-1CEST,M3.5.0,M10.5.0/3").output().unwrap(),
    )
}

fn empty_backup(cluster: &str, created: u64) -> Vec<u8> {
    let store = Store::default();
    let info =
        BackupInfo::new(&store, cluster.to_owned(), created, LogPosition::new(Index(1), Term(1)));
    let mut encoder = BackupEncoder::new(&store, info);
    std::iter::from_fn(|| encoder.next_piece()).flatten().collect()
}

fn export_of(node: &OneNode, dir: &Sandbox) -> KvOutput {
    fs::write(dir.path("b"), node.get("/backup").body).unwrap();
    offline(dir, "export app/ --backup b")
}

#[track_caller]
fn assert_refused(output: KvOutput, cause: &str) {
    assert!(
        output.code != Some(0) && output.stdout.is_empty() && output.stderr.contains(cause),
        "{output:?}"
    );
}

#[test]
fn a_backup_gives_the_same_lines_as_its_server() {
    let (node, dir) = (OneNode::start(""), Sandbox::new());
    for (key, value) in [
        ("a", &[1; 600_000][..]),
        ("app/%ff", b"\xfe"),
        ("app/e", b""),
        ("app/q", b"\"\n"),
        ("app0", b"1"),
    ] {
        node.put(&format!("/kv/{key}"), value);
    }
    let live = kv_ok(node.port(), "export app/", "");
    let large = "0123456789".repeat(1_700_000);
    node.put("/kv/app/big", large.as_bytes());
    let export = export_of(&node, &dir);
    let lines = Vec::from_iter(export.text().lines());
    let live = live.text().replace(r#""export_prefix":"app/","#, "");
    let live = live.replace(r#""export_count":3,"#, "");
    assert_eq!(lines[2..lines.len() - 1], Vec::from_iter(live.lines()));
    assert!(parse_item(lines[1]).unwrap().1 == large);
}

#[test]
fn no_other_command_guesses_at_a_time() {
    let node = OneNode::start("");
    for ttl in ["3M", "1h30"] {
        assert_refused(kv_at(node.port(), &format!("put a 1 --ttl {ttl}")), "a number and a unit");
    }
    kv_ok(node.port(), "put a 1 --ttl 90", "");
    let mut history = kv_command(&["-p", &node.port().to_string(), "history", "--format", "table"]);
    assert_refused(kv_output(history.env("TZ", "Europe/Berln").output().unwrap()), "TZ=UTC");
}

/// Regression: the newest backup was taken, whichever store it was of.
#[test]
fn a_time_does_not_choose_between_stores_that_ran_side_by_side() {
    for (backups, is_refused) in [
        (&[("c", 0), ("d", 0)][..], true),
        (&[("c", 0), ("d", 1), ("c", 2)], true),
        (&[("c", 0), ("d", 1), ("c", 2), ("d", 3)], true),
        // The time asked for is 10.
        (&[("c", 0), ("d", 1), ("c", 20)], true),
        // Each store was restored from the one before it.
        (&[("c", 0), ("c", 1), ("d", 2), ("d", 3)], false),
        (&[("c", 0), ("d", 1), ("d", 2), ("e", 20)], false),
    ] {
        let dir = Sandbox::new();
        for (cluster, seconds) in backups {
            let path = dir.path(&format!("{cluster}{seconds}.backup"));
            fs::write(path, empty_backup(cluster, TIME + seconds)).unwrap();
        }
        let output = offline(&dir, &format!("export --backup . --before {}", TIME + 10));
        if is_refused {
            assert_refused(output, "give --backup a file");
        } else {
            assert_eq!(output.code, Some(0), "{backups:?}: {output:?}");
        }
    }
}

#[test]
fn a_time_chooses_the_newest_backup_before_it() {
    let dir = Sandbox::new();
    let names = [TIME - 3600, TIME, TIME + 3600].map(|time| {
        fs::write(dir.path(&format!("{time}-1.backup")), empty_backup("c", time)).unwrap();
        format!("./{time}-1.backup")
    });
    fs::write(dir.path("notes.json"), "{}").unwrap();
    let rows = (13..)
        .zip(&names)
        .map(|(hour, name)| format!("2026-01-01 {hour}:00:00 +01:00\t1\t544\tc\t{name}\n"));
    assert_eq!(offline(&dir, "backup --list .").text(), String::from_iter(rows));

    let before = |time: &str| offline(&dir, &format!("export --backup . --before {time}"));
    for (time, repeated, index) in [
        ("2026-01-01_14:05", "2026-01-01 14:05:00 +01:00", 1),
        ("2026-01-01T13:05:00Z", "14:05:00 +01:00", 1),
        ("2026-01-01_14:00:00_+01:00", "14:00:00 +01:00", 0),
        ("2026-07-01", "2026-07-01 00:00:00 +02:00", 2),
        ("1767272700", "14:05:00 +01:00", 1),
        ("26h", "", 2),
        ("yesterday_14:05", "", 2),
    ] {
        let (output, expected) = (before(time), format!("{repeated} is {}", names[index]));
        assert!(output.code == Some(0) && output.stderr.contains(&expected), "{time}: {output:?}");
        assert!(!output.stderr.contains("another store"), "{output:?}");
    }
    assert_refused(before("2026-01-01"), "the oldest is from 2026-01-01 13:00:00 +01:00");
    for time in ["3M", "2026-07-01_08:05_EST", "Thu_Jan__1_14:05:00_CET_2026"] {
        assert_refused(before(time), "date -Iseconds");
    }
    assert_refused(offline(&dir, "export --backup ."), "needs a time");
    assert_refused(before("2999-01-01"), "in the future");
    for line in ["backup list .", "backup verify ."] {
        assert_refused(offline(&dir, line), "backup --list .");
    }
    for args in [
        &["backup", "--list", "."][..],
        &["export", "--backup", ".", "--before", "2026-01-01 14:05"],
    ] {
        let mistyped = kv_command(args).current_dir(dir.root()).env("TZ", "Europe/Berln").output();
        assert_refused(kv_output(mistyped.unwrap()), "write a place like TZ=Europe/Berlin");
    }
    fs::write(dir.path(&names[2]), empty_backup("d", TIME + 3600)).unwrap();
    let mixed = before("now");
    assert!(mixed.code == Some(0) && mixed.stderr.contains("of cluster d, but"), "{mixed:?}");

    // An older backup never stands in for a bad one.
    let good = empty_backup("c", TIME);
    for (content, cause) in [
        (&[&good[..543], &b"x"[..]].concat()[..], "damaged"),
        (&good[..543], "cut short"),
        (b"", "cut short"),
        (b"{\n  \"kv_backup_set\": 1,", "cut short"),
        (b"\x1f\x8b\x08\0\0\0\0\0\0\x03", "unpack it"),
    ] {
        fs::write(dir.path(&names[1]), content).unwrap();
        assert_refused(before("2026-01-01_14:05"), cause);
    }
    let list = offline(&dir, "backup --list .");
    assert!(
        list.code == Some(1)
            && list.text().lines().count() == 2
            && list.stderr.contains("unpack it"),
        "{list:?}"
    );
    fs::rename(dir.path(&names[1]), dir.path("today.backup.gz")).unwrap();
    assert_refused(before("now"), "unpack it");
}

#[test]
fn only_a_whole_export_deletes_and_never_an_expiring_key() {
    let (node, dir) = (OneNode::start(""), Sandbox::new());
    let put = |keys: &[&str], value: &[u8]| {
        keys.iter().for_each(|it| _ = node.put(&format!("/kv/{it}"), value))
    };
    put(&["app/a", "app/b", "app/c?ttl=1h"], b"old");
    let export = export_of(&node, &dir);
    put(&["app/a", "app/b?ttl=1h", "app/c", "app/d?ttl=1h", "app/e", "apple"], b"new");
    let (port, file) = (node.port().to_string(), dir.path("f").display().to_string());
    let refuse = |text: &str, prefix: &str, cause: &str| {
        fs::write(&file, text).unwrap();
        assert_refused(kv_at(node.port(), &format!("import {file} --replace {prefix}")), cause);
        assert_refused(
            kv_with_stdin(&["-p", &port, "import", "-", "--replace", prefix], text.as_bytes()),
            cause,
        );
    };
    refuse(export.text(), "app/e", "an export of `app/`, not of `app/e`");
    refuse(&export.text().replace('{', "{\n"), "app/", "one object on each line");
    let dry_run = kv_ok(node.port(), "import - --replace app/ --dry-run", export.text());
    assert_eq!(dry_run.text(), "change\tapp/a\told\ndelete\tapp/e\t\n");
    let lines = Vec::from_iter(export.text().split_inclusive('\n'));
    for index in 0..lines.len() {
        refuse(&lines[..index].concat(), "app/", if index == 0 { "delete" } else { "cut short" });
        refuse(&(lines[..index].concat() + &lines[index + 1..].concat()), "app/", "export");
    }
    fs::write(&file, lines[..2].concat()).unwrap();
    let misread = format!("import {file} --from properties --prefix app/ --replace app/");
    assert_refused(kv_at(node.port(), &misread), "leave out --from");
    refuse(export.text(), "app", "an export of `app/`, not of `app`");
    assert_refused(kv_at(node.port(), "import - --missing"), "no keys");
    assert_eq!(node.get("/kv?count").json()["count"], 6);

    let import = kv_ok(node.port(), "--protocol grpc import - --replace app/", export.text());
    for named in ["spared 2 keys (`app/b`, `app/d`)", "the export lacks 1 key (`app/c`)"] {
        assert!(import.stderr.contains(named), "{import:?}");
    }
    assert!(offline(&dir, "export /app --backup b").stderr.contains("no key under `/app`"));
    assert_refused(offline(&dir, "export --backup f"), "an export, not a backup");
    let expected = "app/a\told\napp/b\tnew\napp/c\tnew\napp/d\tnew\napple\tnew\n";
    assert_eq!(kv_ok(node.port(), "list", "").text(), expected);

    // The order of a mark's fields does not matter, and equal keys keep their revisions.
    let reordered = lines[..4].concat() + r#"{"lines":3,"kv_export":"end"}"#;
    let before = node.get("/kv").body;
    assert!(
        kv_ok(node.port(), "import - --replace app/", &reordered)
            .stderr
            .contains("left 1 key unchanged")
    );
    assert_eq!(node.get("/kv").body, before);
}

#[test]
fn a_dry_run_of_an_import_names_each_change_of_a_time_to_live() {
    let node = OneNode::start("");
    node.request("POST", "/leases", &[], br#"{"ttl":"1h","id":7}"#);
    ["l?lease=7", "p", "t?ttl=1h"].iter().for_each(|it| _ = node.put(&format!("/kv/{it}"), b"1"));
    let before = node.get("/kv").body;
    for (flags, keys, change) in [
        ("", "t", "becomes permanent"),
        (" --ttl 1h", "lpt", "expires in 3600s"),
        (" --lease 7", "pt", "expires with lease 7"),
        (" --keep-ttl", "", ""),
    ] {
        let output =
            kv_ok(node.port(), &format!("import - --dry-run{flags}"), "l\t1\np\t1\nt\t1\n");
        assert_eq!(
            output.text(),
            String::from_iter(keys.chars().map(|it| format!("change\t{it}\t1\t{change}\n")))
        );
    }
    assert_eq!(node.get("/kv").body, before);
}

#[test]
fn a_dry_run_of_an_import_stops_where_the_real_one_does() {
    let (node, dir) = (OneNode::start("--max-value-size 1KiB"), Sandbox::new());
    let check = |text: &str, flags: &str| {
        fs::write(dir.path("f"), text).unwrap();
        let line = format!("import {}{flags}", dir.path("f").display());
        let (dry, real) =
            (kv_at(node.port(), &format!("{line} --dry-run")), kv_at(node.port(), &line));
        assert_eq!((dry.code, dry.text().lines().count()), (real.code, 0), "{}", dry.stderr);
        assert!(real.stderr.contains("; 0 keys were written"), "{real:?}");
    };
    check(&format!("a\t{:02000}\n", 1), "");
    check("a\t1\n", " --ttl 1ms");
    check("a\t1\n", " --lease 9");
}

#[test]
fn a_dry_run_of_an_import_names_the_right_that_it_lacks() {
    let node = OneNode::start("");
    let root = Caller::nobody(node.port()).enable();
    let token = root.add_team("app").token;
    let dry_run = |key: &str| {
        let args = ["-p", &node.port().to_string(), "--token", &token, "import", "-", "--dry-run"];
        kv_with_stdin(&args, format!("app/a\t1\n{key}\t1\n").as_bytes())
    };
    assert_refused(dry_run("other/b"), "a dry run has to read the keys");
    kv_ok(node.port(), &format!("--token {} role grant app read other/", root.token), "");
    assert_refused(dry_run("other/b"), "you may not write `other/b`");
}

/// Each of the two batches would fit alone.
#[test]
fn a_dry_run_of_an_import_adds_up_what_it_takes_of_the_quotas() {
    let (node, dir) = (OneNode::start("--quota 6MiB"), Sandbox::new());
    kv_ok(node.port(), "quota set q/ 5MiB", "");
    for (prefix, quota) in [("q/", "the quota of `q/`"), ("r/", "--quota")] {
        let lines = (0..7).map(|it| format!("{prefix}{it}\t{}\n", "v".repeat(1 << 20)));
        fs::write(dir.path("f"), String::from_iter(lines)).unwrap();
        let dry = kv_at(
            node.port(),
            &format!("import {} --from lines --dry-run", dir.path("f").display()),
        );
        assert_eq!((dry.code, dry.text().lines().count()), (Some(1), 4), "{}", dry.stderr);
        assert!(dry.stderr.contains(quota), "{}", dry.stderr);
    }
}

#[test]
fn a_key_that_is_spared_needs_no_room() {
    let (node, dir) = (OneNode::start(""), Sandbox::new());
    node.put("/kv/app/big", &[b'v'; 3000]);
    node.put("/kv/app/lost", b"1");
    let export = export_of(&node, &dir);
    node.put("/kv/app/big?ttl=1h", b"small");
    kv_ok(node.port(), "quota set app/ 2KiB", "");
    for flag in ["--missing", "--replace app/"] {
        kv_ok(node.port(), "delete app/lost", "");
        let dry = kv_ok(node.port(), &format!("import - {flag} --dry-run"), export.text());
        assert_eq!(dry.text(), "create\tapp/lost\t1\n");
        kv_ok(node.port(), &format!("import - {flag}"), export.text());
        assert_eq!(kv_ok(node.port(), "list", "").text(), "app/big\tsmall\napp/lost\t1\n");
    }
}

/// The first batch is `q/a`. In the second, `q/x` needs the room that `q/y` frees.
#[test]
fn a_dry_run_counts_on_no_room_that_a_conditional_write_frees() {
    let (node, dir) = (OneNode::start(""), Sandbox::new());
    let (first, large) = ("v".repeat(4 << 20), "v".repeat(600_000));
    node.put("/kv/q/y", large.as_bytes());
    kv_ok(node.port(), "quota set q/ 5MiB", "");
    fs::write(dir.path("f"), format!("q/a\t{first}\nq/x\t{large}\nq/y\t1\n")).unwrap();
    let line = format!("import {} --from lines", dir.path("f").display());
    // With a longer timeout, the refused import would wait for room.
    let codes = [" --dry-run", " --keep-ttl --dry-run", " --keep-ttl --timeout 9s", ""]
        .map(|flags| kv_at(node.port(), &format!("{line}{flags}")).code);
    assert_eq!(codes, [0, 1, 1, 0].map(Some));
}

/// Each read shows a permanent key, which has been replaced by an expiring one before the write.
#[test]
fn a_key_that_keeps_changing_is_not_overwritten() {
    let (node, dir) = (OneNode::start(""), Sandbox::new());
    node.put("/kv/app/a", b"old");
    let (export, port) = (export_of(&node, &dir), node.port());
    node.put("/kv/app/a?ttl=1h", b"lock");
    let import = import_through(port, "", &export, |path, answer| match path.starts_with("/kv/") {
        true => get_succeeded("permanent"),
        false => answer,
    });
    assert_refused(import, "`app/a` keeps changing");
    assert_eq!(node.get("/kv/app/a").text(), "lock");
}

/// A time to live makes no new revision. Each key gets one right after the import has read it.
#[test]
fn a_key_that_gets_a_time_to_live_during_the_import_is_spared() {
    let (node, dir) = (OneNode::start(""), Sandbox::new());
    node.put("/kv/app/a", b"old");
    let (export, port) = (export_of(&node, &dir), node.port());
    ["a", "b"].iter().for_each(|it| _ = node.put(&format!("/kv/app/{it}"), b"new"));
    let import = import_through(port, "--replace app/", &export, move |path, answer| {
        if let Some(key) = path.strip_prefix("/kv/") {
            let expire = format!(r#"{{"success":[{{"expire":{{"key":"{key}","ttl":"1h"}}}}]}}"#);
            Caller::nobody(port).expect(200, &format!("POST /txn {expire}"));
        }
        answer
    });
    assert_eq!(kv_ok(port, "list", "").text(), "app/a\tnew\napp/b\tnew\n");
    assert!(import.stderr.contains("spared 2 keys (`app/a`, `app/b`)"), "{import:?}");
}

/// The relay answers for the level, as a cluster of 0.7.0 would that has not finished its upgrade.
#[test]
fn an_import_from_a_backup_changes_no_existing_key_at_a_low_or_unknown_level() {
    let (node, dir) = (OneNode::start(""), Sandbox::new());
    node.put("/kv/app/a", b"old");
    let export = export_of(&node, &dir);
    node.put("/kv/app/a", b"new");
    for (flags, is_known) in [("", true), ("--dry-run", true), ("", false)] {
        let import = import_through(node.port(), flags, &export, move |path, answer| match path {
            "/cluster/status" if is_known => {
                Reaction::Answer(200, Vec::new(), r#"{"id":"a","level":9}"#.to_owned())
            }
            "/cluster/status" => lasting_refusal(503, "unavailable"),
            _ => answer,
        });
        assert_ne!(import.code, Some(0), "{import:?}");
        assert_eq!(import.stderr.contains(" upgrade finish"), is_known, "{import:?}");
        assert_eq!(node.get("/kv/app/a").text(), "new");
    }
}

/// Imports through a relay, in which `intercept` gets the path of each request, and the node's answer.
fn import_through(
    port: u16,
    flags: &str,
    export: &KvOutput,
    intercept: impl Fn(&str, Reaction) -> Reaction + Send + Sync + 'static,
) -> KvOutput {
    let relay = FakeServer::start(move |request, _| {
        let line = format!("{} {} {}", request.method, request.target, request.body);
        let response = Caller::nobody(port).send(line.trim(), &[]);
        let headers = ["etag", "kv-create-revision", "kv-version", "kv-ttl-ms"]
            .map(|name| format!("{name}: {}", response.header(name)));
        let headers = Vec::from_iter(headers.into_iter().filter(|it| !it.ends_with(' ')));
        let answer = Reaction::Answer(response.status, headers, response.text().to_owned());
        intercept(&request.path().replace("%2F", "/"), answer)
    });
    let line = format!("-p {} import - {flags}", relay.address.port());
    kv_with_stdin(&Vec::from_iter(line.split_whitespace()), &export.stdout)
}

#[test]
fn a_killed_export_deletes_nothing() {
    let (node, dir) = (OneNode::start(""), Sandbox::new());
    let port = node.port();
    let put =
        |it| serde_json::json!({ "put": { "key": format!("app/{it}"), "value": "v".repeat(500) } });
    let transaction = serde_json::json!({ "success": Vec::from_iter((0..3000).map(put)) });
    Caller::nobody(port).expect(200, &format!("POST /txn {transaction}"));
    for format in ["json", "csv"] {
        let mut command = kv_command(&["-p", &port.to_string(), "export", "--format", format]);
        let mut export = command.stdout(Stdio::piped()).spawn().unwrap();
        let (mut pipe, mut printed) = (export.stdout.take().unwrap(), vec![0; 20_000]);
        pipe.read_exact(&mut printed).unwrap();
        export.kill().unwrap();
        export.wait().unwrap();
        pipe.read_to_end(&mut printed).unwrap();
        let file = dir.path("cut");
        fs::write(&file, printed).unwrap();
        let import = kv_at(port, &format!("import {} --replace app/", file.display()));
        assert!(
            import.code == Some(1) && import.stderr.contains("the export was cut"),
            "{import:?}"
        );
    }
    assert_eq!(kv_ok(port, "export", "").text().lines().count(), 3000);
}
