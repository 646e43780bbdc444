//! Drives a headless Chromium with the DevTools protocol. The protocol runs over two pipes, which
//! carry JSON messages that each end with a zero byte. Clicks and keys are real input events, so a
//! hidden element cannot be clicked.
//!
//! The environment variable `CHROMIUM` names the program, if it is not `chromium`. With `UPDATE=1`,
//! the screenshots in `docs/web` are written again.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::sandbox::Sandbox;
use super::{TIMEOUT, budget, poll, print_end_of_log, wait_for};

const CHROMIUM_FLAGS: &str = "--headless --remote-debugging-pipe --no-first-run --no-startup-window \
    --disable-gpu --disable-background-networking --disable-component-update --disable-sync \
    --disable-extensions --disable-dev-shm-usage --disable-lcd-text --hide-scrollbars";

/// How often a page is polled while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// A running Chromium. It ends on drop.
pub struct Browser {
    process: RefCell<Child>,
    messages: Receiver<Value>,
    last_command_id: RefCell<u64>,
    /// The errors and warnings in the consoles of all tabs.
    console_lines: RefCell<Vec<String>>,
    sandbox: Sandbox,
}

/// One page in a window of its own.
pub struct Tab<'a> {
    browser: &'a Browser,
    session_id: Value,
}

