use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;
use crate::ids::ReplicaId;
use crate::partition::Recount;
use crate::partition::system::BucketEntry;

const INDEX: LogIndex = LogIndex(20);

fn source(number: u64) -> Source {
    let member = Member { replica: ReplicaId(number), node: NodeId::from_u128(number.into()) };
    Source { member, generation: Generation(1) }
}

fn state(number: u64, data: DataState, applied: u64) -> ReplicaState {
    let applied = LogIndex(applied);
    let state = PartitionState::default();
    ReplicaState {
        source: source(number),
        data,
        applied,
        last: applied,
        state,
        tag: 0,
        discarder: None,
    }
}

/// Three voters, and the learner 4.
fn configuration() -> Configuration {
    let mut configuration = Configuration::of_voters(&[1, 2, 3].map(|it| source(it).member));
    configuration.members.push(source(4).member);
    configuration.learners.push(ReplicaId(4));
    configuration
}

fn key(text: &str) -> RowKey {
    RowKey::new(false, text.as_bytes())
}

fn page(to: RowKey, rows: &[(&str, Option<&'static str>)], since: Option<u64>) -> Page {
    let rows = rows.iter().map(|(name, value)| (key(name), value.map(Bytes::from))).collect();
    Page { to, rows, unchanged_since: since.map(LogIndex) }
}

fn of(number: u64, applied: u64, page: Page) -> SourcePage {
    SourcePage { source: source(number), applied: LogIndex(applied), page }
}

/// Adds the local page and the sources' responses.
fn add(merge: &mut Merge, own: Page, others: Vec<SourcePage>) -> Vec<(RowKey, Bytes)> {
    let mut overlay = merge.overlay(own);
    for other in others {
        overlay.add(other);
    }
    merge.add(overlay)
}

fn task() -> Task {
    let state = PartitionState::default();
    let basis =
        Basis { index: INDEX, state, own: Some(source(1)), sources: vec![source(2), source(3)] };
    let partition = PartitionId::new(0);
    Task {
        partition,
        generation: Generation(2),
        basis,
        unreadable: Vec::new(),
        is_discarding: false,
    }
}

#[test]
fn a_replica_waits_for_a_healthy_voter_and_otherwise_uses_the_replicas_that_are_not_ahead() {
    let own = state(1, DataState::Damaged, 20);
    let choose =
        |others: &[ReplicaState]| choose_basis(&own, LogIndex(22), others, &configuration());
    let sources = |others: &[ReplicaState]| choose(others).map(|basis| basis.sources);

    assert_eq!(choose(&[state(2, DataState::Healthy, 20)]), None);
    assert_eq!(choose(&[ReplicaState { last: INDEX, ..state(2, DataState::Healthy, 5) }]), None);
    let behind = [state(2, DataState::Healthy, 5), state(3, DataState::Damaged, 20)];
    assert_eq!(sources(&behind), Some(vec![source(3), source(2)]));
    let unusable = [state(2, DataState::Damaged, 21), state(3, DataState::Untrusted, 20)];
    assert_eq!(sources(&unusable), Some(Vec::new()));

    let copy = choose(&[state(4, DataState::Healthy, 22)]).unwrap();
    assert_eq!((copy.index, copy.own, copy.sources), (LogIndex(22), None, vec![source(4)]));
    assert_eq!(sources(&[state(4, DataState::Healthy, 23)]), Some(Vec::new()));
}

#[test]
fn a_replica_does_not_wait_for_an_outgoing_voter() {
    let joint = Configuration {
        voters: [1, 2, 4].map(ReplicaId).into(),
        voters_outgoing: [1, 2, 3].map(ReplicaId).into(),
        learners: Vec::new(),
        ..configuration()
    };
    let own = state(1, DataState::Damaged, 20);
    let choose = |healthy: u64| {
        let basis = choose_basis(&own, INDEX, &[state(healthy, DataState::Healthy, 20)], &joint);
        basis.map(|basis| basis.sources)
    };

    assert_eq!(choose(3), Some(vec![source(3)]));
    assert_eq!(choose(4), None);
}

#[test]
fn a_discard_skips_the_versions_that_unapplied_entries_may_have_had() {
    let before = PartitionState::default();
    let after = Recount::new(before, |_, _| false).finish();

    // A node buffers less than this many bytes of entries, and each write takes several.
    assert!(after.version.get() > before.version.get() + (1 << 30));
}

#[test]
fn rows_from_before_and_after_a_discard_never_mix() {
    let after_discard = |replica: ReplicaState| {
        let state = Recount::new(replica.state, |_, _| false).finish();
        ReplicaState { state, ..replica }
    };
    let choose = |own: ReplicaState, other: ReplicaState| {
        choose_basis(&own, INDEX, &[other], &configuration()).map(|basis| basis.sources)
    };

    // The damaged replica has applied further entries since the other one responded to its survey.
    let own = state(1, DataState::Damaged, 20);
    for (number, data) in
        [(2, DataState::Healthy), (2, DataState::Damaged), (4, DataState::Healthy)]
    {
        assert_eq!(choose(own, state(number, data, 18)), Some(vec![source(number)]));
        assert_eq!(choose(own, after_discard(state(number, data, 18))), None);
    }
    assert_eq!(choose(after_discard(own), state(2, DataState::Damaged, 20)), Some(Vec::new()));
}

#[test]
fn rows_are_discarded_only_if_no_other_member_could_continue_with_them() {
    let own = state(1, DataState::Damaged, 20);
    let may = |third: Option<ReplicaState>, evicted: &[NodeId]| {
        let others = [state(2, DataState::Damaged, 20), state(4, DataState::Untrusted, 25)];
        let others: Vec<_> = others.into_iter().chain(third).collect();
        may_discard(&own, LogIndex(10), &others, &configuration(), evicted)
    };

    assert!(may(Some(state(3, DataState::Damaged, 12)), &[]));
    assert!(!may(Some(state(3, DataState::Damaged, 21)), &[]));
    assert!(may(Some(state(3, DataState::Healthy, 9)), &[]));
    assert!(!may(Some(state(3, DataState::Healthy, 10)), &[]));
    assert!(!may(None, &[]));
    assert!(may(None, &[source(3).member.node]));
}

#[test]
fn local_rows_take_precedence_over_those_of_an_older_source() {
    let mut merge = Merge::new(task());
    let own = page(RowKey::END, &[("b", Some("new")), ("c", None), ("x", Some("later"))], Some(10));
    let older = page(key("m"), &[("a", Some("old")), ("b", Some("old")), ("c", Some("old"))], None);

    let rows = add(&mut merge, own, vec![of(2, 10, older)]);
    assert_eq!(rows, [(key("a"), Bytes::from("old")), (key("b"), Bytes::from("new"))]);
    assert_eq!(merge.position(), Some(&key("m")));
}

#[test]
fn a_source_counts_only_between_the_damaged_file_and_the_index_of_the_rebuild() {
    let merge = Merge::new(task());
    let own = page(RowKey::END, &[], Some(10));
    let fills = |other: SourcePage| merge.overlay(own.clone()).add(other);
    let complete = || page(RowKey::END, &[], None);

    let usable: Vec<u64> = (0..30).filter(|applied| fills(of(2, *applied, complete()))).collect();
    assert_eq!(usable, (10..=20).collect::<Vec<_>>());
    assert!(!fills(of(4, 20, complete())));
    assert!(!fills(of(2, 20, page(RowKey::START, &[], None))));

    let replaced = Source { generation: Generation(2), ..source(2) };
    assert!(!fills(SourcePage { source: replaced, ..of(2, 20, complete()) }));
}

#[test]
fn a_source_with_only_later_writes_lets_every_replica_supply_its_earlier_ones() {
    let own = page(RowKey::END, &[("a", Some("own"))], Some(18));
    let mut overlay = Merge::new(task()).overlay(own);
    let next = |overlay: &mut Overlay| {
        let (source, query) = overlay.next_query()?;
        Some((source.member.replica.0, query.unchanged_since?.get()))
    };

    assert_eq!(next(&mut overlay), Some((2, 18)));
    overlay.add(of(2, 20, page(RowKey::END, &[("b", None), ("c", Some("later"))], Some(10))));
    assert_eq!(next(&mut overlay), Some((1, 10)));
    let earlier = ["a", "b", "c", "d"].map(|name| (name, Some("earlier")));
    overlay.add(of(1, 20, page(RowKey::END, &earlier, None)));
    assert_eq!(next(&mut overlay), None);

    let rows = [("a", Some("own")), ("b", None), ("c", Some("later")), ("d", Some("earlier"))];
    assert_eq!(overlay.into_page(), page(RowKey::END, &rows, None));
}

#[test]
fn unreadable_ranges_are_listed_and_the_next_attempt_tries_the_first_one_only() {
    let mut merge = Merge::new(task());
    add(&mut merge, page(key("b"), &[("a", Some("1"))], None), Vec::new());
    add(&mut merge, page(key("c"), &[], Some(10)), Vec::new());
    add(&mut merge, page(key("d\0"), &[], Some(10)), Vec::new());
    assert_eq!(add(&mut merge, page(RowKey::END, &[("e", Some("1"))], None), Vec::new()), []);
    let Outcome::Unreadable(unreadable) = merge.finish() else { panic!("a range is missing") };
    assert_eq!(unreadable.len(), 1);
    assert_eq!(unreadable[0].to_string(), r#"keys from "b" through "d""#);

    let retry = || Merge::new(Task { unreadable: unreadable.clone(), ..task() });
    let mut failing = retry();
    assert_eq!(failing.position(), Some(&key("b")));
    add(&mut failing, page(key("c"), &[], Some(10)), Vec::new());
    assert_eq!(failing.finish(), Outcome::Unreadable(unreadable.clone()));

    let mut succeeding = retry();
    assert_eq!(add(&mut succeeding, page(key("c"), &[("b", Some("1"))], None), Vec::new()), []);
    assert_eq!(succeeding.position(), Some(&RowKey::START));
}

#[test]
fn a_discard_keeps_every_row_that_some_replica_knows_and_loses_only_the_listed_ranges() {
    let listed = vec![RowRange { from: RowKey::START, to: key("m") }];
    let discard = || Merge::new(Task { unreadable: listed.clone(), is_discarding: true, ..task() });

    let mut merge = discard();
    let other = of(2, 15, page(key("m"), &[("a", Some("other")), ("b", Some("other"))], Some(12)));
    let rows = add(&mut merge, page(key("m"), &[("b", Some("own"))], Some(10)), vec![other]);
    assert_eq!(rows, [(key("a"), Bytes::from("other")), (key("b"), Bytes::from("own"))]);
    add(&mut merge, page(RowKey::END, &[], None), Vec::new());
    let Outcome::Rebuilt(rebuilt) = merge.finish() else { panic!("the range was discarded") };
    assert_eq!(rebuilt.discarded, listed);
    assert!(rebuilt.state.version > PartitionState::default().version);

    let mut wider = discard();
    add(&mut wider, page(RowKey::END, &[], Some(10)), Vec::new());
    assert_eq!(wider.finish(), Outcome::Unreadable(vec![RowRange::ALL]));
}

#[test]
fn an_earlier_source_does_not_revive_a_removed_bucket() {
    let mut task = task();
    task.basis.state.clock_ms = 1000;
    let entry = BucketEntry { text: b"a", position: 0, is_hashed: false, scope: b"k" };
    let [removed, live] = [1000, 1001].map(|end_ms| RowKey::new(true, &entry.row(end_ms)));
    let rows = BTreeMap::from([&removed, &live].map(|row| (row.clone(), Some(Bytes::new()))));
    let earlier = of(2, 15, Page { to: RowKey::END, rows, unchanged_since: None });

    let mut merge = Merge::new(task);
    add(&mut merge, page(RowKey::FIRST_SYSTEM, &[], None), Vec::new());
    let rows = add(&mut merge, page(RowKey::END, &[], Some(10)), vec![earlier]);

    assert_eq!(rows, [(live, Bytes::new())]);
}

#[test]
fn a_discard_that_loses_a_lock_drops_all_rows_of_transactions() {
    let intent = RowKey::new(true, &[5, 1]);
    let locks = RowRange { from: RowKey::new(true, &[4]), to: RowKey::new(true, &[5]) };
    let mut task = Task { unreadable: vec![locks.clone()], is_discarding: true, ..task() };
    task.basis.state.transactions.intents = 1;

    let mut merge = Merge::new(task);
    add(&mut merge, page(locks.from, &[], None), Vec::new());
    add(&mut merge, page(locks.to, &[], Some(10)), Vec::new());
    let rows = BTreeMap::from([(intent, Some(Bytes::new()))]);
    assert_eq!(
        add(&mut merge, Page { to: RowKey::END, rows, unchanged_since: None }, Vec::new()),
        []
    );

    let Outcome::Rebuilt(rebuilt) = merge.finish() else { panic!("the range was discarded") };
    assert!(!rebuilt.state.transactions.has_rows());
}

#[test]
fn a_discard_loses_nothing_if_its_ranges_have_become_readable() {
    let unreadable = vec![RowRange { from: RowKey::START, to: key("m") }];
    let mut merge = Merge::new(Task { unreadable, is_discarding: true, ..task() });

    add(&mut merge, page(RowKey::END, &[("a", Some("1"))], None), Vec::new());
    assert_eq!(merge.finish(), Outcome::Unreadable(Vec::new()));
}

#[test]
fn a_discard_waits_for_the_promise_of_every_member_with_trusted_rows() {
    let own = state(1, DataState::Damaged, 20);
    let suffices = |other: ReplicaState| have_promised(&own, &[other]);
    let promised_to = |discarder| ReplicaState {
        discarder: Some(ReplicaId(discarder)),
        ..state(2, DataState::Damaged, 20)
    };

    assert!(suffices(promised_to(1)));
    assert!(!suffices(promised_to(2)) && !suffices(promised_to(3)));
    assert!(!suffices(state(2, DataState::Damaged, 20)));
    assert!(!suffices(state(2, DataState::Healthy, 5)));
    assert!(suffices(state(2, DataState::Untrusted, 20)));
    assert!(suffices(state(4, DataState::Healthy, 0)));
}

#[test]
fn a_replica_with_a_later_discard_makes_no_promise() {
    let intent =
        DiscardIntent { discarder: ReplicaId(1), applied: INDEX, discards: 0, truncated: INDEX };
    let mut other = state(2, DataState::Damaged, 15);
    assert!(would_miss(&other, &intent));

    other.state.discards = 1;
    assert!(!would_miss(&other, &intent));
}
