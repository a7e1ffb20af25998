//! Acquires and releases [reservations](kvcore::transaction::Reservation).

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::join_all;
use kvcore::partition::Write;
use kvcore::transaction::{Coordinator, Outcome, Reservation};
use tokio::runtime::Handle;

use super::Router;
use crate::rpc::error::RequestError;

/// A reservation that is released when it is dropped.
#[derive(Debug)]
pub(super) struct ReservationGuard {
    router: Arc<Router>,
    reservation: Option<Reservation>,
}

impl ReservationGuard {
    pub fn new(router: Arc<Router>, reservation: Reservation) -> Self {
        Self { router, reservation: Some(reservation) }
    }

    /// Hands the reservation to a coordinator, which replaces or releases it.
    pub fn pass_to(mut self, coordinator: Coordinator) -> Coordinator {
        match self.reservation.take() {
            Some(reservation) => coordinator.replacing(reservation),
            None => coordinator,
        }
    }
}

impl Drop for ReservationGuard {
    fn drop(&mut self) {
        let Some(reservation) = self.reservation.take() else { return };
        let Ok(runtime) = Handle::try_current() else { return };
        let router = Arc::clone(&self.router);
        // If a release fails, the partition's leader recovers the locks.
        runtime.spawn(async move {
            let deadline = router.cleanup_deadline();
            let send = |(partition, command)| router.send(partition, command, deadline);
            join_all(reservation.release().map(send)).await;
        });
    }
}

impl Router {
    /// Locks the keys of `reads`. Returns the reservation if the outcome is [`Outcome::Committed`].
    pub(super) async fn reserve(
        self: &Arc<Self>,
        reads: Vec<Write>,
        deadline: Instant,
    ) -> Result<(Outcome, Option<ReservationGuard>), RequestError> {
        let view = self.view().ok_or(RequestError::NotInitialised)?;
        let bytes = reads.iter().map(Write::size).sum();
        let partition_of = |key: &[u8]| view.ring.partition_of(key);
        let coordinator = Coordinator::reserving(reads, partition_of, self.lock_ttl_ms());
        self.drive(coordinator, bytes, deadline).await
    }
}