impl Browser {
    /// Starts Chromium. If it is not installed, reports a skip and returns `None`.
    pub fn start() -> Option<Browser> {
        let program = std::env::var("CHROMIUM").unwrap_or_else(|_| "chromium".to_owned());
        if !Command::new(&program).arg("--version").output().is_ok_and(|it| it.status.success()) {
            super::skip(&format!("{program} is not installed; see docs/web.md"));
            return None;
        }
        // Chromium needs about as much as five nodes, beside the three that it shows.
        budget::reserve(8);
        let sandbox = Sandbox::new();
        // Chromium reads commands from file descriptor 3 and answers on 4.
        let mut process = Command::new("sh")
            .args(["-c", r#"exec "$@" 3<&0 4>&1 </dev/null >&2"#, "sh", &program])
            .args(CHROMIUM_FLAGS.split(' '))
            .arg(format!("--user-data-dir={}", sandbox.path("profile").display()))
            // As root, Chromium starts only if its own security sandbox is turned off.
            .args(rustix::process::geteuid().is_root().then_some("--no-sandbox"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(sandbox.path("log")).unwrap())
            .spawn()
            .expect("sh starts");
        let (sender, messages) = channel();
        let output = BufReader::new(process.stdout.take().unwrap());
        std::thread::spawn(move || {
            let mut messages = output.split(0).map_while(Result::ok);
            messages.try_for_each(|it| sender.send(serde_json::from_slice(&it).unwrap()))
        });
        let (last_command_id, console_lines) = Default::default();
        Some(Browser {
            process: RefCell::new(process),
            messages,
            last_command_id,
            console_lines,
            sandbox,
        })
    }

    /// Opens the web UI of the node at `port`, and shows the section named `panel`.
    pub fn open_panel(&self, port: u16, panel: &str) -> Tab<'_> {
        self.open(&format!("http://127.0.0.1:{port}/ui#{panel}"))
    }

    pub fn open(&self, url: &str) -> Tab<'_> {
        let call = |method, params| self.call(&Value::Null, method, params);
        let target = call("Target.createTarget", json!({"url": "about:blank", "newWindow": true}));
        let attach_params = json!({"targetId": target["targetId"], "flatten": true});
        let session_id = call("Target.attachToTarget", attach_params)["sessionId"].clone();
        let tab = Tab { browser: self, session_id };
        tab.call("Runtime.enable", json!({}));
        tab.call("Log.enable", json!({}));
        tab.call("Emulation.setFocusEmulationEnabled", json!({"enabled": true}));
        tab.resize(1100, 700);
        tab.call("Page.navigate", json!({ "url": url }));
        tab
    }

    /// Lets pages download files. Returns the directory for them.
    pub fn allow_downloads(&self) -> PathBuf {
        let path = self.sandbox.path("downloads");
        let behavior = json!({"behavior": "allow", "downloadPath": path});
        self.call(&Value::Null, "Browser.setDownloadBehavior", behavior);
        path
    }

    /// Fails if a console has an error or a warning. Chromium reports every refused request as an
    /// error, so network errors that contain one of the `expected_errors` strings are ignored.
    pub fn assert_clean_console(&self, expected_errors: &[&str]) {
        // Console messages are collected only during a DevTools call, so make a call to get them.
        self.call(&Value::Null, "Browser.getVersion", json!({}));
        let mut lines = self.console_lines.take();
        // Every page polls `/health`, which answers 503 during any election, or while a disk is slow.
        lines.retain(|line| !(line.contains("/health: ") && line.contains("status of 503")));
        lines.retain(|line| {
            !line.starts_with("network") || !expected_errors.iter().any(|part| line.contains(part))
        });
        assert!(lines.is_empty(), "the console has {lines:#?}");
    }

    fn call(&self, session_id: &Value, method: &str, params: Value) -> Value {
        let answer = self.try_call(session_id, method, params);
        answer.unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    fn try_call(&self, session_id: &Value, method: &str, params: Value) -> Result<Value, Value> {
        let id = self.last_command_id.replace_with(|id| *id + 1);
        let mut command = json!({"id": id, "method": method, "params": params});
        if !session_id.is_null() {
            command["sessionId"] = session_id.clone();
        }
        let mut process = self.process.borrow_mut();
        let input = process.stdin.as_mut().unwrap();
        input.write_all(format!("{command}\0").as_bytes()).expect("Chromium runs");
        loop {
            let mut message = self.messages.recv_timeout(TIMEOUT).expect("Chromium answers");
            if message["id"] == id {
                let error = message["error"].take();
                return if error.is_null() { Ok(message["result"].take()) } else { Err(error) };
            }
            let (params, entry) = (&message["params"], &message["params"]["entry"]);
            let text = |name: &str| entry[name].as_str().unwrap_or_default();
            let line = match message["method"].as_str().unwrap_or_default() {
                "Runtime.exceptionThrown" | "Runtime.consoleAPICalled" => params.to_string(),
                "Log.entryAdded" if ["error", "warning"].contains(&text("level")) => {
                    format!("{} {}: {}", text("source"), text("url"), text("text"))
                }
                _ => continue,
            };
            self.console_lines.borrow_mut().push(line);
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Chromium ends, with all its processes, when its input is closed.
        let process = self.process.get_mut();
        drop(process.stdin.take());
        if poll(|| process.try_wait().ok()?).is_none() {
            let _ = process.kill();
        }
        let log = || fs::read_to_string(self.sandbox.path("log")).unwrap_or_default();
        print_end_of_log("Chromium", || log() + &self.console_lines.take().join("\n"));
    }
}

impl Tab<'_> {
    pub fn call(&self, method: &str, params: Value) -> Value {
        self.browser.call(&self.session_id, method, params)
    }

    /// The value of a JavaScript expression, or of the promise that it returns. Null if it throws,
    /// or if the page is being loaded again.
    pub fn evaluate(&self, expression: &str) -> Value {
        let params = json!({"expression": expression, "returnByValue": true, "awaitPromise": true});
        let answer = self.browser.try_call(&self.session_id, "Runtime.evaluate", params);
        let answer = answer.ok().filter(|answer| answer["exceptionDetails"].is_null());
        answer.map_or(Value::Null, |mut answer| answer["result"]["value"].take())
    }

    /// Waits until an expression is neither null nor false, and returns its value.
    pub fn wait_for(&self, expression: &str) -> Value {
        let result = poll(|| {
            let value = Some(self.evaluate(expression)).filter(|it| !it.is_null() && *it != false);
            value.or_else(|| {
                std::thread::sleep(POLL_INTERVAL);
                None
            })
        });
        result.unwrap_or_else(|| panic!("timed out: {expression}\n{}", self.text("body")))
    }

    /// The visible text of the first element that matches a CSS selector.
    pub fn text(&self, selector: &str) -> String {
        let text = self.evaluate(&format!("document.querySelector({}).innerText", json!(selector)));
        text.as_str().unwrap_or_default().to_owned()
    }

    /// Waits until an element that matches the selector shows this text.
    pub fn wait_text(&self, selector: &str, text: &str) {
        self.wait_for(&format!("!!{}", find_expression(selector, text)));
    }

    /// Waits until the first field that matches the selector has this value.
    pub fn wait_value(&self, selector: &str, value: &str) {
        self.wait_for(&format!(
            "document.querySelector({}).value == {}",
            json!(selector),
            json!(value)
        ));
    }

    /// Waits until these are the texts of all buttons that are shown within the selector.
    pub fn wait_buttons(&self, selector: &str, texts: &[&str]) {
        self.wait_for(&format!(
            "[...new Set([...document.querySelectorAll('{selector} button')]
                .filter(it => it.checkVisibility()).map(it => it.innerText))].join() == {}",
            json!(texts.join(","))
        ));
    }

    /// Waits until exactly this many elements match the selector.
    pub fn wait_count(&self, selector: &str, count: usize) {
        self.wait_for(&format!("document.querySelectorAll({}).length == {count}", json!(selector)));
    }

