//! What this node's clients do: their slow requests, and the use of their tokens.

pub mod slow;
pub mod tokens;
pub mod trace;

/// Both frontends record into it.
#[derive(Debug, Default)]
pub struct ClientActivity {
    pub slow: slow::SlowLog,
    pub tokens: tokens::TokenMeters,
}
