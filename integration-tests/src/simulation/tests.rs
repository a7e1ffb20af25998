//! Simulator tests: randomized runs, deliberate bugs that must be detected, and scripted scenarios.

mod advice;
mod clocks;
mod damage;
mod disks;
mod faults;
mod histories;
mod isolation;
mod large_moves;
mod leadership;
mod membership;
mod mounts;
mod policy;
mod rebuilds;
mod recovery;
mod rejoin;
mod repairs;
mod reviews;
mod seeds;
mod shards;
mod sleep;
mod slowness;
mod test_cluster;
mod timeouts;
mod transactions;
mod transfers;
mod watches;
