//! Operators' mistakes. Each step of the production checklist, of scaling and of upgrades is omitted, repeated, run on two
//! hosts at once, or given the wrong node. That must be harmless, rejected with its reason, or reported by `check`.

mod checklist;
mod credentials;
pub mod operator;
mod scaling;
mod upgrades;
