//! A headless browser, controlled through `chromedriver` with the WebDriver protocol (JSON over
//! HTTP).

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::READY_DEADLINE;
use crate::cluster::ports::{self, Reservation};
use crate::wait::wait_for;

/// Timeout of one WebDriver command. Starting the browser is the slowest.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// A browser with one tab. It is killed when dropped.
#[derive(Debug)]
pub struct Browser {
    http: reqwest::Client,
    /// Base URL for WebDriver commands.
    session: String,
    driver: Child,
    _port: Reservation,
    /// Holds the browser's temporary files.
    _files: TempDir,
}

impl Browser {
    /// Starts a browser that accepts any certificate.
    pub async fn start() -> anyhow::Result<Self> {
        let port = ports::reserve()?;
        let files = tempfile::Builder::new().prefix("ringkv-browser-").tempdir()?;
        let driver = Command::new("chromedriver")
            .arg(format!("--port={}", port.port()))
            .env("TMPDIR", files.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            // Killing the process group also kills the browser and its helpers.
            .process_group(0)
            .spawn()
            .context("chromedriver does not start: `make processes` installs it")?;
        let root = format!("http://{}", port.address());
        let http = crate::plain_http::client().timeout(COMMAND_TIMEOUT).build()?;
        let mut browser = Self { http, session: root.clone(), driver, _port: port, _files: files };
        wait_for("chromedriver", READY_DEADLINE, async || {
            let response = browser.http.get(format!("{root}/status")).send().await;
            response.map(|_| ()).map_err(|error| error.to_string())
        })
        .await?;
        let arguments = [
            "--headless=new",
            // The sandbox and `/dev/shm` need resources that containers lack.
            "--no-sandbox",
            "--disable-dev-shm-usage",
            // Makes the browser exit when the other end of the pipe is closed.
            "--remote-debugging-pipe",
            // Unlike loopback addresses, this name is not a secure context.
            "--host-resolver-rules=MAP proxy.test 127.0.0.1",
            "--no-proxy-server",
            "--window-size=1280,1000",
        ];
        let params = json!({
            "acceptInsecureCerts": true,
            "goog:chromeOptions": { "args": arguments },
            "goog:loggingPrefs": { "browser": "ALL" },
        });
        let params = json!({ "capabilities": { "alwaysMatch": params } });
        let started = browser.send_command("session", params).await?;
        let id = started["sessionId"].as_str().context("the browser has no session")?;
        browser.session = format!("{root}/session/{id}");
        Ok(browser)
    }

    /// Opens a page and waits until it has loaded.
    pub async fn open(&self, url: &str) -> anyhow::Result<()> {
        self.send_command("url", json!({ "url": url })).await.map(drop)
    }

    /// Runs a script in the page and returns its result.
    pub async fn run(&self, script: &str) -> anyhow::Result<Value> {
        self.send_command("execute/sync", json!({ "script": script, "args": [] })).await
    }

    /// Waits until the element that matches `selector` contains `text`, and returns the element's
    /// whole text.
    pub async fn wait_for_text(&self, selector: &str, text: &str) -> anyhow::Result<String> {
        let selected = serde_json::to_string(selector)?;
        let script = format!("return document.querySelector({selected})?.textContent");
        wait_for(&format!("{text:?} in {selector}"), READY_DEADLINE, async || {
            match self.run(&script).await {
                Ok(Value::String(seen)) if seen.contains(text) => Ok(seen),
                Ok(seen) => Err(seen.to_string()),
                Err(error) => Err(format!("{error:#}")),
            }
        })
        .await
    }

    /// Types text into an element. `\n` presses Enter, which submits a form.
    pub async fn type_text(&self, selector: &str, text: &str) -> anyhow::Result<()> {
        let params = json!({ "using": "css selector", "value": selector });
        let found = self.send_command("element", params).await?;
        let element = found.as_object().and_then(|it| it.values().next()).and_then(Value::as_str);
        let element = element.with_context(|| format!("no element matches {selector}"))?;
        let text = text.replace('\n', "\u{e007}");
        self.send_command(&format!("element/{element}/value"), json!({ "text": text }))
            .await
            .map(drop)
    }

    /// Enables or disables the page's scripts. Scripts that the test injects always run.
    pub async fn allow_scripts(&self, is_allowed: bool) -> anyhow::Result<()> {
        let command = json!({
            "cmd": "Emulation.setScriptExecutionDisabled",
            "params": { "value": !is_allowed },
        });
        self.send_command("goog/cdp/execute", command).await.map(drop)
    }

    /// Returns the browser's log messages since the last call: script errors, content policy
    /// violations and failed requests.
    pub async fn take_log(&self) -> anyhow::Result<Vec<String>> {
        let log = self.send_command("se/log", json!({ "type": "browser" })).await?;
        let lines = log.as_array().context("the browser has no log")?.iter();
        Ok(lines.filter_map(|line| Some(line["message"].as_str()?.to_owned())).collect())
    }

    /// Closes the browser cleanly, so that it leaves no files behind.
    pub async fn close(self) -> anyhow::Result<()> {
        self.http.delete(&self.session).send().await?.error_for_status()?;
        Ok(())
    }

    async fn send_command(&self, path: &str, command: Value) -> anyhow::Result<Value> {
        let request = self.http.post(format!("{}/{path}", self.session)).json(&command);
        let mut response: Value = request.send().await?.json().await?;
        let value = response["value"].take();
        match value["error"].as_str() {
            Some(error) => bail!("{path}: {error}: {}", value["message"]),
            None => Ok(value),
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let group = i32::try_from(self.driver.id()).ok().and_then(Pid::from_raw);
        if let Some(group) = group {
            // Fails only if the process group has already exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
        let _ = self.driver.wait();
    }
}
