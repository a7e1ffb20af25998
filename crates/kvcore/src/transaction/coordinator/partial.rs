//! Finishes a pipeline's transaction whose home does not respond, so that its keys do not stay locked.
//!
//! The home may still commit, and must not expose a later write without the earlier ones. So the
//! participants' intents are applied, and only the home's writes can be missing.
//!
//! The home may also have aborted the attempt, and a recovery may have discarded some intents. So each
//! prepare is repeated first, which returns the same ticket while the intent exists. If an intent is gone,
//! only the home knows what has become of it, and the others keep their locks until it returns.

use super::{Action, Coordinator, Outcome, Phase, Progress, StepError};
use crate::partition::Command;
use crate::partition::transaction::{TransactionCommand, TransactionOutcome, Verdict};

impl Coordinator {
    pub(super) fn check_intents(&mut self, actions: &mut Vec<Action>) {
        self.respond(Outcome::Unknown, actions);
        self.phase = Phase::CheckingIntents;

        for index in 0..self.participants.len() {
            let Progress::Prepared { ticket, .. } = self.participants[index].progress else {
                continue;
            };
            self.prepare(index, actions);
            self.participants[index].progress = Progress::Checking(ticket);
        }
    }

    pub(super) fn on_intent_checked(
        &mut self,
        index: usize,
        response: Result<TransactionOutcome, StepError>,
        actions: &mut Vec<Action>,
    ) {
        let participant = &mut self.participants[index];
        let Progress::Checking(expected) = participant.progress else { return };
        let partition = participant.part.partition;

        participant.progress = match response {
            Ok(TransactionOutcome::Prepared { ticket, .. }) if ticket == expected => {
                Progress::Checked(expected)
            }
            // This partition has failed too, so its writes may be missing.
            Err(StepError::Unavailable | StepError::Unknown) => Progress::Checked(expected),
            // The repeated prepare has created a new intent.
            Ok(TransactionOutcome::Prepared { .. }) => {
                let command = Verdict::Aborted.resolve(self.id, partition);
                actions.push(Action::Release { partition, command });
                Progress::Idle
            }
            Ok(_) | Err(StepError::Locked { .. } | StepError::Rejected) => Progress::Idle,
        };

        if !self.participants.iter().any(|it| matches!(it.progress, Progress::Checking(_))) {
            self.phase = Phase::Done;
            actions.extend(self.resolves_of_checked_intents().unwrap_or_default());
        }
    }

    /// Returns `None` if any intent may be gone. Without the time of a commit, TTLs start at the prepare.
    fn resolves_of_checked_intents(&self) -> Option<Vec<Action>> {
        let mut resolves = Vec::new();
        for participant in &self.participants {
            let Progress::Checked(ticket) = participant.progress else { return None };
            let step = TransactionCommand::Resolve {
                id: self.id,
                ticket: Some(ticket),
                committed_ms: None,
            };
            let command = Command::Transaction(step);
            resolves.push(Action::Release { partition: participant.part.partition, command });
        }
        Some(resolves)
    }
}
