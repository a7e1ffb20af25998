//! The signals that close an idle connection.

use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;

use crate::frontend::accept::signaled;
use crate::frontend::slots::Slot;

pub(super) enum Signal {
    /// The node is near its limit on connections.
    SlotNeeded,
    Shutdown,
}

/// Unlike the branches of `select!`, these futures are not polled for every command.
pub(super) type Signals = FuturesUnordered<BoxFuture<'static, Signal>>;

pub(super) fn signals(slot: Arc<Slot>, closing: watch::Receiver<bool>) -> Signals {
    let slot_needed = async move {
        slot.close.notified().await;
        Signal::SlotNeeded
    };
    let shutdown = signaled(closing).map(|()| Signal::Shutdown);

    Signals::from_iter([slot_needed.boxed(), shutdown.boxed()])
}
