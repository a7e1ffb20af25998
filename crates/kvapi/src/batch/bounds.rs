//! The bounds of an increment.

/// The inclusive range that the result of an increment must be in. The default allows any result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Bounds {
    /// The lowest allowed result.
    pub min: Option<i64>,
    /// The highest allowed result.
    pub max: Option<i64>,
}

impl Bounds {
    /// Creates bounds. `None` leaves a side open.
    #[must_use]
    pub fn new(min: Option<i64>, max: Option<i64>) -> Self {
        Self { min, max }
    }

    /// Creates bounds with only a minimum.
    #[must_use]
    pub fn at_least(min: i64) -> Self {
        Self::new(Some(min), None)
    }

    /// Creates bounds with only a maximum.
    #[must_use]
    pub fn at_most(max: i64) -> Self {
        Self::new(None, Some(max))
    }

    /// Checks that the bounds are open for any operation but an increment, and allow some result.
    ///
    /// # Errors
    /// A message that describes the violated rule.
    pub fn check(self, is_increment: bool) -> Result<(), String> {
        match (self.min, self.max) {
            (Some(_), _) if !is_increment => Err("`min` does not apply to this `op`".to_owned()),
            (_, Some(_)) if !is_increment => Err("`max` does not apply to this `op`".to_owned()),
            (Some(min), Some(max)) if min > max => {
                Err(format!("`min` is {min}, which is greater than the `max` of {max}"))
            }
            _ => Ok(()),
        }
    }
}
