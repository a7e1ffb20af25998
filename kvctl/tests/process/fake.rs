//! A one-node cluster that returns canned responses.

use std::fs;
use std::process::{Command, Output};

use kvapi::alarms::ActiveAlarm;
use kvapi::overview::Overview;
use kvapi::{Alarm, ClusterStatus, Problem};
use serde_json::{Value, json};

use crate::support::{DevUp, kvctl, stderr, stdout};

/// A cluster of one fake node.
pub struct Fake(DevUp);

impl Fake {
    pub fn new() -> Self {
        let up = DevUp::start(&["--nodes", "1"]);
        up.wait_ready();
        fs::create_dir_all(up.dir.path().join("responses")).unwrap();
        Self(up)
    }

    /// Sets the response to a call, such as `GET_v1_admin_plan`.
    pub fn respond(&self, call: &str, document: &Value) {
        // Renamed into place, because the node may be reading the previous response.
        let next = self.0.dir.path().join("next-response");
        fs::write(&next, document.to_string()).unwrap();
        fs::rename(next, self.0.dir.path().join("responses").join(call)).unwrap();
    }

    /// Sets the status, and an overview that contains it. An alarm's detail starts with its node.
    pub fn report_status(&self, status: &Value) {
        self.respond("GET_v1_admin_status", status);

        let status: ClusterStatus = serde_json::from_value(status.clone()).unwrap();
        let complete = |alarm: &Alarm| {
            let node = status.nodes.iter().find(|it| alarm.detail.starts_with(it.name.as_str()));
            ActiveAlarm::new(alarm.clone(), node)
        };
        let alarms = status.alarms.iter().map(complete).collect();
        self.respond("GET_v1_admin_overview", &json!(Overview::new(status, alarms)));
    }

    /// Sets the response to `call` that takes effect once `trigger` has been posted.
    pub fn respond_after(&self, trigger: &str, call: &str, document: &Value) {
        let dir = self.0.dir.path().join("responses").join(format!("after-{trigger}"));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(call), document.to_string()).unwrap();
    }

    pub fn reject(&self, call: &str, problem: &Problem) {
        self.respond(call, &serde_json::to_value(problem).unwrap());
    }

    /// Returns the body of the last POST to `call`.
    pub fn posted_body(&self, call: &str) -> Value {
        let path = self.0.dir.path().join("responses").join(format!("asked-{call}"));
        serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
    }

    /// Returns the names of the calls that were posted so far.
    pub fn posted_calls(&self) -> Vec<String> {
        let files = fs::read_dir(self.0.dir.path().join("responses")).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.filter_map(|name| name.strip_prefix("asked-").map(str::to_owned)).collect()
    }

    pub fn stop(&self) -> Output {
        self.0.dev(&["stop", "n1"])
    }

    /// Builds a `kvctl` command for this cluster without starting it.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = kvctl();
        command.args(["--endpoints", &format!("http://127.0.0.1:{}", self.0.port)]).args(arguments);
        command
    }

    pub fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().unwrap()
    }

    /// Runs a command that must succeed, and returns its stdout.
    pub fn prints(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", stderr(&output));
        stdout(&output)
    }
}
