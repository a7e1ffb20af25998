//! The event loop of a shard's thread.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kvcore::{Core, Event, ShardId};
use metrics::histogram;
use storage::StoreHandle;
use tokio::sync::oneshot;

use super::effects::Executor;
use crate::core_handle::{Activity, Input, ReplyTo, reject_stale_writes};
use crate::runtime::clock;
use crate::runtime::fatal::AbortOnPanic;
use crate::runtime::memory::{Permit, Purpose};
use crate::runtime::stall;

/// Maximum inputs per turn: enough for many writes to share a sync, but few enough to keep turns
/// short.
const INPUTS_PER_TURN_MAX: usize = 4096;
/// The wall clock is read at most this often. Until a backward step is noticed, new absolute expiry
/// times are wrong.
const WALL_CLOCK_INTERVAL: Duration = Duration::from_millis(50);

/// The state owned by a shard's thread.
pub(super) struct Runner {
    pub shard: ShardId,
    pub core: Core<ReplyTo>,
    pub executor: Executor,
    /// Fired after the first turn.
    pub booted: Option<oneshot::Sender<()>>,
}

impl Runner {
    pub fn spawn(self) -> std::io::Result<JoinHandle<()>> {
        let name = if self.shard == 0 { "core".to_owned() } else { format!("core-{}", self.shard) };
        std::thread::Builder::new().name(name).spawn(move || {
            let _abort = AbortOnPanic("a thread of the core");
            self.run();
        })
    }

    fn run(mut self) {
        let mut store = StoreHandle::new(self.executor.database.clone());
        let mut inputs = Vec::new();
        let mut events = Vec::new();
        let mut effects = Vec::new();
        let turn_seconds = histogram!("ringkv_core_turn_seconds");
        let turn_events = histogram!("ringkv_core_events_per_turn");
        let mut next_clock_reading = clock::now();
        let mut permits = Vec::new();
        let mut log_memory = self.executor.core.memory().pool(Purpose::Log).charge(0);
        let mut last_arrival = stall::current();

        while self.gather(&mut inputs, &mut events, &mut permits) {
            let arrival = stall::current();
            reject_stale_writes(&mut events, arrival);
            if std::mem::replace(&mut last_arrival, arrival) < arrival {
                events.insert(0, Event::Resumed);
            }

            let began = clock::now();
            turn_events.record(events.len() as f64);
            if self.shard == 0 && began >= next_clock_reading {
                next_clock_reading = began + WALL_CLOCK_INTERVAL;
                events.push(Event::WallClock { unix_ms: clock::wall_ms() });
            }

            let has_synced = events.iter().any(|event| matches!(event, Event::Synced { .. }));
            if let Err(error) = self.core.turn(began, &mut events, &mut store, &mut effects) {
                store.fail(&error);
            }

            // A paused shard leaves its events for a later turn, so their permits must be kept.
            if events.is_empty() {
                permits.clear();
            }
            log_memory.resize(usize::try_from(self.core.log_memory_bytes()).unwrap_or(usize::MAX));

            self.executor.execute(&mut effects, &mut store);
            if has_synced {
                self.executor.sync.check_in(self.shard);
            }
            if let Some(booted) = self.booted.take() {
                // The caller that started the node may have stopped waiting.
                let _ = booted.send(());
            }

            turn_seconds.record(clock::now().since(began).as_secs_f64());
        }

        // Unblock the threads that are waiting for space in the queue.
        self.executor.core.inbox(self.shard).close();
    }

    /// Waits for input or for the core's next timer, then drains the queue. Returns `false` if the
    /// thread must stop.
    fn gather(
        &self,
        inputs: &mut Vec<Input>,
        events: &mut Vec<Event<ReplyTo>>,
        permits: &mut Vec<Permit>,
    ) -> bool {
        let core = &self.core;
        let now = clock::now();
        let wait = if self.booted.is_some() { Duration::ZERO } else { core.next_wake().since(now) };
        let inbox = self.executor.core.inbox(self.shard);
        let instant = Instant::now();
        inbox.take(
            instant + core.holds_writes_until().since(now),
            instant + wait,
            INPUTS_PER_TURN_MAX,
            inputs,
        );

        for input in inputs.drain(..) {
            match input {
                Input::Event(event) => events.push(event),
                Input::Entries(event, permit) => {
                    events.push(event);
                    permits.push(permit);
                }
                // The caller may have stopped waiting.
                Input::Summaries(reply) => drop(reply.send(core.summaries())),
                Input::Activity(reply) => drop(reply.send(Activity {
                    busy_turns: core.busy_turns(),
                    awake: core.awake_replicas(),
                    retained_log_bytes: core.retained_log_bytes(),
                })),
                Input::Transfers(reply) => drop(reply.send(core.transfers())),
                Input::Stats(reply) => drop(reply.send(core.node_stats(clock::now()))),
                Input::Stop => return false,
            }
        }
        true
    }
}
