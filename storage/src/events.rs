//! Events of a partition, in the order in which they happened.

use bytes::Bytes;
use kvcore::partition::KeyEvent;
use kvcore::{Generation, Version};
use placement::PartitionId;

use super::error::StorageError;
use super::keys::{self, DATA_PREFIX_BYTES, Family, KeyRange};
use super::read_point::ReadPoint;

impl ReadPoint {
    /// The first events after a version. May wait for the disk.
    ///
    /// # Errors
    /// [`StorageError`] when they cannot be read.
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
        let mut iterator = self.browse(range, None);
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
