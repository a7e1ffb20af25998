//! What a node does once it has left its cluster.

use std::sync::Arc;

use kvcore::decisions::rejoin::Disposal;
use placement::NodeId;

use super::Node;
use crate::control::registration::RegistrationState;
use crate::control::rejoin::Rejoiner;

/// How a node that has left its cluster continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// It exits, and keeps its data directory.
    Exit,
    /// It discards its data, and starts with a new identity.
    StartAfresh,
    /// It sets the store of this identity aside, and starts with a new identity.
    SetAside(NodeId),
}

impl Node {
    /// Waits until the node has left its cluster. An evicted node that rejoins also waits until it
    /// may give up its store, and serves no keys meanwhile.
    pub async fn departed(&self) -> Departure {
        let mut state = self.registration.clone();
        let has_left = |it: &RegistrationState| matches!(it, RegistrationState::Departed { .. });
        let Ok(departed) = state.wait_for(has_left).await.map(|it| it.clone()) else {
            // The registrar exits only when the node stops.
            return std::future::pending().await;
        };
        if !self.rejoins || departed != (RegistrationState::Departed { is_lost: true }) {
            return Departure::Exit;
        }

        self.router.close();
        match self.rejoiner().wait_for_disposal().await {
            Ok(Disposal::Discard) => Departure::StartAfresh,
            Ok(Disposal::SetAside) => Departure::SetAside(self.local.id()),
            Err(obstacle) => {
                tracing::error!(
                    "this evicted node keeps its data, because {obstacle}. To save its keys, run \
                     `kvnode backup --partial`"
                );
                Departure::Exit
            }
        }
    }

    pub(super) fn rejoiner(&self) -> Rejoiner {
        Rejoiner {
            node: self.local.id(),
            view: self.local.view().clone(),
            reporter: self.reporter.clone(),
            router: Arc::clone(&self.router),
        }
    }
}
