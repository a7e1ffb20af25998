//! Records when this node's alarms are raised and cleared. The code that raises an alarm logs it.

use std::collections::BTreeMap;

use kvcore::report::AlarmReport;

use crate::observability::journal::{Entry, Kind, Line};

/// The codes of the alarms that are on record as raised, each with whether this process has seen it.
#[derive(Debug, Default)]
pub(super) struct RaisedAlarms(BTreeMap<String, bool>);

impl RaisedAlarms {
    pub const KINDS: [Kind; 2] = [Kind::AlarmRaised, Kind::AlarmCleared];

    /// Continues from the node's earlier events, so that an alarm that a restart has ended is recorded as cleared.
    pub fn after(events: Vec<Entry>) -> Self {
        let mut codes = BTreeMap::new();
        for event in events {
            codes.remove(&event.subject);
            codes.extend(event.is(Kind::AlarmRaised).then_some((event.subject, false)));
        }
        Self(codes)
    }

    pub fn poll(&mut self, active: &[AlarmReport], describe: impl Fn(&str) -> String) -> Vec<Line> {
        let mut lines = Vec::new();
        for AlarmReport { code, detail } in active {
            if self.0.insert(code.clone(), true).is_none() {
                lines.push(
                    Line::warn(format!("alarm {code} raised: {}", describe(detail)))
                        .event(Kind::AlarmRaised)
                        .with_subject(code),
                );
            }
        }
        self.0.retain(|code, was_seen| {
            let is_active = active.iter().any(|it| it.code == *code);
            if !is_active {
                lines.push(
                    Line::info(format!(
                        "alarm {code} {}",
                        if *was_seen { "cleared" } else { "reset by the restart" }
                    ))
                    .event(Kind::AlarmCleared)
                    .with_subject(code),
                );
            }
            is_active
        });
        lines
    }
}
