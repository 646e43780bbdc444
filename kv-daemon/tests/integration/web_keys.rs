//! Tests the Keys panel of the web page in a browser, with three real nodes. Also measures the
//! page's CPU cost and speed.
//!
//! `COST_SECONDS=20 cargo test --workspace --test integration web_keys::ten -- --nocapture`
//! prints the measurements that are quoted in `docs/performance.md`.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::browser::{Browser, Tab};
use crate::support::cluster::Cluster;
use crate::support::http::Request;
use crate::support::{number_from_env, wait_until};

const MARKUP: &str = "<img src=x onerror=alert(1)>";

fn wait_for_editor_value(tab: &Tab<'_>, value: &str) {
    tab.wait_for(&format!("document.querySelector('textarea').value == {}", json!(value)));
}

/// Writes `key` until the page highlights its row. One write may not be enough: on a busy machine
/// the test can miss the brief highlight.
fn write_until_highlighted(cluster: &Cluster, tab: &Tab<'_>, key: &str) {
    wait_until(&format!("{key} is highlighted"), || {
        cluster.put(0, &format!("/kv/{key}"), b"on");
        std::thread::sleep(Duration::from_millis(200));
        tab.text(".row.changed").contains(key.rsplit('/').next().unwrap())
    });
}

#[test]
fn keys_are_browsed_edited_uploaded_and_downloaded() {
    let Some(browser) = Browser::start() else { return };
    let cluster = Cluster::start(3, &[]);
    for (key, value) in [
        ("app/config", &br#"{"retries":1}"#[..]),
        ("app/config", br#"{"retries":2}"#),
        ("app/config?ttl=1h", br#"{"retries":3,"id":12345678901234567891}"#),
        ("app/flags/beta", b"off"),
        ("app/flags/search", b"on"),
        ("app/../%ff%00", b"\x00\xffA"),
        ("services/web/1", b"10.0.0.1:80"),
        ("%3Cimg%20src=x%20onerror=alert(1)%3E", MARKUP.as_bytes()),
    ] {
        cluster.put(0, &format!("/kv/{key}"), value);
    }
    let tab = browser.open_panel(cluster.ports()[1], "keys");

    // Markup in keys and values is shown as plain text.
    tab.click(".row", MARKUP);
    wait_for_editor_value(&tab, MARKUP);
    tab.wait_text(".editor h2", MARKUP);
    assert_eq!(tab.evaluate("document.images.length"), 0);

    // Navigate by keyboard to a binary key that contains `../`, which is special in a URL.
    for folder in ["../", "\\xff\\x00"] {
        tab.press("ArrowDown");
        tab.press("ArrowRight");
        tab.wait_text(".row", folder);
    }
    tab.press("ArrowDown");
    tab.press("Enter");
    tab.wait_text("pre", "00 ff 41");

    tab.click(".row", "flags/");
    tab.click(".row", "config");
    tab.wait_text(".editor", "version 3");
    tab.click("button", "JSON");
    tab.wait_text("pre", "\n  \"id\": 12345678901234567891\n");
    tab.click("button", "History");
    tab.wait_text("td", r#"{"retries":1}"#);
    write_until_highlighted(&cluster, &tab, "app/flags/beta");
    tab.check_width_and_screenshot("keys");
    tab.click("td button", "Edit");
    tab.click("button", "Save");
    // Saving must keep the key's time to live.
    tab.wait_text(".editor", "version 4");
    tab.wait_text(".editor", "expires 1 h after each write");
    assert_eq!(cluster.get(2, "/kv/app/config"), br#"{"retries":2}"#);

    // The editor shows changes from the store, as long as the user has not edited the value.
    cluster.put(2, "/kv/app/config", b"theirs");
    wait_for_editor_value(&tab, "theirs");

    tab.click("button", "New key");
    tab.fill("[name=key]", "photo");
    tab.press("Enter");
    tab.wait_text(".editor", "does not exist");
    let photo: Vec<u8> = (0..300_000_u32).map(|number| (number % 251) as u8).collect();
    fs::write(cluster.sandbox.path("upload"), &photo).unwrap();
    tab.choose_file(&cluster.sandbox.path("upload"));
    tab.click("dialog .primary", "Upload");
    tab.wait_text("pre", "too large to show");
    assert!(cluster.get(0, "/kv/photo") == photo);
    let downloads = browser.allow_downloads();
    tab.click("button", "Download");
    wait_until("it is downloaded", || {
        fs::read(downloads.join("photo")).is_ok_and(|it| it == photo)
    });

    tab.fill("[type=search]", "pho");
    tab.wait_count(".row", 1);
    tab.click("button", "Delete");
    tab.click("dialog .primary", "Delete");
    tab.wait_text("p", "No keys here.");
    browser.assert_clean_console(&["404"]);
}

#[test]
fn only_one_of_two_concurrent_edits_is_written() {
    let Some(browser) = Browser::start() else { return };
    let cluster = Cluster::start(3, &[]);
    cluster.put(0, "/kv/color", b"blue");
    let values = ["red", "green"];
    let tabs = [0, 1].map(|node| {
        let tab = browser.open_panel(cluster.ports()[node], "keys");
        tab.click(".row", "color");
        wait_for_editor_value(&tab, "blue");
        tab.fill("textarea", values[node]);
        tab
    });
    tabs.iter().for_each(|tab| tab.click("button", "Save"));
    let has_won = tabs.each_ref().map(|tab| {
        tab.wait_for("/Saved|Nothing was written/.exec(document.body.innerText)?.[0]") == "Saved"
    });
    assert_ne!(has_won[0], has_won[1]);
    let loser = usize::from(has_won[0]);
    assert_eq!(cluster.get(2, "/kv/color"), values[1 - loser].as_bytes());

    tabs[loser].wait_text(".editor", "Somebody else has written revision");
    wait_for_editor_value(&tabs[loser], values[loser]);
    tabs[loser].click("button", "Overwrite it");
    wait_for_editor_value(&tabs[1 - loser], values[loser]);
    browser.assert_clean_console(&["412"]);
}

/// JavaScript that scrolls the tree of keys by about eight rows per frame, and returns the times
/// between frames, sorted. The caller replaces `FRAMES` by the number of frames.
const SCROLL_SCRIPT: &str = "(async tree => {
    const [times, frame] = [[], () => new Promise(requestAnimationFrame)];
    for (let before = await frame(); times.length < FRAMES; tree.scrollTop += 233) {
        const now = await frame();
        times.push(now - before);
        before = now;
    }
    return times.sort((a, b) => a - b);
})(document.querySelector('.tree'))";

#[test]
fn ten_thousand_keys_can_be_scrolled_and_only_the_visible_ones_are_drawn() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = Cluster::start(3, &[]);
    let put = |number| json!({"put": {"key": format!("user/{number:05}"), "value": "x"}});
    let batch = json!({ "success": Vec::from_iter((0..10_000).map(put)) }).to_string();
    wait_until("the keys are written", || {
        cluster.call(0, &Request::post("/txn", batch.as_bytes())).status == 200
    });
    let leader = cluster.wait_leader();
    let nodes = [cluster.others(leader)[0], leader];
    let measured_seconds = number_from_env("COST_SECONDS", 0);
    let cpu_without_page =
        [0, 10].map(|write_rate| cpu_percent(&mut cluster, nodes, write_rate, measured_seconds));

    let tab = browser.open_panel(cluster.ports()[nodes[0]], "keys");
    tab.click(".row", "user/");
    tab.wait_text(".row", "00001");
    let frame_intervals_ms = tab.wait_for(
        &SCROLL_SCRIPT.replace("FRAMES", if measured_seconds == 0 { "20" } else { "1200" }),
    );
    wait_until("the last key is shown", || {
        tab.press("End");
        tab.text(".tree").contains("09999")
    });
    // The tree has one row for the folder and one for each key, each 28 pixels high.
    assert_eq!(tab.evaluate("document.querySelector('.tree').scrollHeight"), 10_001 * 28);
    assert_eq!(tab.evaluate("document.querySelectorAll('.row').length < 50"), true);
    write_until_highlighted(&cluster, &tab, "user/09998");

    if measured_seconds != 0 {
        let cpu_with_page = [0, 10]
            .map(|write_rate| cpu_percent(&mut cluster, nodes, write_rate, measured_seconds));
        println!("% of a core of [the page's follower, the leader], idle and at 10 writes/s:");
        println!(
            "  without the page {cpu_without_page:.2?}\n  with the page    {cpu_with_page:.2?}"
        );
        let [median, p99, longest] =
            [600, 1188, 1199].map(|rank| frame_intervals_ms[rank].as_f64().unwrap());
        println!("ms between frames: median {median:.1}, p99 {p99:.1}, longest {longest:.1}");
        println!("ms until the first paint: {:.0?}", first_paint_times_ms(&tab));
    }
    browser.assert_clean_console(&[]);
}

/// Measures the CPU usage of two nodes in percent of a core, while the second node receives writes
/// at the given rate (at most 10 per second).
fn cpu_percent(
    cluster: &mut Cluster,
    nodes: [usize; 2],
    writes_per_second: u32,
    seconds: usize,
) -> [f64; 2] {
    let pids = nodes.map(|node| cluster.daemon(node).pid());
    let cpu_nanos = |pid: u32| -> f64 {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        let stats = threads.flat_map(|thread| fs::read_to_string(thread.path().join("schedstat")));
        stats.filter_map(|stat| stat.split(' ').next()?.parse::<f64>().ok()).sum()
    };
    let (cpu_nanos_before, started_at) = (pids.map(cpu_nanos), Instant::now());
    for tick in 0..10 * seconds as u32 {
        if tick % 10 < writes_per_second {
            cluster.put(nodes[1], "/kv/user/09999", b"z");
        }
        let next_tick_at = started_at + Duration::from_millis(100) * (tick + 1);
        std::thread::sleep(next_tick_at.saturating_duration_since(Instant::now()));
    }
    let elapsed_nanos = started_at.elapsed().as_nanos() as f64;
    [0, 1].map(|node| 100.0 * (cpu_nanos(pids[node]) - cpu_nanos_before[node]) / elapsed_nanos)
}

/// Loads the page eleven times without the cache. Returns the times to the first contentful paint,
/// in milliseconds and sorted.
fn first_paint_times_ms(tab: &Tab<'_>) -> Vec<f64> {
    let reload_and_measure = |_| {
        tab.evaluate("window.isOld = true");
        tab.call("Page.reload", json!({"ignoreCache": true}));
        tab.wait_for("!window.isOld && !!document.querySelector('.row')");
        tab.wait_for("performance.getEntriesByName('first-contentful-paint')[0]?.startTime")
    };
    let mut times: Vec<f64> =
        (0..11).map(reload_and_measure).filter_map(|it| it.as_f64()).collect();
    times.sort_by(f64::total_cmp);
    times
}
