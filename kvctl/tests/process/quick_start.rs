//! The script behind `make run`, with real nodes.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::support::{free_port, is_alive, kvctl, signal, wait_for};

/// The running script, which leads a process group. Dropping it kills what is left.
struct Demo {
    script: Child,
    nodes: Vec<i32>,
    directory: tempfile::TempDir,
}

impl Demo {
    /// Starts the script, and waits until it has started six nodes.
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let output = File::create(&log).unwrap();
        let script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/run"))
            .arg(Path::new(kvctl().get_program()).parent().unwrap())
            .arg(directory.path().join("nodes"))
            .env("PORT", free_port().to_string())
            .stdin(Stdio::null())
            .stdout(output.try_clone().unwrap())
            .stderr(output)
            .process_group(0)
            .spawn()
            .unwrap();
        let mut demo = Self { script, nodes: Vec::new(), directory };
        for number in 1..=6 {
            let file = demo.directory.path().join(format!("nodes/n{number}/pid"));
            wait_for(|| fs::read_to_string(&log).unwrap(), |_| file.exists());
            demo.nodes.push(fs::read_to_string(file).unwrap().trim().parse().unwrap());
        }
        demo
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
fn the_demo_stops_all_nodes_before_it_exits_although_the_signal_repeats() {
    let demo = Demo::start();
    let is_alive_after_signal = || {
        demo.signal(Signal::TERM);
        is_alive(Pid::from_child(&demo.script).as_raw_pid())
    };
    wait_for(is_alive_after_signal, |is_alive| !is_alive);
    assert!(demo.running().is_empty(), "still running: {:?}", demo.running());
}

#[test]
fn the_nodes_of_a_killed_demo_stop() {
    let demo = Demo::start();
    demo.signal(Signal::KILL);
    wait_for(|| demo.running(), Vec::is_empty);
}
