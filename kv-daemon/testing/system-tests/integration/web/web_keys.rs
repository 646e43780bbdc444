//! Tests the Keys panel of the web page in a browser, with three real nodes.

use std::fs;
use std::time::Duration;

use serde_json::json;

use crate::support::browser::{Browser, Tab};
use crate::support::cluster::Cluster;
use crate::support::dev::DevDir;
use crate::support::http::Request;
use crate::support::kv::{kv_ok, kv_with_stdin};
use crate::support::wait_until;

const MARKUP: &str = "<img src=x onerror=alert(1)>";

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
    let mut cluster = Cluster::start(3, &[]);
    cluster.settle();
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
    tab.wait_value("textarea", MARKUP);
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
    tab.check_width_with_large_text();
    tab.click("td button", "Edit");
    tab.click("button", "Save");
    // Saving must keep the key's time to live.
    tab.wait_text(".editor", "version 4");
    tab.wait_text(".editor", "has a time to live of 1 h");
    assert_eq!(cluster.get(2, "/kv/app/config"), br#"{"retries":2}"#);

    // The editor shows changes from the store, as long as the user has not edited the value.
    cluster.put(2, "/kv/app/config", b"theirs");
    tab.wait_value("textarea", "theirs");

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
    tab.wait_red_buttons(".editor", &["Delete"]);
    tab.click("button", "Delete");
    tab.wait_red_buttons("dialog", &["Delete the key"]);
    tab.click("dialog .primary", "Delete");
    tab.wait_text("p", "No keys here.");
    browser.assert_clean_console(&["404"]);
}

#[test]
fn only_one_of_two_concurrent_edits_is_written() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = Cluster::start(3, &[]);
    cluster.settle();
    cluster.put(0, "/kv/color?ttl=1h", b"blue");
    let values = ["red", "green"];
    let tabs = [0, 1].map(|node| {
        let tab = browser.open_panel(cluster.ports()[node], "keys");
        tab.click(".row", "color");
        tab.wait_value("textarea", "blue");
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

    tabs[loser].wait_text(".editor", "The key has changed in the store");
    tabs[loser].wait_text(".conflict pre", values[1 - loser]);
    tabs[loser].wait_value("textarea", values[loser]);
    tabs[loser].wait_red_buttons(".conflict", &["Discard mine", "Overwrite it"]);
    tabs[loser].click("button", "Overwrite it");
    tabs[1 - loser].wait_value("textarea", values[loser]);
    // Regression: "Overwrite it" made the key permanent.
    let overwritten = cluster.call(2, &Request::get("/kv/color?timeout=100s"));
    assert_eq!(overwritten.header("kv-ttl-ms"), "3600000");
    browser.assert_clean_console(&["412"]);
}

/// JavaScript that scrolls the tree of keys for 20 frames, by about eight rows in each.
const SCROLL_SCRIPT: &str = "(async tree => {
    for (let frame = 0; frame < 20; frame++, tree.scrollTop += 233) {
        await new Promise(requestAnimationFrame);
    }
    return true;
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
    let leader = cluster.settle();
    let tab = browser.open_panel(cluster.ports()[cluster.others(leader)[0]], "keys");
    tab.click(".row", "user/");
    tab.wait_text(".row", "00001");
    tab.wait_for(SCROLL_SCRIPT);
    wait_until("the last key is shown", || {
        tab.press("End");
        tab.text(".tree").contains("09999")
    });
    // The tree has one row for the folder and one for each key, each 28 pixels high.
    assert_eq!(tab.evaluate("document.querySelector('.tree').scrollHeight"), 10_001 * 28);
    assert_eq!(tab.evaluate("document.querySelectorAll('.row').length < 50"), true);
    write_until_highlighted(&cluster, &tab, "user/09998");

    // Regression: the rows above the visible ones went only a few at a time.
    tab.evaluate("document.querySelector('.tree').scrollTop = 7000 * 28");
    tab.wait_text(".row", "07000");
    kv_ok(cluster.ports()[0], "delete user/ --prefix", "");
    tab.wait_text("p", "No keys here.");
    browser.assert_clean_console(&[]);
}

