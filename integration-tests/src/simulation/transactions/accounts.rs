//! Transfers with bounded increments. The first key issues the money, so all balances add up to 0.

use bytes::Bytes;
use kvcore::partition::{Action, Bounds, Condition, Lifetime, Record, Write, WriteResult};
use kvcore::transaction::Outcome;

use super::Operation;
use crate::simulation::report::Violation;
use crate::simulation::world::World;

const BALANCE_MAX: i64 = 9;

impl World {
    /// Draws a transfer, or an audit of all accounts.
    pub(super) fn draw_transfer_or_audit(&mut self) -> Operation {
        let keys: Vec<Bytes> = self.oracle.transactions.keys().keys().cloned().collect();
        let operation = |key: &Bytes, action| Write {
            key: key.clone(),
            action,
            condition: Condition::Always,
            idempotency_key: None,
        };

        let rng = &mut self.transactions.rng;
        if rng.chance(200) {
            let writes = keys.iter().map(|key| operation(key, Action::Read)).collect();
            return Operation::Transaction { writes, has_idempotency_key: false };
        }

        let from = if rng.chance(300) { 0 } else { rng.index(keys.len()) };
        let to = (from + 1 + rng.index(keys.len() - 1)) % keys.len();
        let amount = rng.within(&(1..7)).cast_signed();
        let increment = |account: usize, by| {
            let balances = Bounds { min: Some(0), max: Some(BALANCE_MAX) };
            let bounds = if account == 0 { Bounds::default() } else { balances };
            operation(&keys[account], Action::increment(by, Lifetime::Unlimited, bounds))
        };

        let writes = vec![increment(from, -amount), increment(to, amount)];
        Operation::Transaction { writes, has_idempotency_key: rng.chance(500) }
    }

    /// Checks that an audit has found the same total as always, and every balance within its bounds.
    pub(super) fn check_audit(&mut self, outcome: &Outcome) -> Result<(), Violation> {
        let Outcome::Committed(results) = outcome else { return Ok(()) };
        let Some(balances) = results.iter().map(balance).collect::<Option<Vec<_>>>() else {
            return Ok(());
        };
        self.counters.audits += u64::from(balances[0] != 0);

        let is_in_bounds = |balance| (0..=BALANCE_MAX).contains(balance);
        if balances.iter().sum::<i64>() == 0 && balances[1..].iter().all(is_in_bounds) {
            return Ok(());
        }
        Err(Violation::new("I17", format!("an audit has found the balances {balances:?}")))
    }
}

/// Returns `None` unless the result is that of a read.
fn balance(result: &WriteResult) -> Option<i64> {
    let WriteResult::Read(row) = result else { return None };
    let Some(row) = row else { return Some(0) };

    let record = Record::decode(row.clone()).expect("it was encoded when it was stored");
    Some(String::from_utf8_lossy(&record.value).parse().expect("an account is a counter"))
}
