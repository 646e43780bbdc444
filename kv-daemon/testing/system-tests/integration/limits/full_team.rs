//! What a team at its quota can do for itself.

use serde_json::json;
use tempfile::TempDir;

use crate::backups::mirror::Mirror;
use crate::support::kv::{KvOutput, kv_with_stdin};
use crate::support::one_node::OneNode;
use crate::support::rights::Caller;
use crate::support::{budget, wait_for, wait_until};

/// That of a key from [`lines`] with a value of one byte.
const KEY_BYTES: usize = 130;
/// Enough for the key in which a mirror records its source.
const RECORD_BYTES: usize = 220;

/// Returns `root` and `pay`.
fn start() -> (OneNode, [Caller; 2]) {
    start_with("")
}

fn start_with(flags: &str) -> (OneNode, [Caller; 2]) {
    let node = OneNode::start(flags);
    wait_until("the level has risen", || 11 <= node.get("/metrics").metric("kv_cluster_level"));
    let root = Caller::nobody(node.port()).enable();
    let pay = root.add_team("pay");
    (node, [root, pay])
}

fn run(who: &Caller, line: &str, stdin: &str) -> KvOutput {
    let line = format!("-p {} --token {} {line}", who.port, who.token);
    kv_with_stdin(&Vec::from_iter(line.split(' ')), stdin.as_bytes())
}

#[track_caller]
fn kv(who: &Caller, line: &str) -> KvOutput {
    let output = run(who, line, "");
    assert_eq!(output.code, Some(0), "{line}: {}", output.stderr);
    output
}

/// `kv` repeats a refused write until its timeout, and a short one may end earlier requests too.
fn expect_refusal(who: &Caller, line: &str, stdin: &str, text: &str) {
    let output = wait_for("a refusal", || {
        let output = run(who, &format!("--timeout 5s {line}"), stdin);
        assert_ne!(output.code, Some(0), "{line}");
        Some(output).filter(|it| it.code == Some(1))
    });
    assert!(output.stderr.contains(text), "{line}: {}", output.stderr);
}

fn lines(name: char, count: usize, value: &str) -> String {
    String::from_iter((0..count).map(|it| format!("pay/{name}{it:04}\t{value}\n")))
}

fn write(who: &Caller, lines: &str) {
    assert_eq!(run(who, "import - --from lines", lines).code, Some(0));
}

fn keys(who: &Caller) -> String {
    let list = kv(who, "list pay/ --all");
    String::from_iter(list.text().split_inclusive('\n').filter(|it| !it.contains(".kv-mirror")))
}

fn revision(who: &Caller) -> u64 {
    let history = kv(who, "history pay/ --prefix --limit 1");
    history.text().split('\t').next().unwrap().parse().unwrap()
}

/// Leaves so many bytes free.
fn limit(root: &Caller, free: usize) {
    root.expect(200, "PUT /quotas?prefix=pay/&limit=1");
    let used = root.expect(200, "GET /quotas").json()[0]["used"].as_u64().unwrap() as usize;
    root.expect(200, &format!("PUT /quotas?prefix=pay/&limit={}", used + free));
}

/// The fewest keys that any revision since `first` has had.
fn fewest_keys(who: &Caller, first: u64) -> usize {
    let count = |it| kv(who, &format!("list pay/ --all --keys --at {it}")).text().lines().count();
    (first..=revision(who)).map(count).min().unwrap()
}

#[test]
fn an_undo_makes_room_only_if_its_result_fits() {
    let (_node, [root, pay]) = start();
    let good = lines('a', 1100, "1") + &lines('b', 1, "1");
    write(&pay, &good);
    let undo = format!("undo --to {} pay/ --prefix", revision(&pay));
    pay.expect(200, "DELETE /kv?prefix=pay/a");
    let bad = lines('0', 1099, "1") + &lines('b', 1, &"2".repeat(KEY_BYTES));
    write(&pay, &bad);
    let first = revision(&pay);

    limit(&root, 0);
    for line in [&format!("{undo} --dry-run"), &undo] {
        expect_refusal(&pay, line, "", "of its quota");
    }
    assert!(keys(&pay) == bad);
    limit(&root, 1);
    assert_eq!(kv(&pay, &format!("{undo} --dry-run")).text().lines().count(), 2200);
    kv(&pay, &undo);
    assert!(keys(&pay) == good);
    assert_eq!(fewest_keys(&pay, first), 1100 - 999);
}

