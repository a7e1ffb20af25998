//! Reports the clean-up that remains in the partitions that this node leads.

use kvadmin::status::words::format_partitions;
use kvapi::alarms::AlarmKind;
use kvcore::group::{GroupSummary, Role};
use metrics::gauge;
use placement::PartitionId;

use crate::observability::alarms::Alarms;

/// The idempotency usage that raises the alarm, and the usage below which it is cleared. A partition
/// at its limit hovers just below it.
const RAISE_AT: f64 = 0.99;
const CLEAR_BELOW: f64 = 0.9;

pub(super) fn publish(summaries: &[GroupSummary], alarms: &Alarms) {
    let led = || summaries.iter().filter(|it| it.role == Role::Leader);
    let expiring = led().filter(|it| it.state.has_expiring_rows());
    gauge!("ringkv_expiry_lag_seconds")
        .set(expiring.map(|it| it.expiry_lag).max().unwrap_or_default());
    gauge!("ringkv_events_backlog")
        .set(led().map(|it| it.state.events.backlog() as f64).sum::<f64>());
    let usage = led().filter_map(|it| Some((it.group.partition()?, it.state.idempotency_usage())));
    report_idempotency(&usage.collect::<Vec<_>>(), alarms);
}

fn report_idempotency(usage: &[(PartitionId, f64)], alarms: &Alarms) {
    gauge!("ringkv_idempotency_usage_ratio").set(usage.iter().map(|it| it.1).fold(0.0, f64::max));
    let is_raised = alarms.conditions().contains_key(&AlarmKind::IdempotencyLimit);
    let limit = if is_raised { CLEAR_BELOW } else { RAISE_AT };
    let full: Vec<_> = usage.iter().filter(|it| it.1 >= limit).map(|it| it.0).collect();
    let detail = (!full.is_empty()).then(|| {
        format!(
            "the limit of idempotency keys is reached in {}: send a shorter KV-Idempotency-Window, \
             or spread the writes over more tags",
            format_partitions(&full)
        )
    });
    alarms.set_and_log(AlarmKind::IdempotencyLimit, detail);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_lasts_while_a_partition_hovers_at_its_limit() {
        let alarms = Alarms::default();
        let raised = [0.95, 1.0, 0.95, 0.8].map(|usage| {
            report_idempotency(
                &[(PartitionId::new(3), 0.1), (PartitionId::new(7), usage)],
                &alarms,
            );
            alarms.conditions().values().any(|it| it.contains("in partition 7:"))
        });
        assert_eq!(raised, [false, true, true, false]);
    }
}
