//! Tests holds and cuts.

use super::*;

const HOLD_MS: u64 = 2000;
const HELD: WriteOutcome = WriteOutcome::Blocked(Blocker::Hold);
const TAKEN: TransactionOutcome = TransactionOutcome::Cut { id: CutId(1), is_repeat: false };

impl Partition {
    /// Begins a hold. Returns its ticket, and whether the partition is drained.
    fn hold(&mut self, is_instant: bool) -> (Ticket, bool) {
        match self.step(TransactionCommand::Hold { millis: HOLD_MS, is_instant }) {
            TransactionOutcome::Held { ticket, is_drained } => (ticket, is_drained),
            other => panic!("{other:?}"),
        }
    }

    fn cut(&mut self, ticket: Ticket) -> TransactionOutcome {
        self.step(TransactionCommand::Cut { id: CutId(1), ticket })
    }

    /// Returns whether a hold would block a command, without applying it.
    fn holds(&self, command: impl Into<Input>) -> bool {
        self.clone().apply(command) == HELD
    }

    fn holds_transactions(&self) -> bool {
        self.holds(prepare(99, vec![put("probe", "v")]))
    }
}

#[test]
fn a_hold_blocks_writes_across_partitions_and_an_instant_hold_blocks_all_writes() {
    for is_instant in [false, true] {
        let mut partition = Partition::new();
        partition.hold(is_instant);
        let (write, read) = (|| vec![put("k", "v")], || vec![get("k")]);
        assert_eq!(partition.apply_without_effect(prepare(1, write())), HELD);
        assert_eq!(partition.apply_without_effect(commit(1, write())), HELD);
        assert_eq!(
            partition.holds(Commit { tickets: Vec::new(), ..commit(1, write()) }),
            is_instant
        );
        assert_eq!(partition.holds(Command::Batch(write())), is_instant);
        assert_eq!(partition.holds(Command::Write(increment("k"))), is_instant);
        assert!(!partition.holds(prepare(1, read())) && !partition.holds(commit(1, read())));
        assert!(!partition.holds(Command::Batch(read())) && !partition.holds(abort(1)));
    }
}

#[test]
fn a_cut_needs_the_writing_intents_to_be_resolved() {
    let mut partition = Partition::new();
    let intent = partition.lock(1, vec![put("k", "v")]);
    partition.lock(2, vec![get("read")]);
    let (ticket, is_drained) = partition.hold(true);
    assert!(!is_drained);
    assert_eq!(partition.cut(ticket), TransactionOutcome::CutFailed);
    assert_eq!(partition.lock(1, vec![put("k", "v")]), intent, "a duplicate is not held");
    partition.resolve(1, Some(intent));
    assert_eq!(partition.value("k"), Some("v".into()));
    assert_eq!(partition.cut(ticket), TAKEN);
    assert!(!partition.holds_transactions());
    assert!(partition.hold(false).1, "an intent that only reads needs no drain");
}

#[test]
fn a_duplicate_cut_is_a_repeat_and_leaves_a_later_hold_in_place() {
    let mut partition = Partition::new();
    let (ticket, _) = partition.hold(false);
    assert_eq!(partition.cut(ticket), TAKEN);
    partition.hold(false);
    assert_eq!(partition.cut(ticket), TransactionOutcome::Cut { id: CutId(1), is_repeat: true });
    assert!(partition.holds_transactions());
}

#[test]
fn a_lapsed_hold_blocks_nothing_and_cannot_be_cut() {
    let mut partition = Partition::new();
    let (ticket, _) = partition.hold(false);
    assert!(partition.at(START_MS + HOLD_MS - 1).holds_transactions());
    assert_eq!(partition.clone().cut(ticket), TAKEN);
    assert!(!partition.at(START_MS + HOLD_MS).holds_transactions());
    assert_eq!(partition.cut(ticket), TransactionOutcome::CutFailed);
}

#[test]
fn a_hold_lasts_at_most_a_minute() {
    let mut partition = Partition::new();
    partition.step(TransactionCommand::Hold { millis: u64::MAX, is_instant: true });
    assert!(partition.at(START_MS + 59_999).holds_transactions());
    assert!(!partition.at(START_MS + 60_000).holds_transactions());
}

#[test]
fn only_the_latest_hold_can_be_cut_or_released() {
    let mut partition = Partition::new();
    let ((replaced, _), (latest, _)) = (partition.hold(false), partition.hold(false));
    assert_eq!(partition.cut(replaced), TransactionOutcome::CutFailed);
    partition.step(TransactionCommand::Release { ticket: replaced });
    assert!(partition.holds_transactions());
    partition.step(TransactionCommand::Release { ticket: latest });
    assert!(!partition.holds_transactions());
    assert_eq!(partition.cut(latest), TransactionOutcome::CutFailed);
}

#[test]
fn a_backup_needs_a_cut_once_a_transaction_across_partitions_is_about_to_write() {
    let (write, read) = (|| vec![put("k", "v")], || vec![get("k")]);
    let cases: [(Input, bool); 6] = [
        (prepare(1, write()).into(), true),
        (commit(1, write()).into(), true),
        (prepare(1, read()).into(), false),
        (commit(1, read()).into(), false),
        (Commit { tickets: Vec::new(), ..commit(1, write()) }.into(), false),
        (abort(1).into(), false),
    ];
    for (Input(command), needs_cut) in cases {
        let mut partition = Partition::new();
        partition.apply(command.clone());
        partition.resolve(1, None);
        partition.step(TransactionCommand::Forget { ids: vec![id(1)] });
        assert_eq!(partition.state.transactions.needs_cut, needs_cut, "{command:?}");
    }
}
