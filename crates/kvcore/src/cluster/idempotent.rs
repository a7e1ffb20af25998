//! Applies an operator's command at most once, however often it is sent and however late an attempt
//! arrives.
//!
//! The cluster state keeps the outcomes of recent commands by ID. Each attempt also carries a
//! revision from before the first attempt. An attempt is applied only if every outcome since that
//! revision is still on record.

use std::cell::Cell;
use std::collections::VecDeque;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::command::{ClusterCommand, ClusterOutcome};
use crate::ids::Revision;

/// The number of outcomes kept, at about 30 bytes each. A node retries a command for a few seconds,
/// and operators send far fewer commands in that time.
const OUTCOMES_MAX: usize = 256;

/// A random ID shared by all attempts of one command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CommandId(pub u64);

/// A command with an ID. See [`ClusterCommand::idempotent`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotentCommand {
    pub(super) id: CommandId,
    /// The sender's revision before the first attempt.
    pub(super) base_revision: Revision,
    #[serde(deserialize_with = "deserialize_unnested")]
    pub(super) command: ClusterCommand,
}

impl ClusterCommand {
    /// Makes the command safe to retry. `base_revision` is the revision of
    /// the sender's view. A command that already has an ID keeps it.
    #[must_use]
    pub fn idempotent(self, id: CommandId, base_revision: Revision) -> Self {
        match self.id() {
            Some(_) => self,
            None => {
                Self::Idempotent(Box::new(IdempotentCommand { id, base_revision, command: self }))
            }
        }
    }

    /// Returns the command's ID, if it has one.
    #[must_use]
    pub fn id(&self) -> Option<CommandId> {
        let Self::Idempotent(idempotent) = self else { return None };
        Some(idempotent.id)
    }
}

/// Decodes the inner command. Nested commands are rejected before recursing, because deep nesting
/// could overflow the stack.
fn deserialize_unnested<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<ClusterCommand, D::Error> {
    thread_local! {
        static IS_INSIDE: Cell<bool> = const { Cell::new(false) };
    }
    if IS_INSIDE.replace(true) {
        return Err(D::Error::custom("a command has more than one ID"));
    }
    let command = ClusterCommand::deserialize(deserializer);
    IS_INSIDE.set(false);
    command
}

/// The outcomes of the most recent commands that had an ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentOutcomes {
    /// Oldest first.
    records: VecDeque<OutcomeRecord>,
    /// The revision of the last dropped record, or 0 if no record has been dropped.
    dropped_through: Revision,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OutcomeRecord {
    id: CommandId,
    revision: Revision,
    outcome: ClusterOutcome,
}

impl RecentOutcomes {
    /// Returns the commands that were accepted after a revision, newest first.
    pub fn accepted_after(&self, revision: Revision) -> impl Iterator<Item = CommandId> {
        let later = self.records.iter().rev().take_while(move |it| it.revision > revision);
        later.filter(|it| !matches!(it.outcome, ClusterOutcome::Rejected(_))).map(|it| it.id)
    }

    /// Returns the outcome for an attempt that must not be applied, or `None` if no earlier attempt
    /// was applied.
    pub(super) fn of(&self, idempotent: &IdempotentCommand) -> Option<ClusterOutcome> {
        match self.records.iter().find(|record| record.id == idempotent.id) {
            Some(record) => Some(record.outcome.clone()),
            // An earlier attempt would have been applied after `base_revision`.
            None => {
                (idempotent.base_revision < self.dropped_through).then_some(ClusterOutcome::Unknown)
            }
        }
    }

