//! Tests of membership changes against a fake node.

use kvapi::{Problem, ProblemCode};
use serde_json::{Value, json};

use crate::fake::Fake;
use crate::support::{kvctl, signal, status, stderr, stdout, wait_for};

pub const STAGE: &str = "POST_v1_admin_plan_stage";
pub const APPLY: &str = "POST_v1_admin_plan_apply";
pub const CLEAR: &str = "POST_v1_admin_plan_clear";
pub const PLAN: &str = "GET_v1_admin_plan";
pub const MIGRATIONS: &str = "GET_v1_admin_migrations";
pub const PLAN_ACTION: &str = "POST_v1_admin_migrations_order";

fn achieved(imbalance: f64) -> Value {
    json!({
        "copies_max_over_mean": imbalance, "primaries_max_over_mean": 1.0, "copies": 3,
        "zones_covered_min": 3, "survives_node_loss": true, "survives_zone_loss": true,
    })
}

/// Returns the draft response when nothing is staged.
pub fn no_draft() -> Value {
    json!({ "changes": [], "preview": null, "refusal": null })
}

pub fn draft() -> Value {
    json!({
        "changes": ["join n4 in zone z1"],
        "refusal": null,
        "preview": {
            "base_epoch": 1, "digest": "18a2ac9a0637f81fc4325fbf0fc53ca1",
            "copies_moved": 8, "copies_moved_min": 8,
            "primaries_moved": 4, "primaries_moved_min": 3,
            "bytes_moved": 8 << 20, "silent": ["n3"], "seconds_at_throttle": 2,
            "flows": [{ "source": "n1", "target": "n4", "copies": 8, "bytes": 8 << 20 }],
            "nodes": [
                {
                    "node": "n1", "zone": "z1", "copies_before": 16, "copies_after": 8,
                    "primaries_before": 6, "primaries_after": 2, "bytes_before": 16 << 20,
                    "bytes_after": 8 << 20, "bytes_gained": 0, "disk": null,
                },
                {
                    "node": "n4", "zone": "z1", "copies_before": 0, "copies_after": 8,
                    "primaries_before": 0, "primaries_after": 4, "bytes_before": 0,
                    "bytes_after": 8 << 20, "bytes_gained": 8 << 20,
                    "disk": {
                        "available": 64 << 20, "available_after": 56 << 20,
                        "reserve": 1 << 20, "total": 128 << 20,
                    },
                },
            ],
            "before": achieved(1.0), "after": achieved(1.5),
            "warnings": [{ "code": "uneven-zones", "detail": "zone z2 holds more" }],
            "risks": ["any one node can fail without interrupting the service"],
        },
    })
}

const SHOWN: &str = "\
staged       join n4 in zone z1
applies to   ring epoch 1, plan digest 18a2ac9a0637f81fc4325fbf0fc53ca1
transfers    8 replicas to move (fewest possible: 8), with about 8.00 MiB of
             user data
primaries    4 partitions get a new primary (fewest possible: 3)
duration     about 2 s
imbalance    max-to-mean ratio: replicas 1.00 -> 1.50, primaries 1.00 -> 1.00
redundancy   3 replicas in 3 zones, tolerates the loss of any one zone

NODE  ZONE  REPLICAS  PRIMARIES  DATA               FREE DISK AFTER
n1    z1    16 -> 8   6 -> 2     16.00 -> 8.00 MiB  unknown
n4    z1    0 -> 8    0 -> 4     0 B -> 8.00 MiB    56.00 MiB (43%)

SENDER  RECEIVER  REPLICAS  DATA
n1      n4        8         8.00 MiB

warning      zone z2 holds more (uneven-zones)
warning      no response from n3, so the sizes above may be too low
note         any one node can fail without interrupting the service
";

pub fn a_move(partition: u32, stage: &str, step: Option<&str>) -> Value {
    json!({
        "number": partition, "partition": partition, "gain": "n4", "lose": "n1",
        "stage": stage, "step": step, "reason": null, "since": 1_700_000_000_000_u64,
        "bytes_done": 512, "bytes_total": 1024, "bytes_per_second": 256, "eta_ms": 2000,
        "failures": 1, "last_error": "reset", "retry_at": null, "watermark": 77,
        "gate": { "index": 77, "digest": "0123456789abcdef0123456789abcdef" },
        "after_swap": null, "residue": false,
    })
}

