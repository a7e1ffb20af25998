//! Serves the cluster's [budget for holds](kvcore::decisions::hold_budget).

use kvcore::Rejection;
use kvcore::decisions::hold_budget::{HoldCall, HoldVerdict, KEEPER};

use super::store::LocalStore;
use crate::runtime::clock;

impl LocalStore {
    /// Handles a coordinator's call, if this node leads the partition that keeps the budget.
    pub fn use_hold_budget(&self, call: HoldCall) -> Result<HoldVerdict, Rejection> {
        let groups = self.groups.load();
        let keeper = groups.of_partition(KEEPER);
        if !keeper.is_some_and(|group| group.is_leader) {
            let leader = keeper.and_then(|group| group.leader);
            return Err(Rejection::NotLeader { leader, epoch: self.view.epoch() });
        }

        Ok(self.hold_budget.lock().handle(call, clock::now()))
    }
}