    pub(super) fn record(&mut self, id: CommandId, revision: Revision, outcome: ClusterOutcome) {
        self.records.push_back(OutcomeRecord { id, revision, outcome });
        if self.records.len() > OUTCOMES_MAX
            && let Some(dropped) = self.records.pop_front()
        {
            self.dropped_through = dropped.revision;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use placement::{Change, NodeId};

    use super::*;
    use crate::cluster::tests::bootstrapped;
    use crate::cluster::{ClusterState, ViewChange, apply, apply_changes, checksum};
    use crate::codec;

    fn idempotent(state: &ClusterState, id: u64, command: ClusterCommand) -> ClusterCommand {
        command.idempotent(CommandId(id), state.revision)
    }

    fn submit(state: &mut ClusterState, command: &ClusterCommand) -> ClusterOutcome {
        let revision = Revision(state.revision.get() + 1);
        apply(state, revision, command.clone())
    }

    fn stage() -> ClusterCommand {
        ClusterCommand::StageAll(vec![Change::Drain(NodeId::from_u128(1))])
    }

    #[test]
    fn a_duplicate_changes_nothing_and_gets_the_first_outcome() {
        let mut state = bootstrapped(&["a", "b", "c"]);
        let commands = [
            idempotent(&state, 1, stage()),
            idempotent(&state, 2, stage()),
            idempotent(&state, 3, ClusterCommand::ClearDraft),
        ];
        let outcomes = commands.each_ref().map(|command| submit(&mut state, command));
        assert!(matches!(outcomes[1], ClusterOutcome::Rejected(_)), "{outcomes:?}");
        // With an empty draft the rejected command would succeed, and with a staged change the
        // clear would erase it.
        for _ in 0..2 {
            let before = state.clone();
            assert_eq!(commands.each_ref().map(|command| submit(&mut state, command)), outcomes);
            assert_eq!(state, before);
            submit(&mut state, &stage());
        }
    }

    #[test]
    fn a_duplicate_is_not_applied_after_its_record_was_dropped() {
        let mut state = bootstrapped(&["a", "b", "c"]);
        let clear = idempotent(&state, 0, ClusterCommand::ClearDraft);
        submit(&mut state, &clear);
        for id in 1..=OUTCOMES_MAX as u64 {
            assert_eq!(submit(&mut state, &clear), ClusterOutcome::Done);
            let command = idempotent(&state, id, stage());
            assert_ne!(submit(&mut state, &command), ClusterOutcome::Unknown);
        }
        assert_eq!(state.recent_outcomes.records.len(), OUTCOMES_MAX);
        assert_eq!(submit(&mut state, &clear), ClusterOutcome::Unknown);
        assert_eq!(state.draft.len(), 1);
    }

    #[test]
    fn outcomes_are_included_in_view_changes_and_in_the_encoded_state() {
        let before = bootstrapped(&["a", "b", "c"]);
        let mut state = before.clone();
        let command = ClusterCommand::SetMaintenance { node: NodeId::from_u128(9), on: true };
        let rejected = idempotent(&state, 1, command);
        assert_matches!(submit(&mut state, &rejected), ClusterOutcome::Rejected(_));
        let commands = codec::encode(&vec![rejected]).into();
        let change = ViewChange { from: before.revision, to: state.revision, commands };
        assert_eq!(apply_changes(&before, &[change], checksum(&state)).as_ref(), Some(&state));
        assert_eq!(codec::decode::<ClusterState>(&codec::encode(&state)).unwrap(), state);
    }

    #[test]
    fn the_inner_command_takes_the_time_of_the_leader() {
        let scrub = |at_ms| ClusterCommand::Scrub { at_ms }.idempotent(CommandId(1), Revision(1));
        let mut command = scrub(0);
        command.set_time(7);
        assert_eq!(command, scrub(7));
    }

    #[test]
    fn nested_commands_do_not_decode() {
        let command = ClusterCommand::ClearDraft.idempotent(CommandId(1), Revision(1));
        let bytes = codec::encode(&command);
        // The level comes first, and the four bytes of `ClearDraft` last.
        let (envelope, inner) = bytes[1..].split_at(bytes.len() - 5);
        let envelopes = envelope.repeat(100_000);
        let nested = [&bytes[..1], &envelopes[..], inner].concat();
        assert!(codec::decode::<ClusterCommand>(&nested).is_err());
        assert_eq!(codec::decode::<ClusterCommand>(&bytes).unwrap(), command);
    }
}
