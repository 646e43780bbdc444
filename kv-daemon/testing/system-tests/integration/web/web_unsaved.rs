//! The web page loses nothing that was typed, and promises only an undo that works.

use std::fs;

use serde_json::json;

use crate::support::browser::{Browser, Tab};
use crate::support::cluster::Cluster;
use crate::support::rights::Caller;

/// One node, and one tab that shows its keys. Each story leaves no dialog and no unsaved text.
struct Page<'a> {
    tab: Tab<'a>,
    node: Caller,
    cluster: &'a Cluster,
}

#[test]
fn no_work_is_lost() {
    let Some(browser) = Browser::start() else { return };
    let cluster = Cluster::start(1, &["--history-bytes=64KiB"]);
    let port = cluster.ports()[0];
    let (tab, node) = (browser.open_panel(port, "keys"), Caller::nobody(port));
    tab.wait_text("button", "New key");
    let page = Page { tab, node, cluster: &cluster };
    page.the_box_is_locked_until_the_chosen_key_has_loaded();
    page.a_reload_asks_first();
    page.editing_an_old_value_asks_first();
    page.saved_goes_at_the_first_key();
    page.the_history_stays_open_and_shows_whole_values();
    page.an_upload_overwrites_with_the_file();
    page.a_key_is_saved_without_its_ended_lease();
    page.a_late_save_is_no_conflict();
    page.the_offer_to_undo_outlasts_a_visit_to_a_key();
    page.no_undo_is_offered_for_keys_that_expire_or_were_written_again();
    page.no_undo_is_offered_beyond_the_history();
    page.a_new_key_begins_in_the_open_folder();
    page.a_second_enter_leaves_the_token_of_root();
    page.the_text_outlasts_the_token();
    browser.assert_clean_console(&["401", "404", "410", "412"]);
}

