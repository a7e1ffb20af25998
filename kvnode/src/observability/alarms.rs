//! The node's alarms for operators: alarms raised by the core, ongoing conditions, and recent
//! events.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use kvcore::GroupId;
use kvcore::event::Alarm;
use metrics::counter;

/// Maximum number of core alarms that are kept, and of notices.
const ALARMS_MAX: usize = 64;
/// Long enough for an alert to fire and for an operator to look. The event stays in the log.
const NOTICE_TTL: Duration = Duration::from_secs(3600);
/// A faulty peer keeps sending its view. A starting node may send one bad view, which needs no action.
const BAD_VIEW_TTL: Duration = Duration::from_secs(120);

/// The node's alarms. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Alarms {
    recent: Arc<Mutex<VecDeque<Alarm>>>,
    bad_view_at: Arc<Mutex<Option<Instant>>>,
    conditions: Arc<Mutex<BTreeMap<AlarmCondition, String>>>,
    notices: Arc<Mutex<BTreeMap<(Notice, String), Instant>>>,
}

/// A one-time event that is shown as an alarm for [`NOTICE_TTL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Notice {
    /// A process with the identity of another node was rejected.
    DuplicateNode,
    /// This node has started under a new name.
    Renamed,
    /// This node ignores a recovery.
    RecoveryIgnored,
    /// A node has stopped with replicas that a recovery did not include.
    DataLeftOut,
    /// A client that does not know of cuts has read a partition that transactions have written to.
    BackupWithoutCut,
}

impl Notice {
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Self::DuplicateNode => "duplicate-node",
            Self::Renamed => "node-renamed",
            Self::RecoveryIgnored => "recovery-ignored",
            Self::DataLeftOut => "data-left-out",
            Self::BackupWithoutCut => "backup-without-cut",
        }
    }
}

/// An ongoing condition that is shown as an alarm until this node clears it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlarmCondition {
    /// The replicas of a dead node are not being restored.
    Unrepaired,
    /// The cluster rejects this node's registration.
    RegistrationRejected,
    /// This node's certificate expires soon.
    CertificateExpiring,
    /// The updated credential files cannot be used.
    CredentialsUnusable,
    /// Connections without credentials are accepted.
    TlsOptional,
    /// Locks cannot be recovered, because their transactions' homes are unavailable.
    LocksStuck,
    /// A partition that this node leads has too many idempotency records.
    IdempotencyLimit,
    /// A move makes no progress in a partition that this node leads.
    MoveStalled,
    /// The leaders of local replicas keep changing.
    LeaderChurn,
    /// This node is much slower than its peers, or on probation.
    Degraded,
    /// This node's disk or one of its core threads makes no progress.
    Stalled,
}

impl AlarmCondition {
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Self::Unrepaired => "not-repaired",
            Self::RegistrationRejected => "registration-refused",
            Self::CertificateExpiring => "certificate-expiring",
            Self::CredentialsUnusable => "credentials-unusable",
            Self::TlsOptional => "tls-optional",
            Self::LocksStuck => "locks-stuck",
            Self::IdempotencyLimit => "idempotency-limit",
            Self::MoveStalled => "move-stalled",
            Self::LeaderChurn => "leader-churn",
            Self::Degraded => "node-degraded",
            Self::Stalled => "node-stalled",
        }
    }
}

impl Alarms {
    /// Returns the core's distinct alarms, newest last.
    #[must_use]
    pub fn list(&self) -> Vec<Alarm> {
        self.list_at(Instant::now())
    }

    fn list_at(&self, now: Instant) -> Vec<Alarm> {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        let mut bad_view_at = self.bad_view_at.lock().unwrap_or_else(PoisonError::into_inner);
        if bad_view_at.take_if(|at| now.duration_since(*at) > BAD_VIEW_TTL).is_some() {
            recent.retain(|it| !matches!(it, Alarm::BadView { .. }));
        }
        recent.iter().cloned().collect()
    }

