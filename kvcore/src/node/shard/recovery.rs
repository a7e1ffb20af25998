//! Partitions that continue from this node alone, because their majority is lost for good and an operator said so.

use std::collections::BTreeSet;

use placement::PartitionId;

use crate::cluster::{ClusterState, Survivor};
use crate::configuration::{Configuration, Member};
use crate::group::{Birth, Machine, Turn};
use crate::ids::{GroupId, Version};
use crate::node::host::Host;
use crate::storage::WriteOp;

/// The replicas here that are all that is left of their partitions.
#[derive(Debug, Default)]
pub(super) struct Survivors(Vec<(GroupId, Survivor)>);

impl Survivors {
    /// Those that a view names on a host.
    pub fn of<R>(view: &ClusterState, host: &Host<R>) -> Self {
        let recovered = view.recoveries.iter().flat_map(|recovery| recovery.survivors.keys());
        let recovered: BTreeSet<PartitionId> = recovered.copied().collect();
        let here = recovered.into_iter().filter_map(|partition| {
            let (survivor, _) = view.survivor(partition)?;
            let group = GroupId::of_partition(partition);
            (survivor.member.node == host.node && host.is_for(group)).then_some((group, survivor))
        });
        Self(here.collect())
    }

    /// Partitions that the view has go on from a replica here, and that have not yet.
    pub fn recover<R>(&self, host: &mut Host<R>, view: &ClusterState, turn: &mut Turn<'_, R>) {
        for &(group, survivor) in &self.0 {
            if survivor.was == Survivor::NOTHING {
                restart_empty(host, view, group, survivor.member, turn);
                continue;
            }
            let replica = host.replicas.get(group);
            let Some(replica) = replica.filter(|it| it.raft.id == survivor.was) else { continue };
            let boot = replica.alone(survivor.member, view.revision);
            if let Some(mut replica) = host.take_replica(group) {
                replica.abandon(turn);
            }
            turn.write(WriteOp::Replica { group, record: boot.record.clone() });
            turn.write(WriteOp::Progress { group, progress: boot.progress });
            turn.sync_needed = true;
            host.begin(boot, Machine::partition(), turn);
        }
    }
}

/// Founds a partition again, without keys, unless that was done before.
fn restart_empty<R>(
    host: &mut Host<R>,
    view: &ClusterState,
    group: GroupId,
    member: Member,
    turn: &mut Turn<'_, R>,
) {
    if host.replicas.get(group).is_some_and(|replica| replica.raft.id < member.replica) {
        host.end_replica(group, turn);
    }
    let configuration =
        Configuration { revision: view.revision, ..Configuration::of_voters(&[member]) };
    // As in a restore: no partition issues a million versions a second, so none of the lost ones is repeated.
    let version =
        Version(turn.clocks.own_ms(turn.now).saturating_mul(1000)).min(Version::RAISED_MAX);
    host.create_replica(group, member.replica, 0, Birth::Restart(version, configuration), turn);
}