#[test]
fn an_import_makes_room_only_if_its_file_is_whole_and_fits() {
    let (_node, [root, pay]) = start();
    let old = lines('m', 1099, "1") + &lines('z', 1, &"2".repeat(KEY_BYTES));
    write(&pay, &old);
    let (first, directory) = (revision(&pay), TempDir::new().unwrap());
    let (new, file) = (lines('a', 1100, "1") + &lines('z', 1, "1"), directory.path().join("new"));
    std::fs::write(&file, &new).unwrap();
    let import = format!("import {} --replace pay/ --yes", file.display());
    let refuse = |line: &str, stdin: &str, advice: &str| {
        expect_refusal(&pay, line, stdin, advice);
        assert_eq!(revision(&pay), first);
    };

    limit(&root, 0);
    refuse(&import, "", "nothing was deleted");
    refuse(&format!("{import} --dry-run"), "", "nothing was deleted");
    limit(&root, 1);
    assert_eq!(run(&pay, "import - --replace pay/", &new).code, Some(2), "it lacks --yes");
    refuse(&format!("import {}", file.display()), "", "--replace");
    refuse(&format!("{import} --lease 7"), "", "nothing was deleted");

    let plan = kv(&pay, &format!("{import} --dry-run")).stderr;
    assert!(plan.contains("create 1100 keys, change 1, delete 1099"), "{plan}");
    let report = kv(&pay, &import).stderr;
    assert!(report.contains("wrote 1101 keys") && report.contains("deleted 1099"), "{report}");
    assert!(keys(&pay) == new);
    assert_eq!(fewest_keys(&pay, first), 1100 - 999);
}

/// Returns a full team, and lines that fit in the place of its keys, but end with a value that is too large.
fn full_team_and_a_large_value() -> (OneNode, [Caller; 2], String) {
    let (node, [root, pay]) = start_with("--max-value-size 1KiB");
    write(&pay, &lines('m', 1200, "1"));
    limit(&root, 0);
    (node, [root, pay], lines('a', 1100, "1") + &lines('b', 1, &"2".repeat(2000)))
}

/// Regression: it deleted a thousand keys to make room, and then stopped at that value.
#[test]
fn an_import_makes_no_room_if_a_value_is_too_large() {
    let (_node, [_, pay], new) = full_team_and_a_large_value();
    let (old, directory) = (keys(&pay), TempDir::new().unwrap());
    let file = directory.path().join("new");
    std::fs::write(&file, new).unwrap();
    let output = run(&pay, &format!("import {} --replace pay/ --yes", file.display()), "");
    assert!(keys(&pay) == old, "{}", output.stderr);
    assert_ne!(output.code, Some(0));
    assert!(output.stderr.contains("`pay/b0000`"), "{}", output.stderr);
    assert!(output.stderr.contains("nothing was deleted"), "{}", output.stderr);
}

#[test]
fn a_mirror_makes_no_room_if_a_value_is_too_large() {
    let ((_a, [_, source]), (_b, [root, target], new)) = (start(), full_team_and_a_large_value());
    let old = keys(&target);
    write(&source, &old);
    limit(&root, RECORD_BYTES);
    let mut mirror = mirror(&source, &target, &["--delete"]);
    mirror.wait_for_text("following the changes");
    write(&source, &new);
    source.expect(200, "DELETE /kv?prefix=pay/m");
    wait_until("the mirror has tried", || mirror.log().contains("`pay/b0000`"));
    assert!(keys(&target) == old, "{}", mirror.log());
}

fn mirror(from: &Caller, to: &Caller, flags: &[&str]) -> Mirror {
    let tokens = ["--prefix", "pay/", "--token", &from.token, "--dest-token", &to.token];
    Mirror::start(from.port, to.port, &[&tokens, flags].concat())
}

/// Replaces the keys called `old` in the source, first by writing the new ones.
fn rotate(source: &Caller, target: &Caller, mirror: &Mirror, [old, new]: [char; 2]) {
    let (before, count) = (keys(target), keys(source).lines().count());
    let refusals = || mirror.log().matches("its quota").count();
    let known = refusals();
    write(source, &lines(new, count, "1"));
    wait_until("the mirror is refused", || known < refusals());
    assert!(keys(target) == before);
    source.expect(200, &format!("DELETE /kv?prefix=pay/{old}"));
    wait_until("the new keys arrive", || keys(target) == lines(new, count, "1"));
}

