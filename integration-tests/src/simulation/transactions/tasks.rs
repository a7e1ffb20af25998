//! A deterministic executor for the tasks of simulated processes.
//!
//! A task is polled by an event of the world's queue. It stops while its process is paused, and ends
//! when its process does.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::{Arc, LazyLock, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use kvcore::cluster::ClusterState;
use kvcore::read_gate::ReadGate;
use kvcore::stamp::Stamp;
use kvcore::transaction::driver::DriverState;
use kvcore::{Faults, GroupId, Time};
use parking_lot::Mutex;
use placement::NodeId;

use super::network::Routes;
use crate::simulation::report::Violation;
use crate::simulation::rng::Rng;
use crate::simulation::world::{SimEvent, World};

/// Stands for the start of every run. Only differences from it are used.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// A task's access to the world. It runs between two polls, and takes no simulated time.
type Access = Box<dyn FnOnce(&mut World) -> Result<(), Violation> + Send>;

/// Identifies a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TaskId {
    pub node: usize,
    number: u64,
}

/// The tasks of all processes.
#[derive(Default)]
pub(crate) struct Tasks {
    running: BTreeMap<TaskId, Running>,
    spawned: u64,
    executor: Arc<Executor>,
}

struct Running {
    future: LocalBoxFuture<'static, ()>,
    waker: Waker,
    timers: Vec<(u64, Oneshot<()>)>,
}

#[derive(Default)]
struct Executor {
    frame: Mutex<Option<Frame>>,
    accesses: Mutex<Vec<Access>>,
    woken: Mutex<BTreeSet<TaskId>>,
}

/// What the task that is being polled can see of its process without waiting.
pub(super) struct Frame {
    pub now: u64,
    pub core_time: Time,
    pub cluster_ms: u64,
    pub view: Option<Arc<ClusterState>>,
    pub gates: Vec<(GroupId, Arc<ReadGate>)>,
    pub rng: Rng,
    new_timers: Vec<(u64, Oneshot<()>)>,
}

/// A task's handle to the world.
#[derive(Clone)]
pub(super) struct Task {
    pub node: usize,
    pub node_id: NodeId,
    /// The client's request that the task works for.
    pub request: Option<usize>,
    /// The stamp of the write that the task sends or serves.
    pub stamp: Option<Stamp>,
    pub initial_state: Arc<ClusterState>,
    pub faults: Faults,
    pub driver: Arc<Mutex<DriverState>>,
    pub routes: Arc<Routes>,
    executor: Arc<Executor>,
}

/// A one-shot channel to a task. If no value is ever sent, the receiver keeps waiting.
#[derive(Debug)]
pub(crate) struct Oneshot<T>(Arc<Mutex<(Option<T>, Option<Waker>)>>);

struct TaskWaker(TaskId, Weak<Executor>);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        if let Some(executor) = self.1.upgrade() {
            executor.woken.lock().insert(self.0);
        }
    }
}

impl Tasks {
    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Drops the tasks of a process that has ended, and whatever their destructors start.
    pub fn cancel(&mut self, node: usize) {
        let before = self.executor.accesses.lock().len();
        self.running.retain(|id, _| id.node != node);
        let started = self.executor.accesses.lock().split_off(before);
        drop(started);
    }
}

impl World {
    /// Starts a task in a node's process, unless the node is down.
    pub(super) fn spawn(&mut self, node: usize, body: impl AsyncFnOnce(Task) + 'static) {
        let Some(process) = &self.nodes[node].process else { return };
        let tasks = &mut self.transactions.tasks;
        tasks.spawned += 1;
        let id = TaskId { node, number: tasks.spawned };
        let task = Task {
            node,
            node_id: self.nodes[node].id,
            request: None,
            stamp: None,
            initial_state: Arc::clone(&self.initial_state),
            faults: self.setup.faults,
            driver: Arc::clone(&process.transactions.driver),
            routes: Arc::clone(&process.transactions.routes),
            executor: Arc::clone(&tasks.executor),
        };
        let waker = Waker::from(Arc::new(TaskWaker(id, Arc::downgrade(&tasks.executor))));
        let future = Box::pin(async move { body(task).await });
        tasks.running.insert(id, Running { future, waker, timers: Vec::new() });
        self.at(self.now, SimEvent::Poll(id));
    }

