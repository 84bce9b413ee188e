//! A real browser without a window: Chromium, driven through chromedriver by the WebDriver
//! protocol.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use synod_tests::{Block, DEADLINE};

/// The name under which WebDriver hands out elements.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// An open browser window. It closes when this is dropped.
pub(crate) struct Browser {
    driver: Child,
    /// The address of the window's session.
    session: String,
    _ports: Block,
}

impl Browser {
    /// Opens a window; the error says what is missing.
    pub(crate) fn open() -> Result<Browser, String> {
        let ports = Block::claim();
        let address = ports.addresses().next().unwrap();
        let port = address.rsplit(':').next().unwrap();
        let driver = Command::new("chromedriver")
            .arg(format!("--port={port}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| format!("chromedriver: {error}"))?;
        let mut browser = Browser { driver, session: format!("http://{address}"), _ports: ports };
        let began = Instant::now();
        while browser.ask("/status", None).is_err() {
            assert!(began.elapsed() < DEADLINE, "chromedriver doesn't answer");
            std::thread::sleep(Duration::from_millis(20));
        }
        // Chromium refuses its own sandbox to root, and containers have little shared memory.
        let flags = [
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-dev-shm-usage",
            "--window-size=1400,900",
        ];
        let wanted = json!({ "browserName": "chrome", "goog:chromeOptions": { "args": flags } });
        let opened = browser.ask("/session", Some(json!({ "capabilities": { "alwaysMatch": wanted } })))?;
        browser.session += &format!("/session/{}", opened["sessionId"].as_str().unwrap());
        Ok(browser)
    }

    fn ask(&self, path: &str, body: Option<Value>) -> Result<Value, String> {
        // A click waits for the page to be drawn, and a browser is the first to starve on a busy
        // host.
        let agent = ureq::Agent::new_with_config(
            ureq::Agent::config_builder()
                .http_status_as_error(false)
                .timeout_global(Some(4 * DEADLINE))
                .build(),
        );
        let url = format!("{}{path}", self.session);
        let answer = match body {
            Some(body) => agent.post(url).send_json(body),
            None => agent.get(url).call(),
        };
        let answer: Value =
            answer.and_then(|mut answer| answer.body_mut().read_json()).map_err(|error| error.to_string())?;
        match answer["value"]["error"].as_str() {
            Some(error) => Err(format!("{error}: {}", answer["value"]["message"])),
            None => Ok(answer["value"].clone()),
        }
    }

    /// Opens an address.
    pub(crate) fn go(&self, url: &str) {
        self.ask("/url", Some(json!({ "url": url }))).unwrap();
    }

    fn devtools(&self, command: &str, parameters: Value) -> Value {
        self.ask("/goog/cdp/execute", Some(json!({ "cmd": command, "params": parameters }))).unwrap()
    }

    /// Makes the page so many pixels wide and high.
    pub(crate) fn resize(&self, width: u32, height: u32) {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", size);
    }

    /// Prints the page on A4, and returns the number of sheets.
    pub(crate) fn print(&self) -> usize {
        let printed = self.devtools("Page.printToPDF", json!({ "paperWidth": 8.27, "paperHeight": 11.69 }));
        let pdf = BASE64_STANDARD.decode(printed["data"].as_str().unwrap()).unwrap();
        String::from_utf8_lossy(&pdf).matches("/Type /Page\n").count()
    }

    /// Directs all further calls to the page's first frame.
    pub(crate) fn enter_frame(&self) {
        self.ask("/frame", Some(json!({ "id": 0 }))).unwrap();
    }

    /// Saves a picture of the window in `target/tmp`, for people to look at.
    pub(crate) fn screenshot(&self, name: &str) {
        let picture =
            BASE64_STANDARD.decode(self.ask("/screenshot", None).unwrap().as_str().unwrap()).unwrap();
        std::fs::create_dir_all(env!("CARGO_TARGET_TMPDIR")).unwrap();
        std::fs::write(format!("{}/{name}.png", env!("CARGO_TARGET_TMPDIR")), picture).unwrap();
    }

    /// Drops a file on the page.
    pub(crate) fn drop_file(&self, name: &str, text: &str) {
        self.evaluate(&format!(
            "(() => {{ const data = new DataTransfer(); data.items.add(new File([{}], '{name}')); \
             dispatchEvent(new DragEvent('drop', {{ dataTransfer: data }})) }})()",
            json!(text)
        ));
    }

    /// The value of a JavaScript expression in the page.
    pub(crate) fn evaluate(&self, expression: &str) -> Value {
        let script = format!("return {expression}");
        self.ask("/execute/sync", Some(json!({ "script": script, "args": [] }))).unwrap()
    }

    /// Waits until an expression is true. Fails with what the page says then.
    pub(crate) fn wait_until(&self, expression: &str) {
        let began = Instant::now();
        while self.evaluate(&format!("Boolean({expression})")) != true {
            let page = || self.evaluate("document.body.innerText");
            assert!(began.elapsed() < DEADLINE, "waited for {expression}; the page says:\n{}", page());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Clicks an element with the mouse, once it is there.
    pub(crate) fn click(&self, selector: &str) {
        self.wait_until(&format!("document.querySelector({})", json!(selector)));
        let found =
            self.ask("/element", Some(json!({ "using": "css selector", "value": selector }))).unwrap();
        let element = found[ELEMENT].as_str().unwrap();
        self.ask(&format!("/element/{element}/click"), Some(json!({}))).unwrap();
    }

    /// Presses keys, one after the other.
    pub(crate) fn press(&self, keys: &[char]) {
        let down_and_up = keys.iter().flat_map(|key| {
            ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key.to_string() }))
        });
        let actions: Vec<Value> = down_and_up.collect();
        let keyboard = json!([{ "type": "key", "id": "keyboard", "actions": actions }]);
        self.ask("/actions", Some(json!({ "actions": keyboard }))).unwrap();
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Chromium ends with its driver's session; the driver may be gone already.
        let _closed = ureq::delete(&self.session).call();
        let _gone = self.driver.kill();
        let _waited = self.driver.wait();
    }
}
