//! A new user's first commands, against a real node.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::support::{free_port, kvctl, stderr, stdout};

/// A `kvnode` process that is killed on drop.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn kvnode() -> Command {
    let built = PathBuf::from(env!("CARGO_BIN_EXE_kvctl")).with_file_name("kvnode");
    Command::new(std::env::var_os("KVNODE").map_or(built, PathBuf::from))
}

#[test]
fn a_cluster_is_sized_from_its_plan_and_accepts_guessed_commands() {
    let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
    let (client, peer) = (format!("127.0.0.1:{port}"), format!("127.0.0.1:{}", port + 1));
    let mut start = kvnode();
    start.args(["start", "--name", "n1", "--client-addr", &client, "--peer-addr", &peer]);
    start.arg("--data-dir").arg(directory.path().join("data"));
    let _node = Node(start.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let run = |line: &str| {
        let globals = ["--endpoints", &client, "--timeout", "60s"];
        kvctl().args(globals).args(line.split(' ')).output().unwrap()
    };
    let printed = |line: &str| {
        let output = run(line);
        assert!(output.status.success(), "{line}: {}", stderr(&output));
        stdout(&output)
    };

    let init = run("init --planned-nodes 9 --replication-factor 1 --yes");
    assert!(stderr(&init).contains("Chose 1024 partitions for 9 nodes"), "{}", stderr(&init));
    let status: serde_json::Value = serde_json::from_str(&printed("status --json")).unwrap();
    assert_eq!(status["cluster"]["partitions"], 1024);
    let again = run("init --if-needed");
    assert_eq!(stderr(&again), "the nodes already belong to a cluster; nothing was changed\n");

    printed("set a/1 one");
    printed("set b/1 two");
    assert_eq!(printed("get --prefix a/"), "a/1\tone\n");
    assert!(printed("member list").contains("n1"));
    assert!(printed("version").starts_with("kvctl "));

    let ambiguous = run("rm a/1");
    assert_eq!(ambiguous.status.code(), Some(2));
    assert!(stderr(&ambiguous).contains("hint: `kvctl del KEY`"), "{}", stderr(&ambiguous));
    printed("delete b/1");
    assert_eq!(printed("ls"), "a/1\n");
}
