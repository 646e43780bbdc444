//! Tests the web page in a browser, with real nodes: the Cluster, Log and Rates panels, and access
//! tokens.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::browser::{Browser, Tab};
use crate::support::cluster::Cluster;
use crate::support::http::{Request, send_once};
use crate::support::kv::{kv, new_token};
use crate::support::sandbox::Sandbox;
use crate::support::{SetOnDrop, number_from_env, wait_until};

/// The HTTP statuses of requests that fail during an election or a membership change.
const TRANSIENT_STATUSES: [&str; 3] = ["409", "503", "504"];

/// Clicks the confirm button of the open dialog until the dialog closes. The dialog stays open if
/// the cluster refuses the change.
fn confirm_dialog(tab: &Tab<'_>) {
    wait_until("the change is accepted", || {
        tab.click("dialog .primary", "");
        tab.wait_for("!document.querySelector('dialog .primary:disabled')");
        tab.evaluate("!document.querySelector('dialog[open]')") == true
    });
    tab.wait_count("dialog", 0);
}

#[test]
fn members_are_added_promoted_and_removed_and_leadership_is_handed_over() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = Cluster::prepare(4, &[]);
    let fourth_address = cluster.node_setup_mut(3).address();
    for node in 0..3 {
        cluster.node_setup_mut(node).peers.retain(|peer| *peer != fourth_address);
        cluster.spawn_node(node);
    }
    let leader = cluster.settle();
    let follower = (leader + 1) % 3;
    let tab = browser.open_panel(cluster.ports()[follower], "cluster");
    tab.wait_text(
        ".verdict",
        "3 of 3 voting nodes answer, and a write needs 2. Writes go on if 1 more fails.",
    );
    tab.wait_red_buttons("main", &["Remove"]);

    tab.click("button", "Make leader");
    let new_leader_name = tab.text("dialog h2").replace("Hand over to ", "");
    confirm_dialog(&tab);
    tab.wait_text(".member.leader", &new_leader_name);

    tab.click("button", "Add a node");
    tab.wait_text("dialog", "A write then needs 3 of 4 voters");
    tab.wait_red_buttons("dialog", &[]);
    tab.wait_text("dialog", "kv-daemon --id");
    tab.fill("[name=address]", &format!("http://{fourth_address}/"));
    tab.click("[name=replica]", "");
    tab.press("Enter");
    tab.wait_text("dialog .bad", &format!("No node answers at {fourth_address}"));
    // Give the new node a peer that never answers, so that it neither forms a cluster nor joins one
    // by itself.
    cluster.node_setup_mut(3).peers = vec![format!("127.0.0.1:{}", cluster.sandbox.reserve_port())];
    cluster.spawn_node(3);
    confirm_dialog(&tab);
    tab.wait_text(".member.learner", "a read replica");
    tab.check_width_and_screenshot("cluster");

    tab.click("[aria-label='Promote: node4']", "");
    confirm_dialog(&tab);
    cluster.wait_voters(&[0, 1, 2, 3]);
    tab.wait_text(".verdict", "4 of 4 voting nodes answer, and a write needs 3.");
    tab.click("[aria-label='Remove: node4']", "");
    tab.wait_text("dialog", "A write then needs 2 of 3 voters");
    tab.wait_red_buttons("dialog", &["Remove node4"]);
    confirm_dialog(&tab);
    cluster.wait_voters(&[0, 1, 2]);
    tab.wait_count(".member", 3);
    browser.assert_clean_console(&TRANSIENT_STATUSES);
}

#[test]
fn each_member_shows_its_leader_priority() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.node_setup_mut(2).flags.push("--leader-priority=7".to_owned());
    cluster.start_nodes(0..3);
    wait_until("the preferred node leads", || cluster.wait_leader() == 2);
    let tab = browser.open_panel(cluster.ports()[0], "cluster");
    let priorities = "[...document.querySelectorAll('.member dt')]
        .filter((it) => it.textContent === 'priority').map((it) => it.nextSibling.textContent)";
    tab.wait_for(&format!("{priorities}.join() === '0,0,7'"));
    tab.wait_text(".member.leader", "node3");
    browser.assert_clean_console(&TRANSIENT_STATUSES);
}

