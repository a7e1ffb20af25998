//! One event, as it is stored and sent between nodes.

use kvapi::events::ClusterEvent;
use kvcore::codec::Since;
use serde::{Deserialize, Serialize};

use super::{Kind, Requester};

/// Nodes notice the same network failure within this time of each other.
const WITNESS_WINDOW_MS: u64 = 5000;
const MESSAGE_BYTES_MAX: usize = 600;
const NAME_BYTES_MAX: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A normal event.
    Info,
    /// An operator may have to act.
    Warn,
    /// An operator must act.
    Error,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub at_ms: u64,
    /// Unique, and increasing within one process.
    pub id: u64,
    /// A string, so that the kinds of later releases pass through.
    pub kind: String,
    pub severity: Severity,
    pub message: String,
    pub node: Option<String>,
    pub plan: Option<u64>,
    /// What else tells events of one kind apart, such as an alarm's code.
    pub subject: String,
    pub requester: Option<Requester>,
    pub reporter: String,
    pub(super) origin: Origin,
    /// How far the cluster's timeline was ahead of `at_ms`. It keeps entries in order when the wall time
    /// steps.
    #[serde(default, with = "Since::<18>")]
    pub(super) timeline_ahead_ms: i64,
}

/// How the reporter learned of an event, which determines the event's duplicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Origin {
    /// No other node records it.
    Local,
    /// Other nodes may notice it at about the same time.
    Witnessed,
    /// The cluster state changed between these revisions. Nodes skip different revisions, and an absent node skips many.
    View { after: u64, through: u64 },
}

impl Entry {
    /// The most that an entry takes, in memory or encoded.
    pub const BYTES_MAX: usize = size_of::<Self>() + MESSAGE_BYTES_MAX + 6 * NAME_BYTES_MAX;

    pub(crate) fn is(&self, kind: Kind) -> bool {
        self.kind == kind.name()
    }

    /// Whether the process that recorded `earlier` recorded this entry later. Unlike times, IDs are immune to clock changes.
    pub(crate) fn follows_in_process(&self, earlier: &Self) -> bool {
        u32::try_from(self.id.wrapping_sub(earlier.id)).is_ok()
    }

    pub(super) fn order(&self) -> (u64, u64) {
        (self.at_ms.saturating_add_signed(self.timeline_ahead_ms), self.id)
    }

    /// Whether two entries of one kind describe the same event.
    pub(super) fn is_duplicate_of(&self, other: &Self) -> bool {
        let coincides = match (self.origin, other.origin) {
            (
                Origin::View { after, through },
                Origin::View { after: other_after, through: other_through },
            ) => after < other_through && other_after < through,
            (Origin::Witnessed, Origin::Witnessed) => {
                self.at_ms.abs_diff(other.at_ms) < WITNESS_WINDOW_MS
                    && self.reporter != other.reporter
            }
            (Origin::Local | Origin::Witnessed | Origin::View { .. }, _) => false,
        };
        self.id == other.id
            || (coincides
                && (&self.node, self.plan, &self.subject)
                    == (&other.node, other.plan, &other.subject))
    }

    /// Shortens the texts and removes control characters. They can come from another node, and are printed to terminals.
    pub(super) fn sanitize(&mut self) {
        let clean = |text: &mut String, bytes_max: usize| {
            if text.len() > bytes_max {
                let end = (0..=bytes_max - 3).rfind(|it| text.is_char_boundary(*it)).unwrap_or(0);
                *text = format!("{}...", &text[..end]);
            }
            if text.contains(char::is_control) {
                *text = text.replace(char::is_control, " ");
            }
        };
        clean(&mut self.message, MESSAGE_BYTES_MAX);
        let requester =
            self.requester.iter_mut().flat_map(|it| it.token.iter_mut().chain(&mut it.client));
        for name in [&mut self.kind, &mut self.subject, &mut self.reporter]
            .into_iter()
            .chain(&mut self.node)
            .chain(requester)
        {
            clean(name, NAME_BYTES_MAX);
        }
    }

    /// Whether the event is about a node, or names it.
    pub(crate) fn involves(&self, node: &str) -> bool {
        let mut words = self.message.split(|it: char| !it.is_alphanumeric() && !"-_.".contains(it));
        self.node.as_deref() == Some(node) || words.any(|it| it.trim_end_matches('.') == node)
    }
}

impl From<Entry> for ClusterEvent {
    fn from(entry: Entry) -> Self {
        let mut event = Self::default();
        event.id = format!("{:016x}", entry.id);
        (event.at_ms, event.time) = (entry.at_ms, kvapi::moment::utc(entry.at_ms));
        event.severity = String::from(match entry.severity {
            Severity::Info => "info",
            Severity::Warn => "warning",
            Severity::Error => "error",
        });
        event.message = match entry.origin {
            Origin::Witnessed => format!("{} (seen by {})", entry.message, entry.reporter),
            Origin::Local | Origin::View { .. } => entry.message,
        };
        (event.kind, event.node, event.plan, event.reported_by) =
            (entry.kind, entry.node, entry.plan, entry.reporter);
        if let Some(Requester { token, client }) = entry.requester {
            (event.token, event.client) = (token, client);
        }
        event
    }
}
