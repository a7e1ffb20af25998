//! Disaster recovery of partitions, after an operator declared their majority permanently lost.
//! Each partition continues from a single replica.

use std::collections::BTreeSet;

use placement::PartitionId;

use crate::cluster::{ClusterState, Survivor};
use crate::configuration::{Configuration, Member};
use crate::group::{MachineKind, ReplicaInit, Turn};
use crate::ids::{GroupId, Version};
use crate::node::host::Host;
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
        for &(group, survivor) in &self.0 {
            if survivor.old_id == Survivor::NO_REPLICA {
                restart_empty(host, view, group, survivor.member, turn);
                continue;
            }
            let replica = host.replicas.get(group);
            let Some(replica) = replica.filter(|it| it.raft.id == survivor.old_id) else {
                continue;
            };
            let boot = replica.as_sole_voter(survivor.member, view.revision);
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

/// Bootstraps a partition again without any keys, unless that was already done.
fn restart_empty<R>(
    host: &mut Host<R>,
    view: &ClusterState,
    group: GroupId,
    member: Member,
    turn: &mut Turn<'_, R>,
) {
    if host.replicas.get(group).is_some_and(|replica| replica.raft.id < member.replica) {
        host.remove_replica(group, turn);
    }
    let configuration =
        Configuration { revision: view.revision, ..Configuration::of_voters(&[member]) };
    // As in a restore, derive the version from the clock. No partition issues a million versions
    // per second, so no lost version is reused.
    let version =
        Version(turn.clocks.wall_ms(turn.now).saturating_mul(1000)).min(Version::RAISED_MAX);
    host.create_replica(
        group,
        member.replica,
        0,
        ReplicaInit::Restart(version, configuration),
        turn,
    );
}