#[test]
fn folders_keys_and_leases_of_all_clusters_have_addresses() {
    let Some(browser) = Browser::start() else { return };
    let dev = DevDir::new();
    let port = dev.up(2, 1)[0];
    let run = |line: &str, input: &str| {
        let line = format!("-p {port} --timeout 60s {line}");
        let output = kv_with_stdin(&Vec::from_iter(line.split(' ')), input.as_bytes());
        assert_eq!(output.code, Some(0), "{}", output.stderr);
        output.text().trim().to_owned()
    };
    let lines = (0..3000).map(|number| format!("user/{number:04}\t{number}\n"));
    run("import -", &(String::from_iter(lines) + "user0\tx\nzone/a b/\u{e4}\tfound\n"));
    for number in 0..6 {
        let key = format!("services/web/{number}");
        run(
            &format!(
                "put {key} 10.0.0.1 --lease {}",
                run(&format!("lease grant 1h --key {key}"), "")
            ),
            "",
        );
    }

    let tab = browser.open_panel(port, "keys?key=user/2999");
    tab.wait_value("textarea", "2999");
    tab.wait_text(".row[aria-selected=true]", "2999");
    tab.evaluate("location.hash = '#keys?key=zone/a b/\u{e4}'");
    tab.wait_value("textarea", "found");

    tab.click("summary", "Leases");
    tab.wait_text(".leases", "6 leases");
    tab.wait_text(".leases td", "of 1 h");
    tab.click(".leases a", "services/web/5");
    tab.wait_text(".editor", "ends with lease");
    tab.evaluate("history.back()");
    tab.wait_value("textarea", "found");

    tab.evaluate("location.hash = '#keys?folder=services/'");
    tab.wait_text(".folder", "6 keys");
    tab.click(".row", "web/");
    tab.wait_for("location.hash == '#keys?folder=services/web/'");
    tab.wait_count(".row[aria-level='3']", 6);
    tab.resize(1280, 800);
    tab.wait_red_buttons(".folder", &["Delete folder"]);
    tab.check_width_and_screenshot("leases");
    tab.resize(375, 700);
    tab.check_width_and_screenshot("leases-phone");

    tab.evaluate("location.hash = '#keys?folder=user/'");
    tab.wait_text(".folder", "3,000 keys");
    tab.click("button", "Delete folder");
    tab.wait_text("dialog", "3,000 keys");
    tab.click("dialog .primary", "Delete");
    tab.wait_text(".deletion", "Deleted 3,000 keys");
    assert_eq!(run("list user --keys", ""), "user0");
    tab.wait_for("!document.querySelector('.tree').innerText.includes('user/')");
    tab.click("button", "Undo the delete");
    tab.wait_text("dialog", "It restores 3,000 keys.");
    tab.click("dialog .primary", "Undo");
    tab.wait_text("dialog", "Restored 3,000 keys.");
    assert_eq!(run("get user/2999", ""), "2999");
    browser.assert_clean_console(&[]);
}

