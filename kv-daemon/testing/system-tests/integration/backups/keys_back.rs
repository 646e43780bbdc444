//! Somebody has deleted `app/`, and its team gets the keys back from the regular backups.

use std::fs;
use std::process::{Command, Stdio};

use carp::{Member, ShardMap, SlotBits};

use crate::support::certificates::peer_flags;
use crate::support::daemon::Setup;
use crate::support::etcd::is_installed;
use crate::support::kv::{KvOutput, kv_command, kv_output};
use crate::support::process::Process;
use crate::support::sandbox::Sandbox;
use crate::support::sharded_clusters::to_cluster_name;
use crate::support::{budget, wait_until};

const KEY_COUNT: u64 = 100;

#[track_caller]
fn succeeded(output: KvOutput) -> KvOutput {
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    output
}

#[test]
fn a_deleted_prefix_comes_back_from_a_set_that_was_taken_during_a_move() {
    if !is_installed("etcdctl", &["version"]) {
        return;
    }
    budget::reserve(2);
    let dir = Sandbox::new();
    let mut flags = peer_flags(&dir.path("certs"));
    for (flag, file) in
        [("tls-cert", "certs/node.pem"), ("tls-key", "certs/node-key.pem"), ("carp", "map")]
    {
        flags.push(format!("--{flag}={}", dir.path(file).display()));
    }
    let setups = ["a", "b"].map(|name| Setup::new(dir.root(), name, dir.reserve_port()));
    let url_of = |setup: &Setup| format!("https://127.0.0.1:{}", setup.port);
    let members = setups.iter().map(|it| Member::new(to_cluster_name(&it.name), vec![url_of(it)]));
    let map =
        ShardMap::with_members("kv", SlotBits::new(8).unwrap(), 0, members.collect()).unwrap();
    fs::write(dir.path("map"), map.to_json()).unwrap();
    let url = url_of(&setups[1]);
    let _nodes = setups.map(|mut setup| {
        setup.flags = [flags.clone(), vec![format!("--cluster-name={}", setup.name)]].concat();
        setup.start()
    });
    let command = |token: &str, line: &str| {
        let mut command = kv_command(&["-s", &url, "--ca", "certs/ca.pem"]);
        command.args(line.split(' ')).env("KV_TOKEN", token).current_dir(dir.root());
        command
    };
    let run = |token: &str, line: &str| kv_output(command(token, line).output().unwrap());
    let text = |token: &str, line: &str| succeeded(run(token, line)).text().trim().to_owned();

    wait_until("the clusters are ready for rights", || {
        run("", "role grant app write app/").code == Some(0)
    });
    text("", "user add app --role app");
    let root = &text("", "auth enable");
    let team = &text(root, "user token app");
    let keys = (0..KEY_COUNT).map(|it| format!("app/{it:02}\t{it:020000}\n"));
    fs::write(dir.path("keys"), String::from_iter(keys)).unwrap();
    text(team, "import keys");
    let original = text(team, "export app/");
    text(team, "put app/session 1 --ttl 1h");
    text(root, "put other 1");

    let is_of_b = |key: &String| map.owner(map.slot(key.as_bytes())).unwrap().id.as_str() == "b";
    let lock = (0..100).map(|it| format!("app/{{{it}}}")).find(is_of_b).unwrap();
    let lock_keys = || text(team, &format!("list {lock} --keys"));
    let hold_lock = || {
        let line = format!(
            "--endpoints={url} --cacert=certs/ca.pem --user=app:{team} --dial-timeout=100s lock --ttl=3600 {lock}"
        );
        let holder = Process::start(
            "etcdctl",
            Command::new("etcdctl").args(line.split(' ')).current_dir(dir.root()),
        );
        holder.wait_for_log_text(&lock);
        holder
    };
    let first_holder = hold_lock();

    text(root, "carp limit 1KiB");
    text(root, "carp weight b 9 --no-wait");
    wait_until("both clusters have copies of some keys", || {
        let moves = run(root, "carp moves --json").json();
        KEY_COUNT + 3
            < [0, 1]
                .map(|it| moves["clusters"][it]["keys"].as_u64().unwrap_or(0))
                .iter()
                .sum::<u64>()
    });
    let saved = text(root, "backup backups --keep 48 --format json");
    let files = Vec::from_iter(
        saved.lines().map(|it| serde_json::from_str::<serde_json::Value>(it).unwrap()),
    );
    assert!(
        KEY_COUNT + 3 < files.iter().map(|it| it["backup"]["keys"].as_u64().unwrap()).sum::<u64>()
    );

    // The mistake, and what has happened since.
    text(team, "delete app/ --prefix");
    drop(first_holder);
    let (_second_holder, held) = (hold_lock(), lock_keys());
    text(team, "put app/07 repaired");
    text(team, "put app/new 1");
    let expiring = (0..100).map(|it| format!("app/ttl{it}")).find(|it| !is_of_b(it)).unwrap();
    text(team, &format!("put {expiring} 1 --ttl 1h"));

    let listed = text("", "backup --list backups");
    assert!(
        listed.lines().count() == 1 && listed.contains(",b=") && listed.ends_with(".set"),
        "{listed}"
    );
    let export = "export app/ --backup backups --before now";
    let exported = succeeded(run("", export));
    assert!(
        exported.stderr.contains("left out 2 keys with a lease or a time to live"),
        "{}",
        exported.stderr
    );
    let item = |line| kv_api::json::parse_item(line).unwrap();
    let records = exported.text().lines().filter(|it| !it.contains("kv_export"));
    assert!(records.map(item).eq(original.lines().map(item)));
    let import = |export: &str, flags: &str| {
        let mut source =
            command("", export).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let output = command(team, &format!("import - {flags}"))
            .stdin(source.stdout.take().unwrap())
            .output();
        source.wait().unwrap();
        kv_output(output.unwrap())
    };
    let count = || text(team, "list app/ --keys").lines().count();
    assert_eq!(import("export --backup backups --before now", "--missing --dry-run").code, Some(7));
    assert_eq!(succeeded(import(export, "--missing --dry-run")).text().lines().count(), 99);
    assert_eq!(count(), 4);
    let summary = succeeded(import(export, "--missing")).stderr;
    let expected = "wrote 99 keys\nspared 1 existing key\nthe export lacks 2 keys (`app/session`, ";
    assert!(summary.starts_with(expected), "{summary}");
    assert_eq!((count(), &*text(team, "get app/07")), (103, "repaired"));

    // Neither one file of the set nor a set without it deletes a key.
    let file = &dir.path(files[1]["file"].as_str().unwrap());
    fs::rename(file, dir.path("one")).unwrap();
    let refused = run("", export);
    assert!(
        refused.stdout.is_empty() && refused.stderr.contains("the set lacks the file of cluster b"),
        "{refused:?}"
    );
    assert_ne!(import(export, "--replace app/").code, Some(0));
    assert!(
        import("export app/ --backup one", "--replace app/").stderr.contains("only one cluster")
    );
    assert_eq!(count(), 103);
    fs::rename(dir.path("one"), file).unwrap();

    succeeded(import(export, "--replace app/"));
    assert_eq!((count(), text(team, "get app/07").len(), lock_keys()), (102, 20_000, held));
}
