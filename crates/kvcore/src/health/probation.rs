//! The time for which a node must stay healthy before it leads again.

use std::time::Duration;

use crate::time::Time;

const LENGTH_MIN: Duration = Duration::from_secs(10);
const DOUBLINGS_MAX: u32 = 5;
/// Earlier faults are forgotten this long after the end of a probation.
const MEMORY: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Probation {
    /// `None` without a recent fault.
    until: Option<Time>,
    length: Duration,
}

impl Probation {
    /// Starts a probation that is twice as long as the previous one.
    pub fn begin(&mut self, now: Time) {
        let previous = if self.remembers(now) { self.length } else { Duration::ZERO };
        self.length = (previous * 2).clamp(LENGTH_MIN, LENGTH_MIN * (1 << DOUBLINGS_MAX));
        self.until = Some(now + self.length);
    }

    /// Restarts the current probation, because its cause persists, or begins one.
    pub fn extend(&mut self, now: Time) {
        match self.remaining(now) {
            Some(_) => self.until = Some(now + self.length),
            None => self.begin(now),
        }
    }

    pub fn remaining(&self, now: Time) -> Option<Duration> {
        self.until.filter(|until| now < *until).map(|until| until.since(now))
    }

    fn remembers(&self, now: Time) -> bool {
        self.until.is_some_and(|until| now < until + MEMORY)
    }
}
