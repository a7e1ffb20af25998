//! The page under `/ui/`: a cluster in, HTML out.
//!
//! Everything that the page shows stands in [`Cluster`], and what its visitor asks in [`Question`]. The crate does
//! no I/O and knows no server. All text gets into the page through `maud`, which escapes it.
//!
//! The page needs no script. With it, it looks every second or two at what [`Page::content`] gives, and changes what is
//! different. Beside the page its server has two files, [`STYLE`] and [`SCRIPT`]: nothing is inline, so that a strict
//! content policy holds.

mod model;

mod assets;

mod words;

mod ring;

mod nodes;

mod plan;

mod traffic;

mod keys;

mod page;

pub use assets::{Asset, SCRIPT, STYLE};
pub use model::{
    Alarm, Cluster, Condition, Data, Health, HotKey, HotKeys, Load, Located, Move, Node, Outcome,
    Partition, Plan, Preview, Question, Served, Stage, Staged, Step, Traffic, Wait,
};
pub use page::Page;

#[cfg(test)]
mod tests;
