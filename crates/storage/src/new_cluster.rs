//! Reassigns a cloned data directory to a new cluster.

use kvcore::cluster::{ClusterCommand, ClusterState, Registration};
use kvcore::storage::Boot;
use kvcore::{ClusterId, GroupId, LogIndex, codec};
use raft::eraftpb::EntryType;

use super::codec as stored;
use super::database::Database;
use super::error::StorageError;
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

        let point = self.read_point();
        let mut entries = point.scan(Family::Log, keys::log_of(GroupId::CLUSTER));
        let mut bytes = Vec::new();
        while let Some((key, value)) = entries.item() {
            let index: LogIndex = super::boot::parse_index(key)?;
            let mut entry = stored::decode_entry(GroupId::CLUSTER, index, value)?;
            if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
                let mut commands: Vec<ClusterCommand> = codec::decode(&entry.data)
                    .map_err(|error| StorageError::value(Family::Log, key, error))?;
                for command in &mut commands {
                    if let ClusterCommand::Register(registration) = command {
                        reset(registration);
                    }
                }
                entry.data = codec::encode(&commands).into();
                stored::encode_entry_into(&mut bytes, &entry);
                batch.put_cf(log, key, &bytes);
            }
            entries.next();
        }
        entries.status().map_err(StorageError::engine("reading the log"))?;
        let written = self.inner.db.write_opt(batch, &options::write_durably());
        written.map_err(StorageError::engine("changing the cluster ID"))?;
        self.sync_and_mark();
        Ok(())
    }
}