    /// Runs a task until it waits for something.
    pub(crate) fn poll_task(&mut self, id: TaskId) -> Result<(), Violation> {
        let Some(mut task) = self.transactions.tasks.running.remove(&id) else { return Ok(()) };
        let executor = Arc::clone(&self.transactions.tasks.executor);
        *executor.frame.lock() = Some(self.frame(id.node));
        task.timers.extract_if(.., |(at, _)| *at <= self.now).for_each(|(_, timer)| timer.set(()));
        executor.woken.lock().insert(id);
        let mut has_ended = false;
        while executor.woken.lock().remove(&id) && !has_ended {
            has_ended = task.future.as_mut().poll(&mut Context::from_waker(&task.waker)).is_ready();
            loop {
                let accesses = std::mem::take(&mut *executor.accesses.lock());
                if accesses.is_empty() {
                    break;
                }
                accesses.into_iter().try_for_each(|access| access(self))?;
            }
        }
        let frame = executor.frame.lock().take().expect("tasks are polled one at a time");
        if !has_ended {
            frame.new_timers.iter().for_each(|(at, _)| self.at(*at, SimEvent::Poll(id)));
            task.timers.extend(frame.new_timers);
            self.transactions.tasks.running.insert(id, task);
        }
        self.schedule_woken_tasks();
        Ok(())
    }

    fn frame(&mut self, node: usize) -> Frame {
        let node = &self.nodes[node];
        let process = node.process.as_ref().expect("tasks end with their process");
        let core_time = node.clock.local(self.now);
        Frame {
            now: self.now,
            core_time,
            cluster_ms: process.clock.unix_ms(core_time),
            view: process.core.view().cloned(),
            gates: process.gates.iter().map(|(group, gate)| (*group, Arc::clone(gate))).collect(),
            rng: Rng::new(self.transactions.rng.draw()),
            new_timers: Vec::new(),
        }
    }

    fn schedule_woken_tasks(&mut self) {
        let woken = std::mem::take(&mut *self.transactions.tasks.executor.woken.lock());
        woken.into_iter().for_each(|id| self.at(self.now, SimEvent::Poll(id)));
    }
}

impl<T> Oneshot<T> {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new((None, None))))
    }

    pub fn send(&self, world: &mut World, value: T) {
        self.set(value);
        world.schedule_woken_tasks();
    }

    pub(super) async fn receive(self) -> T {
        poll_fn(|context| {
            let (value, waker) = &mut *self.0.lock();
            *waker = Some(context.waker().clone());
            value.take().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    fn set(&self, value: T) {
        let (_, waker) = std::mem::replace(&mut *self.0.lock(), (Some(value), None));
        waker.into_iter().for_each(Waker::wake);
    }
}

impl<T> Clone for Oneshot<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl Task {
    pub fn frame<T>(&self, access: impl FnOnce(&mut Frame) -> T) -> T {
        access(self.executor.frame.lock().as_mut().expect("a task is being polled"))
    }

    /// Returns the instant that is `length` nanoseconds from now.
    pub fn after(&self, length: u64) -> Instant {
        *ORIGIN + Duration::from_nanos(self.frame(|frame| frame.now) + length)
    }

    /// Returns the nanoseconds from now to `at`.
    pub fn until(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.after(0)).as_nanos() as u64
    }

    /// Checks an invariant. A violation ends the run.
    pub fn check(&self, check: impl FnOnce(&mut World) -> Result<(), Violation> + Send + 'static) {
        self.executor.accesses.lock().push(Box::new(check));
    }

    /// Changes the world before the task is polled again.
    pub fn update(&self, update: impl FnOnce(&mut World) + Send + 'static) {
        self.check(|world| {
            update(world);
            Ok(())
        });
    }

    /// Accesses the world, and returns the result.
    pub async fn with<T: Send + 'static>(
        &self,
        access: impl FnOnce(&mut World) -> T + Send + 'static,
    ) -> T {
        let result = Oneshot::new();
        let sender = result.clone();
        self.update(move |world| sender.set(access(world)));
        result.receive().await
    }

    pub async fn sleep(&self, length: u64) {
        if length > 0 {
            let timer = Oneshot::new();
            self.frame(|frame| frame.new_timers.push((frame.now + length, timer.clone())));
            timer.receive().await;
        }
    }
}
