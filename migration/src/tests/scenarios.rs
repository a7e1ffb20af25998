//! Data-driven scenarios. Each line is an event, followed by the expected stages and the group's
//! next step.
//!
//! Run with `RINGKV_REWRITE=1` to regenerate the files, then review the diff.

use std::path::{Path, PathBuf};

use super::harness::{Harness, member, node};
use crate::ids::{Member, ReplicaId};
use crate::observed::{TransferProblem, Verification};
use crate::reconcile::Desired;

fn numbers(words: &[&str]) -> Vec<u64> {
    words.iter().filter_map(|word| word.parse().ok()).collect()
}

/// Parses a line such as `group 1 2 3 moves +4-3 +5-2`.
fn set_up(words: &[&str]) -> Harness {
    let (owners, moves) = words.split_at(words.iter().position(|word| *word == "moves").unwrap());
    let parse = |word: &&str| {
        let (gain, lose) = word.split_once('-').unwrap_or((word, ""));
        (gain.trim_start_matches('+').parse().ok(), lose.parse().ok())
    };
    Harness::new(&numbers(owners), &moves[1..].iter().map(parse).collect::<Vec<_>>())
}

/// Runs an event, and returns whether it was possible in the current state.
fn run_event(harness: &mut Harness, words: &[&str]) -> bool {
    let number = words.get(1).and_then(|word| word.parse().ok()).unwrap_or(0);
    match words[0] {
        "facts" => harness.advance_moves(),
        "step" => harness.step(),
        "write" => harness.write(number),
        "verify" => return harness.verify(),
        "publish" => return harness.publish(),
        "cancel" => harness.cancel(),
        "pause" => harness.plan.paused = true,
        "end-grace" => harness.plan.grace_ended = true,
        "destroyed" => harness.destroy(number),
        "lost-for-good" => harness.plan.moves.iter_mut().for_each(|mv| mv.is_old_node_lost = true),
        "down" => {
            harness.down.insert(node(number));
            harness.follower(number).unwrap().active = false;
        }
        "up" => {
            harness.down.remove(&node(number));
            harness.follower(number).unwrap().active = true;
        }
        "installed" => {
            let last = harness.observed.last_index;
            let follower = harness.follower(number).unwrap();
            (follower.needs_snapshot, follower.matched) = (false, last);
        }
        "falls-off" => {
            let follower = harness.follower(number).unwrap();
            follower.needs_snapshot = true;
            follower.transfer.failures += 1;
            follower.transfer.last_problem = Some(TransferProblem::LogTruncated);
        }
        "disk-full" => {
            harness.follower(number).unwrap().transfer.last_problem =
                Some(TransferProblem::DiskFull);
        }
        "differs" => {
            harness.write(1);
            let (index, range) = (harness.observed.last_index, "key hashes 00 to 3f".to_owned());
            let member = member(number);
            harness.observed.verification = Some(Verification::Differs { index, member, range });
        }
        "leads" => harness.observed.leader = ReplicaId(number),
        other => panic!("unknown event {other:?}"),
    }
    true
}

fn play(text: &str) -> String {
    let mut played = String::new();
    let mut harness: Option<Harness> = None;
    for line in text.lines().filter(|line| !line.starts_with("  ")) {
        played.push_str(line);
        played.push('\n');
        let words: Vec<&str> = line.split_whitespace().collect();
        let was_possible = match words.first() {
            None | Some(&"#") => continue,
            Some(&"group") => {
                harness = Some(set_up(&words));
                true
            }
            Some(_) => run_event(harness.as_mut().expect("a group comes first"), &words),
        };
        let harness = harness.as_ref().expect("it was set up");
        harness.check();
        let note = if was_possible { "" } else { "(not now) " };
        played.push_str(&format!("  {note}{}\n", harness.show()));
    }
    played
}

pub fn testdata() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata")
}

/// Compares `text` with a golden file, after rewriting the file if `RINGKV_REWRITE` is set.
pub fn check(path: &Path, text: &str) {
    if std::env::var_os("RINGKV_REWRITE").is_some() {
        std::fs::write(path, text).unwrap();
    }
    let expected = std::fs::read_to_string(path).unwrap();
    assert_eq!(text, expected, "{}", path.display());
}

#[test]
fn every_scenario_matches_its_golden_file() {
    let mut count = 0;
    for entry in std::fs::read_dir(testdata()).unwrap() {
        let path = entry.unwrap().path();
        let text = std::fs::read_to_string(&path).unwrap();
        if text.contains("\ngroup ") {
            check(&path, &play(&text));
            count += 1;
        }
    }
    assert!(count >= 9, "{count} scenarios were found");
}

#[test]
fn a_learner_waits_until_its_node_holds_no_other_member() {
    let second = Member { replica: ReplicaId(9), ..member(4) };
    let desired = Desired { voters: vec![member(3)], learners: vec![second] };
    assert_eq!(desired.clone().without_conflicts(&[member(3), member(4)]).learners, []);
    assert_eq!(desired.clone().without_conflicts(&[member(3)]), desired);
    assert_eq!(desired.clone().without_conflicts(&[member(3), second]), desired);
}
