use rand::SeedableRng;
use rand::seq::SliceRandom;

use super::entries::{PER_KIND_MAX, PER_SUBJECT_MAX};
use super::file::JournalFile;
use super::*;

fn journal() -> Journal {
    Journal::new(NodeName::parse("n1").unwrap(), Arc::default())
}

fn entry(kind: Kind, node: &str, at_ms: u64) -> Entry {
    Entry {
        at_ms,
        id: at_ms,
        kind: kind.name().to_owned(),
        severity: Severity::Info,
        message: "m".to_owned(),
        node: Some(node.to_owned()),
        plan: None,
        subject: String::new(),
        requester: None,
        reporter: "n1".to_owned(),
        origin: Origin::Local,
        timeline_ahead_ms: 0,
    }
}

fn all(journal: &Journal) -> Vec<Entry> {
    journal.newest(usize::MAX, |_| true).0
}

#[test]
fn reports_of_one_change_become_one_event_with_the_first_time_and_the_requester() {
    let seen = |at_ms, after, through| Entry {
        origin: Origin::View { after, through },
        ..entry(Kind::MaintenanceOn, "n2", at_ms)
    };
    let by_ops = |entry| Entry {
        requester: Some(Requester { token: Some("ops".to_owned()), client: None }),
        ..entry
    };
    // Two changes, at revisions 5 and 9. The last report is from a node that was away during both.
    let mut reports = [
        seen(10, 4, 5),
        by_ops(seen(11, 3, 5)),
        seen(12, 4, 6),
        seen(50, 8, 9),
        seen(51, 7, 9),
        seen(900, 1, 20),
    ];
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    for _ in 0..200 {
        reports.shuffle(&mut random);
        let journal = journal();
        journal.merge(reports.clone());
        assert_eq!(all(&journal), [by_ops(seen(10, 4, 5)), seen(50, 8, 9)], "{reports:?}");
    }
}

#[test]
fn a_flapping_node_pushes_out_only_its_own_events() {
    let (journal, others) =
        (journal(), [entry(Kind::NodeDown, "n2", 1), entry(Kind::MaintenanceOn, "n3", 2)]);
    journal.merge(others.clone());
    journal.merge((3..5000).map(|at_ms| entry(Kind::NodeDown, "n3", at_ms)));
    let kept = all(&journal);
    assert_eq!(
        (&kept[..2], kept.len(), kept.last().unwrap().at_ms),
        (&others[..], 2 + PER_SUBJECT_MAX, 4999)
    );

    let changes = journal.changes();
    journal.merge([entry(Kind::NodeDown, "n3", 3)]);
    assert!(!changes.has_changed().unwrap(), "nodes would pass a dropped event around forever");
    journal.merge((5000..6000).map(|at_ms| entry(Kind::NodeDown, &at_ms.to_string(), at_ms)));
    assert_eq!(all(&journal).len(), 1 + PER_KIND_MAX);
}

#[test]
fn pages_have_every_entry_once_and_start_over_for_another_process() {
    let (source, mut received) = (journal(), Vec::new());
    source.merge((0..25).map(|at_ms| entry(Kind::NodeDown, "n3", at_ms)));
    let restarted = journal();
    restarted.merge(all(&source));
    let mut cursor = restarted.page_after(Cursor::default(), 20).next;
    for _ in 0..4 {
        let page = source.page_after(cursor, 10);
        received.extend(page.entries);
        cursor = page.next;
    }
    assert_eq!(received, all(&source));
}

#[test]
fn the_file_survives_damage_and_stays_bounded() {
    let directory = tempfile::tempdir().unwrap();
    let line = r#"{"at_ms":1,"id":1,"kind":"node-down","severity":"info","message":"m","node":"n2","plan":null,"subject":"","requester":null,"reporter":"n1","origin":"local"}"#;
    let path = directory.path().join("EVENTS");
    std::fs::write(&path, [b"\0\xff\n", line.as_bytes(), b"\n{\"at_"].concat()).unwrap();
    let (first, second) = (journal(), journal());
    let mut file =
        JournalFile::load(&storage::DataDirectory::open(directory.path()).unwrap(), first.clone());
    assert_eq!(all(&first), [entry(Kind::NodeDown, "n2", 1)]);
    for at_ms in 2..5000 {
        first.merge([entry(Kind::NodeDown, "n3", at_ms)]);
        file.save().unwrap();
    }
    JournalFile::load(&storage::DataDirectory::open(directory.path()).unwrap(), second.clone());
    assert_eq!(all(&second), all(&first));
    assert!(std::fs::read_to_string(path).unwrap().lines().count() < 2100);
}

#[test]
fn a_step_back_of_the_wall_time_keeps_the_order_also_in_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let before = entry(Kind::NodeDown, "n2", 5000);
    let after = Entry { timeline_ahead_ms: 4000, ..entry(Kind::NodeBack, "n2", 2000) };
    let (first, second) = (journal(), journal());
    first.merge([after.clone(), before.clone()]);

    JournalFile::load(&storage::DataDirectory::open(directory.path()).unwrap(), first)
        .save()
        .unwrap();
    JournalFile::load(&storage::DataDirectory::open(directory.path()).unwrap(), second.clone());
    assert_eq!(all(&second), [before, after]);
}

#[test]
fn texts_from_other_nodes_are_shortened_and_cannot_control_a_terminal() {
    let journal = journal();
    journal
        .merge([Entry { message: "\x1b[2Jé".repeat(1000), ..entry(Kind::NodeDown, "n\n2", 1) }]);
    let Entry { message, node, .. } = all(&journal).remove(0);
    assert!(message.len() <= 600 && !message.contains('\x1b'), "{message:?}");
    assert_eq!(node.as_deref(), Some("n 2"));
}

#[test]
fn the_manual_lists_every_kind() {
    let manual =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/incidents.md"))
            .unwrap();
    for kind in Kind::ALL {
        assert!(manual.contains(&format!("`{}`", kind.name())), "{kind:?}");
    }
}

#[test]
fn an_isolated_node_does_not_push_out_the_reports_of_others() {
    let report = |node: u64, at_ms| Entry {
        origin: Origin::Witnessed,
        ..entry(Kind::NodeUnreachable, &format!("n{node}"), at_ms)
    };
    let (journal, real) = (journal(), Entry { reporter: "n2".to_owned(), ..report(3, 1) });
    journal.merge([real.clone()]);
    journal.merge((10_000..12_000).map(|at_ms| report(at_ms % 120, at_ms)));
    assert_eq!(all(&journal)[0], real);
}

#[test]
fn a_late_report_from_a_slow_clock_does_not_replace_several_events() {
    let seen = |at_ms, after, through| Entry {
        origin: Origin::View { after, through },
        ..entry(Kind::MaintenanceOn, "n2", at_ms)
    };
    let journal = journal();
    journal.merge([seen(10, 4, 5), seen(50, 8, 9), seen(1, 1, 20)]);
    assert_eq!(all(&journal), [seen(10, 4, 5), seen(50, 8, 9)]);
}