    /// Clears the `UnreadableData` alarms of a replica whose corrupt data has been replaced.
    pub(crate) fn data_replaced(&self, replaced: GroupId) {
        let is_of = |alarm: &Alarm| matches!(alarm, Alarm::UnreadableData { group, .. } if *group == replaced);
        let mut last = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(alarm) = last.iter().find(|alarm| is_of(alarm)) {
            tracing::warn!("restored the data from another replica: {alarm}");
        }
        last.retain(|alarm| !is_of(alarm));
    }

    /// Clears the `ReplicasDiffer` alarms of a partition, because its replicas match again or
    /// another node has taken over reporting them.
    pub(crate) fn clear_replicas_differ(&self, resolved: GroupId) {
        let mut last = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        last.retain(|it| !matches!(it, Alarm::ReplicasDiffer { group, .. } if *group == resolved));
    }

    /// Returns the active conditions with their reasons.
    #[must_use]
    pub fn conditions(&self) -> BTreeMap<AlarmCondition, String> {
        self.conditions.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets a condition, or clears it if `reason` is `None`. Returns whether anything changed.
    pub(crate) fn set_condition(&self, kind: AlarmCondition, reason: Option<String>) -> bool {
        let mut conditions = self.conditions.lock().unwrap_or_else(PoisonError::into_inner);
        let before = match reason.clone() {
            Some(reason) => conditions.insert(kind, reason),
            None => conditions.remove(&kind),
        };
        before != reason
    }

    /// Like [`Alarms::set_condition`], and logs when the condition begins and ends.
    pub(crate) fn set_and_log(&self, kind: AlarmCondition, reason: Option<String>) {
        match (self.conditions().contains_key(&kind), &reason) {
            (false, Some(reason)) => tracing::warn!(alarm = kind.code(), "{reason}"),
            (true, None) => tracing::info!(alarm = kind.code(), "the alarm is cleared"),
            (false, None) | (true, Some(_)) => {}
        }
        self.set_condition(kind, reason);
    }

    /// Returns the notices that have not expired.
    #[must_use]
    pub fn notices(&self) -> Vec<(Notice, String)> {
        let mut notices = self.notices.lock().unwrap_or_else(PoisonError::into_inner);
        notices.retain(|_, at| at.elapsed() < NOTICE_TTL);
        notices.keys().cloned().collect()
    }

    /// Shows an event for `NOTICE_TTL`, and logs it unless it is already shown.
    pub(crate) fn notice(&self, kind: Notice, detail: String) {
        let mut notices = self.notices.lock().unwrap_or_else(PoisonError::into_inner);
        notices.retain(|_, at| at.elapsed() < NOTICE_TTL);
        if notices.len() < ALARMS_MAX
            && notices.insert((kind, detail.clone()), Instant::now()).is_none()
        {
            counter!("ringkv_alarms_total").increment(1);
            tracing::warn!(alarm = kind.code(), "{detail}");
        }
    }

    pub(crate) fn raise(&self, alarm: Alarm) {
        counter!("ringkv_alarms_total").increment(1);
        let mut last = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        if matches!(alarm, Alarm::BadView { .. }) {
            *self.bad_view_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
        }
        if last.contains(&alarm) {
            return;
        }
        if last.len() == ALARMS_MAX {
            last.pop_front();
        }
        last.push_back(alarm);
    }
}

/// Formats a list of partition numbers, truncated if it is long.
pub fn format_partitions(partitions: &[placement::PartitionId]) -> String {
    const NAMED_MAX: usize = 16;
    let noun = if partitions.len() == 1 { "partition" } else { "partitions" };
    let named: Vec<String> = partitions.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    let more = if partitions.len() > NAMED_MAX { ", ..." } else { "" };
    format!("{noun} {}{more}", named.join(", "))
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
        assert_eq!(alarms.list_at(Instant::now() + 2 * BAD_VIEW_TTL), [forked]);
    }
}
