//! Whom the core answers.

use kvcore::Reply;
use tokio::sync::oneshot;

use super::budget::Reservation;
use crate::rpc::messages::PeerAnswer;
use crate::rpc::timings::WriteTimings;
use crate::transport::Answerer;

/// The handle that goes into the core with a request and comes back with the answer.
#[derive(Debug)]
pub struct ReplyTo {
    destination: Destination,
    reservation: Option<Reservation>,
}

#[derive(Debug)]
enum Destination {
    /// A task of this node.
    Task(oneshot::Sender<Answered>),
    /// Another node: the core's thread answers it without a task in between.
    Peer(Answerer),
}

/// What a task of this node gets: the core's answer and, of a slow write, where its time went.
pub type Answered = (Reply, Option<WriteTimings>);

impl ReplyTo {
    /// A handle for a task of this node, and the end at which the task waits.
    #[must_use]
    pub fn task(reservation: Option<Reservation>) -> (Self, oneshot::Receiver<Answered>) {
        let (sender, receiver) = oneshot::channel();
        (Self { destination: Destination::Task(sender), reservation }, receiver)
    }

    /// A handle for another node.
    #[must_use]
    pub fn peer(answerer: Answerer, reservation: Reservation) -> Self {
        Self { destination: Destination::Peer(answerer), reservation: Some(reservation) }
    }

    /// Delivers the reply, and releases the request's reservation.
    pub fn answer(self, reply: Reply, spent: Option<WriteTimings>) {
        // Who hears of the end may send the next one at once.
        match self.reservation {
            Some(reservation) if matches!(reply, Reply::Written(_)) => reservation.complete(),
            unwritten => drop(unwritten),
        }
        match self.destination {
            // A task that gave up does not mind.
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

/// The core's answer as another node understands it.
fn peer_answer(reply: Reply) -> PeerAnswer {
    match reply {
        Reply::Written(outcome) => PeerAnswer::Written(outcome),
        Reply::Cluster(outcome) => PeerAnswer::Cluster(outcome),
        Reply::Done => PeerAnswer::Transferred,
        refused => PeerAnswer::Refused(refused.into_rejection()),
    }
}