pub fn a_plan(phase: &str, moves: &[Value]) -> Value {
    json!({
        "id": 3, "kind": "changes", "phase": phase,
        "reason": (phase == "aborted").then_some("cancelled"),
        "changes": ["join n4 in zone z1"], "base_epoch": 1,
        "epoch": if phase == "published" { json!(2) } else { Value::Null },
        "applied_at": 1_700_000_000_000_u64, "published_at": null, "ended_at": null,
        "paused": false, "grace_ends_at": null, "copies_min": 8,
        "bytes_done": 1024, "bytes_total": 2048, "bytes_per_second": 512, "eta_ms": 2000,
        "signals": null, "moves": moves,
    })
}

#[test]
fn a_change_is_staged_and_the_next_command_named() {
    let fake = Fake::new();
    fake.respond(STAGE, &draft());
    let join = fake.run(&["join", "n4"]);
    assert_eq!(
        (join.status.code(), stdout(&join).as_str()),
        (Some(0), "staged: join n4 in zone z1\n")
    );
    assert!(stderr(&join).contains("`kvctl plan show`"), "{}", stderr(&join));
    assert_eq!(fake.posted_body(STAGE), json!({ "changes": [{ "change": "join", "node": "n4" }] }));
    let table: [(&[&str], Value); 5] = [
        (
            &["drain", "n5", "n6"],
            json!([{ "change": "drain", "node": "n5" }, { "change": "drain", "node": "n6" }]),
        ),
        (&["remove", "n2"], json!([{ "change": "remove", "node": "n2" }])),
        (&["replace", "n2", "n9"], json!([{ "change": "replace", "old": "n2", "new": "n9" }])),
        (&["reweight", "n2", "4"], json!([{ "change": "reweight", "node": "n2", "weight": 4 }])),
        (&["join", "n4", "-o", "json"], json!([{ "change": "join", "node": "n4" }])),
    ];
    for (arguments, want) in table {
        fake.prints(arguments);
        assert_eq!(fake.posted_body(STAGE), json!({ "changes": want }), "{arguments:?}");
    }
    for wrong in [&["reweight", "n2", "0"][..], &["join"], &["join", "n 4"], &["drain"]] {
        assert_eq!(fake.run(wrong).status.code(), Some(2), "{wrong:?}");
    }
}

#[test]
fn rejections_have_distinct_exit_codes_and_name_the_rule() {
    let fake = Fake::new();
    let rejected = |rule: &str| {
        Problem::new(ProblemCode::PlanRefused, format!("{rule}: words")).with_rule(rule)
    };
    let table = [
        (rejected("redundancy"), 5),
        (rejected("zone-cover"), 5),
        (rejected("disk-space"), 5),
        (rejected("live-node"), 5),
        (rejected("already-member"), 4),
        (rejected("nothing-to-do"), 4),
        (rejected("unknown-node"), 3),
        (Problem::new(ProblemCode::NoSuchNode, "no node is called n4"), 3),
        (Problem::new(ProblemCode::StalePlan, "look again"), 4),
        (Problem::new(ProblemCode::PlanUnderWay, "plan 3 is in progress"), 4),
        (Problem::new(ProblemCode::WrongPhase, "plan 3 is moving"), 4),
        (Problem::new(ProblemCode::NoSuchPlan, "there is no plan"), 3),
        (Problem::new(ProblemCode::Barred, "it was given up"), 6),
        (Problem::new(ProblemCode::OutcomeUnknown, "too late"), 8),
    ];
    for (problem, code) in table {
        fake.reject(STAGE, &problem);
        let output = fake.run(&["join", "n4"]);
        assert_eq!(output.status.code(), Some(code), "{problem:?}: {}", stderr(&output));
        assert!(stderr(&output).contains(&problem.detail), "{}", stderr(&output));
        assert!(output.stdout.is_empty());
    }
}

