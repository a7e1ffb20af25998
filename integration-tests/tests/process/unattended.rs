//! A platform that sees only probes and exit codes, restarts every node, loses volumes and renews
//! certificates.

mod certificates;
mod mounts;
mod rejoin;
mod spares;
mod startup;
