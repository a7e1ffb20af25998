//! Disaster recovery of partitions, after an operator declared their majority permanently lost.
//! Each partition continues from a single replica.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use placement::PartitionId;

use crate::cluster::{ClusterState, Survivor};
use crate::configuration::{Configuration, Member};
use crate::group::{MachineKind, ReplicaInit, Turn, append_version_raise};
use crate::ids::{GroupId, Version};
use crate::level::Level;
use crate::node::host::Host;
use crate::partition::KnownHistory;
use crate::storage::WriteOp;

/// The local replicas that recoveries chose as the sole survivors of their partitions.
#[derive(Debug, Default)]
pub(super) struct Survivors(Vec<(GroupId, Survivor)>);

impl Survivors {
    /// Returns the survivors that a view assigns to a host.
    pub fn of<R>(view: &ClusterState, host: &Host<R>) -> Self {
        let recovered = view.recoveries.iter().flat_map(|recovery| recovery.survivors.keys());
        let recovered: BTreeSet<PartitionId> = recovered.copied().collect();
        let local = recovered.into_iter().filter_map(|partition| {
            let (survivor, _) = view.survivor(partition)?;
            let group = GroupId::of_partition(partition);
            (survivor.member.node == host.node && host.is_for(group)).then_some((group, survivor))
        });
        Self(local.collect())
    }

    /// Restarts each survivor as the only voter of its partition, unless that was already done.
    pub fn recover<R>(&self, host: &mut Host<R>, view: &ClusterState, turn: &mut Turn<'_, R>) {
        // Computed once, so that no partition takes another's new floor for a sign of a wrong clock.
        let floor = OnceCell::new();
        let now_ms = turn.clocks.wall_ms(turn.now);
        let floor = |host: &Host<R>| *floor.get_or_init(|| version_floor(host, now_ms));

        for &(group, survivor) in &self.0 {
            if survivor.old_id == Survivor::NO_REPLICA {
                let local = host.replicas.get(group);
                let is_done = local.is_some_and(|it| it.raft.id >= survivor.member.replica)
                    || host.is_tombstoned(group, survivor.member.replica);
                if !is_done {
                    let floor = floor(host);
                    restart_empty(host, view, (group, survivor.member), floor, turn);
                }
                continue;
            }
            let replica = host.replicas.get(group);
            let Some(replica) = replica.filter(|it| it.raft.id == survivor.old_id) else {
                continue;
            };
            let mut boot = replica.as_sole_voter(survivor.member, view.revision);
            if view.level >= Level::RAISED_VERSIONS {
                boot = append_version_raise(boot, floor(host), turn);
            }
            if let Some(mut replica) = host.take_replica(group) {
                replica.abandon(turn);
            }
            turn.write(WriteOp::Replica { group, record: boot.record.clone() });
            turn.write(WriteOp::Progress { group, progress: boot.progress });
            turn.sync_needed = true;
            host.start_replica(boot, MachineKind::partition(), turn);
        }
    }
}

/// Returns a version above those of all writes that the recovered partitions may have lost.
fn version_floor<R>(host: &Host<R>, now_ms: u64) -> Version {
    let states = host.replicas.iter().map(|replica| &replica.raft.log().progress.state);
    KnownHistory::of(states).version_floor(now_ms)
}

/// Bootstraps a partition again without any keys.
fn restart_empty<R>(
    host: &mut Host<R>,
    view: &ClusterState,
    (group, member): (GroupId, Member),
    floor: Version,
    turn: &mut Turn<'_, R>,
) {
    host.remove_replica(group, turn);

    let configuration =
        Configuration { revision: view.revision, ..Configuration::of_voters(&[member]) };
    host.create_replica(group, member.replica, 0, ReplicaInit::Restart(floor, configuration), turn);
}