#[test]
fn a_plan_is_shown_applied_and_cleared() {
    let fake = Fake::new();
    fake.respond(PLAN, &no_draft());
    assert_eq!(fake.prints(&["plan", "show"]), "no changes are staged\n");
    assert_eq!(fake.run(&["plan", "apply"]).status.code(), Some(3));
    fake.respond(PLAN, &draft());
    assert_eq!(fake.prints(&["plan", "show"]), SHOWN);
    fake.respond(APPLY, &json!({ "plan": 3 }));
    assert_eq!(fake.prints(&["plan", "apply", "--yes"]), "plan 3 started\n");
    let digest = "18a2ac9a0637f81fc4325fbf0fc53ca1";
    assert_eq!(fake.posted_body(APPLY), json!({ "base_epoch": 1, "digest": digest }));
    fake.prints(&["plan", "apply", "--yes", "--digest", "77"]);
    assert_eq!(fake.posted_body(APPLY)["digest"], "77");
    fake.respond(CLEAR, &json!({}));
    assert_eq!(fake.prints(&["plan", "clear"]), "discarded: join n4 in zone z1\n");
    fake.respond(PLAN, &no_draft());
    assert_eq!(fake.prints(&["plan", "clear"]), "no changes are staged\n");

    let mut rejected = draft();
    rejected["preview"] = Value::Null;
    rejected["refusal"] = json!({ "code": "zone-cover", "detail": "2 zones would be left" });
    fake.respond(PLAN, &rejected);
    assert!(fake.prints(&["plan", "show"]).contains("refused      zone-cover: 2 zones"));
    let apply = fake.run(&["plan", "apply", "--yes"]);
    assert_eq!(apply.status.code(), Some(5), "{}", stderr(&apply));
}

#[test]
fn now_stages_shows_applies_and_follows_until_it_serves() {
    let fake = Fake::new();
    fake.respond(PLAN, &no_draft());
    fake.respond(STAGE, &draft());
    fake.respond(APPLY, &json!({ "plan": 3 }));
    let serving = [a_move(0, "serving", Some("serving")), a_move(1, "done", None)];
    fake.respond(MIGRATIONS, &json!({ "plans": [a_plan("published", &serving)] }));
    let printed = fake.prints(&["join", "n4", "--now", "--yes"]);
    assert_eq!(printed, format!("{SHOWN}plan 3 started\nplan 3 is in effect\n"));
    let json = fake.prints(&["join", "n4", "--now", "--yes", "-o", "json"]);
    let document: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(document["id"], 3, "one document: the plan as it is in the end");

    fake.respond(MIGRATIONS, &json!({ "plans": [a_plan("finished", &[])] }));
    let printed = fake.prints(&["join", "n4", "--now", "--yes", "--wait"]);
    assert!(printed.ends_with("plan 3 is finished\n"), "{printed}");
    fake.respond(MIGRATIONS, &json!({ "plans": [a_plan("aborted", &[])] }));
    let aborted = fake.run(&["migrate", "watch"]);
    assert_eq!(aborted.status.code(), Some(1));
    assert!(stderr(&aborted).contains("plan 3 was aborted: cancelled"), "{}", stderr(&aborted));
    assert_eq!(fake.run(&["migrate", "watch", "9"]).status.code(), Some(3));
}

#[test]
fn now_starts_only_while_nothing_else_is_staged() {
    let fake = Fake::new();
    fake.respond(PLAN, &draft());
    fake.respond(STAGE, &draft());
    for command in [&["drain", "n1", "--now", "--yes"][..], &["remove", "n1", "--now", "--yes"]] {
        let rejected = fake.run(command);
        let stderr_text = stderr(&rejected);
        assert_eq!(rejected.status.code(), Some(4), "{stderr_text}");
        for expected in ["join n4 in zone z1", "kvctl plan show", "plan apply", "plan clear"] {
            assert!(stderr_text.contains(expected), "{expected:?} is missing: {stderr_text}");
        }
        assert!(fake.posted_calls().is_empty(), "{:?}", fake.posted_calls());
    }

    // Another operator stages a change concurrently.
    fake.respond(PLAN, &no_draft());
    let mut both = draft();
    both["changes"] = json!(["drain n1", "join n4 in zone z1"]);
    fake.respond(STAGE, &both);
    let rejected = fake.run(&["join", "n4", "--now", "--yes"]);
    assert_eq!(rejected.status.code(), Some(4), "{}", stderr(&rejected));
    assert!(stderr(&rejected).contains("drain n1, join n4 in zone z1"), "{}", stderr(&rejected));
    assert_eq!(fake.posted_calls(), [STAGE]);

    // The replacement of a dead node is already staged, and is repeated with `--now`.
    let mut again = draft();
    again["changes"] = json!(["replace the dead n2 with the new n2"]);
    fake.respond(PLAN, &again);
    fake.respond(STAGE, &again);
    fake.respond(APPLY, &json!({ "plan": 3 }));
    fake.respond(MIGRATIONS, &json!({ "plans": [a_plan("finished", &[])] }));
    let replace = ["replace", "n2", "--now", "--yes"];
    fake.respond("GET_v1_admin_status", &status(true));
    assert!(fake.prints(&replace).ends_with("plan 3 is finished\n"));
}

