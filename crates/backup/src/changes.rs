//! The change files in a target: finding, reading, verifying and pruning the recovery points that [`crate::follow`] saves.
//!
//! Whatever protects a backup from prunes also protects the points that build on it.

pub(crate) mod inspect;
mod load;
mod newest;
mod recovery_point;
pub(crate) mod retention;
mod timeline;
pub(crate) mod verify;

pub(crate) use load::load_overlay;
pub use newest::Newest;
pub use recovery_point::{IncompletePoints, PointRequest, newest_point_ms};
pub use timeline::{Period, PeriodState, periods};
