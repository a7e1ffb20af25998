//! Commands that destroy or move data need confirmation. Without a terminal, they need `--yes`.

use kvapi::{Problem, ProblemCode};
use serde_json::json;

use crate::fake::Fake;
use crate::plans::{APPLY, MIGRATIONS, ORDER, PLAN, STAGE, a_move, a_plan, draft, no_draft};
use crate::support::{stderr, stdout, wait_for};
use crate::terminal::Terminal;

const REMOVE: &str = "POST_v1_admin_node_remove";

/// Returns a cluster with a draft, a plan in its grace period, and a response to every command.
fn busy() -> Fake {
    let fake = Fake::new();
    for call in [PLAN, STAGE] {
        fake.answers(call, &draft());
    }
    for call in [APPLY, ORDER] {
        fake.answers(call, &json!({ "plan": 3 }));
    }
    let mut plan = a_plan("published", &[a_move(0, "serving", Some("serving"))]);
    plan["grace_ends_at"] = json!(1_700_003_600_000_u64);
    fake.answers(MIGRATIONS, &json!({ "plans": [plan] }));
    let settings =
        json!({ "copy_bytes_per_second": 32 << 20, "moves_per_node": 4, "grace_ms": 3_600_000 });
    fake.answers("GET_v1_admin_settings", &settings);
    fake.answers("POST_v1_admin_settings", &settings);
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
        &["migrate", "finish"],
        &["migrate", "throttle", "--grace", "0"],
    ];
    for arguments in guarded {
        let refused = fake.run(arguments);
        let said = stderr(&refused);
        assert_eq!(refused.status.code(), Some(2), "{arguments:?}: {said}");
        assert!(said.contains("nothing was changed") && said.contains("--yes"), "{said}");
        assert!(refused.stdout.is_empty(), "{arguments:?}: {}", stdout(&refused));
        assert!(fake.orders().is_empty(), "{arguments:?}: {:?}", fake.orders());
    }
    for arguments in guarded.into_iter().filter(|arguments| arguments[1] != "--all-spares") {
        let is_now = arguments.contains(&"--now");
        fake.answers(PLAN, &if is_now { no_draft() } else { draft() });
        fake.prints(&[arguments, &["--yes"]].concat());
    }
    let free: [&[&str]; 7] = [
        &["plan", "show"],
        &["join", "n4"],
        &["drain", "n1"],
        &["migrate", "pause"],
        &["migrate", "resume"],
        &["migrate", "throttle", "--grace", "2h"],
        &["migrate", "throttle", "--moves-per-node", "1"],
    ];
    for arguments in free {
        fake.prints(arguments);
    }
}

#[test]
fn the_question_names_the_plan_and_is_asked_only_if_the_order_is_possible() {
    let fake = busy();
    let mut terminal = Terminal::start(&mut fake.command(&["migrate", "cancel"]));
    let seen =
        wait_for(|| terminal.bytes(), |seen| seen.contains("kvctl migrate") || seen.contains('?'));
    assert!(seen.contains("plan 3 has already published its ring"), "{seen}");
    assert_eq!(terminal.wait().code(), Some(4));
    assert!(fake.orders().is_empty());

    let finished = Fake::new();
    finished.answers(MIGRATIONS, &json!({ "plans": [a_plan("finished", &[])] }));
    let rejected = finished.run(&["migrate", "rollback"]);
    assert_eq!(rejected.status.code(), Some(4), "{}", stderr(&rejected));

    let mut terminal = Terminal::start(&mut fake.command(&["migrate", "rollback"]));
    let seen = wait_for(|| terminal.bytes(), |seen| seen.contains("[y/N]"));
    assert!(seen.contains("This rolls back plan 3 ("), "{seen}");
    b"y\n".iter().for_each(|key| terminal.press(*key));
    assert_eq!(terminal.wait().code(), Some(0));
    assert_eq!(fake.asked(ORDER), json!({ "order": "rollback", "plan": 3 }));
}

#[test]
fn a_node_outside_the_ring_is_removed_at_once_and_only_when_that_is_confirmed() {
    let fake = Fake::new();
    let outside =
        Problem::new(ProblemCode::PlanRefused, "unknown-node: node n4 is not in the ring");
    fake.refuses(STAGE, &outside.with_rule("unknown-node"));
    fake.answers(REMOVE, &json!({}));
    fake.answers(PLAN, &no_draft());
    let refused = fake.run(&["remove", "n4"]);
    assert_eq!(refused.status.code(), Some(2), "{}", stderr(&refused));
    assert!(stderr(&refused).contains("n4 is not in the ring"), "{}", stderr(&refused));
    assert!(stderr(&refused).contains("needs no plan"), "{}", stderr(&refused));
    assert!(!fake.orders().contains(&REMOVE.to_owned()));
    for arguments in [&["remove", "n4", "--yes"][..], &["remove", "n4", "--now", "--yes"]] {
        assert_eq!(fake.prints(arguments), "removed n4\n");
        assert_eq!(fake.asked(REMOVE), json!({ "node": "n4" }));
    }
}

#[test]
fn who_applies_a_plan_is_told_what_becomes_of_the_last_one() {
    let fake = busy();
    let mut draft = draft();
    draft["preview"]["ends_rollback_of"] = json!(2);
    fake.answers(PLAN, &draft);
    let shown = fake.prints(&["plan", "show"]);
    let asked = stderr(&fake.run(&["plan", "apply"]));
    let told = stderr(&fake.run(&["plan", "apply", "--yes"]));
    for said in [shown, asked, told] {
        let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            said.contains("ends the grace period of plan 2")
                && said.contains("no longer be rolled back"),
            "{said}"
        );
    }
    draft["preview"]["cancels"] = json!(1);
    fake.answers(PLAN, &draft);
    assert!(fake.prints(&["plan", "show"]).contains("Plan 1 is running and will be cancelled"));
}

#[test]
fn a_plan_is_followed_though_a_node_has_not_heard_of_it_yet() {
    let fake = busy();
    fake.answers(PLAN, &no_draft());
    fake.answers(MIGRATIONS, &json!({ "plans": [] }));
    let mut command = fake.command(&["join", "n4", "--now", "--yes"]);
    let child = command.stdout(std::process::Stdio::piped()).spawn().unwrap();
    wait_for(|| fake.orders(), |orders| orders.contains(&APPLY.to_owned()));
    let serving = [a_move(0, "serving", Some("serving"))];
    fake.answers(MIGRATIONS, &json!({ "plans": [a_plan("published", &serving)] }));
    let ended = child.wait_with_output().unwrap();
    assert_eq!(ended.status.code(), Some(0), "{}", stderr(&ended));
    assert!(stdout(&ended).ends_with("plan 3 is in effect\n"), "{}", stdout(&ended));
}
