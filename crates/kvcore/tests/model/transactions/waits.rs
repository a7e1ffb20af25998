//! The steps that wait for locks.

use kvcore::partition::Command;
use kvcore::partition::transaction::{Lock, TransactionCommand};
use kvcore::transaction::Step;

use super::TransactionModel;
use super::rules::Rule;
use super::state::{Sender, State};

pub(super) struct Wait {
    pub step: Step,
    pub lock: Lock,
    pub wounds: bool,
}

impl TransactionModel {
    pub(super) fn waits(&self, state: &State) -> Vec<Wait> {
        let mut waits = Vec::new();
        for message in &state.network {
            let Sender::Coordinator(step) = message.sender else { continue };
            let Command::Transaction(command) = &message.command else { continue };
            let rule = match command {
                TransactionCommand::Prepare(prepare) if prepare.may_wait() => Rule::PreparesWound,
                TransactionCommand::Commit(_) => Rule::CommitsWound,
                _ => continue,
            };
            let locks = &state.partition(message.partition).decoded.locks;
            let is_other =
                |it: &&Lock| it.holder != step.id && Some(it.holder) != command.replaces();
            for &lock in message.command.keys().filter_map(|key| locks.get(key)).filter(is_other) {
                let wounds = command.wounds(lock.into())
                    && self.has(rule)
                    && (lock.priority.is_some() || self.has(Rule::UnprioritizedAreWounded));
                waits.push(Wait { step, lock, wounds });
            }
        }
        waits
    }

    /// With two coordinators, a cycle has at most two attempts.
    pub(super) fn is_deadlocked(&self, state: &State) -> bool {
        let lasting = self.waits(state).into_iter().filter(|wait| !wait.wounds);
        let waits: Vec<_> = lasting.map(|wait| (wait.step.id, wait.lock.holder)).collect();
        waits.iter().any(|&(waiter, holder)| waits.contains(&(holder, waiter)))
    }
}
