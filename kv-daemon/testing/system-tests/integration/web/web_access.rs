//! Tests users, roles and tokens in the web page, and the Keys panel of a client with few rights.

use serde_json::{Value, json};

use crate::support::browser::{Browser, Tab};
use crate::support::cluster::Cluster;
use crate::support::http::{Request, Response};
use crate::support::rights::Caller;

/// A name that is markup, and needs escapes in a URL.
const NAME: &str = "<img src=x>/ü?";

fn call(cluster: &Cluster, token: &str, method: &str, target: &str, body: &Value) -> Response {
    let bearer = format!("Authorization: Bearer {token}");
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let request = Request { body: body.as_bytes(), ..Request::new(method, target) };
    cluster.call(0, &request.with_headers(&[&bearer]))
}

fn click_action(tab: &Tab<'_>, label: &str) {
    tab.click(&format!("[aria-label^='{label}']"), "");
}

/// Confirms the dialog, and waits until that has succeeded.
fn submit(tab: &Tab<'_>) {
    tab.click("dialog .primary", "");
    tab.wait_count("dialog form", 0);
}

/// Reads the dialog that tells the result of a change, and closes it.
fn take_text(tab: &Tab<'_>, selector: &str) -> String {
    tab.wait_text(selector, "");
    let value = tab.evaluate(&format!("document.querySelector('{selector}').value"));
    let text = value.as_str().map_or_else(|| tab.text(selector), str::to_owned);
    tab.click("dialog button", "Close");
    tab.wait_count("dialog", 0);
    text
}

fn wait_rows(tab: &Tab<'_>, rows: &[&str]) {
    let shown = "[...document.querySelectorAll('.row .grow')].map(it => it.innerText.slice(2))";
    tab.wait_for(&format!("{shown}.join('|') == {}", json!(rows.join("|"))));
}

#[test]
fn root_manages_the_rights_and_is_never_locked_out() {
    let Some(browser) = Browser::start() else { return };
    let cluster = Cluster::start(1, &[]);
    let tab = browser.open_panel(cluster.ports()[0], "access");
    tab.click("button", "Turn on");
    submit(&tab);
    let root = take_text(&tab, ".secret");
    tab.wait_text("p", "You are the user root.");
    tab.wait_text("header", "signed in as root");
    assert!(!tab.text("body").contains(&root));
    assert_eq!(cluster.call(0, &Request::get("/kv/a")).status, 401);
    let get = |token: &str, target: &str| call(&cluster, token, "GET", target, &Value::Null);

    // A doubtful prefix needs consent, which ends when the prefix changes.
    tab.click("button", "Add a role");
    tab.fill("[name=name]", "pay");
    submit(&tab);
    click_action(&tab, "Grant: pay");
    tab.click("dialog .primary", "");
    tab.wait_text("dialog .bad", "The empty prefix is for all keys.");
    tab.click("[name=isMeant]", "");
    tab.fill("[name=keys]", "pay/*");
    tab.click("dialog .primary", "");
    tab.wait_text("dialog .bad", "no wildcard");
    assert_eq!(get(&root, "/auth/roles/pay").json()["grants"], json!([]));
    tab.click("[name=isMeant]", "");
    submit(&tab);
    click_action(&tab, "Revoke: pay, read the prefix \"pay/*\"");
    submit(&tab);
    for (keys, checkbox) in [("motd", "[name=isOneKey]"), ("pay/", "[name=mayWrite]")] {
        click_action(&tab, "Grant: pay");
        tab.fill("[name=keys]", keys);
        tab.click(checkbox, "");
        submit(&tab);
    }
    assert!(take_text(&tab, "dialog").contains("the prefix \"locks/{pay/\""));

    tab.click("button", "Add a user");
    tab.fill("[name=name]", NAME);
    tab.click("dialog label", "pay");
    submit(&tab);
    click_action(&tab, &format!("Password: {NAME}"));
    tab.fill("[name=password]", "sesame");
    submit(&tab);
    tab.wait_text("td", "has a password");
    click_action(&tab, &format!("New token: {NAME}"));
    tab.fill("[name=ttl]", "0s");
    tab.click("dialog .primary", "");
    tab.wait_text("dialog .bad", "at least 1s");
    tab.fill("[name=ttl]", "90d");
    submit(&tab);
    let token = take_text(&tab, ".secret");
    tab.wait_text("td", "ends 2");
    let status = get(&token, "/auth").json();
    let writable = json!([{"prefix": "locks/pay/"}, {"prefix": "locks/{pay/"}, {"prefix": "pay/"}]);
    assert_eq!((&status["name"], &status["write"]), (&json!(NAME), &writable));
    assert_eq!(status["read"][2], json!({"key": "motd"}));
    assert_eq!(tab.evaluate("document.images.length"), 0);
    tab.wait_red_buttons("main", &["Turn off", "Revoke", "Delete"]);
    for (width, name) in [(375, "access-phone"), (1280, "access")] {
        tab.resize(width, 700);
        tab.check_width_and_screenshot(name);
    }
    tab.check_width_with_large_text();

    tab.click("nav a", "Rates");
    tab.click("summary", "Heaviest clients");
    get(&token, "/auth");
    tab.wait_text(".top td", &format!("user {NAME}"));
    tab.click("nav a", "Access");

    click_action(&tab, &format!("Roles: {NAME}"));
    tab.click("dialog label", "pay");
    submit(&tab);
    assert_eq!(get(&token, "/auth").json()["read"], json!([]));
    // The answer is changed in the page, as if another cluster were down.
    tab.evaluate(
        "{ const real = fetch; window.fetch = async (path, options) => {
            const response = await real(path, options);
            if (options.method != 'DELETE') return response;
            window.fetch = real;
            return Response.json({ ...await response.json(), unreached: ['far'] }, { status: 202 });
        } }",
    );
    tab.click("tr:nth-child(2) button", "Revoke");
    submit(&tab);
    assert!(take_text(&tab, "dialog .warn").ends_with(": far."));
    assert_eq!(get(&token, "/auth").status, 401);
    for name in [NAME, "pay"] {
        click_action(&tab, &format!("Delete: {name}"));
        submit(&tab);
        tab.wait_count(&format!("[aria-label='Delete: {name}']"), 0);
    }
    tab.click("button", "Turn off");
    submit(&tab);
    tab.wait_text("p", "You need no token.");
    tab.wait_text("header", "no sign-in needed");
    tab.wait_red_buttons(".access .card:first-of-type", &[]);
    assert_eq!(cluster.call(0, &Request::get("/kv/a")).status, 404);
    browser.assert_clean_console(&["400", "401"]);
}