#[test]
fn a_mirror_makes_room_when_it_copies_and_when_it_follows() {
    let [(_a, [_, source]), (_b, [root, target])] = [start(), start()];
    write(&source, &lines('a', 1100, "1"));
    // Two more, in whose place the record of the source fits.
    write(&target, &lines('z', 1102, "1"));
    let first = revision(&target);
    limit(&root, 0);
    let mut mirror = mirror(&source, &target, &["--delete"]);
    mirror.wait_for_text("following the changes");
    assert!(keys(&target) == keys(&source));
    assert_eq!(fewest_keys(&target, first), 1100 - 999);
    rotate(&source, &target, &mirror, ['a', 'b']);
}

#[test]
fn both_mirrors_of_a_pair_make_room() {
    // Each mirror works as hard as a node.
    budget::reserve(6);
    let [(_a, a), (_b, b)] = [start(), start()];
    let mut mirrors = [mirror(&a[1], &b[1], &[]), mirror(&b[1], &a[1], &[])];
    mirrors.iter_mut().for_each(|it| it.wait_for_text("wins conflicts"));
    write(&a[1], &lines('a', 1100, "1"));
    wait_until("the keys arrive", || keys(&b[1]) == keys(&a[1]));
    for (source, target, mirror, names) in
        [(&a, &b, &mirrors[0], ['a', 'b']), (&b, &a, &mirrors[1], ['b', 'c'])]
    {
        limit(&target[0], 0);
        rotate(&source[1], &target[1], mirror, names);
        target[0].expect(200, "DELETE /quotas?prefix=pay/");
    }
    assert!(keys(&a[1]) == keys(&b[1]));
}

#[test]
fn a_team_finds_and_ends_what_is_its_own() {
    let (_node, [root, pay]) = start();
    let shop = root.add_team("shop");
    let grant = |who: &Caller| kv(who, "lease grant 1h").text().to_owned();
    let [shared, own, foreign] = [&pay, &pay, &shop].map(grant);
    kv(&shop, &format!("put shop/secret 1 --lease {}", shared.trim()));
    kv(&pay, &format!("put pay/eu/a 1 --lease {}", own.trim()));
    for key in ["flag", "flag2"] {
        root.expect(201, &format!("PUT /kv/{key} 1"));
    }
    let grant = json!({ "grant": [{ "keys": { "key": "flag" }, "read": true }] });
    root.expect(200, &format!("PATCH /auth/roles/pay {grant}"));
    for name in ["pay", "shop"] {
        kv(&root, &format!("quota set {name}/ 1MiB"));
    }

    let du = kv(&pay, "du");
    assert_eq!(du.text(), "9\t1\tpay/eu/\n5\t1\tflag\n");
    assert!(du.stderr.contains("2 keys") && du.stderr.contains("pay/ uses"), "{du:?}");
    assert!(!du.stderr.contains("shop") && !kv(&pay, "du --format json").text().contains("shop"));
    for line in ["lease list --user pay", "lease list"] {
        assert_eq!(kv(&pay, line).text(), shared.clone() + &own);
    }
    for line in ["du shop/", "lease list --user shop", "lease revoke --user file:pay"] {
        assert_eq!(run(&pay, line, "").code, Some(7), "{line}");
    }
    let revoked = run(&pay, "lease revoke --user pay", "");
    assert!(revoked.code == Some(7) && revoked.stderr.contains("revoked 1 lease"), "{revoked:?}");
    assert_eq!(kv(&root, "lease list").text(), shared + &foreign);
}

#[test]
fn a_quota_on_no_key_is_refused_and_one_on_too_many_gets_a_warning() {
    let (_node, [root, _]) = start();
    root.expect(400, "PUT /quotas?prefix=pay/*&limit=1MiB");
    assert!(run(&root, "quota set pay/* 1MiB", "").stderr.contains("no wildcard"));
    root.add_team("payout");
    for key in ["pay/a", "payroll/a", "web/a", "web:1"] {
        root.expect(201, &format!("PUT /kv/{key} 1"));
    }
    let warning = kv(&root, "--quiet quota set pay 1MiB").stderr;
    assert!(warning.contains("`payout/`, `payroll/`"), "{warning}");
    assert_eq!(kv(&root, "--quiet quota set web 1MiB").stderr, "");
    assert_eq!(kv(&root, "quota list").text().lines().count(), 2);
    assert!(kv(&root, "export pay/").stderr.contains("quotas are not copied"));
}
