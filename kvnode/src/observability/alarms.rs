//! What the core found to be wrong, for people to read.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use kvcore::GroupId;
use kvcore::event::Alarm;
use metrics::counter;

/// Alarms that are remembered for people to read.
const ALARMS_MAX: usize = 64;
/// Long enough for an alert to fire and for somebody to look. The log keeps the event.
const NOTICE_LASTS: Duration = Duration::from_secs(3600);

/// The last alarms of the core, newest last. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Alarms {
    last: Arc<Mutex<VecDeque<Alarm>>>,
    standing: Arc<Mutex<BTreeMap<Standing, String>>>,
    notices: Arc<Mutex<BTreeMap<(Notice, String), Instant>>>,
}

/// Something that has happened, and is shown for [`NOTICE_LASTS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Notice {
    /// A process with the identity of a node was rejected.
    DuplicateNode,
    /// This node has started under a new name.
    Renamed,
    /// A recovery is not followed.
    RecoveryIgnored,
    /// A node has stopped with replicas that a recovery did not include.
    DataLeftOut,
}

impl Notice {
    /// The alarm's code.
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

/// What is wrong for as long as this node finds it to be so.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// The copies of a node that is gone are not restored.
    Unrepaired,
    /// The cluster does not take what this node says of itself.
    RegistrationRefused,
    /// This node's certificate expires soon.
    CertificateExpiring,
    /// Files with new credentials cannot be used.
    CredentialsUnusable,
    /// Connections without credentials are taken.
    TlsOptional,
}

impl Standing {
    /// The alarm's code.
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
    /// The alarms, newest last; each distinct one once.
    #[must_use]
    pub fn list(&self) -> Vec<Alarm> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    /// What was damaged of a replica is gone.
    pub(crate) fn data_replaced(&self, replaced: GroupId) {
        let is_of = |alarm: &Alarm| matches!(alarm, Alarm::UnreadableData { group, .. } if *group == replaced);
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(alarm) = last.iter().find(|alarm| is_of(alarm)) {
            tracing::warn!("restored the data from another replica: {alarm}");
        }
        last.retain(|alarm| !is_of(alarm));
    }

    /// The copies of a partition do not differ any more, or another node tells from now on.
    pub(crate) fn difference_over(&self, over: GroupId) {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        last.retain(|it| !matches!(it, Alarm::ReplicasDiffer { group, .. } if *group == over));
    }

    /// What stands, and why.
    #[must_use]
    pub fn standing(&self) -> BTreeMap<Standing, String> {
        self.standing.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Notes why something is wrong, or that it no longer is; returns whether that is news.
    pub(crate) fn set_standing(&self, what: Standing, reason: Option<String>) -> bool {
        let mut known = self.standing.lock().unwrap_or_else(PoisonError::into_inner);
        let before = match reason.clone() {
            Some(reason) => known.insert(what, reason),
            None => known.remove(&what),
        };
        before != reason
    }

    /// What has happened lately.
    #[must_use]
    pub fn notices(&self) -> Vec<(Notice, String)> {
        let mut notices = self.notices.lock().unwrap_or_else(PoisonError::into_inner);
        notices.retain(|_, at| at.elapsed() < NOTICE_LASTS);
        notices.keys().cloned().collect()
    }

    /// Shows an event for a while, and logs it unless it is shown already.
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

/// Partitions by their numbers; of many, only the first few.
pub fn numbered(partitions: &[placement::PartitionId]) -> String {
    const NAMED_MAX: usize = 16;
    let noun = if partitions.len() == 1 { "partition" } else { "partitions" };
    let named: Vec<String> = partitions.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    let more = if partitions.len() > NAMED_MAX { ", ..." } else { "" };
    format!("{noun} {}{more}", named.join(", "))
}
