//! The event journal of a cluster: `/v1/admin/events`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Path of [`ClusterEvents`].
pub const EVENTS_PATH: &str = "/v1/admin/events";

/// The response to `GET /v1/admin/events`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterEvents {
    /// The newest matching events, oldest first.
    pub events: Vec<ClusterEvent>,
    /// Number of older matching events that the limit left out.
    pub omitted: u64,
    /// Why recent events may be missing, if they may be.
    pub incomplete: Option<String>,
    /// The cluster's time, in Unix milliseconds.
    pub now_ms: u64,
}

/// Something that happened to a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterEvent {
    /// Identifies the event. In the event's first two seconds, it can change.
    pub id: String,
    /// When the event was noticed, in Unix milliseconds by the cluster's clock.
    pub at_ms: u64,
    /// The same time in RFC 3339.
    pub time: String,
    /// A stable name, such as `node-down`. Later releases may add kinds.
    pub kind: String,
    /// `info`, `warning` or `error`.
    pub severity: String,
    /// What happened. The wording can change.
    pub message: String,
    /// The node that the event is about.
    pub node: Option<String>,
    /// The plan that the event is about.
    pub plan: Option<u64>,
    /// The name of the token whose request caused the event, or `(operator)` for the holder of the CA key.
    pub token: Option<String>,
    /// The IP address from which that request came.
    pub client: Option<String>,
    /// The node that noticed the event first.
    pub reported_by: String,
}

impl ClusterEvent {
    /// Returns the message with what it is about and who caused it.
    #[must_use]
    pub fn sentence(&self) -> String {
        let subject = self.node.clone().or(self.plan.map(|it| format!("plan {it}")));
        let cause = match (&self.token, &self.client) {
            (Some(token), Some(client)) => format!(" [by {token} from {client}]"),
            (Some(token), None) => format!(" [by {token}]"),
            (None, Some(client)) => format!(" [from {client}]"),
            (None, None) => String::new(),
        };
        format!("{}{}{cause}", subject.map(|it| it + ": ").unwrap_or_default(), self.message)
    }
}
