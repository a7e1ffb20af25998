//! Lets a read of several keys reserve its share of a pool before it fetches large values.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use kvcore::transaction::driver::ResponseBuffer;
use parking_lot::Mutex;

use crate::runtime::memory::{Permit, Pool};

#[derive(Debug)]
pub struct ResponseReservation {
    quota: Pool,
    share: Mutex<Option<Permit>>,
}

impl ResponseReservation {
    pub fn new(quota: &Pool) -> Arc<Self> {
        Arc::new(Self { quota: quota.clone(), share: Mutex::default() })
    }

    /// Returns what the transaction has reserved, which is nothing if its values are small.
    pub fn take(&self) -> Permit {
        self.replace(None).unwrap_or_else(|| self.quota.empty_permit())
    }

    fn replace(&self, share: Option<Permit>) -> Option<Permit> {
        std::mem::replace(&mut self.share.lock(), share)
    }
}

impl ResponseBuffer for ResponseReservation {
    fn reserve(&self, bytes: usize, until: Instant) -> BoxFuture<'_, bool> {
        self.replace(None);
        Box::pin(async move {
            let Some(share) = self.quota.admit(bytes, until).await else { return false };
            self.replace(Some(share));
            true
        })
    }

    fn reserve_spare(&self, bytes: usize) -> usize {
        let mut share = self.share.lock();
        let share = share.get_or_insert_with(|| self.quota.empty_permit());

        // The response would have to wait too, and would hold these values meanwhile.
        if share.is_contended() {
            return share.bytes();
        }

        // Three quarters of the node's buffer are left to the reads that need memory.
        let node = self.quota.root();
        let spare = (node.limit() / 4).saturating_sub(node.used());
        let own = self.quota.limit().saturating_sub(self.quota.used());
        let wanted = bytes.saturating_sub(share.bytes());

        share.grow(wanted.min(spare).min(own));
        share.bytes()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn nothing_is_spare_while_a_response_waits() {
        let node = Pool::new(1000 << 20);
        let quota = node.child(100 << 20);
        let reservation = ResponseReservation::new(&quota);
        assert_eq!(reservation.reserve_spare(60 << 20), 60 << 20);

        let mut waiting = pin!(quota.admit(90 << 20, Instant::now() + Duration::from_secs(60)));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!(reservation.reserve_spare(80 << 20), 60 << 20);
    }
}