impl Page<'_> {
    fn the_box_is_locked_until_the_chosen_key_has_loaded(&self) {
        self.put("n/b", "second");
        self.put("n/a", "first");
        self.tab.wait_text(".row", "n/");
        self.open("n/a", "first");
        self.hold_requests("kv/n%2fb");
        self.tab.click(".row[aria-level='2']", "b");
        self.tab.wait_for("window.isHeld");
        self.tab.fill("textarea", "typed");
        assert_eq!(self.tab.evaluate("document.querySelector('textarea').value"), "");
        self.tab.wait_text(".editor button:disabled", "Save");
        self.tab.evaluate("release()");
        self.tab.wait_value("textarea", "second");
        self.tab.fill("textarea", "typed");
        self.save();
        assert_eq!([self.get("n/a"), self.get("n/b")], ["first", "typed"]);
    }

    fn a_reload_asks_first(&self) {
        self.open_new("reload", "old");
        self.tab.fill("textarea", "typed");
        self.tab.reload_and_choose_to_stay();
        self.save();
        assert_eq!(self.get("reload"), "typed");
    }

    fn editing_an_old_value_asks_first(&self) {
        self.put("edit", "oldest");
        self.open_new("edit", "old");
        self.tab.fill("textarea", "typed");
        self.tab.click("button", "History");
        self.tab.click(".editor td button", "Edit");
        self.tab.click("dialog button", "Cancel");
        self.tab.wait_value("textarea", "typed");
        self.tab.click(".editor td button", "Edit");
        self.tab.click("dialog .primary", "Discard");
        self.save();
        assert_eq!(self.get("edit"), "oldest");
    }

    fn saved_goes_at_the_first_key(&self) {
        self.open_new("saved", "old");
        self.tab.fill("textarea", "typed");
        self.save();
        self.tab.fill("textarea", "more");
        assert!(!self.tab.text(".editor").contains("Saved."));
        self.save();
    }

    fn the_history_stays_open_and_shows_whole_values(&self) {
        let long = format!("{}the end", "x".repeat(60));
        self.put("long", &long);
        self.open_new("long", "second");
        self.tab.click("button", "History");
        self.tab.wait_text(".editor td", "x\u{2026}");
        self.put("long", "third");
        self.tab.wait_text(".editor td", "second");
        self.tab.click(".editor tr:last-child button", "Show");
        self.tab.wait_text("dialog", &long);
        self.tab.click("dialog button", "Close");

        // The button that has opened this dialog is disabled afterwards.
        self.tab.click("button", "Delete");
        self.tab.click("dialog .primary", "Delete");
        self.tab.wait_text(".editor", "Deleted.");
        self.tab.wait_for("!!document.activeElement.closest('.editor')");
    }

    fn an_upload_overwrites_with_the_file(&self) {
        let file = self.cluster.sandbox.path("upload");
        fs::write(&file, "from the file").unwrap();
        self.open_new("upload", "old");
        self.tab.fill("textarea", "typed");
        self.put("upload", "from elsewhere");
        self.tab.wait_text("button", "Overwrite it");
        self.tab.choose_file(&file);
        self.tab.click("dialog .primary", "Upload");
        self.tab.wait_text(".editor", "Nothing was written.");
        let conflict = self.tab.text(".editor");
        self.tab.click("button", "Overwrite it");
        self.tab.wait_text(".editor", "Saved.");
        assert_eq!(self.get("upload"), "from the file");
        assert!(conflict.contains("from the file") && conflict.contains("from elsewhere"));
    }

    fn a_key_is_saved_without_its_ended_lease(&self) {
        let lease = self.node.expect(201, r#"POST /leases {"ttl":"1h"}"#).json()["id"].clone();
        self.put(&format!("leased?lease={lease}"), "old");
        self.open("leased", "old");
        self.tab.fill("textarea", "typed");
        self.node.expect(200, &format!("DELETE /leases/{lease}"));
        self.tab.wait_text(".editor", "The key no longer exists.");
        self.tab.click("button", "Create it again");
        self.tab.click("dialog .primary", "Save without the lease");
        self.tab.wait_text(".editor", "Saved.");
        assert_eq!(self.get("leased"), "typed");
    }

    fn a_late_save_is_no_conflict(&self) {
        self.open_new("late", "old");
        self.tab.fill("textarea", "typed");
        // This is what the page sees of a save that is applied after its request has failed.
        self.put("late", "typed");
        self.tab.wait_text(".editor", "version 2");
        let editor = self.tab.text(".editor");
        assert!(!editor.contains("Somebody") && !editor.contains("Overwrite"), "{editor}");
    }

    fn the_offer_to_undo_outlasts_a_visit_to_a_key(&self) {
        self.put("mixed/permanent", "1");
        self.put("mixed/expiring?ttl=1h", "1");
        self.delete_folder("mixed/", "2 keys");
        self.open_new("elsewhere", "1");
        self.tab.wait_text(".deletion", "An undo restores 1 key");
        self.tab.click("button", "Undo the delete");
        self.tab.click("dialog .primary", "Undo");
        self.tab.wait_text("dialog", "Restored 1 key.");
        self.tab.click("dialog button", "Close");
        self.tab.wait_count(".deletion button", 0);
        assert_eq!(self.get("mixed/permanent"), "1");
    }

    fn no_undo_is_offered_for_keys_that_expire_or_were_written_again(&self) {
        self.put("expiring/a?ttl=1h", "1");
        let promise = self.delete_folder("expiring/", "1 key");
        assert!(promise.contains("Keys that expire, and a delete larger than the history, cannot"));
        self.wait_no_offer("It cannot be undone");

        self.put("again/a", "1");
        self.delete_folder("again/", "1 key");
        self.tab.wait_text("button", "Undo the delete");
        self.put("again/a", "2");
        self.wait_no_offer("It cannot be undone");
    }

    fn no_undo_is_offered_beyond_the_history(&self) {
        let large = "x".repeat(70_000);
        self.put("small/a", "1");
        self.delete_folder("small/", "1 key");
        self.tab.wait_text("button", "Undo the delete");
        for value in [&large, &large, &large] {
            self.put("large/a", value);
        }
        self.wait_no_offer("It has left the history");
        self.delete_folder("large/", "1 key");
        self.wait_no_offer("It is larger than the history");
    }

    fn a_new_key_begins_in_the_open_folder(&self) {
        self.open_new("open/\u{e4}/old", "1");
        self.tab.click("button", "New key");
        self.tab.call("Input.insertText", json!({"text": "new"}));
        self.tab.press("Enter");
        self.tab.wait_text(".editor h2", "open/\u{e4}/new");
    }

    /// From here on, rights are on.
    fn a_second_enter_leaves_the_token_of_root(&self) {
        self.tab.click("nav a", "Access");
        self.tab.click("button", "Turn on");
        self.tab.press("Tab");
        self.tab.press("Enter");
        self.tab.wait_text("dialog", "Save it now.");
        self.tab.press("Enter");
        let selected = "(it => it.value.slice(it.selectionStart, it.selectionEnd))";
        let selected = self.tab.evaluate(&format!("{selected}(document.activeElement)"));
        assert_eq!(selected, self.root().token);
        self.tab.click("dialog button", "Close");
        self.tab.wait_for("!!document.activeElement.closest('.access')");
    }

    fn the_text_outlasts_the_token(&self) {
        let root = self.root();
        root.add_team("pay");
        let [(first, revocation), (second, _)] = [(); 2].map(|()| root.new_token("pay"));
        root.expect(201, "PUT /kv/pay/a old");
        let sign_in = |caller: &Caller| {
            self.tab.fill("[name=token]", &caller.token);
            self.tab.press("Enter");
        };
        self.tab.click("button", "Token");
        sign_in(&first);
        self.tab.wait_text("header", "signed in as pay");
        self.open("pay/a", "old");
        self.tab.fill("textarea", "typed");
        root.expect(200, &revocation);
        self.tab.wait_text("dialog", "The token was refused.");
        sign_in(&first);
        self.tab.wait_text("dialog .bad", "token");
        sign_in(&second);
        self.tab.wait_value("textarea", "typed");
        let stored = self.tab.evaluate("Object.keys({ ...localStorage, ...sessionStorage })");
        assert_eq!(stored, json!(["token"]));
        self.save();
        assert_eq!(root.expect(200, "GET /kv/pay/a").text(), "typed");
    }

    fn put(&self, target: &str, value: &str) {
        let target = target.replace('\u{e4}', "%c3%a4");
        self.cluster.put(0, &format!("/kv/{target}"), value.as_bytes());
    }

    fn get(&self, key: &str) -> String {
        self.node.expect(200, &format!("GET /kv/{key}")).text().to_owned()
    }

    fn root(&self) -> Caller {
        self.node.with_token(self.tab.wait_for("sessionStorage.token").as_str().unwrap())
    }

    fn open_new(&self, key: &str, value: &str) {
        self.put(key, value);
        self.open(key, value);
    }

    fn open(&self, key: &str, value: &str) {
        self.tab.evaluate(&format!("location.hash = '#keys?key={key}'"));
        self.tab.wait_text(".editor h2", key);
        self.tab.wait_value("textarea:read-write", value);
    }

    fn save(&self) {
        self.tab.click("button", "Save");
        self.tab.wait_text(".editor", "Saved.");
    }

    /// Makes the page's requests for this path wait until it calls `release`.
    fn hold_requests(&self, path: &str) {
        self.tab.evaluate(&format!(
            "{{ const [real, gate] = [fetch, Promise.withResolvers()];
                window.release = () => {{ window.fetch = real; gate.resolve(); }};
                window.fetch = async (path, options) => {{
                    if (path.startsWith('{path}')) window.isHeld = true, await gate.promise;
                    return real(path, options);
                }};
            }}"
        ));
    }

    /// Returns the text of the dialog.
    fn delete_folder(&self, prefix: &str, count: &str) -> String {
        self.tab.evaluate(&format!("location.hash = '#keys?folder={prefix}'"));
        self.tab.wait_text(".folder h2", prefix);
        self.tab.click("button", "Delete folder");
        self.tab.wait_text("dialog", count);
        let text = self.tab.text("dialog");
        self.tab.click("dialog .primary", "Delete");
        self.tab.wait_count("dialog", 0);
        self.tab.wait_text(".detail", &format!("Deleted {count}"));
        text
    }

    fn wait_no_offer(&self, why: &str) {
        self.tab.wait_text(".deletion", why);
        assert!(!self.tab.text(".detail").contains("Undo the delete"));
    }
}