#[test]
fn now_discards_changes_that_it_could_not_apply() {
    let fake = Fake::new();
    fake.respond(PLAN, &no_draft());
    fake.respond_after(STAGE, PLAN, &draft());
    fake.respond_after(CLEAR, PLAN, &no_draft());
    fake.respond(STAGE, &draft());
    fake.reject(APPLY, &Problem::new(ProblemCode::PlanUnderWay, "plan 2 is in progress"));
    let join = ["join", "n4", "--now", "--yes"];
    let rejected = fake.run(&join);
    let stderr_text = stderr(&rejected);
    assert_eq!(rejected.status.code(), Some(4), "{stderr_text}");
    assert!(stderr_text.contains("still staged: join n4 in zone z1"), "{stderr_text}");
    assert!(stderr_text.contains("`kvctl plan clear` discards"), "{stderr_text}");

    fake.respond(CLEAR, &json!({}));
    fake.prints(&["plan", "clear"]);
    let rejected = fake.run(&join);
    let stderr_text = stderr(&rejected);
    assert_eq!(rejected.status.code(), Some(4), "{stderr_text}");
    assert!(
        stderr_text.contains("plan 2 is in progress; the change was discarded"),
        "{stderr_text}"
    );
    assert_eq!(fake.prints(&["plan", "show"]), "no changes are staged\n");
}

#[test]
fn an_interrupted_watch_reports_that_the_plan_continues() {
    let fake = Fake::new();
    let moving = [a_move(5, "copying", Some("copying"))];
    fake.respond(MIGRATIONS, &json!({ "plans": [a_plan("moving", &moving)] }));
    let errors = tempfile::NamedTempFile::new().unwrap();
    let mut command = fake.command(&["migrate", "watch"]);
    let mut child = command.stderr(errors.reopen().unwrap()).spawn().unwrap();
    let stderr_text = || std::fs::read_to_string(errors.path()).unwrap();
    wait_for(stderr_text, |stderr_text| stderr_text.contains("plan 3: moving"));
    signal(child.id() as i32, "INT");
    assert_eq!(child.wait().unwrap().code(), Some(130), "{}", stderr_text());
    for expected in ["plan 3 continues", "`kvctl migrate watch 3`", "`kvctl migrate cancel 3`"] {
        assert!(stderr_text().contains(expected), "{expected:?} is missing: {}", stderr_text());
    }
}

#[test]
fn plans_and_moves_are_listed_with_their_progress() {
    let fake = Fake::new();
    fake.respond(MIGRATIONS, &json!({ "plans": [] }));
    assert_eq!(fake.prints(&["migrate", "ls"]), "no plans\n");
    let blocked = a_plan("published", &[a_move(5, "blocked", Some("serving"))]);
    fake.respond(MIGRATIONS, &json!({ "plans": [blocked] }));
    assert!(fake.prints(&["migrate", "ls"]).contains("published (blocked)"));
    fake.respond(MIGRATIONS, &json!({ "plans": [] }));
    assert_eq!(fake.run(&["migrate", "show"]).status.code(), Some(3));
    let moves = [a_move(5, "copying", Some("copying")), a_move(6, "pending", Some("pending"))];
    fake.respond(MIGRATIONS, &json!({ "plans": [a_plan("moving", &moves)] }));
    let want = "\
PLAN  PHASE   EPOCH  APPLIED               MOVED  CHANGES
3     moving  -      2023-11-14T22:13:20Z  0/2    join n4 in zone z1
";
    assert_eq!(fake.prints(&["migrate", "ls"]), want);
    let shown = fake.prints(&["migrate", "show", "3"]);
    let lines = [
        "plan         3: join n4 in zone z1\n",
        "epoch        1, the new ring is not published\n",
        "moves        2 (fewest possible: 8): 1 pending, 1 copying\n",
        "copied       1.00 KiB of 2.00 KiB, 512 B/s, 2 s left\n",
        "5          n1    n4  copying  50%       2 s\n",
    ];
    for line in lines {
        assert!(shown.contains(line), "{line}\nis not in\n{shown}");
    }
    assert!(shown.lines().all(|line| line.len() <= 80), "{shown}");
    let wide = fake.prints(&["migrate", "show", "3", "-o", "wide"]);
    let line = "512 B of 1.00 KiB  256 B/s  2 s  1         77         01234567@77    -             reset\n";
    assert!(wide.contains(line), "{line}\nis not in\n{wide}");
}

