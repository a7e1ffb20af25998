//! The node's alarms for operators: alarms raised by the core, ongoing conditions, and recent events.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use kvcore::GroupId;
use kvcore::event::Alarm;
use metrics::counter;

/// Maximum number of core alarms that are kept, and of notices.
const ALARMS_MAX: usize = 64;
/// Long enough for an alert to fire and for an operator to look. The event stays in the log.
const NOTICE_LASTS: Duration = Duration::from_secs(3600);

/// The node's alarms. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Alarms {
    last: Arc<Mutex<VecDeque<Alarm>>>,
    standing: Arc<Mutex<BTreeMap<Standing, String>>>,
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
}

impl Notice {
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Self::DuplicateNode => "duplicate-node",
            Self::Renamed => "node-renamed",
            Self::RecoveryIgnored => "recovery-ignored",
            Self::DataLeftOut => "data-left-out",
        }
    }
}

/// An ongoing condition that is shown as an alarm until this node clears it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// The replicas of a dead node are not being restored.
    Unrepaired,
    /// The cluster rejects this node's registration.
    RegistrationRefused,
    /// This node's certificate expires soon.
    CertificateExpiring,
    /// The updated credential files cannot be used.
    CredentialsUnusable,
    /// Connections without credentials are accepted.
    TlsOptional,
}

impl Standing {
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Self::Unrepaired => "not-repaired",
            Self::RegistrationRefused => "registration-refused",
            Self::CertificateExpiring => "certificate-expiring",
            Self::CredentialsUnusable => "credentials-unusable",
            Self::TlsOptional => "tls-optional",
        }
    }
}

impl Alarms {
    /// Returns the core's distinct alarms, newest last.
    #[must_use]
    pub fn list(&self) -> Vec<Alarm> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    /// Clears the `UnreadableData` alarms of a replica whose corrupt data has been replaced.
    pub(crate) fn data_replaced(&self, replaced: GroupId) {
        let is_of = |alarm: &Alarm| matches!(alarm, Alarm::UnreadableData { group, .. } if *group == replaced);
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(alarm) = last.iter().find(|alarm| is_of(alarm)) {
            tracing::warn!("restored the data from another replica: {alarm}");
        }
        last.retain(|alarm| !is_of(alarm));
    }

    /// Clears the `ReplicasDiffer` alarms of a partition, because its replicas match again or another node has taken over reporting them.
    pub(crate) fn difference_over(&self, over: GroupId) {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        last.retain(|it| !matches!(it, Alarm::ReplicasDiffer { group, .. } if *group == over));
    }

    /// Returns the active conditions with their reasons.
    #[must_use]
    pub fn standing(&self) -> BTreeMap<Standing, String> {
        self.standing.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets a condition, or clears it if `reason` is `None`. Returns whether anything changed.
    pub(crate) fn set_standing(&self, what: Standing, reason: Option<String>) -> bool {
        let mut known = self.standing.lock().unwrap_or_else(PoisonError::into_inner);
        let before = match reason.clone() {
            Some(reason) => known.insert(what, reason),
            None => known.remove(&what),
        };
        before != reason
    }

    /// Returns the notices that have not expired.
    #[must_use]
    pub fn notices(&self) -> Vec<(Notice, String)> {
        let mut notices = self.notices.lock().unwrap_or_else(PoisonError::into_inner);
        notices.retain(|_, at| at.elapsed() < NOTICE_LASTS);
        notices.keys().cloned().collect()
    }

    /// Shows an event for `NOTICE_TTL`, and logs it unless it is already shown.
    pub(crate) fn notice(&self, what: Notice, detail: String) {
        let mut notices = self.notices.lock().unwrap_or_else(PoisonError::into_inner);
        notices.retain(|_, at| at.elapsed() < NOTICE_LASTS);
        if notices.len() < ALARMS_MAX
            && notices.insert((what, detail.clone()), Instant::now()).is_none()
        {
            counter!("ringkv_alarms_total").increment(1);
            tracing::warn!(alarm = what.code(), "{detail}");
        }
    }

    pub(crate) fn raise(&self, alarm: Alarm) {
        counter!("ringkv_alarms_total").increment(1);
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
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
pub fn numbered(partitions: &[placement::PartitionId]) -> String {
    const NAMED_MAX: usize = 16;
    let noun = if partitions.len() == 1 { "partition" } else { "partitions" };
    let named: Vec<String> = partitions.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    let more = if partitions.len() > NAMED_MAX { ", ..." } else { "" };
    format!("{noun} {}{more}", named.join(", "))
}
