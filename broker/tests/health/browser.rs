//! Headless Chromium, driven through WebDriver.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, Weak};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use crate::http::{self, Answer};
use crate::{Process, free_address, until};

pub struct Browser {
    address: SocketAddr,
    session: String,
    _driver: Process,
}

impl Browser {
    pub fn start() -> Self {
        let address = free_address();
        let port = format!("--port={}", address.port());
        let driver = Process::start(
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

    /// One browser for the tests that run at the same time.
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

    pub fn evaluate(&self, expression: &str) -> Value {
        self.post("/execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// The text of all matching elements, one per line.
    pub fn text(&self, selector: &str) -> String {
        let texts = format!(
            "[...document.querySelectorAll({selector:?})].map(it => it.textContent).join('\\n')"
        );
        self.evaluate(&texts).as_str().unwrap().into()
    }

    #[track_caller]
    pub fn sees(&self, selector: &str, text: &str) {
        until(|| self.text(selector), |it| it.contains(text));
    }

    /// Clicks the first element with exactly this text.
    #[track_caller]
    pub fn click(&self, text: &str) {
        self.act(&format!("//body//*[text()='{text}']"), "click", &json!({}));
    }

    #[track_caller]
    pub fn type_into(&self, name: &str, text: &str) {
        self.act(&format!("//input[@name='{name}']"), "value", &json!({ "text": text }));
    }

    #[track_caller]
    fn act(&self, xpath: &str, action: &str, body: &Value) {
        let attempt = || {
            let found = self.ask("POST", "/element", &json!({ "using": "xpath", "value": xpath }));
            match found.json()["value"]["element-6066-11e4-a52e-4f735466cecf"].as_str() {
                Some(id) => self.ask("POST", &format!("/element/{id}/{action}"), body),
                None => found,
            }
        };
        until(attempt, |it| it.status == 200);
    }

    /// Checks that the page fits both widths. Saves pictures if `SCREENSHOTS` names a folder.
    pub fn check_layout(&self, name: &str) {
        let devtools = |command: &str, params: Value| {
            self.post("/goog/cdp/execute", &json!({ "cmd": command, "params": params }))
        };
        for width in [400, 1280] {
            devtools(
                "Emulation.setDeviceMetricsOverride",
                json!({ "width": width, "height": 860, "deviceScaleFactor": 1, "mobile": false }),
            );
            if let Ok(folder) = std::env::var("SCREENSHOTS") {
                let picture = devtools("Page.captureScreenshot", json!({}));
                let bytes = BASE64_STANDARD.decode(picture["data"].as_str().unwrap()).unwrap();
                std::fs::write(format!("{folder}/{name}-{width}.png"), bytes).unwrap();
            }
            assert_eq!(self.evaluate("document.documentElement.scrollWidth"), width, "{name}");
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        self.ask("DELETE", "", &json!({}));
    }
}
