//! One log line about a change in the cluster.

use std::fmt;

use kvcore::GroupId;
use migration::PlanId;
use placement::Epoch;
use tracing::field::display;

/// The log target of these lines, for filtering with `log_level`.
const TARGET: &str = "kvnode::cluster";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Severity {
    /// A normal event.
    Info,
    /// An operator may have to act.
    Warn,
    /// An operator must act.
    Error,
}

/// A log message with its structured fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Line {
    pub severity: Severity,
    pub text: String,
    pub node: Option<String>,
    pub partition: Option<String>,
    pub epoch: Option<Epoch>,
    pub plan: Option<PlanId>,
}

impl Line {
    pub fn info(text: impl Into<String>) -> Self {
        let severity = Severity::Info;
        Self { severity, text: text.into(), node: None, partition: None, epoch: None, plan: None }
    }

    pub fn warn(text: impl Into<String>) -> Self {
        Self { severity: Severity::Warn, ..Self::info(text) }
    }

    pub fn error(text: impl Into<String>) -> Self {
        Self { severity: Severity::Error, ..Self::info(text) }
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

    pub fn write(&self) {
        let Self { severity, text, node, partition, epoch, plan } = self;
        let (node, partition) = (node.as_ref().map(display), partition.as_ref().map(display));
        let (epoch, plan) = (epoch.map(Epoch::get), plan.map(PlanId::get));
        match severity {
            Severity::Info => {
                tracing::info!(target: TARGET, node, partition, epoch, plan, "{text}");
            }
            Severity::Warn => {
                tracing::warn!(target: TARGET, node, partition, epoch, plan, "{text}");
            }
            Severity::Error => {
                tracing::error!(target: TARGET, node, partition, epoch, plan, "{text}");
            }
        }
    }
}

/// Formats the line as it appears in the log.
impl fmt::Display for Line {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { severity, text, node, partition, epoch, plan } = self;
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
