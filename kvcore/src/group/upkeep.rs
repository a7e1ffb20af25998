//! What a group needs from time to time. Of thousands, few need anything at a given tick: the node looks after those
//! in which something happened, and after the rest more rarely.

use super::replica::Replica;
use super::turn::Turn;

impl<R> Replica<R> {
    /// Whether something happened since the node looked after it last.
    pub fn is_stirred(&self) -> bool {
        self.is_stirred
    }

    /// The node is to look after it with the next tick.
    pub fn stir(&mut self) {
        self.is_stirred = true;
    }

    /// What is due from time to time but for the ticks of raft-rs. Returns whether the group wants a turn.
    pub fn look_after(&mut self, turn: &mut Turn<'_, R>) -> bool {
        self.tick_damage();
        self.tick_disputes(turn.now);
        self.tick_snapshots(turn);
        self.tick_verification(turn);
        self.propose_truncation(turn);
        self.tick_events(turn);
        self.show_clock(turn);
        self.is_stirred = self.wants_turn();
        self.is_stirred
    }
}
