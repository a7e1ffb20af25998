//! `kvctl node wait`: waits until a node is up and its replicas have caught up.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvapi::admin::{ReplicaInfo, ReplicaRole};
use kvapi::{Client, ClusterStatus, NodeCondition, NodeStatus};
use placement::{NodeName, PartitionId};

use crate::commands::status::find_node;
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Format};

const WAIT_POLL: Duration = Duration::from_millis(500);

/// The first commit index that each partition's leader has reported.
///
/// The status tolerates some lag in each partition, which can add up to hundreds of MiB on one
/// node. So the node must also reach a watermark. The watermark does not move, so the node reaches
/// it under steady writes too.
#[derive(Debug, Default)]
struct Watermark(BTreeMap<PartitionId, u64>);

impl Watermark {
    /// Records the commit index of each partition that has no watermark yet.
    fn extend<'a>(&mut self, replicas: impl Iterator<Item = &'a ReplicaInfo>) {
        let mut leaders: Vec<_> = replicas.filter(|it| it.role == ReplicaRole::Leader).collect();
        // Prefer the highest term, because a deposed leader may still report itself as leader.
        leaders.sort_by_key(|leader| Reverse(leader.term));
        for leader in leaders {
            self.0.entry(leader.partition).or_insert(leader.commit_index);
        }
    }

    /// Counts the voters among `replicas` that are not known to have reached the watermark.
    fn behind(&self, replicas: &[ReplicaInfo]) -> u64 {
        let voters = replicas.iter().filter(|it| it.role != ReplicaRole::Learner);
        voters
            .filter(|it| self.0.get(&it.partition).is_none_or(|at| it.applied_index < *at))
            .count() as u64
    }
}

pub(super) async fn wait(
    globals: &Globals,
    name: &NodeName,
    limit: Option<Duration>,
) -> Result<(), Failure> {
    let client = globals.client();
    let began = Instant::now();
    let mut reported = String::new();
    let mut watermark = Watermark::default();

    loop {
        let check = async {
            let status = client.status().await?;
            let node = find_node(&status, name.as_str())?;
            let obstacle = match obstacle(&status, node) {
                None => lag(&client, name, &mut watermark).await?,
                obstacle => obstacle,
            };
            Ok::<_, Failure>((obstacle, node.clone()))
        };
        let obstacle = match check.await {
            Ok((Some(obstacle), _)) => obstacle,
            Ok((None, node)) if globals.output == Format::Json => return output::json(&node),
            Ok((None, _)) => return output::text(&format!("{name} is up and has caught up\n")),
            // The restarting node may be the only endpoint.
            Err(failure) if matches!(failure.exit, Exit::Unreachable | Exit::Unknown) => {
                "no endpoint responds".to_owned()
            }
            Err(failure) => return Err(failure),
        };

        if limit.is_some_and(|limit| began.elapsed() >= limit) {
            let message = format!("gave up waiting for {name}: {obstacle}");
            return Err(Failure::new(Exit::CheckFailed, message).with_hint("kvctl status"));
        }

        if obstacle != reported {
            output::note(&format!("waiting: {obstacle}"));
            reported = obstacle;
        }
        tokio::time::sleep(WAIT_POLL).await;
    }
}

/// Returns the reason that a node does not provide redundancy yet, if any.
fn obstacle(status: &ClusterStatus, node: &NodeStatus) -> Option<String> {
    let name = &node.name;
    let availability = &status.availability;
    let leaderless = availability.partitions_without_leader;
    Some(match (status.condition_of(node), availability.nodes_behind.get(name)) {
        (NodeCondition::Down, _) => format!("{name} is down"),
        (NodeCondition::Suspect, _) => format!("{name} is missing heartbeats"),
        (NodeCondition::DiskFull, _) => format!("the disk of {name} is full"),
        (NodeCondition::Up, Some(behind)) => {
            format!("{name} is behind in {}", output::count(*behind, "partition"))
        }
        // Without a leader, a replica's lag is unknown.
        (NodeCondition::Up, None) if leaderless > 0 => {
            format!("no leader in {}", output::count(leaderless, "partition"))
        }
        (NodeCondition::Up, None)
            if node.info.as_ref().is_some_and(|it| it.replicas_not_ready > 0) =>
        {
            format!("{name} is not ready yet")
        }
        (NodeCondition::Up, None) => return None,
    })
}

/// Returns the reason that a node has not reached the watermark, if any.
async fn lag(
    client: &Client,
    name: &NodeName,
    watermark: &mut Watermark,
) -> Result<Option<String>, Failure> {
    fn replicas(node: &NodeStatus) -> Option<&[ReplicaInfo]> {
        node.info.as_ref()?.replicas.as_deref()
    }
    let status = client.status_with_replicas().await?;
    let Some(own) = replicas(find_node(&status, name.as_str())?) else {
        return Ok(Some(format!("{name} does not respond")));
    };
    watermark.extend(status.nodes.iter().filter_map(replicas).flatten());
    let behind = watermark.behind(own);
    Ok((behind > 0).then(|| format!("{name} is behind in {}", output::count(behind, "partition"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(partition: u32, role: ReplicaRole, index: u64) -> ReplicaInfo {
        let partition = PartitionId::new(partition);
        let commit_index = index;
        let applied_index = index;
        ReplicaInfo {
            partition,
            role,
            leader: None,
            term: 1,
            commit_index,
            applied_index,
            generation: 1,
        }
    }

    #[test]
    fn a_voter_is_behind_until_it_has_applied_the_leaders_commit() {
        let leaders = [0, 1, 2].map(|partition| replica(partition, ReplicaRole::Leader, 10));
        let mut watermark = Watermark::default();
        watermark.extend(leaders.iter());
        watermark.extend([replica(1, ReplicaRole::Leader, 20)].iter());
        let own = [
            replica(0, ReplicaRole::Follower, 9),
            replica(1, ReplicaRole::Follower, 10),
            replica(2, ReplicaRole::Learner, 0),
        ];
        assert_eq!(watermark.behind(&own), 1);
        assert_eq!(watermark.behind(&[replica(3, ReplicaRole::Follower, 10)]), 1, "no leader");
    }
}
