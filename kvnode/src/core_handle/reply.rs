//! Reply channels for requests to the core.

use std::time::Instant;

use kvcore::stamp::Stamp;
use kvcore::{Reply, Time};
use tokio::sync::oneshot;

use super::budget::Reservation;
use crate::rpc::messages::PeerResponse;
use crate::rpc::timings::WriteTimings;
use crate::runtime::clock;
use crate::runtime::stall::{self, Arrival};
use crate::transport::Responder;

/// A reply channel. It enters the core with a request and comes back with the reply.
#[derive(Debug)]
pub struct ReplyTo {
    destination: Destination,
    reservation: Option<Reservation>,
    /// Until when a write may wait for a lock.
    pub(super) wait_until: Time,
    pub(super) arrival: Arrival,
    /// When a write may take effect.
    pub(super) stamp: Option<Stamp>,
}

#[derive(Debug)]
enum Destination {
    /// A task on this node.
    Task(oneshot::Sender<TimedReply>),
    /// Another node. The response is sent without a per-request task.
    Peer(Responder),
}

/// The core's reply to a local task, with the timings if it was a slow write.
pub type TimedReply = (Reply, Option<WriteTimings>);

impl ReplyTo {
    /// Creates a reply channel for a local task, and the receiver that the task awaits.
    #[must_use]
    pub fn task(reservation: Option<Reservation>) -> (Self, oneshot::Receiver<TimedReply>) {
        let (sender, receiver) = oneshot::channel();
        (Self::new(Destination::Task(sender), reservation), receiver)
    }

    /// Creates a reply channel for a request from another node.
    #[must_use]
    pub fn peer(responder: Responder, reservation: Option<Reservation>) -> Self {
        Self::new(Destination::Peer(responder), reservation)
    }

    fn new(destination: Destination, reservation: Option<Reservation>) -> Self {
        Self {
            destination,
            reservation,
            wait_until: Time::NEVER,
            arrival: stall::of_request(),
            stamp: None,
        }
    }

    /// Makes a write stop waiting for locks shortly before its deadline, so that its client learns
    /// that it was not applied.
    #[must_use]
    pub fn with_deadline(self, deadline: Instant) -> Self {
        let wait = clock::time_to_cutoff(deadline);
        Self { wait_until: clock::now() + wait, ..self }
    }

    /// Makes a write take effect only while its stamp is valid.
    #[must_use]
    pub fn with_stamp(self, stamp: Option<Stamp>) -> Self {
        Self { stamp, ..self }
    }

    /// Delivers the reply, and releases the request's reservation.
    pub fn respond(self, reply: Reply, timings: Option<WriteTimings>) {
        // Release the budget first, because the client may send its next write as soon as it has
        // the reply.
        match self.reservation {
            Some(reservation) if matches!(reply, Reply::Written(_)) => reservation.complete(),
            unwritten => drop(unwritten),
        }
        match self.destination {
            // The task may have timed out.
            Destination::Task(sender) => drop(sender.send((reply, timings))),
            Destination::Peer(responder) => responder.respond(match (reply, timings) {
                (Reply::Written(outcome), Some(timings)) => {
                    PeerResponse::WrittenSlowly { outcome, timings }
                }
                (reply, _) => peer_response(reply),
            }),
        }
    }
}

/// Converts the core's reply to an RPC response.
fn peer_response(reply: Reply) -> PeerResponse {
    match reply {
        Reply::Written(outcome) => PeerResponse::Written(outcome),
        Reply::Cluster(outcome) => PeerResponse::Cluster(outcome),
        Reply::Done => PeerResponse::Transferred,
        rejected => PeerResponse::Rejected(rejected.into_rejection()),
    }
}
