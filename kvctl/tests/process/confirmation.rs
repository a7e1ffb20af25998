//! Commands that destroy or move data need confirmation. Without a terminal, they need `--yes`.

use kvapi::{Problem, ProblemCode};
use serde_json::json;

use crate::fake::Fake;
use crate::plans::{APPLY, MIGRATIONS, PLAN, PLAN_ACTION, STAGE, a_move, a_plan, draft, no_draft};
use crate::support::{stderr, stdout, wait_for};
use crate::terminal::Terminal;

const ROLLBACK_CHECK: &str = "GET_v1_admin_migrations_rollback-check";
const REMOVE: &str = "POST_v1_admin_node_remove";

/// Returns a cluster with a draft, a plan in its grace period, and a response to every command.
fn busy() -> Fake {
    let fake = Fake::new();
    for call in [PLAN, STAGE] {
        fake.respond(call, &draft());
    }
    for call in [APPLY, PLAN_ACTION] {
        fake.respond(call, &json!({ "plan": 3 }));
    }
    fake.respond(ROLLBACK_CHECK, &json!({}));
    let mut plan = a_plan("published", &[a_move(0, "serving", Some("serving"))]);
    plan["grace_ends_at"] = json!(1_700_003_600_000_u64);
    fake.respond(MIGRATIONS, &json!({ "plans": [plan] }));
    let settings =
        json!({ "copy_bytes_per_second": 32 << 20, "moves_per_node": 4, "grace_ms": 3_600_000 });
    fake.respond("GET_v1_admin_settings", &settings);
    fake.respond("POST_v1_admin_settings", &settings);
    fake
}

#[test]
fn without_a_terminal_nothing_is_destroyed_or_moved_unless_that_is_confirmed() {
    let fake = busy();
    let guarded: [&[&str]; 12] = [
        &["plan", "apply"],
        &["plan", "apply", "--follow"],
        &["join", "n4", "--now"],
        &["join", "--all-spares", "--now"],
        &["drain", "n1", "--now"],
        &["remove", "n1", "--now"],
        &["replace", "n1", "n4", "--now"],
        &["reweight", "n1", "2", "--now"],
        &["migrate", "cancel"],
        &["migrate", "rollback", "3"],
        &["migrate", "end-grace"],
        &["migrate", "throttle", "--grace", "0"],
    ];
    for arguments in guarded {
        let rejected = fake.run(arguments);
        let stderr_text = stderr(&rejected);
        assert_eq!(rejected.status.code(), Some(2), "{arguments:?}: {stderr_text}");
        assert!(
            stderr_text.contains("nothing was changed") && stderr_text.contains("--yes"),
            "{stderr_text}"
        );
        assert!(rejected.stdout.is_empty(), "{arguments:?}: {}", stdout(&rejected));
        assert!(fake.posted_calls().is_empty(), "{arguments:?}: {:?}", fake.posted_calls());
    }
    for arguments in guarded.into_iter().filter(|arguments| arguments[1] != "--all-spares") {
        let is_now = arguments.contains(&"--now");
        fake.respond(PLAN, &if is_now { no_draft() } else { draft() });
        fake.prints(&[arguments, &["--yes"]].concat());
    }
    let unguarded: [&[&str]; 7] = [
        &["plan", "show"],
        &["join", "n4"],
        &["drain", "n1"],
        &["migrate", "pause"],
        &["migrate", "resume"],
        &["migrate", "throttle", "--grace", "2h"],
        &["migrate", "throttle", "--moves-per-node", "1"],
    ];
    for arguments in unguarded {
        fake.prints(arguments);
    }
}

