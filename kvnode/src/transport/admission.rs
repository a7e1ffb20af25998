//! The admission exchange, which follows the handshake. Each end decides
//! whether the other is the node that it claims to be.
//!
//! Each end sends three frames, each without waiting for the other end's matching frame:
//!
//! 1. An introduction with the sender's address.
//! 2. Whether the sender's lineage includes the incarnation that the other end has admitted.
//! 3. A verdict.

use std::os::fd::RawFd;
use std::time::Duration;

use kvcore::identity::{HandshakeOutcome, HandshakeSide, Introduction, Verdict, classify_peer};
use placement::{NodeId, NodeName};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use super::frame::{FrameError, FrameKind, FrameReader};
use super::halves::{ReadHalf, WriteHalf};
use super::hello::{Channel, HANDSHAKE_TIMEOUT, handshake, handshake_frame, parse_handshake};
use crate::identity::admission::{AdmissionPermit, Admitted};
use crate::identity::local::LocalNode;

/// Timeout for probing a peer's previous incarnation.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection that has completed the handshake.
#[derive(Debug)]
pub(super) struct FramedConnection {
    /// The socket of `reader` and `writer`, for its statistics.
    pub descriptor: RawFd,
    pub node: NodeId,
    pub name: NodeName,
    pub reader: FrameReader<ReadHalf>,
    pub writer: WriteHalf,
}

/// The reason why a connection was not admitted.
#[derive(Debug, Error)]
pub enum AdmissionError {
    /// The exchange failed.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// One of the two ends must stop.
    #[error("one of the two processes runs from a copied data directory, or has another history")]
    Rejected,
    /// Another incarnation was admitted during the exchange, so the verdict is stale.
    #[error("another process of the node was admitted meanwhile")]
    Superseded,
    /// This node's incarnation could not be persisted.
    #[error("cannot record this start in the data directory: {0}")]
    NotDurable(std::io::Error),
}

impl FramedConnection {
    /// Runs the admission exchange, which decides whether the connection may be used.
    pub async fn admit(
        &mut self,
        local: &LocalNode,
        dialled: bool,
    ) -> Result<AdmissionPermit, AdmissionError> {
        let admissions = local.admissions();
        let view = local.view();

        admissions.make_durable().await.map_err(AdmissionError::NotDurable)?;
        let (own, admitted) = admissions.introduction(local.id(), view, self.node);
        let sent = (own.clone(), local.registration().peer_address.clone());
        let (remote, address): (Introduction, String) = self.exchange(local, &sent).await?;
        let peer = format!("{} at {address}", self.name);

        if self.node == local.id() {
            // A seed may point to this process itself, or to a clone. Only a common peer can decide
            // which clone is the real node.
            if remote.incarnation == own.incarnation {
                return Ok(admissions.permit(self.node));
            }
            admissions.report_duplicate(&peer);
            return Err(AdmissionError::Rejected);
        }

        let includes = remote.admitted.is_some_and(|known| admissions.includes(known));
        let includes = self.exchange(local, &includes).await?;
        let mut verdict = classify_peer(own.admitted, remote.incarnation, includes);
        if verdict == Verdict::New
            && let Some(predecessor) = &admitted
            && !admissions.has_recent_dial_timeout(self.node)
            && Box::pin(is_running(local, self.node, predecessor)).await
        {
            // Another connection may have admitted this peer during the probe. The predecessor is
            // then rejected too, and both would be fenced.
            let (_, current) = admissions.introduction(local.id(), view, self.node);
            if current != admitted {
                return Err(AdmissionError::Superseded);
            }
            verdict = Verdict::Duplicate;
        }

        let remote_verdict = self.exchange(local, &verdict).await?;

        let own_side = HandshakeSide { introduction: &own, verdict };
        let remote_side = HandshakeSide { introduction: &remote, verdict: remote_verdict };
        match HandshakeOutcome::of(own_side, remote_side, dialled) {
            HandshakeOutcome::Admit => {
                let peer = Admitted { incarnation: remote.incarnation, address };
                let pass = admissions.admit(self.node, admitted, peer, view).await;
                return pass.ok_or(AdmissionError::Superseded);
            }
            HandshakeOutcome::Reject(fence) => admissions.report_rejected(&fence, &peer, view),
            HandshakeOutcome::Stop(fence) => admissions.fence(fence, &peer, view),
        }
        Err(AdmissionError::Rejected)
    }

    async fn exchange<T: Serialize + DeserializeOwned>(
        &mut self,
        local: &LocalNode,
        own: &T,
    ) -> Result<T, FrameError> {
        self.send(local, own).await?;
        self.receive(local).await
    }

    /// Sends one frame of the admission exchange.
    pub async fn send<T: Serialize>(&mut self, local: &LocalNode, own: &T) -> std::io::Result<()> {
        self.writer.write_all(&handshake_frame(local, FrameKind::Admission, own)).await?;
        self.writer.flush().await
    }

    /// Receives one frame of the admission exchange. The other end may have to sync its disk first.
    pub async fn receive<T: DeserializeOwned>(
        &mut self,
        local: &LocalNode,
    ) -> Result<T, FrameError> {
        let max_wait = local.view().scaled(HANDSHAKE_TIMEOUT) + PROBE_TIMEOUT;
        let frame = timeout(max_wait, self.reader.next()).await;
        let frame =
            frame.map_err(|_elapsed| std::io::Error::from(std::io::ErrorKind::TimedOut))??;
        parse_handshake(&frame.ok_or(FrameError::Truncated)?, FrameKind::Admission)
    }
}

/// Probes whether an incarnation is still running. It must introduce itself on a new connection,
/// because a paused process still has open sockets.
async fn is_running(local: &LocalNode, node: NodeId, predecessor: &Admitted) -> bool {
    let probe = async {
        let mut framed =
            handshake(local, &predecessor.address, Some(node), Channel::Requests).await.ok()?;
        let (introduction, _): (Introduction, String) = framed.receive(local).await.ok()?;
        Some(introduction.incarnation)
    };
    timeout(PROBE_TIMEOUT, probe).await == Ok(Some(predecessor.incarnation))
}
