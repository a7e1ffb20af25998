//! Tests of progress lines and `status --watch`, and of what remains on the terminal afterward.

use serde_json::json;

use crate::fake::Fake;
use crate::plans::{MIGRATIONS, a_move, a_plan};
use crate::support::{status, wait_for};
use crate::terminal::Terminal;

#[test]
fn a_plan_is_followed_on_one_line_that_an_interrupt_erases() {
    let fake = Fake::new();
    let moves = [a_move(5, "copying", Some("copying")), a_move(6, "pending", Some("pending"))];
    fake.respond(MIGRATIONS, &json!({ "plans": [a_plan("moving", &moves)] }));
    let mut terminal = Terminal::start(&mut fake.command(&["migrate", "watch"]));
    let line = "[=>          ] moving; 1.00 of 2.00 KiB, 512 B/s, 2 s left; replicas: 1 pending, 1 copying";
    let screen = wait_for(|| terminal.screenshot(), |screen| screen.has("moving"));
    assert_eq!(screen.lines, [format!("{} ...", &line[..58])], "space is reserved for ^C");
    terminal.interrupt();
    assert_eq!(terminal.wait().code(), Some(130));
    let final_screen = terminal.screenshot();
    assert!(
        final_screen.lines[0].starts_with("kvctl: interrupted; plan 3 continues"),
        "{final_screen:?}"
    );
    assert!(final_screen.has("`kvctl migrate watch 3` follows it"), "{final_screen:?}");

    let serving = [a_move(0, "serving", Some("serving"))];
    fake.respond(MIGRATIONS, &json!({ "plans": [a_plan("published", &serving)] }));
    let final_screen = Terminal::shows(&mut fake.command(&["migrate", "watch"]));
    assert_eq!(final_screen.lines[0], "plan 3 is in effect", "{final_screen:?}");
}

#[test]
fn long_work_shows_amount_rate_and_time_left() {
    let fake = Fake::new();
    let scrub = json!({
        "every_ms": 0, "ordered_at": null, "partitions": 256, "compared": 64, "incomplete": 0,
        "oldest_at": null, "differences": [],
    });
    fake.respond("POST_v1_admin_scrub", &scrub);
    fake.respond("GET_v1_admin_scrub", &scrub);
    let mut terminal = Terminal::start(&mut fake.command(&["scrub"]));
    let line = "[===>        ] 64 of 256 partitions compared, 0/s";
    wait_for(|| terminal.screenshot(), |screen| screen.lines == [line]);
    terminal.interrupt();
    assert_eq!(terminal.wait().code(), Some(130));
    let final_screen = terminal.screenshot();
    assert!(
        final_screen.lines[0].starts_with("kvctl: interrupted; the scrub or repair continues"),
        "{final_screen:?}"
    );
    assert!(final_screen.has("`kvctl scrub --status`"), "{final_screen:?}");
}

#[test]
fn a_status_is_drawn_in_place_with_its_age_until_the_user_quits() {
    let fake = Fake::new();
    let set_availability = |now: &str| {
        let mut status = status(true);
        status["availability"]["now"] = json!(now);
        fake.report_status(&status);
    };
    set_availability("all 4 partitions");
    let mut terminal = Terminal::start(&mut fake.command(&["status", "--watch"]));
    wait_for(|| terminal.screenshot(), |screen| screen.has("all 4 partitions"));
    set_availability("all 4 partitions; n2 (z2) is down");
    let screen = wait_for(|| terminal.screenshot(), |screen| screen.has("n2 (z2) is down"));
    let heads = screen.lines.iter().filter(|line| line.starts_with("available"));
    assert_eq!(heads.count(), 1, "{screen:?}");
    assert!(screen.has("press q to quit"), "{screen:?}");

    assert_eq!(fake.stop().status.code(), Some(0));
    let screen = wait_for(|| terminal.screenshot(), |screen| screen.has("NO RESPONSE"));
    assert!(screen.has("n2 (z2) is down"), "the last status stays: {screen:?}");
    terminal.press(b'q');
    assert_eq!(terminal.wait().code(), Some(0));
    let final_screen = terminal.screenshot();
    assert!(
        final_screen.lines[0].starts_with("NO RESPONSE") && !final_screen.has("press q to quit"),
        "{final_screen:?}"
    );
    assert!(terminal.bytes().contains("\x1b[?1049l"), "the terminal has its old screen again");
}

#[test]
fn without_a_terminal_a_status_is_printed_each_time_that_it_changes() {
    let fake = Fake::new();
    let set_availability = |now: &str| {
        let mut status = status(true);
        status["availability"]["now"] = json!(now);
        fake.report_status(&status);
    };
    set_availability("one");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("out");
    let out = std::fs::File::create(&path).unwrap();
    let mut child = fake.command(&["status", "--watch"]).stdout(out).spawn().unwrap();
    let printed = || std::fs::read_to_string(&path).unwrap();
    wait_for(printed, |text| text.contains("available    one\n"));
    set_availability("two");
    let text = wait_for(printed, |text| text.contains("available    two\n"));
    assert_eq!(text.matches("available").count(), 2, "{text}");
    child.kill().unwrap();
    child.wait().unwrap();
}
