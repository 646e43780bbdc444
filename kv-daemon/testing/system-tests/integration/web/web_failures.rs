//! What the web page says when another cluster is full, or fails.

use std::fs;

use kv_api::key_range::KeyRange;
use kv_api::transaction::{Command, KeyOrRange, Operation};
use kv_service::codec::encode_request;
use kv_service::store::command::CommandRules;

use crate::support::browser::{Browser, Tab};
use crate::support::forwarded_port::ForwardedPort;
use crate::support::rights::Caller;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};

/// Whether a node asks another cluster to delete the folder `cut/`.
fn has_delete(bytes: &[u8]) -> bool {
    let then = vec![Operation::Delete(KeyOrRange::Range(KeyRange::with_prefix(b"cut/")))];
    let delete = encode_request(Command { then, ..Command::default() }.into_request()).head;
    bytes.windows(delete.len()).any(|it| it == &delete[..])
}

/// Two clusters. The connection from `a` to `b` breaks whenever it carries the delete of `cut/`.
fn start_store() -> (ShardedClusters, ForwardedPort) {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let mut store = ShardedClusters::prepare(&layout);
    let (port, file) = (store.clusters[1].sandbox.reserve_port(), store.path("carp.json"));
    let map = fs::read_to_string(&file).unwrap();
    fs::write(file, map.replace(&format!(":{}\"", store.port(1)), &format!(":{port}\""))).unwrap();
    store.clusters[1].node_setup_mut(0).flags.push(format!("--advertise=127.0.0.1:{port}"));
    let link = ForwardedPort::open_until(port, store.port(1), has_delete);
    store.start_all(2);
    store.settle();
    (store, link)
}

fn delete_folder(tab: &Tab<'_>, prefix: &str) {
    tab.evaluate(&format!("location.hash = '#keys?folder={prefix}'"));
    tab.wait_text(".folder h2", prefix);
    tab.click("button", "Delete folder");
    tab.click("dialog .primary", "Delete");
}

#[test]
fn the_page_says_what_was_done_when_a_cluster_fails_midway() {
    let Some(browser) = Browser::start() else { return };
    let (mut store, _link) = start_store();
    let node = Caller::nobody(store.port(0));
    let [cut, whole] = ["cut/", "whole/"].map(|it| [0, 1].map(|owner| store.key_of(owner, it)));
    for key in cut.iter().chain(&whole) {
        node.expect(201, &format!("PUT /kv/{key} 1"));
    }
    let expect = |status, key: &String| drop(node.expect(status, &format!("GET /kv/{key}")));
    let tab = browser.open_panel(node.port, "keys");

    delete_folder(&tab, "cut/");
    tab.wait_text(".deletion", "Deleted the keys of cut/ in cluster a, and then failed.");
    tab.wait_text(".deletion", "An undo restores 1 key");
    expect(404, &cut[0]);
    expect(200, &cut[1]);
    tab.click("button", "Undo the delete");
    tab.click("dialog .primary", "Undo");
    tab.wait_text("dialog", "Restored 1 key.");
    tab.click("dialog button", "Close");
    expect(200, &cut[0]);

    delete_folder(&tab, "whole/");
    tab.wait_text(".deletion", "An undo restores 2 keys");
    tab.click("button", "Undo the delete");
    tab.wait_text("dialog", "It restores 2 keys.");
    store.clusters[1].kill(0);
    tab.click("dialog .primary", "Undo");
    tab.wait_text("dialog", "Restored 1 key.");
    tab.wait_text("dialog", "Cluster b: ");
    assert_eq!(tab.text("dialog h2"), "Undone in part");
    tab.click("dialog button", "Close");
    expect(200, &whole[0]);

    // What the other cluster answers is still shown.
    tab.click("summary", "Recent changes");
    tab.wait_text(".changes td", &format!("created {}", whole[0]));
    tab.click("nav a", "Cluster");
    tab.wait_text(".fullness .warn", "Cluster b: ");
    tab.wait_text(".fullness label", "Cluster a: 0 % of --quota");

    store.clusters[1].start_node(0);
    tab.click("nav a", "Keys");
    tab.wait_text(".deletion", "An undo restores 1 key");
    tab.click("button", "Undo the delete");
    tab.click("dialog .primary", "Undo");
    tab.wait_text("dialog", "Restored 1 key.");
    tab.click("dialog button", "Close");
    expect(200, &whole[1]);

    // A prefix is full in the cluster that does not serve the page.
    node.expect(201, &format!("PUT /kv/{} {}", store.key_of(1, "pay/"), "x".repeat(10_080)));
    node.expect(200, "PUT /quotas?prefix=pay/&limit=10KiB");
    tab.wait_text("#verdict", "Cluster b: a prefix uses 99 % of its quota: \"pay/\"");
    tab.wait_text("#verdict", "so writes are being refused");
    tab.wait_text("#verdict", "Needs attention");

    for (panel, text) in [
        ("Keys", "created"),
        ("Cluster", "of pay/"),
        ("Log", "Elections"),
        ("Rates", "Disk space"),
        ("Shards", "first node"),
    ] {
        tab.click("nav a", panel);
        tab.wait_text("#panel", text);
        tab.check_width_with_large_text();
    }
    browser.assert_clean_console(&["503", "504"]);
}
