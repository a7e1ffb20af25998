//! The script behind `make run`, with real nodes.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::support::{free_port, is_alive, kvctl, signal, wait_for};

/// Returns the script's command, as the leader of a process group. It writes to `log` in
/// `directory`.
fn script(directory: &Path, port: u16) -> Command {
    let log = File::create(directory.join("log")).unwrap();
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/run"));
    command
        .arg(Path::new(kvctl().get_program()).parent().unwrap())
        .arg(directory.join("nodes"))
        .env("PORT", port.to_string())
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .process_group(0);
    command
}

fn log(directory: &Path) -> String {
    fs::read_to_string(directory.join("log")).unwrap()
}

/// The running script. Dropping it kills what is left.
struct Demo {
    script: Child,
    nodes: Vec<i32>,
}

impl Demo {
    /// Starts the script, and waits until it has started this many nodes.
    fn start(directory: &Path, port: u16, nodes: usize) -> Self {
        let mut demo = Self { script: script(directory, port).spawn().unwrap(), nodes: Vec::new() };
        for number in 1..=nodes {
            let file = directory.join(format!("nodes/n{number}/pid"));
            let pid = || fs::read_to_string(&file).ok()?.trim().parse::<i32>().ok();
            let (pid, _) = wait_for(|| (pid(), log(directory)), |it| it.0.is_some_and(is_alive));
            demo.nodes.extend(pid);
        }
        demo
    }

    /// Sends SIGTERM until the script has exited.
    fn terminate(&self) {
        let is_alive_after_signal = || {
            self.signal(Signal::TERM);
            is_alive(Pid::from_child(&self.script).as_raw_pid())
        };
        wait_for(is_alive_after_signal, |is_alive| !is_alive);
    }

    fn signal(&self, signal: Signal) {
        // The group may be gone.
        let _ = kill_process_group(Pid::from_child(&self.script), signal);
    }

    fn running(&self) -> Vec<i32> {
        self.nodes.iter().copied().filter(|pid| is_alive(*pid)).collect()
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        self.running().into_iter().for_each(|pid| signal(pid, "KILL"));
        self.signal(Signal::KILL);
        let _ = self.script.wait();
    }
}

#[test]
fn a_terminated_demo_stops_its_nodes_and_resumes_in_the_next_run() {
    let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
    let first = Demo::start(directory.path(), port, 4);
    first.terminate();
    assert!(first.running().is_empty(), "still running: {:?}", first.running());

    let _second = Demo::start(directory.path(), port, 6);
    wait_for(|| log(directory.path()), |log| log.contains("Adding n4 n5 n6"));
}

#[test]
fn a_second_demo_fails_on_the_same_ports_and_the_nodes_of_a_killed_demo_stop() {
    let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
    let demo = Demo::start(directory.path(), port, 6);

    let other = tempfile::tempdir().unwrap();
    assert!(!script(other.path(), port).status().unwrap().success());
    let log = log(other.path());
    assert!(log.contains("cannot listen") && !log.contains("PUT"), "{log}");

    demo.signal(Signal::KILL);
    wait_for(|| demo.running(), Vec::is_empty);
}