#[test]
fn the_prompt_names_the_plan_and_appears_only_if_the_action_is_possible() {
    let fake = busy();
    let mut terminal = Terminal::start(&mut fake.command(&["migrate", "cancel"]));
    let seen =
        wait_for(|| terminal.bytes(), |seen| seen.contains("kvctl migrate") || seen.contains('?'));
    assert!(seen.contains("plan 3 has already published its ring"), "{seen}");
    assert_eq!(terminal.wait().code(), Some(4));
    assert!(fake.posted_calls().is_empty());

    let finished = Fake::new();
    finished.respond(MIGRATIONS, &json!({ "plans": [a_plan("finished", &[])] }));
    let rejected = finished.run(&["migrate", "rollback"]);
    assert_eq!(rejected.status.code(), Some(4), "{}", stderr(&rejected));

    let mut terminal = Terminal::start(&mut fake.command(&["migrate", "rollback"]));
    let seen = wait_for(|| terminal.bytes(), |seen| seen.contains("[y/N]"));
    assert!(seen.contains("This rolls back plan 3 ("), "{seen}");
    b"y\n".iter().for_each(|key| terminal.press(*key));
    assert_eq!(terminal.wait().code(), Some(0));
    assert_eq!(fake.posted_body(PLAN_ACTION), json!({ "order": "rollback", "plan": 3 }));
}

#[test]
fn a_node_outside_the_ring_is_removed_without_a_plan_after_confirmation() {
    let fake = Fake::new();
    let outside =
        Problem::new(ProblemCode::PlanRefused, "unknown-node: node n4 is not in the ring");
    fake.reject(STAGE, &outside.with_rule("unknown-node"));
    fake.respond(REMOVE, &json!({}));
    fake.respond(PLAN, &no_draft());
    let rejected = fake.run(&["remove", "n4"]);
    assert_eq!(rejected.status.code(), Some(2), "{}", stderr(&rejected));
    assert!(stderr(&rejected).contains("n4 is not in the ring"), "{}", stderr(&rejected));
    assert!(stderr(&rejected).contains("needs no plan"), "{}", stderr(&rejected));
    assert!(!fake.posted_calls().contains(&REMOVE.to_owned()));
    for arguments in [&["remove", "n4", "--yes"][..], &["remove", "n4", "--now", "--yes"]] {
        assert_eq!(fake.prints(arguments), "removed n4\n");
        assert_eq!(fake.posted_body(REMOVE), json!({ "node": "n4" }));
    }
}

#[test]
fn applying_a_plan_warns_of_its_effect_on_the_previous_plan() {
    let fake = busy();
    let mut draft = draft();
    draft["preview"]["ends_rollback_of"] = json!(2);
    fake.respond(PLAN, &draft);
    let shown = fake.prints(&["plan", "show"]);
    let unconfirmed = stderr(&fake.run(&["plan", "apply"]));
    let confirmed = stderr(&fake.run(&["plan", "apply", "--yes"]));
    for stderr_text in [shown, unconfirmed, confirmed] {
        let stderr_text = stderr_text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            stderr_text.contains("ends the grace period of plan 2")
                && stderr_text.contains("no longer be rolled back"),
            "{stderr_text}"
        );
    }
    draft["preview"]["cancels"] = json!(1);
    fake.respond(PLAN, &draft);
    assert!(fake.prints(&["plan", "show"]).contains("Plan 1 is running and will be cancelled"));
}

#[test]
fn a_plan_is_followed_even_if_the_node_does_not_list_it_yet() {
    let fake = busy();
    fake.respond(PLAN, &no_draft());
    fake.respond(MIGRATIONS, &json!({ "plans": [] }));
    let mut command = fake.command(&["join", "n4", "--now", "--yes"]);
    let child = command.stdout(std::process::Stdio::piped()).spawn().unwrap();
    wait_for(|| fake.posted_calls(), |posted| posted.contains(&APPLY.to_owned()));
    let serving = [a_move(0, "serving", Some("serving"))];
    fake.respond(MIGRATIONS, &json!({ "plans": [a_plan("published", &serving)] }));
    let ended = child.wait_with_output().unwrap();
    assert_eq!(ended.status.code(), Some(0), "{}", stderr(&ended));
    assert!(stdout(&ended).ends_with("plan 3 is in effect\n"), "{}", stdout(&ended));
}
