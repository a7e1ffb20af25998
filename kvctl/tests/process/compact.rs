//! Tests of `kvctl compact`.

use serde_json::{Value, json};

use crate::fake::Fake;
use crate::support::{stderr, stdout, wait_for};
use crate::terminal::Terminal;

const START: &str = "POST_v1_admin_compaction";
const STATUS: &str = "GET_v1_admin_compaction";

fn node(name: &str, state: &str) -> Value {
    json!({ "node": name, "state": state, "bytes_done": 0, "bytes_total": 0 })
}

#[test]
fn a_bar_shows_the_progress_of_the_selected_nodes_and_a_table_the_space() {
    let fake = Fake::new();
    let progress = |name: &str, state: &str, after: Option<u64>| {
        json!({
            "node": name, "state": state, "bytes_done": 1 << 20, "bytes_total": 4 << 20,
            "disk_bytes_before": 5 << 20, "disk_bytes_after": after,
        })
    };
    fake.respond(START, &json!({ "nodes": [node("n1", "running")] }));
    let running = [progress("n1", "running", None), progress("n2", "running", None)];
    fake.respond(STATUS, &json!({ "nodes": running }));
    let mut terminal = Terminal::start(&mut fake.command(&["compact", "n1"]));
    wait_for(
        || terminal.screenshot(),
        |screen| screen.has("[===>        ] 1.00 of 4.00 MiB compacted"),
    );
    assert_eq!(fake.posted_body(START), json!({ "nodes": ["n1"] }));
    assert!(fake.prints(&["compact", "--status"]).contains("running, 1.00 of 4.00 MiB"));

    fake.respond(
        STATUS,
        &json!({ "nodes": [progress("n1", "finished", Some(2 << 20)), running[1]] }),
    );
    assert_eq!(terminal.wait().code(), Some(0));
    let final_screen = terminal.screenshot();
    assert!(
        final_screen.has("5.00 MiB  2.00 MiB  3.00 MiB  finished") && !final_screen.has("n2"),
        "{final_screen:?}"
    );
}

#[test]
fn nodes_that_restart_leave_fail_or_stop_responding_are_reported() {
    let fake = Fake::new();
    let started = ["n1", "n2", "n3", "n4", "n5"].map(|name| node(name, "running"));
    fake.respond(START, &json!({ "nodes": started }));
    let mut failed = node("n3", "failed");
    failed["error"] = json!("no space");
    let later = [node("n1", "idle"), failed, node("n4", "unreachable"), node("n5", "finished")];
    fake.respond(STATUS, &json!({ "nodes": later }));
    let ended = fake.run(&["compact", "--timeout", "1s", "-o", "json"]);
    let stderr_text = stderr(&ended);
    assert_eq!(ended.status.code(), Some(1), "{stderr_text}");
    let lines = [
        "n1 failed: the node was restarted",
        "n2 failed: the node has left the cluster",
        "n3 failed: no space",
        "n5 finished",
        "n4 unreachable",
        "kvctl: 4 nodes not compacted: n1, n2, n3, n4",
    ];
    assert_eq!(stderr_text.lines().take(lines.len()).collect::<Vec<_>>(), lines);
    let printed: Value = serde_json::from_str(&stdout(&ended)).unwrap();
    assert_eq!(printed["nodes"][0]["state"], "failed");
}
