//! Chooses the actions that store a round's result for one key.

use bytes::Bytes;
use kvcore::partition::{Action, Change, Lifetime, Patch, Record};

/// For a shorter value, the read that a difference needs on every replica costs more than it saves.
const DIFFERENCE_BYTES_MIN: usize = 1024;

/// Returns the actions that turn one record into another, with an event for each of the pipelined
/// `changes`. The new record comes with the lifetime that gives it its expiry time.
pub(super) fn actions(
    before: Option<Record>,
    changes: &[Change],
    after: Option<(Lifetime, Record)>,
) -> Vec<Action> {
    match (changes, after) {
        ([earlier @ .., Change::Touched], Some((lifetime, after))) => {
            // Only the touch sets the expiry, because it would fail on a record that has already expired.
            let touch = Action::Touch { lifetime };
            let untouched = (Lifetime::Unlimited, Record { expires_at_ms: None, ..after });

            let mut actions = value_actions(before, earlier, Some(untouched));
            actions.push(touch);
            actions
        }
        (_, after) => value_actions(before, changes, after),
    }
}

/// Each change but the last gets a placeholder, which only emits its event. The batch is atomic, so
/// nobody reads a placeholder's value.
fn value_actions(
    before: Option<Record>,
    changes: &[Change],
    after: Option<(Lifetime, Record)>,
) -> Vec<Action> {
    let superseded = &changes[..changes.len().saturating_sub(1)];
    let base = before.filter(|_| !superseded.contains(&Change::Deleted));
    let difference = base.zip(after.as_ref()).and_then(|(base, after)| difference(&base, after));

    let placeholder = |change: &Change| match change {
        Change::Deleted => Action::Delete,
        Change::Touched => Action::Touch { lifetime: Lifetime::Kept },
        _ if difference.is_some() => append(Bytes::new()),
        _ => Action::Put { value: Bytes::new(), content_type: None, lifetime: Lifetime::Unlimited },
    };
    let mut actions: Vec<Action> = superseded.iter().map(placeholder).collect();

    let removal = match changes.last() {
        Some(Change::Put) => expired_put(),
        Some(_) | None => Action::Delete,
    };
    actions.push(difference.unwrap_or_else(|| after.map_or(removal, put)));
    actions
}

/// Returns an action with only the changed bytes, if that is worthwhile.
fn difference(before: &Record, (lifetime, after): &(Lifetime, Record)) -> Option<Action> {
    if before.value.len() < DIFFERENCE_BYTES_MIN || before.content_type != after.content_type {
        return None;
    }
    if before.expires_at_ms == after.expires_at_ms && after.value.starts_with(&before.value) {
        return Some(append(after.value.slice(before.value.len()..)));
    }

    // The old values count toward a batch's limit on rewritten bytes.
    if after.value.len() < before.value.len() / 2 {
        return None;
    }

    let patch = Patch::between(&before.value, &after.value);
    (patch.size() < after.value.len() / 2).then(|| Action::Patch { patch, lifetime: *lifetime })
}

/// Stands for a value that was stored with an expiry time in the past. No clock makes it readable.
fn expired_put() -> Action {
    Action::Put { value: Bytes::new(), content_type: None, lifetime: Lifetime::Until(1) }
}

fn append(value: Bytes) -> Action {
    Action::Append { value, content_type: None, value_bytes_max: u32::MAX }
}

fn put((lifetime, record): (Lifetime, Record)) -> Action {
    Action::Put { lifetime, value: record.value, content_type: record.content_type }
}
