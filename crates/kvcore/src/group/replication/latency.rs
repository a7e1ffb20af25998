//! Measures how long each voter takes to acknowledge a leader's entries, one entry at a time.

use std::time::Duration;

use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{LogIndex, ReplicaId};
use crate::time::Time;

/// The measurements of one leadership.
#[derive(Debug, Default)]
pub(crate) struct AppendLatencies(Vec<Voter>);

#[derive(Clone, Copy, Debug)]
struct Voter {
    replica: ReplicaId,
    /// The entry that is being timed, and when it was appended.
    timed: Option<(LogIndex, Time)>,
    /// The last two latencies, newest first.
    samples: [Option<Duration>; 2],
    /// The latency of the first entry, which also waits for the logs to be matched.
    first: Option<Duration>,
}

impl AppendLatencies {
    /// Starts to time the leader's last entry, for each voter that has acknowledged its previous sample.
    pub fn note_appended(&mut self, raft: &RaftGroup, now: Time) {
        let voters = &raft.configuration().voters;
        let last = raft.log().last();
        if !self.0.iter().map(|it| &it.replica).eq(voters) {
            let new = |replica| Voter { replica, timed: None, samples: [None; 2], first: None };
            self.0 = voters.iter().map(|&it| self.voter(it).copied().unwrap_or(new(it))).collect();
        }
        for voter in &mut self.0 {
            voter.timed.get_or_insert((last, now));
        }
    }

    pub fn note_acknowledged<R>(&mut self, from: ReplicaId, index: LogIndex, turn: &Turn<'_, R>) {
        if let Some(voter) = self.0.iter_mut().find(|it| it.replica == from)
            && let Some((_, since)) = voter.timed.take_if(|(timed, _)| *timed <= index)
        {
            let took = Some(turn.now.since(since));
            // A longer time measures an outage.
            let sample = took.filter(|it| *it < turn.settings.election_timeout);
            match voter.first {
                Some(_) => voter.samples = [sample, voter.samples[0]],
                None => voter.first = took,
            }
        }
    }

    /// Returns a voter's recent latency. A voter without measurements is taken to be as slow as the slowest other voter.
    pub fn of(&self, replica: ReplicaId) -> Duration {
        let latency = |voter: &Voter| voter.samples[0].max(voter.samples[1]).or(voter.first);
        let slowest = || self.0.iter().filter_map(latency).max();
        self.voter(replica).and_then(latency).or_else(slowest).unwrap_or_default()
    }

    /// Returns whether a voter acknowledges entries at a steady latency, as opposed to catching up
    /// or falling behind. Under constant writes, no voter ever has the whole log.
    pub fn keeps_up<R>(&self, replica: ReplicaId, turn: &Turn<'_, R>) -> bool {
        let Some(&Voter { timed, samples: [Some(last), Some(before)], .. }) = self.voter(replica)
        else {
            return false;
        };
        let waiting = timed.map_or(Duration::ZERO, |(_, since)| turn.now.since(since));
        let steady = 2 * last.min(before) + turn.settings.leader_transfer_timeout_min;
        last.max(before).max(waiting) <= steady.min(turn.settings.election_timeout / 2)
    }

    fn voter(&self, replica: ReplicaId) -> Option<&Voter> {
        self.0.iter().find(|it| it.replica == replica)
    }
}
