//! Renders a cluster description as the HTML page under `/ui/`.
//!
//! [`Cluster`] holds everything that the page shows, and [`Selection`] holds the visitor's query.
//! The crate does no I/O and depends on no server. All text enters the page through `maud`, which
//! escapes it.
//!
//! The page works without JavaScript. With JavaScript, it polls [`Page::content`] every second or
//! two and patches the differences. The server must also serve [`STYLE`] and [`SCRIPT`]: nothing is
//! inline, so that a strict Content Security Policy can apply.

mod model;

mod assets;

mod words;

mod ring;

mod nodes;

mod plan;

mod traffic;

mod keys;

mod quotas;

mod events;

mod page;

pub use assets::{Asset, SCRIPT, STYLE};
pub use model::{
    Alarm, Cluster, Condition, Data, Event, Health, HotKey, HotKeys, Load, Located, Move, Node,
    Outcome, Partition, Plan, Preview, Quota, RequestStats, Selection, Stage, Staged, Step,
    Traffic, Wait,
};
pub use page::Page;

#[cfg(test)]
mod tests;