#[test]
fn changes_are_shown_and_undone_also_for_deleted_keys_and_the_largest_folders_come_first() {
    let Some(browser) = Browser::start() else { return };
    let cluster = Cluster::start(1, &["--quota=64MiB", "--disk-quota=1MiB"]);
    let run = |line: &str| kv_ok(cluster.ports()[0], line, "").text().to_owned();
    cluster.put(0, "/kv/photos/2026/harbour", &[7; 300_000]);
    let lines = format!("app/color\tblue\napp/flags/beta\ton\napp/{MARKUP}\t{MARKUP}\n");
    kv_ok(cluster.ports()[0], "import -", &lines);
    run("delete app/ --prefix");
    cluster.put(0, "/kv/app/%3Cimg%20src=x%20onerror=alert(1)%3E", MARKUP.as_bytes());

    let tab = browser.open_panel(cluster.ports()[0], "keys?key=app/color");
    tab.wait_text(".editor", "does not exist");
    tab.click("button", "History");
    tab.wait_text(".editor td", "blue");
    kv_ok(cluster.ports()[0], "quota set photos/ 200MiB", "");
    tab.click("summary", "Space");
    tab.wait_text(".space", "2 keys, with 293 KiB");
    tab.wait_text(".space", "200 MiB");
    assert!(tab.text(".space td").contains("photos/") && tab.text(".space").contains("of --quota"));
    tab.click("summary", "Recent changes");
    tab.wait_text(".changes td", "deleted app/color");
    tab.click("button", "All keys");
    tab.wait_text(".changes td", "deleted 3 keys in app/");
    for (name, width) in [("changes", 1280), ("changes-phone", 375)] {
        tab.resize(width, 800);
        tab.check_width_and_screenshot(name);
    }
    run("put app/flags/beta off");
    tab.wait_text(".changes td", "created app/flags/beta");
    tab.click(".changes tr:nth-child(4) button", "Undo");
    tab.wait_text("dialog", "app/flags/beta: changed since");
    tab.click("dialog .primary", "Undo");
    tab.wait_text("dialog", "Restored 1 key.");
    tab.wait_value("textarea", "blue");
    tab.wait_text(".changes td", "about ");
    assert_eq!(
        (run("get app/flags/beta"), tab.evaluate("document.images.length")),
        ("off".into(), json!(0))
    );

    tab.click("dialog button", "Close");
    run("put app/lock mine --ttl 1h");
    tab.wait_text(".changes td", "created app/lock");
    tab.click(".changes td button", "Undo");
    tab.wait_text("dialog", "app/lock: it expires, and may be a held lock");
    tab.click("dialog button", "Close");
    tab.click("nav a", "Cluster");
    tab.wait_text(".fullness label:not(.warn)", "28 % of --disk-quota (293 KiB of 1 MiB)");
    cluster.put(0, "/kv/photos/2026/hills", &vec![7; 600_000]);
    tab.wait_text(".fullness .warn", "85 % of --disk-quota");
    browser.assert_clean_console(&["404"]);
}

#[test]
fn one_undo_takes_back_a_delete_in_two_clusters_or_says_what_remains() {
    let Some(browser) = Browser::start() else { return };
    let dev = DevDir::new();
    let port = dev.up(2, 1)[0];
    let lines = String::from_iter((10..50).map(|number| format!("app/{number}\tfirst\n")));
    kv_ok(port, "import -", &lines);
    let tab = browser.open_panel(port, "keys?folder=app/");
    tab.wait_text(".folder", "40 keys");
    tab.click("button", "Delete folder");
    tab.click("dialog .primary", "Delete");
    tab.wait_text(".deletion", "Deleted 40 keys");
    tab.click("summary", "Recent changes");
    tab.wait_text(".changes td", "deleted");
    tab.click(".changes td button", "Undo");
    tab.click("dialog .primary", "Undo");
    tab.wait_text("dialog", "Restored");
    assert_eq!(kv_ok(port, "list", "").text(), lines);
    tab.click("dialog button", "Close");
    tab.wait_count(".deletion button", 0);

    // The page has not made these revisions as one action.
    tab.wait_text(".changes tr:nth-child(2)", "created");
    tab.click(".changes td button", "Undo");
    tab.wait_text("dialog", "in other clusters remains");
    tab.click("dialog button", "Cancel");

    tab.evaluate("location.hash = '#keys?key=app/10'");
    tab.wait_value("textarea", "first");
    tab.click("button", "History");
    tab.wait_text(".editor td", "first");
    browser.assert_clean_console(&[]);
}