#[test]
fn the_tree_begins_at_what_the_client_may_read() {
    let Some(browser) = Browser::start() else { return };
    let cluster = Cluster::start(1, &[]);
    for key in ["a/1", "a/2", "b", "c/1", "c/9", "motd", "pay/eu/1", "secret", "%ff1"] {
        cluster.put(0, &format!("/kv/{key}"), key.as_bytes());
    }
    let root = cluster.call(0, &Request::post("/auth/enable", b"")).json()["token"].clone();
    let as_root = |method: &str, target: &str, body: Value| {
        let response = call(&cluster, root.as_str().unwrap(), method, target, &body);
        assert!(response.status < 300, "{response:?}");
        response
    };
    let grant = |keys: Value| {
        as_root("PATCH", "/auth/roles/pay", json!({"grant": [{"keys": keys, "read": true}]}));
    };
    grant(json!({"start": "a/2", "end": "c/5"}));
    grant(json!({"key": "motd"}));
    grant(json!({"key": "new"}));
    grant(json!({"prefix": "pay/"}));
    as_root("POST", "/auth/users", json!({"name": "ann", "roles": ["pay"]}));
    let token = as_root("POST", "/auth/tokens", json!({"user": "ann"})).json()["token"].clone();

    // An address leads into a range, where a folder has only the keys of the range.
    let tab = browser.open_panel(cluster.ports()[0], "keys?key=c/1");
    tab.fill("[name=token]", token.as_str().unwrap());
    tab.press("Enter");
    let range = "the keys from \"a/2\" to before \"c/5\"";
    wait_rows(&tab, &[range, "a/", "b", "c/", "1", "motd", "new", "pay/"]);
    tab.wait_text(".editor h2", "c/1");
    tab.wait_text(".row", "does not exist");
    tab.click(".row[aria-level='2']", "a/");
    tab.wait_text(".folder", "You may not read all of this folder");
    tab.click(".row", "pay/");
    tab.wait_text(".folder", "This folder has 1 key,");
    for key in ["a/0", "a/3", "new", "pay/us"] {
        as_root("PUT", &format!("/kv/{key}"), json!(1));
    }
    let rows = [range, "a/", "2", "3", "b", "c/", "1", "motd", "new", "pay/", "eu/", "us"];
    wait_rows(&tab, &rows);
    tab.wait_for("!document.querySelector('.tree').innerText.includes('does not exist')");
    tab.click("summary", "Leases");
    tab.wait_text(".leases", "This list needs the right to read all keys");
    tab.resize(375, 700);
    tab.check_width_and_screenshot("keys-limited");

    for (prefix, rows) in [("p", &["pay/"][..]), ("pay/e", &["pay/eu/"]), ("motd", &["motd"])] {
        tab.fill("[type=search]", prefix);
        wait_rows(&tab, rows);
    }
    tab.fill("[type=search]", "s");
    tab.wait_text("p", "You may read no keys here.");
    grant(json!({"prefix": "shared/"}));
    tab.click(".row", "shared/");
    tab.wait_text(".folder", "This folder has 0 keys,");
    wait_rows(&tab, &["shared/"]);
    as_root("PUT", "/kv/shared/first", json!(1));
    wait_rows(&tab, &["shared/", "first"]);

    grant(json!({"prefix": "/w==", "base64": true}));
    tab.click("nav a", "Access");
    tab.wait_text("p", "You are the user ann. Roles: pay.");
    tab.wait_text("td", "the prefix \"\\xff\"");
    tab.wait_count(".access button", 0);
    tab.wait_text("header", "signed in as ann");
    tab.click("nav a", "Cluster");
    tab.wait_text(".fullness", "0 % of --quota");
    tab.click("nav a", "Rates");
    tab.click("summary", "Heaviest clients");
    tab.wait_text(".top", "Only an administrator");
    browser.assert_clean_console(&["401"]);
}

