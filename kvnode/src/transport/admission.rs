//! What follows the greeting from feature level 8 on: both ends decide whether the other is the node it claims to be.
//!
//! Both ends send three frames, each without waiting for the other's: an introduction with the sender's address,
//! whether the sender's lineage includes the incarnation that the other has admitted, and a verdict.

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

/// How long a predecessor has to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection on which both ends have greeted.
#[derive(Debug)]
pub(super) struct Wire {
    pub node: NodeId,
    pub name: NodeName,
    /// The higher of the feature levels in the two greetings.
    pub level: Level,
    pub reader: FrameReader<ReadHalf>,
    pub writer: WriteHalf,
}

/// Why a connection ends at the meeting.
#[derive(Debug, Error)]
pub enum NotMet {
    /// The exchange failed.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// One of the two ends must stop.
    #[error("one of the two processes runs from a copied data directory, or has another history")]
    Rejected,
    /// The verdict is outdated.
    #[error("another process of the node was admitted meanwhile")]
    Overtaken,
    /// This node's start is not on disk.
    #[error("cannot record this start in the data directory: {0}")]
    NotDurable(std::io::Error),
}

impl Wire {
    /// Whether the two ends meet after the greeting.
    pub fn has_meeting(&self) -> bool {
        self.level >= Level::FENCING
    }

    /// Decides with the other end whether the connection may be used.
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
            // A seed may lead to this very process, or to a copy. Only a common peer can tell which copy is the node.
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

    /// Sends a step of the meeting.
    pub async fn send<T: Serialize>(&mut self, local: &LocalNode, ours: &T) -> std::io::Result<()> {
        self.writer.write_all(&greeting(local, FrameKind::Meeting, ours)).await?;
        self.writer.flush().await
    }

    /// Waits for a step of the meeting. The other end may have to sync its disk first.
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

/// Whether an incarnation still runs. It must introduce itself on a new connection: a paused process has open sockets.
async fn answers(local: &LocalNode, node: NodeId, predecessor: &Admitted) -> bool {
    let probe = async {
        let mut wire =
            greet(local, &predecessor.address, Some(node), Channel::Requests).await.ok()?;
        let (introduction, _): (Introduction, String) = wire.receive(local).await.ok()?;
        Some(introduction.incarnation)
    };
    timeout(PROBE_TIMEOUT, probe).await == Ok(Some(predecessor.incarnation))
}
