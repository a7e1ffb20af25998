//! One log line about a change in the cluster.

use std::fmt;

use kvcore::GroupId;
use migration::PlanId;
use placement::Epoch;
use tracing::field::display;

use super::{Kind, Requester, Severity};

/// The log target of these lines, for filtering with `log_level`.
const TARGET: &str = "kvnode::cluster";

/// A log message with its structured fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Line {
    pub severity: Severity,
    pub text: String,
    pub node: Option<String>,
    pub partition: Option<String>,
    pub epoch: Option<Epoch>,
    pub plan: Option<PlanId>,
    /// A line with a kind is an event.
    pub kind: Option<Kind>,
    /// See [`super::Entry::subject`].
    pub subject: String,
    /// The event's message, if `text` names keys.
    pub redacted: Option<String>,
    pub requester: Option<Requester>,
}

impl Line {
    pub fn info(text: impl Into<String>) -> Self {
        let severity = Severity::Info;
        Self {
            severity,
            text: text.into(),
            node: None,
            partition: None,
            epoch: None,
            plan: None,
            kind: None,
            subject: String::new(),
            redacted: None,
            requester: None,
        }
    }

    pub fn warn(text: impl Into<String>) -> Self {
        Self { severity: Severity::Warn, ..Self::info(text) }
    }

    pub fn error(text: impl Into<String>) -> Self {
        Self { severity: Severity::Error, ..Self::info(text) }
    }

    pub fn event(self, kind: Kind) -> Self {
        Self { kind: Some(kind), ..self }
    }

    pub fn with_subject(self, subject: impl fmt::Display) -> Self {
        Self { subject: subject.to_string(), ..self }
    }

    pub fn with_node(self, name: impl Into<String>) -> Self {
        Self { node: Some(name.into()), ..self }
    }

    pub fn with_group(self, group: GroupId) -> Self {
        Self { partition: Some(group.label()), ..self }
    }

    pub fn with_epoch(self, epoch: Epoch) -> Self {
        Self { epoch: Some(epoch), ..self }
    }

    pub fn with_plan(self, plan: PlanId) -> Self {
        Self { plan: Some(plan), ..self }
    }

    pub(super) fn write(&self) {
        let token = self.requester.as_ref().and_then(|it| it.token.as_ref()).map(display);
        let Self { severity, text, node, partition, epoch, plan, .. } = self;
        let node = node.as_ref().map(display);
        let partition = partition.as_ref().map(display);
        let epoch = epoch.map(Epoch::get);
        let plan = plan.map(PlanId::get);
        match severity {
            Severity::Info => {
                tracing::info!(target: TARGET, node, partition, epoch, plan, token, "{text}");
            }
            Severity::Warn => {
                tracing::warn!(target: TARGET, node, partition, epoch, plan, token, "{text}");
            }
            Severity::Error => {
                tracing::error!(target: TARGET, node, partition, epoch, plan, token, "{text}");
            }
        }
    }
}

/// Formats the line as it appears in the log.
impl fmt::Display for Line {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { severity, text, node, partition, epoch, plan, .. } = self;
        let severity = match severity {
            Severity::Info => "INFO",
            Severity::Warn => "WARN",
            Severity::Error => "ERROR",
        };
        write!(formatter, "{severity} {text}")?;
        let fields = [
            ("node", node.clone()),
            ("partition", partition.clone()),
            ("epoch", epoch.map(|epoch| epoch.to_string())),
            ("plan", plan.map(|plan| plan.to_string())),
        ];
        for (name, value) in fields {
            if let Some(value) = value {
                write!(formatter, " {name}={value}")?;
            }
        }
        Ok(())
    }
}
