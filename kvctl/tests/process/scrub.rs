//! Tests of `kvctl scrub`.

use serde_json::json;

use crate::fake::Fake;
use crate::plans::{MIGRATIONS, a_move, a_plan};
use crate::support::{status, stderr};

#[test]
fn a_scrub_outlasts_an_election() {
    let found = |compared: u32| json!({"every_ms": 0, "partitions": 4, "compared": compared, "incomplete": 4 - compared, "differences": []});
    let fake = Fake::new();
    fake.respond("POST_v1_admin_scrub", &found(0));
    fake.respond("GET_v1_admin_scrub", &found(4));
    fake.respond("GET_v1_admin_status", &status(true));
    assert_eq!(fake.prints(&["scrub"]), "4 partitions compared: all replicas are identical\n");
}

#[test]
fn a_scrub_names_the_paused_transfer_that_it_waits_for() {
    let found =
        json!({"every_ms": 0, "partitions": 4, "compared": 3, "incomplete": 0, "differences": []});
    let moves = [a_move(1, "copying", Some("copying")), a_move(2, "pending", Some("pending"))];
    let mut plan = a_plan("moving", &moves);
    plan["copies_paused"] = json!(true);

    let fake = Fake::new();
    fake.respond("POST_v1_admin_scrub", &found);
    fake.respond("GET_v1_admin_scrub", &found);
    fake.respond("GET_v1_admin_status", &status(true));
    fake.respond("GET_v1_admin_scrub_unreadable", &json!({"partitions": []}));
    fake.respond(MIGRATIONS, &json!({"plans": [plan]}));

    let output = fake.run(&["scrub"]);
    let cause = "1 partition not compared: a plan's transfers of 1 partition are paused";
    assert!(!output.status.success() && stderr(&output).contains(cause), "{}", stderr(&output));
}
