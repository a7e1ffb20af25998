//! A deterministic executor for the tasks of simulated processes.
//!
//! `kvnode` drives transactions with async code, and these tasks follow that code step by step. A
//! task is polled by an event of the world's queue. It stops while its process is paused, and ends
//! when its process does.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use crate::simulation::report::Violation;
use crate::simulation::world::{SimEvent, World};

/// A future that a task polls among others.
pub(super) type Pending<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;
/// A task's access to the world. It runs between two polls, and takes no simulated time.
type Access = Box<dyn FnOnce(&mut World) -> Result<(), Violation>>;

/// Identifies a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TaskId {
    pub node: usize,
    number: u64,
}

/// The tasks of all processes.
#[derive(Default)]
pub(crate) struct Tasks {
    running: BTreeMap<TaskId, (Task, Pending<'static, ()>)>,
    spawned: u64,
}

/// A task's handle to the world.
#[derive(Clone)]
pub(super) struct Task {
    pub id: TaskId,
    now: Rc<Cell<u64>>,
    accesses: Rc<RefCell<Vec<Access>>>,
}

/// A one-shot channel to a task.
#[derive(Clone, Debug)]
pub(crate) struct Oneshot<T> {
    receiver: TaskId,
    value: Rc<RefCell<Option<T>>>,
}

impl Tasks {
    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Drops the tasks of a process that has ended.
    pub fn cancel(&mut self, node: usize) {
        self.running.retain(|id, _| id.node != node);
    }
}

impl World {
    /// Starts a task in a node's process, unless the node is down.
    pub(super) fn spawn(&mut self, node: usize, body: impl AsyncFnOnce(Task) + 'static) {
        if self.nodes[node].process.is_none() {
            return;
        }
        let tasks = &mut self.transactions.tasks;
        tasks.spawned += 1;
        let id = TaskId { node, number: tasks.spawned };
        let task = Task { id, now: Rc::default(), accesses: Rc::default() };
        tasks.running.insert(id, (task.clone(), Box::pin(async move { body(task).await })));
        self.at(self.now, SimEvent::Poll(id));
    }

    /// Runs a task until it waits for something.
    pub(crate) fn poll_task(&mut self, id: TaskId) -> Result<(), Violation> {
        let Some((task, mut future)) = self.transactions.tasks.running.remove(&id) else {
            return Ok(());
        };
        task.now.set(self.now);
        loop {
            let has_ended =
                future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();
            let accesses = task.accesses.take();
            if accesses.is_empty() && !has_ended {
                self.transactions.tasks.running.insert(id, (task, future));
                return Ok(());
            }
            accesses.into_iter().try_for_each(|access| access(self))?;
            if has_ended {
                return Ok(());
            }
        }
    }
}

impl<T> Oneshot<T> {
    pub fn send(&self, world: &mut World, value: T) {
        self.value.replace(Some(value));
        world.at(world.now, SimEvent::Poll(self.receiver));
    }
}

impl Task {
    pub fn now(&self) -> u64 {
        self.now.get()
    }

    /// Checks an invariant. A violation ends the run.
    pub fn check(&self, check: impl FnOnce(&mut World) -> Result<(), Violation> + 'static) {
        self.accesses.borrow_mut().push(Box::new(check));
    }

    /// Changes the world before the task is polled again.
    pub fn update(&self, update: impl FnOnce(&mut World) + 'static) {
        self.check(|world| {
            update(world);
            Ok(())
        });
    }

    /// Accesses the world, and returns the result.
    pub async fn with<T: 'static>(&self, access: impl FnOnce(&mut World) -> T + 'static) -> T {
        let result = Rc::new(Cell::new(None));
        let sender = Rc::clone(&result);
        self.update(move |world| sender.set(Some(access(world))));
        poll_fn(|_| result.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    pub fn oneshot<T>(&self) -> Oneshot<T> {
        Oneshot { receiver: self.id, value: Rc::default() }
    }

    /// Waits for a value. Returns `None` at the deadline.
    pub async fn receive<T>(&self, oneshot: Oneshot<T>, deadline: u64) -> Option<T> {
        let id = self.id;
        self.update(move |world| world.at(deadline, SimEvent::Poll(id)));
        poll_fn(|_| match oneshot.value.take() {
            None if self.now() < deadline => Poll::Pending,
            value => Poll::Ready(value),
        })
        .await
    }

    pub async fn sleep(&self, length: u64) {
        if length > 0 {
            self.receive(self.oneshot::<()>(), self.now() + length).await;
        }
    }
}

/// Removes the first future that completes, and returns its output. Returns `None` if there are no
/// futures.
pub(super) async fn next<T>(pending: &mut Vec<Pending<'_, T>>) -> Option<T> {
    poll_fn(|context| {
        for index in 0..pending.len() {
            if let Poll::Ready(output) = pending[index].as_mut().poll(context) {
                drop(pending.remove(index));
                return Poll::Ready(Some(output));
            }
        }
        if pending.is_empty() { Poll::Ready(None) } else { Poll::Pending }
    })
    .await
}

/// Runs futures concurrently, and returns their outputs in order.
pub(super) async fn join_all<T>(futures: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut pending: Vec<Pending<'_, (usize, T)>> = Vec::new();
    for (index, future) in futures.enumerate() {
        pending.push(Box::pin(async move { (index, future.await) }));
    }
    let mut outputs = BTreeMap::new();
    while let Some((index, output)) = next(&mut pending).await {
        outputs.insert(index, output);
    }
    outputs.into_values().collect()
}
