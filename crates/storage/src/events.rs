//! Reads a partition's events in version order.

use bytes::Bytes;
use kvcore::partition::KeyEvent;
use kvcore::{Generation, Version};
use placement::PartitionId;

use super::error::StorageError;
use super::keys::{self, DATA_PREFIX_BYTES, Family, KeyRange};
use super::read_point::ReadPoint;

impl ReadPoint {
    /// Returns up to `events_max` events after version `after`. May block on disk I/O.
    pub fn events(
        &self,
        partition: PartitionId,
        generation: Generation,
        after: Version,
        events_max: usize,
    ) -> Result<Vec<KeyEvent>, StorageError> {
        let generation = generation.system();
        let (from, to) = KeyEvent::rows_after(after);
        let range = KeyRange {
            from: keys::data(partition, generation, &from),
            to: keys::data(partition, generation, &to),
        };
        let mut iterator = self.caching_iterator(range, None);
        iterator.seek_to_first();
        let mut events = Vec::new();
        while events.len() < events_max
            && let Some((key, value)) = iterator.item()
        {
            let value = Bytes::copy_from_slice(value);
            let event = KeyEvent::parse(&key[DATA_PREFIX_BYTES..], &value);
            events.push(event.ok_or_else(|| {
                StorageError::contradiction(Family::Data, key, "malformed event".to_owned())
            })?);
            iterator.next();
        }
        self.check_end(&iterator, "reading events")?;
        Ok(events)
    }
}
