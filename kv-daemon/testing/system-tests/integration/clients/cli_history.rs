//! `kv history`, `undo` and `--at` at a follower, and with several clusters.

use crate::support::cluster::Cluster;
use crate::support::dev::DevDir;
use crate::support::http::Request;
use crate::support::kv::{kv_at, kv_ok};
use crate::support::wait_until;

fn run(port: u16, line: &str) -> String {
    kv_ok(port, line, "").text().to_owned()
}

/// Deletes a prefix, and returns the command that it has printed to take that back.
fn delete(port: u16, prefix: &str) -> String {
    let output = kv_ok(port, &format!("delete {prefix} --prefix"), "");
    output
        .stderr
        .split_once(&format!("back: kv -p {port} "))
        .expect("it says how")
        .1
        .trim()
        .to_owned()
}

#[test]
fn many_keys_and_large_values_come_back_through_a_follower_until_the_history_is_gone() {
    let mut cluster = Cluster::start(2, &["--history-bytes=8MiB"]);
    let follower = 1 - cluster.settle();
    let port = cluster.ports()[follower];
    let lines = String::from_iter((0..3000).map(|number| format!("app/{number:04}\t{number}\n")));
    kv_ok(port, "import -", &lines);
    let large = Vec::from_iter((0..5_000_000_u32).map(|it| (it % 251) as u8));
    cluster.put(follower, "/kv/app/large", &large);
    cluster.put(follower, "/kv/app/medium", &large[..900_000]);
    let before = run(port, "du");
    let undo = delete(port, "app/");
    let earlier = undo[5..].parse::<u64>().unwrap() - 1;
    assert!(kv_ok(port, &format!("get app/large --at {earlier}"), "").stdout == large);

    assert!(kv_ok(port, &undo, "").stderr.starts_with("restored 3002 keys (`app/0000`, "));
    assert_eq!((run(port, "du"), run(port, "list app/ --end app/a --all")), (before, lines));
    assert!(cluster.get(follower, "/kv/app/large") == large);
    assert!(cluster.get(follower, "/kv/app/medium") == large[..900_000]);

    cluster.put(follower, "/kv/app/large", b"");
    wait_until("the delete has left the history", || {
        let dry_run = format!("/undo?rev={}&dry_run", earlier + 1);
        cluster.call(follower, &Request::post(&dry_run, b"")).status == 410
    });
    assert!(kv_at(port, &format!("{undo} --dry-run")).stderr.contains("has left the history"));
    assert!(kv_ok(port, "history", "").stderr.contains("the history begins at"));
}

#[test]
fn with_several_clusters_a_position_names_the_moment() {
    let dev = DevDir::new();
    let port = dev.up(2, 1)[0];
    let lines = String::from_iter((0..40).map(|number| format!("app/{number:02}\tvalue\n")));
    kv_ok(port, "import -", &format!("{lines}{{t}}/k\t1\n"));
    assert_eq!(run(port, "du"), "440\t40\tapp/\n6\t1\t{t}/\n");
    let sized = kv_ok(port, "list app/ --keys --format json", "").json();
    let items = sized["items"].as_array().unwrap();
    assert!(items.len() == 40 && items.iter().all(|it| it["bytes"] == 5), "{sized}");

    let undo = delete(port, "app/");
    let steps = Vec::from_iter(undo[5..].split(',').map(|it| it.split_once('=').unwrap()));
    assert_eq!(steps.len(), 2, "{undo}");
    let history = run(port, "history app/ --prefix --limit 1");
    assert!(
        steps.iter().all(|(name, it)| history.contains(&format!("{name}={it}\tdeleted"))),
        "{history}"
    );
    let earlier =
        steps.iter().map(|(name, it)| format!("{name}={}", it.parse::<u64>().unwrap() - 1));
    let earlier = Vec::from_iter(earlier);
    assert_eq!(run(port, &format!("list app/ --at {}", earlier.join(","))), lines);
    assert_eq!(run(port, &format!("get app/07 --at {}", earlier.join(","))), "value");
    for line in ["undo 3", "list --at 3"] {
        assert!(kv_at(port, line).stderr.contains("each cluster has its own revisions"));
    }

    // Keys come back in the cluster that owns them now.
    let undo_of_tag = delete(port, "{t}/");
    let other = if undo_of_tag.contains("a=") { "b" } else { "a" };
    run(port, &format!("carp move {{t}} {other} --yes"));
    run(port, &undo_of_tag);
    run(port, &undo);
    assert_eq!(run(port, "list"), format!("{lines}{{t}}/k\t1\n"));

    assert!(kv_ok(port, "-q history --before a=3", "").stderr.contains("does not name b"));
    dev.kill_process("b1");
    let part = kv_at(port, "history --timeout 10s");
    assert!(part.code == Some(8) && part.stderr.contains("b is missing"), "{part:?}");
}