/// Set `RATES_SECONDS=60` to collect rates for longer, so that the screenshot shows more data.
#[test]
fn the_log_and_rates_panels_keep_updating_when_the_leader_is_killed() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.settle();
    let follower = cluster.others(leader)[0];
    let port = cluster.ports()[follower];
    let tab = browser.open_panel(port, "log");
    cluster.put(leader, "/kv/color", b"blue");
    tab.wait_text("td", "put color");
    let index = cluster.health(leader).unwrap().commit_index;
    tab.wait_count(&format!(".entry.applied[title^='entry {index} ']"), 3);

    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop_guard = SetOnDrop(&is_done);
        scope.spawn(|| {
            for number in (0..).take_while(|_| !is_done.load(Ordering::SeqCst)) {
                let _ = send_once(port, &Request::put(&format!("/kv/job/{number}"), b"queued"));
                // Change the pace every 50 writes, so that the Rates charts are not flat.
                std::thread::sleep(Duration::from_millis(20 + number / 50 % 5 * 15));
            }
        });
        tab.wait_text("td", "put job/");
        cluster.kill(leader);
        tab.wait_text(".verdict", &format!("Working without {}.", cluster.name(leader)));
        tab.wait_text(".log.unreachable", "behind");
        let new_leader = cluster.wait_leader();
        let term = cluster.health(new_leader).unwrap().term;
        tab.wait_text(".timeline", &format!("term {term}: {}", cluster.name(new_leader)));
        tab.wait_text(".log.leader .entry", &format!("term {term}"));
        tab.check_width_and_screenshot("log");

        tab.click("nav a", "Rates");
        std::thread::sleep(Duration::from_secs(number_from_env("RATES_SECONDS", 0) as u64 / 2));
        cluster.take_snapshot(follower);
        std::thread::sleep(Duration::from_secs(number_from_env("RATES_SECONDS", 0) as u64 / 2));
        tab.wait_text(".legend", "taken 1");
        for legend_label in ["HTTP", "p99", "syncs", "process"] {
            tab.wait_for(&format!("/{legend_label} [\\d.]*[1-9]/.test(document.body.innerText)"));
        }
        tab.set_color_scheme("dark");
        tab.check_width_and_screenshot("rates");
    });
    browser.assert_clean_console(&TRANSIENT_STATUSES);

    // The page keeps working after the node that served it is killed.
    cluster.kill(follower);
    tab.wait_text(".verdict", "The node does not answer. Try node");
    tab.click("nav a", "Cluster");
    tab.wait_text(".verdict", "The panels are old");
    tab.wait_count(".member", 3);
    tab.wait_buttons("main", &[]);
    cluster.start_all();
    tab.wait_text(".verdict", "Healthy.");
    tab.wait_text("button", "Add a node");
    browser.assert_clean_console(&["net::ERR_", "503"]);
}

