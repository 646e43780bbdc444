//! The Shards panel of the web page, in a browser and with real clusters.

use crate::support::browser::Browser;
use crate::support::daemon::Setup;
use crate::support::dev::DevDir;
use crate::support::http::{Request, send_once};

/// The panel has a picture that shows each slot (a group of keys) in the color of the cluster that
/// owns the slot. This script counts the distinct colors in the picture's leftmost pixel column.
const COUNT_COLORS_SCRIPT: &str =
    "new Set(new Uint32Array(document.querySelector('canvas').getContext('2d')
    .getImageData(0, 0, 1, 512).data.buffer).filter((_, y) => y % 4 == 0)).size";

#[test]
fn the_clusters_their_slots_and_the_owner_of_a_key_are_shown() {
    let Some(browser) = Browser::start() else { return };
    let dev = DevDir::new();
    let ports = dev.up(3, 1);
    let tab = browser.open_panel(ports[0], "shards");
    // Each of the three clusters owns about a third of the 16,384 slots.
    tab.wait_text("tr", "5,462");
    assert_eq!(tab.evaluate(COUNT_COLORS_SCRIPT), 3);

    let route = send_once(ports[1], &Request::get("/carp/route?key=color")).unwrap().json();
    tab.fill("[aria-label=Key]", "color");
    tab.press("Enter");
    let (slot, owner) = (&route["slot"], route["owner"].as_str().unwrap());
    tab.wait_text("p", &format!("slot {slot}, which cluster {owner} owns"));

    tab.click("nav a", "Cluster");
    tab.wait_text(".fullness", &format!("Cluster {owner}: 0 % of --quota"));
    tab.wait_count(".fullness .columns", 3);
    browser.assert_clean_console(&[]);
}

#[test]
fn a_cluster_is_added_and_the_page_shows_the_slots_moving_to_it() {
    let Some(browser) = Browser::start() else { return };
    let dev = DevDir::new();
    let port = dev.up(3, 1)[0];
    let send_successfully = |request: Request<'_>| {
        let response = send_once(port, &request).unwrap();
        assert!(response.status < 300, "{}: {}", request.target, response.text());
    };
    for number in 0..300 {
        send_successfully(Request::put(&format!("/kv/{number}?timeout=100s"), &[b'x'; 4000]));
    }
    let mut setup = Setup::new(dev.sandbox.root(), "d1", dev.sandbox.reserve_port());
    setup.flags = vec!["--cluster-name".to_owned(), "d".to_owned()];
    let mut new_cluster = setup.start();
    new_cluster.wait_ready();
    send_successfully(Request::post("/carp/moves/pause?timeout=100s", b""));

    let tab = browser.open_panel(port, "shards");
    let confirm_dialog = || {
        tab.click("dialog .primary", "");
        tab.wait_count("dialog", 0);
    };
    tab.click("button", "Add a cluster");
    // The server's own time limit of 5 s can be too short on a busy machine.
    tab.evaluate(
        "{ const real = fetch; window.fetch = (path, options) => real(
            /^carp\\/[^?]*$/.test(path) && options.method != 'GET' ? path + '?timeout=100s' : path,
            options) }",
    );
    tab.fill("[name=id]", "d");
    tab.fill("[name=urls]", &format!("http://{}", setup.address()));
    confirm_dialog();
    tab.wait_text("p", "0 of 4,096 slots moved, paused.");
    // The new cluster serves no slot yet, but the page already draws stripes of its color on the
    // slots that will move to it.
    assert_eq!(tab.evaluate(COUNT_COLORS_SCRIPT), 4);

    tab.click("button", "Limit");
    tab.fill("[name=limit]", "0.03125");
    confirm_dialog();
    tab.wait_text("button", "Limit: 32 KiB/s");
    drop(new_cluster);
    tab.click("button", "Resume");
    confirm_dialog();
    tab.wait_text("p", "0 of 4,096 slots moved, stuck.");
    let _new_cluster = setup.start();
    tab.wait_for(r"/\n[12],\d+ of 4,096.*left|No slots are moving/.test(document.body.innerText)");
    tab.check_width_and_screenshot("shards");
    send_successfully(Request::put("/carp/limit?timeout=100s", br#"{"bytes_per_s":0}"#));
    tab.wait_text("section", "No slots are moving.");
    tab.wait_for("document.querySelector('table').innerText.match(/4,096/g).length == 4");

    send_successfully(Request::post("/carp/moves/pause?timeout=100s", b""));
    send_successfully(Request {
        body: br#"{"weight":2}"#,
        ..Request::new("PATCH", "/carp/members/d?timeout=100s")
    });
    tab.click("button", "Cancel");
    confirm_dialog();
    tab.wait_text("section", "No slots are moving.");
    browser.assert_clean_console(&["503"]);
}