#[test]
fn a_rollback_warns_if_a_node_with_old_replicas_is_down() {
    let fake = Fake::new();
    fake.respond(PLAN_ACTION, &json!({ "plan": 4 }));
    let serving = [a_move(5, "serving", Some("serving"))];
    fake.respond(MIGRATIONS, &json!({ "plans": [a_plan("published", &serving)] }));
    for (name, is_warned) in [("n1", true), ("n2", false)] {
        let mut status = crate::support::status(true);
        status["nodes"] = json!([{
            "id": "00000000-0000-0000-0000-000000000001", "name": name, "zone": "z1", "weight": 1,
            "client_address": "127.0.0.1:1", "peer_address": "127.0.0.1:2", "health": "down",
            "stage": "spare", "state": "draining", "primaries": 0, "replicas": 0, "info": null,
        }]);
        fake.respond("GET_v1_admin_status", &status);
        let done = fake.run(&["migrate", "rollback", "--yes"]);
        let stderr_text = stderr(&done);
        assert_eq!(stdout(&done), "plan 4 started\n", "{stderr_text}");
        assert_eq!(
            stderr_text.contains(&format!("until these nodes are up again: {name}")),
            is_warned
        );
    }
}

#[test]
fn a_lost_settings_change_is_sent_again_unless_the_settings_have_changed() {
    const POST: &str = "POST_v1_admin_settings";
    let settings =
        |moves: u32| json!({ "copy_bytes_per_second": 0, "moves_per_node": moves, "grace_ms": 0 });
    for (meanwhile, code) in [(4, 0), (7, 8)] {
        let fake = Fake::new();
        fake.respond("GET_v1_admin_settings", &settings(4));
        fake.reject(POST, &Problem::new(ProblemCode::OutcomeUnknown, "the leader changed"));
        fake.respond_after(POST, "GET_v1_admin_settings", &settings(meanwhile));
        fake.respond_after(POST, POST, &settings(2));
        let output = fake.run(&["settings", "--moves-per-node", "2", "--timeout", "2s"]);
        assert_eq!(output.status.code(), Some(code), "{meanwhile}: {}", stderr(&output));
    }
}

#[test]
fn plan_actions_and_settings_are_sent_to_the_cluster() {
    let fake = Fake::new();
    fake.respond(PLAN_ACTION, &json!({ "plan": 3 }));
    let verbs = [
        ("pause", "paused"),
        ("resume", "resumed"),
        ("cancel", "cancelled"),
        ("rollback", "started"),
        ("end-grace", "is finishing"),
    ];
    for (verb, done) in verbs {
        let action = if done == "is finishing" { "end_grace" } else { verb };
        assert_eq!(fake.prints(&["migrate", verb, "--yes"]), format!("plan 3 {done}\n"));
        assert_eq!(fake.posted_body(PLAN_ACTION), json!({ "order": action, "plan": null }));
    }
    fake.prints(&["migrate", "cancel", "2", "--yes"]);
    assert_eq!(fake.posted_body(PLAN_ACTION)["plan"], 2);

    let settings =
        json!({ "copy_bytes_per_second": 32 << 20, "moves_per_node": 4, "grace_ms": 3_600_000 });
    fake.respond("GET_v1_admin_settings", &settings);
    fake.respond("POST_v1_admin_settings", &settings);
    let shown = "rate limit   transfers use up to 32.00 MiB/s per node and direction\n\
                 concurrency  up to 4 transfers per node\n\
                 grace period 60 min\n";
    assert_eq!(fake.prints(&["migrate", "throttle"]), shown);
    let change = [
        "migrate",
        "throttle",
        "--bytes-per-second",
        "1MiB",
        "--moves-per-node",
        "2",
        "--grace",
        "0",
        "--yes",
    ];
    assert_eq!(fake.prints(&change), shown);
    let want = json!({ "copy_bytes_per_second": 1 << 20, "moves_per_node": 2, "grace_ms": 0 });
    assert_eq!(fake.posted_body("POST_v1_admin_settings"), want);
    let all = json!({
        "copy_bytes_per_second": 0, "moves_per_node": 4, "grace_ms": 0, "repair_after_ms": 600_000,
        "membership_voters": 3, "scrub_every_ms": 604_800_000,
    });
    fake.respond("GET_v1_admin_settings", &all);
    fake.respond("POST_v1_admin_settings", &all);
    assert!(fake.prints(&["settings"]).ends_with(
        "repair       after a node has been down for 10 min\n\
         membership   up to 3 voters in the membership service\n\
         scrub        all replicas are compared every 7 days\n\
         reads        confirmed by a majority\n\
         redis        only database 0\n"
    ));
    fake.prints(&["settings", "--repair-after", "0", "--membership-voters", "5"]);
    let want = json!({
        "copy_bytes_per_second": null, "moves_per_node": null, "grace_ms": null, "repair_after_ms": 0,
        "membership_voters": 5,
    });
    assert_eq!(fake.posted_body("POST_v1_admin_settings"), want);
    let none = fake.run(&["migrate", "throttle", "--moves-per-node", "0"]);
    assert_eq!(none.status.code(), Some(2));

    let why = json!({
        "moves": [],
        "causes": [{
            "plan": 3, "stage": "blocked", "reason": "the target n4 is down",
            "command": "start n4, or: kvctl migrate cancel", "moves": 2, "partitions": [5, 6],
        }],
        "plan": { "plan": 3, "phase": "moving", "reason": "moves are blocked", "command": null },
    });
    fake.respond("GET_v1_admin_migrations_why", &why);
    let want = "plan 3       moves are blocked\n\
                blocked      2 moves (partitions 5, 6): the target n4 is down\n\
                \x20            try: start n4, or: kvctl migrate cancel\n";
    assert_eq!(fake.prints(&["migrate", "why"]), want);
    assert_eq!(fake.prints(&["migrate", "why", "7"]), "no recent plan moves this partition\n");
}

