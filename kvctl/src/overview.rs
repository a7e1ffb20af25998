//! Fetches the cluster's overview, or assembles it from the routes of nodes up to 0.4.0.

use kvapi::admin::USAGE_PATH;
use kvapi::alarms::ActiveAlarm;
use kvapi::balance::BALANCE_PATH;
use kvapi::last_backup::LAST_BACKUP_PATH;
use kvapi::overview::{OVERVIEW_PATH, Overview};
use kvapi::warnings::{WARNINGS_PATH, Warning, Warnings};
use kvapi::{Alarm, Client, ClientError, ClusterStatus, NodeStatus, ProblemCode};

pub async fn fetch(client: &Client, with_replicas: bool) -> Result<Overview, ClientError> {
    let query = if with_replicas { "?replicas=true" } else { "" };

    match client.ask(&format!("{OVERVIEW_PATH}{query}")).await {
        Err(error) if is_unknown_route(&error) => assemble(client, with_replicas).await,
        result => result,
    }
}

/// Returns `None` if the node is too old for warnings. A failure to get them is a warning itself.
pub async fn fetch_warnings(client: &Client) -> Option<Vec<Warning>> {
    match client.ask::<Warnings>(WARNINGS_PATH).await {
        Ok(response) => Some(response.warnings),
        Err(error) if is_unknown_route(&error) => None,
        Err(error) => {
            let unchecked =
                |check| Warning::new(check, format!("{check} were not checked: {error}"));
            Some(["settings", "tokens", "backups"].map(unchecked).into())
        }
    }
}

async fn assemble(client: &Client, with_replicas: bool) -> Result<Overview, ClientError> {
    let status = async {
        if with_replicas { client.status_with_replicas().await } else { client.status().await }
    };
    let (status, warnings, usage, last_backup, balance) = tokio::join!(
        status,
        fetch_warnings(client),
        client.ask(USAGE_PATH),
        client.ask(LAST_BACKUP_PATH),
        client.ask(BALANCE_PATH),
    );

    let status = status?;
    let alarms = alarms_in(&status);

    let mut overview = Overview::new(status, alarms);
    overview.warnings = warnings;
    overview.usage = usage.ok();
    overview.last_backup = last_backup.ok();
    overview.balance = balance.ok();
    Ok(overview)
}

/// Completes the alarms of an older node, whose details begin with the affected node's name.
pub fn alarms_in(status: &ClusterStatus) -> Vec<ActiveAlarm> {
    let complete = |alarm: &Alarm| {
        let first_word = alarm.detail.split([':', ' ']).next();
        let is_named = |node: &&NodeStatus| Some(node.name.as_str()) == first_word;
        ActiveAlarm::new(alarm.clone(), status.nodes.iter().find(is_named))
    };
    status.alarms.iter().map(complete).collect()
}

fn is_unknown_route(error: &ClientError) -> bool {
    error.problem().is_some_and(|problem| problem.code == ProblemCode::NoSuchRoute)
}
