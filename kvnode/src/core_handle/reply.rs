//! Reply channels for requests to the core.

use kvcore::Reply;
use tokio::sync::oneshot;

use super::budget::Reservation;
use crate::rpc::messages::PeerAnswer;
use crate::rpc::timings::WriteTimings;
use crate::transport::Answerer;

/// A reply channel. It enters the core with a request and comes back with the reply.
#[derive(Debug)]
pub struct ReplyTo {
    destination: Destination,
    reservation: Option<Reservation>,
}

#[derive(Debug)]
enum Destination {
    /// A task on this node.
    Task(oneshot::Sender<Answered>),
    /// Another node. The response is sent without a per-request task.
    Peer(Answerer),
}

/// The core's reply to a local task, with the timings if it was a slow write.
pub type Answered = (Reply, Option<WriteTimings>);

impl ReplyTo {
    /// Creates a reply channel for a local task, and the receiver that the task awaits.
    #[must_use]
    pub fn task(reservation: Option<Reservation>) -> (Self, oneshot::Receiver<Answered>) {
        let (sender, receiver) = oneshot::channel();
        (Self { destination: Destination::Task(sender), reservation }, receiver)
    }

    /// Creates a reply channel for a request from another node.
    #[must_use]
    pub fn peer(answerer: Answerer, reservation: Reservation) -> Self {
        Self { destination: Destination::Peer(answerer), reservation: Some(reservation) }
    }

    /// Delivers the reply, and releases the request's reservation.
    pub fn answer(self, reply: Reply, spent: Option<WriteTimings>) {
        // Release the budget first, because the client may send its next write as soon as it has the reply.
        match self.reservation {
            Some(reservation) if matches!(reply, Reply::Written(_)) => reservation.complete(),
            unwritten => drop(unwritten),
        }
        match self.destination {
            // The task may have timed out.
            Destination::Task(sender) => drop(sender.send((reply, spent))),
            Destination::Peer(answerer) => answerer.answer(match (reply, spent) {
                (Reply::Written(outcome), Some(spent)) => {
                    PeerAnswer::WrittenSlowly { outcome, spent }
                }
                (reply, _) => peer_answer(reply),
            }),
        }
    }
}

/// Converts the core's reply to an RPC response.
fn peer_answer(reply: Reply) -> PeerAnswer {
    match reply {
        Reply::Written(outcome) => PeerAnswer::Written(outcome),
        Reply::Cluster(outcome) => PeerAnswer::Cluster(outcome),
        Reply::Done => PeerAnswer::Transferred,
        refused => PeerAnswer::Refused(refused.into_rejection()),
    }
}
