//! The cursors of `SCAN`. Clients expect a numeric cursor, but a scan resumes after a key, so the
//! node maps numbers to keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;

/// The maximum number of stored cursors. The oldest is dropped first.
const CURSORS_MAX: usize = 4096;
/// The first cursor is a random multiple of `2^SPACING_BITS`. JavaScript clients parse cursors as
/// floating-point numbers, which are exact up to 2^53.
const SPACING_BITS: u32 = 20;

/// The cursors that this node has issued.
#[derive(Debug)]
pub struct Cursors(Mutex<Table>);

#[derive(Debug)]
struct Table {
    last: u64,
    positions: BTreeMap<u64, Position>,
}

#[derive(Debug)]
struct Position {
    /// The key after which the scan resumes.
    after: Bytes,
    /// The cursor of the previous page, which stays valid for retries until this cursor is used.
    previous: u64,
}

impl Default for Cursors {
    fn default() -> Self {
        // Start at random, so that a cursor from another node or from before a restart is unknown
        // instead of resuming at the wrong key.
        let last = u64::from(rand::random::<u32>()) << SPACING_BITS;
        Self(Mutex::new(Table { last, positions: BTreeMap::new() }))
    }
}

impl Cursors {
    /// Issues a cursor that resumes after the key `after`. `previous` is the cursor of the page
    /// that ended there.
    pub fn add(&self, after: Bytes, previous: u64) -> u64 {
        let mut table = self.0.lock();
        table.last += 1;
        let cursor = table.last;
        table.positions.insert(cursor, Position { after, previous });
        if table.positions.len() > CURSORS_MAX {
            table.positions.pop_first();
        }
        cursor
    }

    /// Returns the key after which a cursor resumes, or `None` if the cursor is unknown.
    /// Invalidates the previous cursor.
    pub fn find(&self, cursor: u64) -> Option<Bytes> {
        let mut table = self.0.lock();
        let Position { after, previous } = table.positions.get(&cursor)?;
        let after = after.clone();
        let previous = *previous;
        table.positions.remove(&previous);
        Some(after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_is_exact_as_a_floating_point_number() {
        let first_max = u64::from(u32::MAX) << SPACING_BITS;
        assert!(first_max < 1 << (f64::MANTISSA_DIGITS - 1));
    }

    #[test]
    fn a_cursor_stays_valid_until_the_next_cursor_is_used() {
        let cursors = Cursors::default();
        let first = cursors.add("a".into(), 0);
        assert_eq!(cursors.find(first), Some("a".into()));
        let second = cursors.add("b".into(), first);
        assert_eq!(cursors.find(first), Some("a".into()));
        assert_eq!(cursors.find(second), Some("b".into()));
        assert_eq!(cursors.find(first), None);
        for _ in 0..CURSORS_MAX {
            cursors.add("c".into(), 0);
        }
        assert_eq!(cursors.find(second), None);
        assert_eq!(cursors.0.lock().positions.len(), CURSORS_MAX);
    }
}
