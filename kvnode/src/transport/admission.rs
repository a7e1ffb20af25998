//! The admission exchange, which follows the handshake from feature level 8. Each end decides whether the other is the node that it claims to be.
//!
//! Each end sends three frames, each without waiting for the other end's matching frame:
//!
//! 1. An introduction with the sender's address.
//! 2. Whether the sender's lineage includes the incarnation that the other end has admitted.
//! 3. A verdict.

use std::time::Duration;

use kvcore::Level;
use kvcore::identity::{Introduction, Meeting, Party, Verdict, judge};
use placement::{NodeId, NodeName};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use super::frame::{FrameError, FrameKind, FrameReader};
use super::halves::{ReadHalf, WriteHalf};
use super::hello::{Channel, GREETING_TIMEOUT, greet, greeting, parse_greeting};
use crate::identity::admission::{Admitted, Pass};
use crate::identity::local::LocalNode;

/// Timeout for probing a peer's previous incarnation.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection that has completed the handshake.
#[derive(Debug)]
pub(super) struct Wire {
    pub node: NodeId,
    pub name: NodeName,
    /// The higher of the two feature levels in the handshake.
    pub level: Level,
    pub reader: FrameReader<ReadHalf>,
    pub writer: WriteHalf,
}

/// The reason why a connection was not admitted.
#[derive(Debug, Error)]
pub enum NotMet {
    /// The exchange failed.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// One of the two ends must stop.
    #[error("one of the two processes runs from a copied data directory, or has another history")]
    Rejected,
    /// Another incarnation was admitted during the exchange, so the verdict is stale.
    #[error("another process of the node was admitted meanwhile")]
    Overtaken,
    /// This node's incarnation could not be persisted.
    #[error("cannot record this start in the data directory: {0}")]
    NotDurable(std::io::Error),
}

impl Wire {
    /// Returns whether the admission exchange follows the handshake.
    pub fn has_meeting(&self) -> bool {
        self.level >= Level::FENCING
    }

    /// Runs the admission exchange, which decides whether the connection may be used.
    pub async fn meet(&mut self, local: &LocalNode, dialled: bool) -> Result<Pass, NotMet> {
        let (admissions, view) = (local.admissions(), local.view());
        if !self.has_meeting() {
            return Ok(admissions.pass(self.node));
        }
        admissions.make_durable().await.map_err(NotMet::NotDurable)?;
        let (ours, admitted) = admissions.introduction(local.id(), view, self.node);
        let sent = (ours.clone(), local.registration().peer_address.clone());
        let (theirs, address): (Introduction, String) = self.exchange(local, &sent).await?;
        let peer = format!("{} at {address}", self.name);
        if self.node == local.id() {
            // A seed may point to this process itself, or to a clone. Only a common peer can decide which clone is the real node.
            if theirs.incarnation == ours.incarnation {
                return Ok(admissions.pass(self.node));
            }
            admissions.met_twin(&peer);
            return Err(NotMet::Rejected);
        }
        let includes = theirs.admitted.is_some_and(|known| admissions.includes(known));
        let includes = self.exchange(local, &includes).await?;
        let mut verdict = judge(ours.admitted, theirs.incarnation, includes);
        if verdict == Verdict::New
            && let Some(predecessor) = &admitted
            && !admissions.is_silent(self.node)
            && Box::pin(answers(local, self.node, predecessor)).await
        {
            verdict = Verdict::Twin;
        }
        let there = Party { introduction: &theirs, verdict: self.exchange(local, &verdict).await? };
        match Meeting::of(Party { introduction: &ours, verdict }, there, dialled) {
            Meeting::Admit => {
                let peer = Admitted { incarnation: theirs.incarnation, address };
                let pass = admissions.admit(self.node, admitted, peer, view).await;
                return pass.ok_or(NotMet::Overtaken);
            }
            Meeting::Reject(fence) => admissions.rejected(&fence, &peer, view),
            Meeting::Stop(fence) => admissions.fence(fence, &peer, view),
        }
        Err(NotMet::Rejected)
    }

    async fn exchange<T: Serialize + DeserializeOwned>(
        &mut self,
        local: &LocalNode,
        ours: &T,
    ) -> Result<T, FrameError> {
        self.send(local, ours).await?;
        self.receive(local).await
    }

    /// Sends one frame of the admission exchange.
    pub async fn send<T: Serialize>(&mut self, local: &LocalNode, ours: &T) -> std::io::Result<()> {
        self.writer.write_all(&greeting(local, FrameKind::Meeting, ours)).await?;
        self.writer.flush().await
    }

    /// Receives one frame of the admission exchange. The other end may have to sync its disk first.
    pub async fn receive<T: DeserializeOwned>(
        &mut self,
        local: &LocalNode,
    ) -> Result<T, FrameError> {
        let patience = local.view().scaled(GREETING_TIMEOUT) + PROBE_TIMEOUT;
        let frame = timeout(patience, self.reader.next()).await;
        let frame =
            frame.map_err(|_elapsed| std::io::Error::from(std::io::ErrorKind::TimedOut))??;
        parse_greeting(&frame.ok_or(FrameError::Truncated)?, FrameKind::Meeting)
    }
}

/// Probes whether an incarnation is still running. It must introduce itself on a new connection, because a paused process still has open sockets.
async fn answers(local: &LocalNode, node: NodeId, predecessor: &Admitted) -> bool {
    let probe = async {
        let mut wire =
            greet(local, &predecessor.address, Some(node), Channel::Requests).await.ok()?;
        let (introduction, _): (Introduction, String) = wire.receive(local).await.ok()?;
        Some(introduction.incarnation)
    };
    timeout(PROBE_TIMEOUT, probe).await == Ok(Some(predecessor.incarnation))
}
