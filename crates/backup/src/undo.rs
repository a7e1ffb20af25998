//! Repairs an accident in a live cluster, from a backup.
//!
//! [`compare`] writes a [`Plan`] file, which has each key's state before and after its change. [`apply`] makes each change
//! only if the key is still in the first state, and records the results in the file. [`reverse`] turns such a file into
//! the opposite plan.

mod apply;
mod change;
mod compare;
mod later_writes;
mod next_point;
mod period;
mod plan;
mod preview;

pub use apply::{Applied, apply};
pub use compare::{UndoOptions, compare, reverse};
pub use next_point::point_for_now;
pub use period::{Accident, Remainder, compare_period};
pub use plan::{ExpiredValues, Plan, PlanWriter};
pub use preview::{Preview, Tally};
