//! Crate-level tests, and helpers shared by the module tests.

mod allocation;
mod alternatives;
mod closed_forms;
mod hash;
mod properties;
pub(crate) mod support;