#[test]
fn a_write_waits_while_two_of_three_nodes_are_dead_and_the_page_says_why() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = Cluster::start(3, &[]);
    let survivor = cluster.settle();
    for key in ["color", "shape", "size", "owner", "price"] {
        cluster.put(survivor, &format!("/kv/{key}"), b"1");
    }
    let tab = browser.open_panel(cluster.ports()[survivor], "log");
    let index = cluster.health(survivor).unwrap().commit_index;
    tab.wait_count(&format!(".entry.applied[title^='entry {index} ']"), 3);
    let others = cluster.others(survivor);
    others.iter().for_each(|other| cluster.kill(*other));
    // Usually the leader has not stepped down yet when the write arrives, and appends it to its
    // log. If it has stepped down, the page retries the write.
    tab.click("button", "Try a write");

    tab.wait_text(".verdict", "Only 1 of 3 voting nodes answers, and a write needs 2.");
    tab.wait_text("details", "Now there is no leader.");
    tab.wait_text(".why", "1 copy, but 2 are needed");
    tab.wait_for("/has been waiting for [\\d.]+ s: 2 nodes must/.test(document.body.innerText)");
    tab.check_width_and_screenshot("no-majority-log");
    tab.click("nav a", "Cluster");
    tab.wait_count(".member.unreachable", 2);
    tab.wait_text(".fullness", "0 % of --quota");
    tab.check_width_and_screenshot("no-majority-cluster");

    tab.resize(390, 800);
    tab.set_color_scheme("dark");
    tab.click("nav a", "Log");
    tab.wait_text(".bar", "The test write has been waiting");
    tab.check_width_and_screenshot("no-majority-phone");
    assert_eq!(cluster.call(survivor, &Request::get("/kv/ui/test?stale")).status, 404);

    cluster.spawn_node(others[0]);
    tab.wait_text(".bar", "The test write was confirmed");
    tab.wait_count(".why", 0);
    assert!(!cluster.get(others[0], "/kv/ui/test").is_empty());
    browser.assert_clean_console(&["503"]);
}

#[test]
fn the_page_can_do_only_what_its_token_allows() {
    let Some(browser) = Browser::start() else { return };
    let sandbox = Sandbox::new();
    let path = |name: &str| sandbox.path(name).display().to_string();
    let (token_file, cert_dir) = (path("tokens"), path("certs"));
    assert_eq!(kv(&["dev", "certs", &cert_dir]).code, Some(0));
    let admin_token = new_token(&token_file, "admin", &["--role", "admin"]);
    let token_file_without_reader = std::fs::read(&token_file).unwrap();
    let reader_token = new_token(&token_file, "reader", &["--prefix", "app/"]);
    let flags = format!(
        "--auth-file {token_file} --peer-cert {cert_dir}/node.pem --peer-key {cert_dir}/node-key.pem \
         --peer-ca {cert_dir}/ca.pem"
    );
    let mut cluster = Cluster::prepare(3, &flags.split(' ').collect::<Vec<_>>());
    cluster.start_all();
    let bearer = format!("Authorization: Bearer {admin_token}");
    let call_as_admin = |request: Request<'_>| cluster.call(0, &request.with_headers(&[&bearer]));
    for target in ["/kv/app/color", "/kv/secret"] {
        wait_until("the key is written", || {
            call_as_admin(Request::put(target, b"blue")).status < 300
        });
    }
    // Open the page on a follower: node 1 if node 0 is the leader, and node 0 otherwise.
    let is_leader = call_as_admin(Request::get("/health")).json()["role"] == "leader";
    let tab = browser.open_panel(cluster.ports()[usize::from(is_leader)], "log");
    let enter_token = |token: &str| {
        tab.fill("[name=token]", token);
        tab.press("Enter");
    };

    tab.wait_text("dialog", "This cluster needs a token.");
    enter_token("wrong");
    tab.wait_text("dialog", "The token was refused.");
    enter_token(&reader_token);
    tab.wait_text("td", "put app/color");
    tab.wait_text("td", "your token may not see it");
    assert!(!tab.text("body").contains("secret"));
    // The follower uses its certificate to ask the leader for the log positions of the other nodes.
    tab.wait_count(".entry.applied[title^='entry 1 ']", 3);

    tab.click("nav a", "Cluster");
    tab.wait_text("header", "signed in as reader");
    tab.wait_count(".member", 3);
    tab.wait_count("main button", 0);

    tab.click("nav a", "Keys");
    tab.click(".row", "app/");
    tab.click(".row", "color");
    tab.wait_text(".editor", "You may not write this key.");

    // Revoke the reader's token: restore the token file as it was before that token was added.
    std::fs::write(&token_file, token_file_without_reader).unwrap();
    tab.wait_text("dialog", "The token was refused.");
    tab.wait_text("header", "not signed in");
    assert!(!tab.text("body").contains("app/color"));
    browser.assert_clean_console(&["401"]);
}
