//! Simulator tests: randomized runs, deliberate bugs that must be detected, and scripted scenarios.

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
