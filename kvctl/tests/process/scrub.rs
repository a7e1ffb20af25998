//! Tests of `kvctl scrub`.

use serde_json::json;

use crate::fake::Fake;
use crate::support::status;

#[test]
fn a_scrub_outlasts_an_election() {
    let found = |compared: u32| json!({"every_ms": 0, "partitions": 4, "compared": compared, "incomplete": 4 - compared, "differences": []});
    let fake = Fake::new();
    fake.respond("POST_v1_admin_scrub", &found(0));
    fake.respond("GET_v1_admin_scrub", &found(4));
    fake.respond("GET_v1_admin_status", &status(true));
    assert_eq!(fake.prints(&["scrub"]), "4 partitions compared: all replicas are identical\n");
}
