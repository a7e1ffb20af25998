//! Removes damaged files of the Raft logs, once the core has made its groups independent of them.

use kvcore::{Event, Reply};
use storage::{DamagedLog, Database};
use tokio::sync::oneshot::Receiver;
use tokio::sync::oneshot::error::TryRecvError;

use crate::core_handle::{CoreHandle, ReplyTo, TimedReply};

/// The removal of one file at a time. It never waits for a reply, because a core that stops sends none.
#[derive(Debug, Default)]
pub(super) struct LogRepair(Option<Removal>);

#[derive(Debug)]
struct Removal {
    file: DamagedLog,
    awaited: Vec<Receiver<TimedReply>>,
}

impl LogRepair {
    /// Takes the next step. Call it a few times a second.
    pub fn step(&mut self, database: &Database, core: &CoreHandle) {
        let Some(mut removal) = self.0.take() else {
            self.0 = database.damaged_log().map(|file| Removal::start(file, core));
            return;
        };

        while let Some(reply) = removal.awaited.last_mut() {
            match reply.try_recv() {
                Ok((Reply::Done, _)) => removal.awaited.pop(),
                Err(TryRecvError::Empty) => {
                    self.0 = Some(removal);
                    return;
                }
                // The next step starts over.
                Ok(_) | Err(TryRecvError::Closed) => return,
            };
        }
        database.remove_damaged_log(removal.file);
    }
}

impl Removal {
    fn start(file: DamagedLog, core: &CoreHandle) -> Self {
        let mut awaited = Vec::new();
        for &(group, through) in &file.groups {
            let (reply, receiver) = ReplyTo::task(None);
            core.deliver_blocking(Event::LogUnreadable { group, through, reply: Some(reply) });
            awaited.push(receiver);
        }
        Self { file, awaited }
    }
}