    /// Waits until exactly the buttons with these texts are drawn in red within the selector.
    pub fn wait_red_buttons(&self, selector: &str, texts: &[&str]) {
        self.wait_for(&format!(
            "[...new Set([...document.querySelectorAll('{selector} button')].filter(it => {{
                const [red, green] = getComputedStyle(it).borderTopColor.match(/\\d+/g);
                return 1.5 * green < red;
            }}).map(it => it.innerText))].join() == {}",
            json!(texts.join(","))
        ));
    }

    /// Clicks the first element that matches the selector and shows this text, once it is enabled.
    ///
    /// The page may move the element before the click arrives. So this function installs a listener
    /// that cancels a click on any other element, and clicks until the right element is hit.
    pub fn click(&self, selector: &str, text: &str) {
        let aim_script = format!(
            "(target => {{
                if (!target || target.disabled) return null;
                target.scrollIntoView({{ block: 'nearest' }});
                window.hasHit = false;
                addEventListener('click', event => {{
                    window.hasHit = target.contains(event.target);
                    if (!hasHit) event.preventDefault(), event.stopPropagation();
                }}, {{ capture: true, once: true }});
                const {{ x, y, width, height }} = target.getBoundingClientRect();
                return [x + width / 2, y + height / 2];
            }})({})",
            find_expression(selector, text)
        );
        let clicked = poll(|| {
            let center = self.wait_for(&aim_script);
            for kind in ["mousePressed", "mouseReleased"] {
                let event = json!({
                    "type": kind, "x": center[0], "y": center[1], "button": "left", "clickCount": 1,
                });
                self.call("Input.dispatchMouseEvent", event);
            }
            (self.evaluate("window.hasHit") != false).then_some(())
        });
        clicked.unwrap_or_else(|| panic!("{selector} with {text:?} is covered"));
    }

    /// Replaces the text in a field.
    pub fn fill(&self, selector: &str, text: &str) {
        self.click(selector, "");
        self.evaluate("document.activeElement.select()");
        self.call("Input.insertText", json!({ "text": text }));
    }

    /// Presses a key, such as `Enter`, `Tab` or `ArrowDown`.
    pub fn press(&self, key: &str) {
        let (code, text) = match key {
            "Enter" => (13, "\r"),
            "Tab" => (9, ""),
            _ => (0, ""),
        };
        for kind in ["keyDown", "keyUp"] {
            let event =
                json!({"type": kind, "key": key, "windowsVirtualKeyCode": code, "text": text});
            self.call("Input.dispatchKeyEvent", event);
        }
    }

    /// Begins a reload, waits for the browser's question whether to leave the page, and says no.
    pub fn reload_and_choose_to_stay(&self) {
        self.call("Page.enable", json!({}));
        self.call("Page.reload", json!({}));
        let refuse = json!({"accept": false});
        wait_for("the browser asks before it reloads", || {
            self.browser
                .try_call(&self.session_id, "Page.handleJavaScriptDialog", refuse.clone())
                .ok()
        });
    }

    /// Selects a file in the page's only file input.
    pub fn choose_file(&self, path: &Path) {
        let expression = json!({"expression": "document.querySelector('[type=file]')"});
        let field = &self.call("Runtime.evaluate", expression)["result"]["objectId"];
        self.call("DOM.setFileInputFiles", json!({"objectId": field, "files": [path]}));
    }

    pub fn resize(&self, width: u32, height: u32) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size);
    }

    /// Sets the color scheme of the system: `light` or `dark`.
    pub fn set_color_scheme(&self, scheme: &str) {
        let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.call("Emulation.setEmulatedMedia", json!({ "features": features }));
    }

    /// Checks that the page fits on a small phone whose text has twice the size.
    pub fn check_width_with_large_text(&self) {
        let size: [u32; 2] =
            serde_json::from_value(self.wait_for("[innerWidth, innerHeight]")).unwrap();
        self.resize(320, 600);
        let width = self.evaluate(
            "{ const parts = [document.documentElement, document.body];
                parts.forEach(it => it.style.fontSize = '28px');
                const width = document.documentElement.scrollWidth;
                parts.forEach(it => it.style.fontSize = '');
                width }",
        );
        assert_eq!(width, 320, "{}", self.text("body"));
        self.resize(size[0], size[1]);
    }

    /// Checks that the page fits the width of its window. With `UPDATE=1`, also saves a picture of
    /// the whole page as `docs/web/NAME.png`.
    pub fn check_width_and_screenshot(&self, name: &str) {
        let size = self.wait_for(
            "[document.documentElement.scrollWidth, innerWidth,
            Math.ceil(document.documentElement.getBoundingClientRect().height)]",
        );
        assert_eq!(size[0], size[1], "{name} is wider than its window");
        if std::env::var_os("UPDATE").is_some() {
            let clip = json!({"x": 0, "y": 0, "width": size[1], "height": size[2], "scale": 1});
            let params = json!({"clip": clip, "captureBeyondViewport": true});
            let picture = self.call("Page.captureScreenshot", params);
            let png = STANDARD.decode(picture["data"].as_str().unwrap()).unwrap();
            let path = format!("{}/../../../docs/web/{name}.png", env!("CARGO_MANIFEST_DIR"));
            fs::write(&path, png).unwrap();
            // If pngquant is installed, the file shrinks to a third.
            let pngquant_args = ["--force", "--nofs", "--ext", ".png", "64", &path];
            let _ = Command::new("pngquant").args(pngquant_args).status();
        }
    }
}

/// An expression for the first visible element that matches the selector and shows the text.
fn find_expression(selector: &str, text: &str) -> String {
    format!(
        "[...document.querySelectorAll({})]
            .find(it => it.checkVisibility() && it.innerText.includes({}))",
        json!(selector),
        json!(text)
    )
}
