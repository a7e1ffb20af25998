//! What a node decides for its watchers. It follows each watched partition with a single feed, and
//! passes the feed's events to each watcher's queue.
//!
//! A driver sends the requests that [`Feeds`] returns, and passes in the responses and the time.
//!
//! - `feeds` has all feeds of a node, and `feed` the state of one. `polls` and `renewals` decide their
//!   requests, whose types are in [`events`]. `filter` has the prefixes to poll for.
//! - `opening` decides when a watch can start, and `token` encodes where.
//! - A `queue` holds each `batch` of events for one watcher. `catch_up` reads the events that a
//!   watcher has missed, `pages` shares them with other watchers, and `progress` queues its tokens.
//! - `freshness` tracks how fresh the feeds are, and `anchors` detects lost writes.

mod anchors;
mod batch;
mod catch_up;
pub mod events;
mod feed;
mod feeds;
mod filter;
mod freshness;
mod limits;
mod opening;
mod pages;
mod polls;
mod pool;
mod progress;
mod queue;
mod renewals;
mod scope;
mod token;

pub use self::batch::{Batch, Item, Progress};
pub use self::catch_up::{PageRequest, Source};
pub use self::feeds::Feeds;
pub use self::filter::PREFIX_LIFETIME;
pub use self::freshness::{Freshness, LeaderSearch};
pub use self::limits::Limits;
pub use self::opening::{Awaited, Obstacle, Opening, Registered};
pub use self::polls::{Advance, EventPoll, poll_source};
#[cfg(any(test, feature = "faults"))]
pub use self::pool::CountingPool;
pub use self::pool::{Pool, Pools};
pub use self::progress::{TICK, Tick};
pub use self::queue::{
    Advances, CURSOR_BYTES, Next, Notification, PROGRESS_INTERVALS, Queue, Subscription,
};
pub use self::renewals::RenewalRequest;
pub use self::scope::Scope;
pub use self::token::{HistoryId, Position, encode_anchor};