#[test]
fn each_user_sees_its_own_quotas_and_only_the_buttons_that_it_may_press() {
    let Some(browser) = Browser::start() else { return };
    let cluster = Cluster::start(1, &[]);
    let root = Caller::nobody(cluster.ports()[0]).enable();
    let [pay, shop] = ["pay", "shop"].map(|name| {
        root.expect(200, &format!("PUT /quotas?prefix={name}/&limit=10KiB"));
        root.add_team(name)
    });
    root.change_role("pay", "grant", "docs/", "read");
    root.expect(201, "PUT /kv/docs/a 1");
    pay.expect(201, &format!("PUT /kv/pay/a {}", "x".repeat(10_080)));
    pay.expect(201, r#"POST /leases {"ttl":"1h"}"#);
    let open = |caller: &Caller, name: &str| {
        let tab = browser.open_panel(caller.port, "cluster");
        tab.fill("[name=token]", &caller.token);
        tab.press("Enter");
        tab.wait_text("header", &format!("signed in as {name}"));
        tab
    };
    let (full, empty) = ("99 % of pay/ (10 KiB of 10 KiB)", "0 % of shop/ (0 B of 10 KiB)");

    let tab = open(&root, "root");
    tab.wait_text(".quotas label.warn:first-child", full);
    tab.wait_text(".quotas label:not(.warn)", empty);
    tab.wait_text("#verdict", "kv quota");
    tab.wait_buttons("main", &["Remove", "Add a node"]);
    tab.click("nav a", "Keys");
    tab.click("summary", "Leases");
    tab.wait_text(".leases td", "user pay");

    let tab = open(&shop, "shop");
    tab.wait_text(".quotas label:not(.warn)", empty);
    tab.wait_count(".quotas progress", 1);
    // The node already reports the problem, as the administrator has seen.
    tab.wait_for("import('./ui/live.js').then(it => it.live.health)");
    tab.wait_for("!document.getElementById('verdict').innerText.includes('kv quota')");
    // A team that has a warning of its own gets no other, even about keys that it may read.
    root.change_role("shop", "grant", "pay/", "read");
    tab.wait_for("import('./ui/rights.js').then(it => it.mayReadAll('pay/'))");
    shop.expect(201, &format!("PUT /kv/shop/a {}", "x".repeat(8500)));
    tab.wait_text("#verdict", "\"shop/\"");
    assert_eq!(tab.text("#verdict").matches("kv quota").count(), 1);

    let tab = open(&pay, "pay");
    tab.wait_text(".quotas label.warn", full);
    tab.wait_text("#verdict", "kv quota");
    tab.wait_count(".quotas progress", 1);
    for (panel, title) in [("Cluster", "node1"), ("Log", "Elections"), ("Shards", "Clusters")] {
        tab.click("nav a", panel);
        tab.wait_text("main h2", title);
        tab.wait_buttons("main", &[]);
    }
    tab.click("nav a", "Keys");
    tab.click("summary", "Recent changes");
    let reads = ["Text", "JSON", "Hex", "Download", "History"];
    let writes = ["Text", "JSON", "Hex", "Save", "Upload", "Download", "History", "Delete"];
    for (folder, of_folder, of_key, of_changes) in [
        ("docs/", &[][..], &reads[..], &["All keys"][..]),
        ("pay/", &["Delete folder"], &writes, &["All keys", "Undo"]),
    ] {
        tab.evaluate(&format!("location.hash = '#keys?folder={folder}'"));
        tab.wait_text(".folder h2", folder);
        tab.wait_text(".folder", "This folder has 1 key");
        tab.wait_buttons(".folder", of_folder);
        tab.evaluate(&format!("location.hash = '#keys?key={folder}a'"));
        tab.wait_text(".editor h2", &format!("{folder}a"));
        tab.wait_text(".editor", "version 1");
        tab.wait_buttons(".editor", of_key);
        assert_eq!(tab.evaluate("document.querySelector('textarea').readOnly"), folder == "docs/");
        tab.wait_text(".changes td", &format!("created {folder}a"));
        tab.wait_buttons(".changes", of_changes);
    }
    tab.wait_text("button", "New key");
    root.change_role("pay", "revoke", "pay/", "write");
    tab.wait_buttons("main", &[&reads[..], &["All keys"]].concat());

    // Without an answer to `GET /auth`, the page does not take its user for an administrator.
    tab.call("Network.enable", json!({}));
    tab.call("Network.setBlockedURLs", json!({"urls": ["*/auth"]}));
    tab.evaluate("location.hash = '#cluster'; location.reload()");
    tab.wait_text("#verdict", "Your rights are not known");
    tab.wait_text("main h2", "node1");
    tab.wait_buttons("main", &[]);
    browser.assert_clean_console(&["401"]);
}
