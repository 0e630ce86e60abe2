//! Controls a headless Chromium with one page, through its debugging protocol.

use std::{
    env,
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async, tungstenite::Message};

/// Time limit until a change is visible on the page.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the path of Chromium, if it is installed.
pub fn chromium() -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    env::split_paths(&path).map(|dir| dir.join("chromium")).find(|path| path.is_file())
}

/// A page and its browser. The browser ends when the value is dropped.
pub struct Page {
    browser: Child,
    socket: WebSocketStream<MaybeTlsStream<TcpStream>>,
    /// The ID of the page's tab.
    tab: Value,
    session: String,
    last_command_id: u64,
    /// Console messages, uncaught exceptions and violations of the content security policy.
    pub complaints: Vec<String>,
    _profile: TempDir,
}

/// The flags for a Chromium without a screen that contacts no other machine.
fn flags() -> Vec<&'static str> {
    let mut flags = vec!["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"];
    flags.extend(["--disable-background-networking", "--disable-component-update"]);
    // As root, Chromium does not start with its sandbox.
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|own| std::os::unix::fs::MetadataExt::uid(&own) == 0);
    flags.extend(is_root.then_some("--no-sandbox"));
    flags
}

impl Page {
    /// Opens a page in a window of this size.
    pub async fn open(chromium: &Path, size: (u32, u32), is_dark: bool, url: &str) -> anyhow::Result<Page> {
        let profile = TempDir::with_prefix("conformance-browser-")?;
        let mut browser = Command::new(chromium)
            .args(flags())
            .args(["--hide-scrollbars", "--remote-debugging-port=0"])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        let stderr = BufReader::new(browser.stderr.take().context("it was asked for")?);
        // Chromium prints its debugging address at the start, and little after that.
        let debug_url = tokio::task::spawn_blocking(move || {
            let mut lines = stderr.lines().map_while(Result::ok);
            let debug_url = lines.find_map(|line| Some(line.strip_prefix("DevTools listening on ")?.to_owned()));
            std::thread::spawn(move || lines.for_each(drop));
            debug_url
        });
        let address = tokio::time::timeout(TIMEOUT, debug_url).await??.context("the browser listens nowhere")?;
        let (socket, _) = connect_async(address).await?;
        let (tab, session, complaints) = (Value::Null, String::new(), Vec::new());
        let mut page = Page { browser, socket, tab, session, last_command_id: 0, complaints, _profile: profile };
        page.open_instead(size, is_dark, url).await?;
        Ok(page)
    }

    /// Closes the page, and opens another one in a new tab. That takes much less time than starting a browser.
    pub async fn open_instead(&mut self, (width, height): (u32, u32), is_dark: bool, url: &str) -> anyhow::Result<()> {
        self.session.clear();
        if !self.tab.is_null() {
            self.call("Target.closeTarget", json!({"targetId": self.tab})).await?;
        }
        self.tab = self.call("Target.createTarget", json!({"url": "about:blank"})).await?["targetId"].take();
        let attached = self.call("Target.attachToTarget", json!({"targetId": self.tab, "flatten": true})).await?;
        attached["sessionId"].as_str().context("a session")?.clone_into(&mut self.session);
        for domain in ["Runtime", "Page", "Log"] {
            self.call(&format!("{domain}.enable"), json!({})).await?;
        }
        let size = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600});
        self.call("Emulation.setDeviceMetricsOverride", size).await?;
        let scheme = json!({"name": "prefers-color-scheme", "value": if is_dark { "dark" } else { "light" }});
        self.call("Emulation.setEmulatedMedia", json!({"features": [scheme]})).await?;
        self.call("Page.navigate", json!({"url": url})).await.map(drop)
    }

    /// Runs the page's timers for this long without waiting for them. The page's clock then stands still.
    pub async fn fast_forward(&mut self, time: Duration) -> anyhow::Result<()> {
        let policy = json!({"policy": "pauseIfNetworkFetchesPending", "budget": time.as_millis()});
        self.send("Emulation.setVirtualTimePolicy", policy).await?;
        while self.next_message().await?["method"] != "Emulation.virtualTimeBudgetExpired" {}
        Ok(())
    }

    /// Sends a command without waiting for its reply.
    async fn send(&mut self, method: &str, params: Value) -> anyhow::Result<()> {
        self.last_command_id += 1;
        let mut command = json!({"id": self.last_command_id, "method": method, "params": params});
        if !self.session.is_empty() {
            command["sessionId"] = self.session.as_str().into();
        }
        Ok(self.socket.send(Message::text(command.to_string())).await?)
    }

    async fn call(&mut self, method: &str, params: Value) -> anyhow::Result<Value> {
        self.send(method, params).await?;
        loop {
            let mut reply = self.next_message().await.with_context(|| method.to_owned())?;
            if reply["id"] == self.last_command_id {
                ensure!(reply.get("error").is_none(), "{method}: {}", reply["error"]);
                return Ok(reply["result"].take());
            }
        }
    }

    /// Returns the browser's next reply or event, and records it if it is a complaint.
    async fn next_message(&mut self) -> anyhow::Result<Value> {
        loop {
            let Some(message) = tokio::time::timeout(TIMEOUT, self.socket.next()).await? else {
                bail!("the browser went away")
            };
            let Message::Text(text) = message? else { continue };
            let message: Value = serde_json::from_str(&text)?;
            let is_complaint = match message["method"].as_str() {
                Some("Runtime.exceptionThrown" | "Runtime.consoleAPICalled") => true,
                // The page handles failed requests itself.
                Some("Log.entryAdded") => message["params"]["entry"]["source"] != "network",
                _ => false,
            };
            if is_complaint {
                self.complaints.push(message["params"].to_string());
            }
            return Ok(message);
        }
    }

    /// Evaluates a JavaScript expression in the page.
    pub async fn eval(&mut self, expression: &str) -> anyhow::Result<Value> {
        let params = json!({"expression": expression, "returnByValue": true, "awaitPromise": true});
        let answer = self.call("Runtime.evaluate", params).await?;
        ensure!(answer.get("exceptionDetails").is_none(), "{expression}: {}", answer["exceptionDetails"]);
        Ok(answer["result"]["value"].clone())
    }

    /// Waits until a JavaScript expression is true.
    pub async fn until(&mut self, expression: &str) -> anyhow::Result<()> {
        let began = Instant::now();
        while self.eval(expression).await? != true {
            if began.elapsed() > TIMEOUT {
                let text = self.eval("document.body.innerText").await?;
                bail!("never: {expression}\n{}", text.as_str().unwrap_or_default());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Returns a screenshot as PNG.
    pub async fn screenshot(&mut self) -> anyhow::Result<Vec<u8>> {
        let answer = self.call("Page.captureScreenshot", json!({"format": "png"})).await?;
        Ok(STANDARD.decode(answer["data"].as_str().context("a picture")?)?)
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        // These calls fail only if the process has already ended.
        let _ = self.browser.kill();
        let _ = self.browser.wait();
    }
}
