//! Tests of progress lines and `status --watch`, and of what remains on the terminal afterward.

use serde_json::json;

use crate::fake::Fake;
use crate::plans::{MIGRATIONS, a_move, a_plan};
use crate::support::{status, wait_for};
use crate::terminal::Terminal;

#[test]
fn a_plan_is_followed_on_one_line_of_which_an_interrupt_leaves_nothing() {
    let fake = Fake::new();
    let moves = [a_move(5, "copying", Some("copying")), a_move(6, "pending", Some("pending"))];
    fake.answers(MIGRATIONS, &json!({ "plans": [a_plan("moving", &moves)] }));
    let mut terminal = Terminal::start(&mut fake.command(&["migrate", "watch"]));
    let line = "[=>          ] moving; 1.00 of 2.00 KiB, 512 B/s, 2 s left; replicas: 1 pending, 1 copying";
    let seen = wait_for(|| terminal.picture(), |seen| seen.has("moving"));
    assert_eq!(seen.lines, [format!("{} ...", &line[..58])], "space is reserved for ^C");
    terminal.interrupt();
    assert_eq!(terminal.wait().code(), Some(130));
    let left = terminal.picture();
    assert!(left.lines[0].starts_with("kvctl: interrupted; plan 3 continues"), "{left:?}");
    assert!(left.has("`kvctl migrate watch 3` follows it"), "{left:?}");

    let serving = [a_move(0, "serving", Some("serving"))];
    fake.answers(MIGRATIONS, &json!({ "plans": [a_plan("published", &serving)] }));
    let left = Terminal::shows(&mut fake.command(&["migrate", "watch"]));
    assert_eq!(left.lines[0], "plan 3 is in effect", "{left:?}");
}

#[test]
fn work_that_takes_long_is_told_with_amount_rate_and_time_left() {
    let fake = Fake::new();
    let scrub = json!({
        "every_ms": 0, "ordered_at": null, "partitions": 256, "compared": 64, "incomplete": 0,
        "oldest_at": null, "differences": [],
    });
    fake.answers("POST_v1_admin_scrub", &scrub);
    fake.answers("GET_v1_admin_scrub", &scrub);
    let mut terminal = Terminal::start(&mut fake.command(&["scrub"]));
    let line = "[===>        ] 64 of 256 partitions compared, 0/s";
    wait_for(|| terminal.picture(), |seen| seen.lines == [line]);
    terminal.interrupt();
    assert_eq!(terminal.wait().code(), Some(130));
    let left = terminal.picture();
    assert!(
        left.lines[0].starts_with("kvctl: interrupted; the scrub or repair continues"),
        "{left:?}"
    );
    assert!(left.has("`kvctl scrub --status`"), "{left:?}");
}

#[test]
fn a_status_is_drawn_in_place_with_its_age_until_somebody_ends_it() {
    let fake = Fake::new();
    let says = |now: &str| {
        let mut status = status(true);
        status["availability"]["now"] = json!(now);
        fake.answers("GET_v1_admin_status", &status);
    };
    says("all 4 partitions");
    let mut terminal = Terminal::start(&mut fake.command(&["status", "--watch"]));
    wait_for(|| terminal.picture(), |seen| seen.has("all 4 partitions"));
    says("all 4 partitions; n2 (z2) is down");
    let seen = wait_for(|| terminal.picture(), |seen| seen.has("n2 (z2) is down"));
    let heads = seen.lines.iter().filter(|line| line.starts_with("available"));
    assert_eq!(heads.count(), 1, "{seen:?}");
    assert!(seen.has("press q to quit"), "{seen:?}");

    assert_eq!(fake.stop().status.code(), Some(0));
    let seen = wait_for(|| terminal.picture(), |seen| seen.has("NO RESPONSE"));
    assert!(seen.has("n2 (z2) is down"), "the last status stays: {seen:?}");
    terminal.press(b'q');
    assert_eq!(terminal.wait().code(), Some(0));
    let left = terminal.picture();
    assert!(left.lines[0].starts_with("NO RESPONSE") && !left.has("press q to quit"), "{left:?}");
    assert!(terminal.bytes().contains("\x1b[?1049l"), "the terminal has its old screen again");
}

#[test]
fn without_a_terminal_a_status_is_printed_each_time_that_it_changes() {
    let fake = Fake::new();
    let says = |now: &str| {
        let mut status = status(true);
        status["availability"]["now"] = json!(now);
        fake.answers("GET_v1_admin_status", &status);
    };
    says("one");
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("out");
    let out = std::fs::File::create(&path).unwrap();
    let mut child = fake.command(&["status", "--watch"]).stdout(out).spawn().unwrap();
    let printed = || std::fs::read_to_string(&path).unwrap();
    wait_for(printed, |text| text.contains("available    one\n"));
    says("two");
    let text = wait_for(printed, |text| text.contains("available    two\n"));
    assert_eq!(text.matches("available").count(), 2, "{text}");
    child.kill().unwrap();
    child.wait().unwrap();
}
