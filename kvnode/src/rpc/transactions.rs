//! What nodes tell each other about transactions, apart from the commands in partitions' logs.

use kvcore::partition::transaction::Lock;
use serde::{Deserialize, Serialize};

/// A leader's report on the transactions in its partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionStatus {
    /// Whether a backup needs a cut.
    pub needs_cut: bool,
    /// A lock of each intent that writes, if they were requested. A long list is truncated.
    pub writing_locks: Vec<Lock>,
}

/// What to do with a cut's read points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutRetention {
    Renew,
    Release,
}
