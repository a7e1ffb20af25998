//! The node's alarms for operators: alarms raised by the core, ongoing conditions, and recent
//! events.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use kvapi::alarms::AlarmKind;
use kvcore::GroupId;
use kvcore::event::Alarm;
use kvcore::report::AlarmReport;
use metrics::counter;
use parking_lot::{Mutex, MutexGuard};

/// Maximum number of core alarms that are kept, and of notices.
const ALARMS_MAX: usize = 64;

/// The node's alarms. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Alarms(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// Oldest first, each with the time at which it was last raised.
    of_core: VecDeque<(Alarm, Instant)>,
    conditions: BTreeMap<AlarmKind, String>,
    notices: BTreeMap<(AlarmKind, String), Instant>,
}

impl Alarms {
    /// Returns all active alarms.
    #[must_use]
    pub fn reports(&self) -> Vec<AlarmReport> {
        let state = self.state();
        let of_core = state.of_core.iter().map(|(alarm, _)| (kind_of(alarm), alarm.to_string()));

        let all = of_core.chain(state.conditions.clone()).chain(state.notices.keys().cloned());
        all.map(|(kind, detail)| AlarmReport { code: kind.code().to_owned(), detail }).collect()
    }

    /// Returns the core's distinct alarms, newest last.
    #[must_use]
    pub fn list(&self) -> Vec<Alarm> {
        self.state().of_core.iter().map(|(alarm, _)| alarm.clone()).collect()
    }

    /// Clears the `UnreadableData` alarms of a replica whose corrupt data has been replaced.
    pub(crate) fn data_replaced(&self, replaced: GroupId) {
        let is_of = |alarm: &Alarm| matches!(alarm, Alarm::UnreadableData { group, .. } if *group == replaced);

        if let Some(alarm) = self.list().into_iter().find(is_of) {
            tracing::warn!("restored the data from another replica: {alarm}");
        }
        self.state().of_core.retain(|(alarm, _)| !is_of(alarm));
    }

    /// Clears the `ReplicasDiffer` alarms of a partition, because its replicas match again or
    /// another node has taken over reporting them.
    pub(crate) fn clear_replicas_differ(&self, resolved: GroupId) {
        let is_of = |alarm: &Alarm| matches!(alarm, Alarm::ReplicasDiffer { group, .. } if *group == resolved);
        self.state().of_core.retain(|(alarm, _)| !is_of(alarm));
    }

    /// Returns the active conditions with their reasons.
    #[must_use]
    pub fn conditions(&self) -> BTreeMap<AlarmKind, String> {
        self.state().conditions.clone()
    }

    /// Sets an ongoing condition, or clears it if `reason` is `None`. Returns whether anything changed.
    pub(crate) fn set_condition(&self, kind: AlarmKind, reason: Option<String>) -> bool {
        let before = match reason.clone() {
            Some(reason) => self.state().conditions.insert(kind, reason),
            None => self.state().conditions.remove(&kind),
        };

        if before.is_none() && reason.is_some() {
            counter!("ringkv_alarms_total").increment(1);
        }
        before != reason
    }

    /// Like [`Alarms::set_condition`], and logs when the condition begins and ends.
    pub(crate) fn set_and_log(&self, kind: AlarmKind, reason: Option<String>) {
        match (self.conditions().contains_key(&kind), &reason) {
            (false, Some(reason)) => tracing::warn!(alarm = kind.code(), "{reason}"),
            (true, None) => tracing::info!(alarm = kind.code(), "the alarm is cleared"),
            (false, None) | (true, Some(_)) => {}
        }
        self.set_condition(kind, reason);
    }

    /// Shows an event for its kind's lifetime, and logs it unless it is already shown.
    pub(crate) fn notice(&self, kind: AlarmKind, detail: String) {
        let notices = &mut self.state().notices;
        if notices.len() < ALARMS_MAX
            && notices.insert((kind, detail.clone()), Instant::now()).is_none()
        {
            counter!("ringkv_alarms_total").increment(1);
            tracing::warn!(alarm = kind.code(), "{detail}");
        }
    }

    pub(crate) fn raise(&self, alarm: Alarm) {
        counter!("ringkv_alarms_total").increment(1);

        let alarms = &mut self.state().of_core;
        if let Some((_, raised_at)) = alarms.iter_mut().find(|(known, _)| *known == alarm) {
            *raised_at = Instant::now();
            return;
        }

        if alarms.len() == ALARMS_MAX {
            alarms.pop_front();
        }
        alarms.push_back((alarm, Instant::now()));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.lock();
        state.expire(Instant::now());
        state
    }
}

impl State {
    fn expire(&mut self, now: Instant) {
        let is_active = |kind: AlarmKind, raised_at: Instant| {
            kind.facts().lifetime.limit().is_none_or(|limit| now < raised_at + limit)
        };

        self.of_core.retain(|(alarm, raised_at)| is_active(kind_of(alarm), *raised_at));
        self.notices.retain(|(kind, _), raised_at| is_active(*kind, *raised_at));
    }
}

fn kind_of(alarm: &Alarm) -> AlarmKind {
    match alarm {
        Alarm::ForkedEpoch { .. } => AlarmKind::ForkedEpoch,
        Alarm::BadView { .. } => AlarmKind::BadView,
        Alarm::UnreadableData { .. } => AlarmKind::UnreadableData,
        Alarm::ReplicasDiffer { .. } => AlarmKind::ReplicasDiffer,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_bad_view_is_forgotten_but_a_forked_epoch_is_not() {
        let (alarms, forked) =
            (Alarms::default(), Alarm::ForkedEpoch { epoch: placement::Epoch::ZERO });
        alarms.raise(Alarm::BadView { reason: String::new() });
        alarms.raise(forked.clone());
        assert_eq!(alarms.list().len(), 2);

        alarms.state().expire(Instant::now() + std::time::Duration::from_secs(300));
        assert_eq!(alarms.list(), [forked]);
    }
}