#[test]
fn the_history_of_the_ring_names_the_plans_behind_it() {
    let fake = Fake::new();
    let entry = |epoch: u64, plan: Option<u64>, kind: &str| {
        json!({
            "epoch": epoch, "checksum": "86a3b13742036fddec07b7a3ffdd800f",
            "activated_at": 1_700_000_000_000_u64, "plan": plan, "kind": kind,
            "changes": if plan.is_some() { vec!["drain n5"] } else { vec![] }, "kept": epoch == 2,
        })
    };
    let entries = [entry(1, None, "founding"), entry(2, Some(3), "changes")];
    fake.respond("GET_v1_admin_ring", &json!({ "entries": entries }));
    let want = "\
EPOCH  PUBLISHED             PLAN  CHANGES
2      2023-11-14T22:13:20Z  3     drain n5
1      2023-11-14T22:13:20Z  -     founding
";
    assert_eq!(fake.prints(&["ring", "history"]), want);
    let wide = fake.prints(&["ring", "history", "-o", "wide"]);
    assert!(wide.contains("drain n5  yes   86a3b13742036fddec07b7a3ffdd800f\n"), "{wide}");
}

#[test]
fn synthetic_rings_are_compared_without_a_cluster() {
    let run = |arguments: &[&str]| kvctl().args(["ring", "diff"]).args(arguments).output().unwrap();
    let output = run(&[
        "--nodes",
        "120",
        "--zones",
        "3",
        "--partitions",
        "4096",
        "--add",
        "1",
        "--data-size",
        "24TiB",
    ]);
    assert!(output.status.success(), "{}", stderr(&output));
    let printed = stdout(&output);
    let heading = "\
rings        epoch 1 -> 2, 120 -> 121 nodes, 4096 partitions x 3 replicas
transfers    99 replicas move (fewest possible: 99), 0.81% of all
";
    assert!(printed.starts_with(heading), "{printed}");
    assert!(printed.contains("594.00 GiB of 72.00 TiB moves"), "{printed}");
    assert_eq!(stdout(&run(&["--synthetic", "120..121", "--data-size", "24TiB"])), printed);
    let json: Value =
        serde_json::from_slice(&run(&["--synthetic", "4..5", "-o", "json"]).stdout).unwrap();
    assert_eq!((&json["nodes_before"], &json["nodes_after"]), (&json!(4), &json!(5)));
    for wrong in [
        &["--synthetic", "4"][..],
        &["--nodes", "2", "--zones", "3"],
        &["--nodes", "9", "1", "2"],
        &["--add", "2"],
    ] {
        assert_eq!(run(wrong).status.code(), Some(2), "{wrong:?}");
    }
}
