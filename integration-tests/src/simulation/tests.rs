//! Many seeds, each of which picks its profile; faults that must be noticed; stories.

mod advice;
mod copies;
mod disks;
mod faults;
mod histories;
mod isolation;
mod leadership;
mod membership;
mod recovery;
mod reviews;
mod seeds;
mod shards;
mod sleep;
mod stage;
mod timeouts;
