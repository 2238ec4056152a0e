//! Headless Chromium, driven through WebDriver.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::{Arc, LazyLock, Mutex, Weak};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use crate::http::{self, Answer};
use crate::{TestProcess, free_address, run, until};

/// WebDriver key codes.
pub const TAB: char = '\u{e004}';
pub const ENTER: char = '\u{e007}';
pub const ESCAPE: char = '\u{e00c}';
pub const LEFT: char = '\u{e012}';

/// The accessibility checker's script, which is fetched once.
static AXE_CORE: LazyLock<String> = LazyLock::new(|| {
    const PACKAGE: &str = "axe-core@4.14.2";
    let folder = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(PACKAGE);
    let script = folder.join("node_modules/axe-core/axe.min.js");
    if !script.exists() {
        run(Command::new("npm")
            .args(["install", "--no-save", "--ignore-scripts", PACKAGE, "--prefix"])
            .arg(folder));
    }
    std::fs::read_to_string(script).unwrap()
});

pub struct Browser {
    address: SocketAddr,
    session: String,
    _driver: TestProcess,
}

impl Browser {
    pub fn start() -> Self {
        let address = free_address();
        let port = format!("--port={}", address.port());
        let driver = TestProcess::start(
            Command::new("chromedriver")
                .arg(port)
                .env("TZ", "UTC")
                .stdout(Stdio::null())
                .stderr(Stdio::null()),
        );
        let mut browser = Self { address, session: String::new(), _driver: driver };
        let arguments = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--hide-scrollbars",
        ];
        let wanted = json!({ "capabilities": { "alwaysMatch": { "goog:chromeOptions": { "args": arguments } } } });
        let session = until(|| browser.ask("POST", "", &wanted), |it| it.status == 200).json();
        browser.session = format!("/{}", session["value"]["sessionId"].as_str().unwrap());
        browser
    }

    /// One browser, shared by concurrently running tests.
    pub fn shared() -> Arc<Mutex<Self>> {
        static SHARED: Mutex<Weak<Mutex<Browser>>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap();
        let browser = shared.upgrade().unwrap_or_else(|| Arc::new(Mutex::new(Self::start())));
        *shared = Arc::downgrade(&browser);
        browser
    }

    fn ask(&self, method: &str, path: &str, body: &Value) -> Answer {
        let (Self { address, session, .. }, body) = (self, body.to_string());
        let head = format!(
            "{method} /session{session}{path} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {}",
            body.len()
        );
        http::send(*address, &format!("{head}\r\n\r\n{body}"))
    }

    #[track_caller]
    pub fn post(&self, path: &str, body: &Value) -> Value {
        let answer = self.ask("POST", path, body);
        assert_eq!(answer.status, 200, "{path} {body}: {answer}");
        answer.json()["value"].take()
    }

    pub fn open(&self, address: SocketAddr) {
        self.post("/url", &json!({ "url": format!("http://{address}/#health") }));
    }

    /// Goes to a page such as `topics?filter=a`, and returns when the previous page is gone.
    pub fn visit(&self, address: &str) {
        until(|| self.text("#source"), |source| !source.is_empty());
        self.evaluate(&format!(
            "new Promise(done => {{ addEventListener('hashchange', () => done(), {{ once: true }}); \
             history.pushState(null, '', '#-'); location.replace({}) }})",
            json!(format!("#{address}"))
        ));
    }

    pub fn evaluate(&self, expression: &str) -> Value {
        self.post("/execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// Evaluates an expression without side effects. A script fails if the page is replaced meanwhile, as after a login.
    fn read(&self, expression: &str) -> Value {
        let script = json!({ "script": format!("return {expression}"), "args": [] });
        let answer = until(|| self.ask("POST", "/execute/sync", &script), |it| it.status == 200);
        answer.json()["value"].take()
    }

    /// Waits for the layout to settle. When a panel or the banner appears, it moves the elements below it, which can
    /// make a click miss.
    fn wait_until_laid_out(&self) {
        let is_loading = "/Loading…/.test(document.querySelector('#content')?.textContent) || \
            !!(document.querySelector('#banner:empty') && document.querySelector('nav \
            [href=\"#health\"]:not([hidden])'))";
        until(|| self.read(is_loading), |is_loading| *is_loading == false);
    }

    /// The text of all matching elements, one per line.
    pub fn text(&self, selector: &str) -> String {
        let texts = format!(
            "[...document.querySelectorAll({selector:?})].map(it => it.textContent).join('\\n')"
        );
        self.read(&texts).as_str().unwrap().into()
    }

    #[track_caller]
    pub fn sees(&self, selector: &str, text: &str) {
        until(|| self.text(selector), |it| it.contains(text));
    }

    /// Clicks the first element with exactly this text.
    #[track_caller]
    pub fn click(&self, text: &str) {
        self.wait_until_laid_out();
        self.act("xpath", &format!("//body//*[text()='{text}']"), "click", &json!({}));
    }

    #[track_caller]
    pub fn click_on(&self, selector: &str) {
        self.wait_until_laid_out();
        self.act("css selector", selector, "click", &json!({}));
    }

    /// Replaces the text of a field, or chooses the option with this value.
    #[track_caller]
    pub fn fill(&self, selector: &str, value: &str) {
        if self.evaluate(&format!("document.querySelector({selector:?}).tagName")) == "SELECT" {
            return self.click_on(&format!("{selector} [value={value}]"));
        }
        self.act("css selector", selector, "clear", &json!({}));
        self.act("css selector", selector, "value", &json!({ "text": value }));
    }

    /// Sends keys to the element that has the focus.
    pub fn press(&self, keys: &str) {
        let strokes = keys
            .chars()
            .flat_map(|key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key })));
        let keyboard =
            json!({ "type": "key", "id": "keyboard", "actions": strokes.collect::<Value>() });
        self.post("/actions", &json!({ "actions": [keyboard] }));
    }

    /// Presses Tab until the focused element ends with this text.
    #[track_caller]
    pub fn tab_to(&self, text: &str) {
        let next = || {
            self.press(&TAB.to_string());
            self.text(":focus")
        };
        until(next, |focused| focused.ends_with(text));
    }

    #[track_caller]
    pub fn type_into(&self, name: &str, text: &str) {
        self.act("xpath", &format!("//input[@name='{name}']"), "value", &json!({ "text": text }));
    }

    #[track_caller]
    fn act(&self, using: &str, locator: &str, action: &str, body: &Value) {
        let attempt = || {
            let found = self.ask("POST", "/element", &json!({ "using": using, "value": locator }));
            match found.json()["value"]["element-6066-11e4-a52e-4f735466cecf"].as_str() {
                Some(id) => self.ask("POST", &format!("/element/{id}/{action}"), body),
                None => found,
            }
        };
        until(attempt, |it| it.status == 200);
    }

    /// Checks the page in both themes and at two widths: it fits, it has not run any client-supplied script, and
    /// axe-core reports no serious problem. Saves screenshots if `SCREENSHOTS` names a folder.
    pub fn check_page(&self, name: &str) {
        let devtools = |command: &str, params: Value| {
            self.post("/goog/cdp/execute", &json!({ "cmd": command, "params": params }))
        };
        if self.evaluate("'axe' in window") == false {
            self.post("/execute/sync", &json!({ "script": *AXE_CORE, "args": [] }));
        }
        for (width, theme) in [(420, "dark"), (1400, "light")] {
            let size =
                json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
            devtools("Emulation.setDeviceMetricsOverride", size);
            devtools(
                "Emulation.setEmulatedMedia",
                json!({ "features": [{ "name": "prefers-color-scheme", "value": theme }] }),
            );
            if let Ok(folder) = std::env::var("SCREENSHOTS") {
                let picture = devtools("Page.captureScreenshot", json!({}));
                let bytes = BASE64_STANDARD.decode(picture["data"].as_str().unwrap()).unwrap();
                std::fs::write(format!("{folder}/{name}-{width}.png"), bytes).unwrap();
            }
            assert_eq!(self.evaluate("document.documentElement.scrollWidth"), width, "{name}");
            let findings = self.evaluate(
                "axe.run({ resultTypes: ['violations'] }).then(({ violations }) => violations \
                 .filter(({ impact }) => impact == 'serious' || impact == 'critical') \
                 .map(({ id, nodes }) => [id, nodes[0].html, nodes[0].failureSummary]))",
            );
            assert_eq!(findings, json!([]), "{name} at {width} pixels");
        }
        let intrusions = self.evaluate(
            "[window.attacked, document.querySelector('#content img, \
            dialog img'), /\\u202e/.test(document.body.textContent)]",
        );
        assert_eq!(intrusions, json!([null, null, false]), "{name}");
    }

    /// Failed requests are ignored, because the tests cause them on purpose.
    #[track_caller]
    pub fn assert_no_script_errors(&self) {
        let errors = self.post("/se/log", &json!({ "type": "browser" }));
        assert!(
            errors.as_array().unwrap().iter().all(|error| error["source"] == "network"),
            "{errors}"
        );
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        self.ask("DELETE", "", &json!({}));
    }
}
