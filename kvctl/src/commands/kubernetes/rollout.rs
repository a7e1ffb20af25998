//! Restarts the pods of an earlier revision, one at a time across all zones.
//!
//! Pods are evicted, so a rollout shares the disruption budget with the drains of machines. It keeps no
//! state in the cluster, so a Job that is killed leaves nothing to undo.

use kvapi::NodeStage;

use super::api::Pod;
use super::{POD_TIMEOUT, Release};
use crate::commands::apply::{Observation, Waiting};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::note;

/// Deletes the outdated pods whose nodes do not run. The new revision may be what repairs them.
pub async fn restart_broken_pods(release: &Release, revision: &str) -> Result<(), Failure> {
    for pod in declared_pods(release).await? {
        if pod.revision != revision && !pod.is_started && !pod.is_terminating {
            note(&format!("restarting {}, which does not run", pod.name));
            release.api.delete(&pod).await?;
        }
    }
    Ok(())
}

/// Returns once all pods have this revision and are ready.
pub async fn restart_outdated_pods(
    globals: &Globals,
    release: &Release,
    revision: &str,
) -> Result<(), Failure> {
    let client = globals.client();
    let mut waiting = Waiting::new(POD_TIMEOUT);

    loop {
        restart_broken_pods(release, revision).await?;
        let pods = declared_pods(release).await?;
        let cluster = waiting.retry(async || Observation::fetch(&client).await).await?;

        let outdated = pods.iter().filter(|pod| pod.revision != revision && !pod.is_terminating);
        // A pod that is not ready uses up the disruption budget, so it goes first.
        let next = outdated.min_by_key(|pod| pod.is_ready);
        if let Some(plan) = cluster.plan_in_progress().filter(|_| next.is_none_or(|it| it.is_ready))
        {
            waiting.for_progress(format!("waiting for plan {}", plan.id)).await;
            continue;
        }

        let obstacle = match (next, obstacle(release, &pods, &cluster, next)) {
            (_, Some(obstacle)) => obstacle,
            (None, None) => {
                note("All pods are current and ready.");
                return Ok(());
            }
            (Some(pod), None) if release.api.evict(pod).await? => {
                note(&format!("restarting {}", pod.name));
                waiting.record_progress();
                continue;
            }
            (Some(pod), None) => {
                format!("the disruption budget does not allow stopping {}", pod.name)
            }
        };
        let failure = Failure::new(Exit::CheckFailed, obstacle).with_hint("kvctl status");
        waiting.for_obstacle(failure).await?;
    }
}

async fn declared_pods(release: &Release) -> Result<Vec<Pod>, Failure> {
    let mut pods = release.api.pods(&release.name).await?;
    pods.retain(|pod| release.declares(pod));
    Ok(pods)
}

/// Returns why `next` may not be stopped now, or why the rollout is not complete if there is no such pod.
fn obstacle(
    release: &Release,
    pods: &[Pod],
    cluster: &Observation,
    next: Option<&Pod>,
) -> Option<String> {
    let availability = &cluster.status.availability;
    if let Some(pod) = next.filter(|pod| !pod.is_ready) {
        let is_needed = availability.stopped_by_node.keys().any(|node| node.as_str() == pod.name);
        return is_needed.then(|| format!("partitions need {}", pod.name));
    }

    let is_ready =
        |name: &str| pods.iter().any(|it| it.name == name && it.is_ready && !it.is_terminating);
    if let Some(node) = release.file.nodes.iter().find(|node| !is_ready(node.name.as_str())) {
        return Some(format!("the pod {} is not ready", node.name));
    }

    let mut members = cluster.status.nodes.iter().filter(|node| node.stage == NodeStage::Member);
    if let Some(node) = members.find(|node| node.info.is_none()) {
        return Some(format!("{} is down", node.name));
    }
    if let Some(node) = availability.nodes_behind.keys().next() {
        return Some(format!("{node} is catching up"));
    }
    if let Some(node) = cluster.status.maintenance.first().filter(|_| next.is_some()) {
        return Some(format!("{node} is in maintenance"));
    }
    (!availability.is_full).then(|| availability.now.clone())
}
