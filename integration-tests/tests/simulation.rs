//! The simulator's tests as a target of their own, for `make simulate`. Selecting them with `--lib`
//! would also build the unit tests of all other crates with full optimization.

use integration_tests::{checker, measure};

#[path = "../src/simulation/mod.rs"]
pub mod simulation;
