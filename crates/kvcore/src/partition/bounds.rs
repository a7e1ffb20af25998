//! The bounds of an increment.

use serde::{Deserialize, Serialize};

/// The inclusive range that the result of an increment must be in. `None` leaves a side open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Bounds {
    pub min: Option<i64>,
    pub max: Option<i64>,
}

/// The bound that an increment would have crossed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Bound {
    Min(i64),
    Max(i64),
}

impl Bounds {
    /// Returns the bound that `number + by` is beyond, even if that sum overflows.
    pub(super) fn crossed_by(self, number: i64, by: i64) -> Option<Bound> {
        let sum = i128::from(number) + i128::from(by);

        let below = self.min.filter(|min| sum < i128::from(*min)).map(Bound::Min);
        let above = self.max.filter(|max| sum > i128::from(*max)).map(Bound::Max);
        below.or(above)
    }
}
