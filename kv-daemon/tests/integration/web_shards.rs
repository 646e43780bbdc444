//! The Shards panel of the web page, in a browser and with real clusters.

use crate::support::browser::Browser;
use crate::support::dev::DevDir;
use crate::support::http::{Request, send_once};

/// How many colors the slot map has at the left edges of its squares.
const COLORS: &str = "new Set(new Uint32Array(document.querySelector('canvas').getContext('2d')
    .getImageData(0, 0, 1, 512).data.buffer).filter((_, y) => y % 4 == 0)).size";

#[test]
fn the_clusters_their_slots_and_the_owner_of_a_key_are_shown() {
    let Some(browser) = Browser::start() else { return };
    let dev = DevDir::new();
    let ports = dev.up(3, 1);
    let tab = browser.open_panel(ports[0], "shards");
    tab.wait_text("tr", "5,462");
    assert_eq!(tab.evaluate(COLORS), 3);

    let route = send_once(ports[1], &Request::get("/carp/route?key=color")).unwrap().json();
    tab.fill("[aria-label=Key]", "color");
    tab.press("Enter");
    let (slot, owner) = (&route["slot"], route["owner"].as_str().unwrap());
    tab.wait_text("p", &format!("slot {slot}, which cluster {owner} owns"));
    tab.screenshot("shards");
    browser.assert_clean_console(&[]);
}
