//! Headless Chromium on a test machine, driven through WebDriver. The machine has no route out.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use serde_json::{Value, json};

use crate::fleet::{LIMIT, Node};
use crate::run::Group;
use crate::wait;

const DRIVER: &str = "http://127.0.0.1:9515";

/// One browser window.
#[derive(Debug)]
pub struct Browser<'a> {
    node: &'a Node,
    session: String,
    _driver: Group,
}

impl<'a> Browser<'a> {
    /// Starts the browser with a window of desktop size.
    pub fn start(node: &'a Node) -> Result<Browser<'a>> {
        let home = "/srv/brickyard/browser";
        std::fs::create_dir_all(node.machine.path(home))?;
        let driver = node
            .machine
            .run("chromedriver")
            .args(["--port=9515", "--silent"])
            .env("HOME", home)
            .env("TMPDIR", home)
            .start()?;
        node.until(&format!("curl -s {DRIVER}/status"), "\"ready\":true")?;
        let mut browser = Browser { node, session: "session".into(), _driver: driver };
        let args = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-quic",
            "--disable-dev-shm-usage",
            "--no-proxy-server",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--hide-scrollbars",
        ];
        let wanted =
            json!({ "goog:chromeOptions": { "args": args }, "goog:loggingPrefs": { "browser": "ALL" } });
        let session = browser.post("", json!({ "capabilities": { "alwaysMatch": wanted } }))?;
        browser.session = format!("session/{}", session["sessionId"].as_str().context("no session")?);
        browser.resize(1400)?;
        Ok(browser)
    }

    fn post(&self, path: &str, body: Value) -> Result<Value> {
        let url = format!("{DRIVER}/{}{path}", self.session);
        let curl = self.node.machine.run("curl").args(["-sS", "--noproxy", "*", "--json", "@-", &url]);
        let mut reply: Value =
            serde_json::from_slice(&curl.stdin(body.to_string()).limit(LIMIT).ok()?.stdout)?;
        ensure!(reply["value"].get("error").is_none(), "{path} {body}: {}", reply["value"]["message"]);
        Ok(reply["value"].take())
    }

    fn devtools(&self, command: &str, params: Value) -> Result<Value> {
        self.post("/goog/cdp/execute", json!({ "cmd": command, "params": params }))
    }

    /// Sets the width of the page, in CSS pixels.
    pub fn resize(&self, width: u32) -> Result<()> {
        let metrics = json!({ "width": width, "height": 850, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", metrics).map(drop)
    }

    /// Loads a page.
    pub fn open(&self, url: &str) -> Result<()> {
        self.post("/url", json!({ "url": url })).map(drop)
    }

    /// The value of a JavaScript expression.
    pub fn eval(&self, expression: &str) -> Result<Value> {
        self.post("/execute/sync", json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// Waits until the page shows all of these, without reloading it. Runs of white space count as one blank.
    pub fn until_shown(&self, texts: &[&str]) -> Result<()> {
        let mut page = String::new();
        let shown = wait::until_true(&format!("the page shows {texts:?}"), LIMIT, || {
            page = self
                .eval(r"document.body.innerText.replace(/\s+/g, ' ')")?
                .as_str()
                .unwrap_or_default()
                .to_owned();
            Ok(texts.iter().all(|text| page.contains(text)))
        });
        shown.with_context(|| format!("it shows: {page}"))
    }

    /// Waits until a JavaScript expression has this value.
    pub fn until_equal(&self, expression: &str, wanted: impl Into<Value>) -> Result<()> {
        let wanted: Value = wanted.into();
        let mut found = Value::Null;
        let is_equal = wait::until_true(&format!("{expression} is {wanted}"), LIMIT, || {
            found = self.eval(expression)?;
            Ok(found == wanted)
        });
        is_equal.with_context(|| format!("it is: {found}"))
    }

    /// Waits until the tables with these columns have exactly these rows, in any order. Blanks separate a row's cells.
    pub fn until_rows(&self, columns: &[&str], rows: impl IntoIterator<Item = impl ToString>) -> Result<()> {
        let mut wanted = Vec::from_iter(rows.into_iter().map(|row| row.to_string()));
        wanted.sort();
        let shown = format!(
            "[...document.querySelectorAll('main > table > tbody > tr')]
                .map(row => {}.map(column => [...row.cells].find(cell => cell.dataset.label === column)))
                .filter(cells => cells.every(Boolean))
                .map(cells => cells.map(cell => cell.innerText.trim()).join(' '))
                .sort()",
            json!(columns)
        );
        self.until_equal(&shown, wanted)
    }

    /// Evaluates an expression that loads another page, and waits for that page.
    fn leave_by(&self, expression: &str) -> Result<()> {
        self.eval(&format!("(window.isLeft = true, {expression})"))?;
        self.until_equal("!window.isLeft && document.readyState", "complete")
    }

    /// Clicks the first link with this text, and waits for the page with this heading.
    pub fn follow(&self, text: &str, heading: &str) -> Result<()> {
        self.leave_by(&format!(
            "[...document.links].find(link => link.innerText.trim().split('\\n')[0] === {}).click()",
            json!(text)
        ))?;
        self.until_equal("document.querySelector('h1').innerText", heading)
    }

    /// Gives these values to the named fields of the page's form, clicks its button, and waits for the answer.
    pub fn submit(&self, fields: &[(&str, &str)]) -> Result<()> {
        self.leave_by(&format!(
            "{}.forEach(([name, value]) => document.forms[0].elements[name].value = value),
             document.querySelector('form button').click()",
            json!(fields)
        ))
    }

    /// What the console has logged since the last call.
    pub fn console(&self) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.post("/se/log", json!({ "type": "browser" }))?)?)
    }

    /// Saves the whole page as a PNG file.
    pub fn screenshot(&self, path: &Path) -> Result<()> {
        let size =
            self.eval("({ x: 0, y: 0, scale: 1, width: innerWidth, height: document.body.scrollHeight })")?;
        let shot =
            self.devtools("Page.captureScreenshot", json!({ "clip": size, "captureBeyondViewport": true }))?;
        Ok(std::fs::write(
            path,
            base64::engine::general_purpose::STANDARD.decode(shot["data"].as_str().context("no picture")?)?,
        )?)
    }
}
