//! Reassigns a cloned data directory to a new cluster.

use kvcore::cluster::{ClusterCommand, ClusterState, Registration};
use kvcore::storage::{Boot, BootReplica};
use kvcore::{ClusterId, GroupId, LogIndex, codec};
use raft::eraftpb::{Entry, EntryType};

use super::codec as stored;
use super::damage::is_damage;
use super::database::Database;
use super::error::{StorageError, chain};
use super::identity::Identity;
use super::keys::{self, Family};
use super::options;

impl Database {
    /// Replaces the cluster ID and applies `reset` to every stored registration, in one atomic,
    /// durable batch. `boot` is the state that this store was opened with.
    ///
    /// `reset` is applied to group 0's log as well as to its state. It must keep distinct
    /// registrations distinct, so that replicas at different log positions still converge on the
    /// same state.
    pub fn change_cluster(
        &self,
        boot: &Boot,
        cluster: ClusterId,
        reset: impl Fn(&mut Registration),
    ) -> Result<(), StorageError> {
        let meta = self.family(Family::Meta);
        let log = self.family(Family::Log);
        let mut batch = rocksdb::WriteBatch::default();
        let identity = Identity { cluster: Some(cluster), ..self.identity() };
        batch.put_cf(meta, keys::IDENTITY, codec::encode(&identity));
        let accepted = self.accepted_view()?;
        for (key, state) in [
            (keys::VIEW, &boot.view),
            (keys::CLUSTER, &boot.cluster),
            (keys::ACCEPTED_VIEW, &accepted),
        ] {
            let Some(state) = state else { continue };
            let mut state = ClusterState { cluster, ..ClusterState::clone(state) };
            state.nodes.values_mut().for_each(|node| reset(&mut node.registration));
            batch.put_cf(meta, key, codec::encode(&state));
        }
        // The state written above already includes these changes.
        let changes = keys::cluster_changes();
        batch.delete_range_cf(meta, changes.from, changes.to);

        let replica = boot.replicas.iter().find(|replica| replica.group == GroupId::CLUSTER);
        let entries = replica.map(|replica| self.readable_log(replica, &mut batch));
        let mut bytes = Vec::new();
        for mut entry in entries.transpose()?.unwrap_or_default() {
            let key = keys::log(GroupId::CLUSTER, LogIndex(entry.get_index()));
            if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
                let mut commands: Vec<ClusterCommand> = codec::decode(&entry.data)
                    .map_err(|error| StorageError::value(Family::Log, &key, error))?;
                for command in &mut commands {
                    if let ClusterCommand::Register(registration) = command {
                        reset(registration);
                    }
                }
                entry.data = codec::encode(&commands).into();
                stored::encode_entry_into(&mut bytes, &entry);
                batch.put_cf(log, key, &bytes);
            }
        }
        let written = self.inner.db.write_opt(batch, &options::write_durably());
        written.map_err(StorageError::engine("changing the cluster ID"))?;
        self.sync_and_mark();
        Ok(())
    }

    /// Returns a replica's entries. If the applied ones are damaged, `batch` truncates them instead.
    fn readable_log(
        &self,
        replica: &BootReplica,
        batch: &mut rocksdb::WriteBatch,
    ) -> Result<Vec<Entry>, StorageError> {
        let BootReplica { group, record, progress, tail, .. } = replica;
        let first = record.truncated.index.next();
        let unapplied = progress.applied.index.next();

        let mut entries = match self.fetch_entries(*group, first, unapplied, u64::MAX) {
            Ok(applied) => applied,
            Err(error) if is_damage(&chain(&error)) => {
                let mut record = record.clone();
                record.discard_log_through(progress.applied);
                let meta = self.family(Family::Meta);
                batch.put_cf(meta, keys::replica(*group), codec::encode(&record));

                let range = keys::log_range(*group, first, unapplied);
                batch.delete_range_cf(self.family(Family::Log), range.from, range.to);
                Vec::new()
            }
            Err(error) => return Err(error),
        };
        entries.extend_from_slice(tail);
        Ok(entries)
    }
}
