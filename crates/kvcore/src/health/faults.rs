//! The recent faults of one node, as this node has seen them.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::time::Time;

/// A fault that follows a recovery within this time is an aftereffect, and not a relapse.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// A fault counts toward the score for this long.
const SCORE_MEMORY: Duration = Duration::from_secs(180);
/// Longer than the delay with which supervisors restart a crashing process.
const CRASH_MEMORY: Duration = Duration::from_secs(600);
/// The score of three episodes of slowness, or of two episodes of any other fault.
const SCORE_OF_REPETITION: u32 = 6;

/// A fault that can come and go, from the least to the most specific. Variants are encoded by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fault {
    /// The disk or the CPU was very slow for a moment.
    Slowness,
    /// The heartbeats were late by about an election timeout.
    Silence,
    Stall,
    Crash,
    PacketLoss,
}

#[derive(Debug, Default)]
pub(super) struct FaultHistory {
    /// Newest first.
    episodes: VecDeque<Episode>,
}

/// One outage can show as several faults, such as silence and then a crash.
#[derive(Debug)]
struct Episode {
    fault: Fault,
    last_seen: Time,
    recovered_at: Option<Time>,
}

impl FaultHistory {
    /// Records a fault. Returns whether it begins a new episode.
    pub fn note_fault(&mut self, fault: Fault, now: Time) -> bool {
        self.episodes.retain(|episode| now.since(episode.last_seen) < CRASH_MEMORY);

        if let Some(current) = self.episodes.front_mut()
            && current.recovered_at.is_none_or(|at| now.since(at) < SETTLING_TIME)
            && !(current.fault == Fault::Crash && fault == Fault::Crash)
        {
            current.fault = current.fault.max(fault);
            current.last_seen = now;
            return false;
        }

        self.episodes.push_front(Episode { fault, last_seen: now, recovered_at: None });
        true
    }

    pub fn note_healthy(&mut self, now: Time) {
        if let Some(current) = self.episodes.front_mut() {
            current.recovered_at.get_or_insert(now);
        }
    }

    pub fn score(&self, now: Time) -> u32 {
        let recent =
            self.episodes.iter().take_while(|episode| now.since(episode.last_seen) < SCORE_MEMORY);
        let share = |episode: &Episode| if episode.fault == Fault::Slowness { 3 } else { 2 };
        recent.map(|episode| SCORE_OF_REPETITION / share(episode)).sum()
    }

    /// Returns the latest fault if this node fails repeatedly, and clearly more often than a node with the
    /// `typical` score. To an observer that is itself cut off or paused, all nodes fail equally often.
    pub fn repeated_fault(&self, typical: u32, now: Time) -> Option<Fault> {
        let latest = self.episodes.front()?.fault;
        let crashes = self.episodes.iter().filter(|episode| episode.fault == Fault::Crash).count();
        if latest == Fault::Crash && crashes > 1 {
            return Some(Fault::Crash);
        }

        let fault = if latest == Fault::Crash { Fault::Silence } else { latest };
        (self.score(now) >= SCORE_OF_REPETITION + 2 * typical).then_some(fault)
    }
}
